//! Ordered event queue from the Raft thread to the state thread. Non-urgent events are buffered to
//! avoid wake-ups.

use std::sync::mpsc::Sender;

use crate::event::StateEvent;

/// Maximum entry bytes buffered. Small relative to a replica's unapplied limit, so a new leader
/// catches up quickly.
const HELD_BYTES_MAX: u64 = 1 << 20;

/// Buffers events for the state thread, preserving their order.
pub struct StateOutbox {
    to: Sender<StateEvent>,
    held: Vec<StateEvent>,
    held_bytes: u64,
}

impl StateOutbox {
    pub fn new(to: Sender<StateEvent>) -> StateOutbox {
        StateOutbox {
            to,
            held: Vec::new(),
            held_bytes: 0,
        }
    }

    /// Sends all buffered events, then `event`.
    pub fn send(&mut self, event: StateEvent) {
        self.held.push(event);
        self.flush();
    }

    /// Buffers an event with `bytes` of entries until the next send.
    pub fn hold(&mut self, event: StateEvent, bytes: u64) {
        self.held.push(event);
        self.held_bytes += bytes;
        if self.held_bytes >= HELD_BYTES_MAX {
            self.flush();
        }
    }

    /// Sends all buffered events.
    pub fn flush(&mut self) {
        self.held_bytes = 0;
        for event in self.held.drain(..) {
            // The state thread may have exited.
            let _ = self.to.send(event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_events_flush_in_order_on_send_or_size_limit() {
        let (to, mailbox) = std::sync::mpsc::channel();
        let mut outbox = StateOutbox::new(to);
        let event = |group| StateEvent::Needed { group };
        let number = |event| match event {
            StateEvent::Needed { group } => group,
            _ => 0,
        };
        let received = || mailbox.try_iter().map(number).collect::<Vec<u32>>();
        outbox.hold(event(1), HELD_BYTES_MAX - 1);
        assert!(received().is_empty());
        outbox.send(event(2));
        outbox.hold(event(3), HELD_BYTES_MAX - 1);
        assert_eq!(received(), [1, 2]);
        outbox.hold(event(4), 1);
        assert_eq!(received(), [3, 4]);
    }
}
