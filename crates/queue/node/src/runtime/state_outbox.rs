//! Ordered event queue from the Raft thread to the state thread. Non-urgent events are buffered to
//! avoid wake-ups.

use std::sync::mpsc::Sender;

use crate::event::StateThreadEvent;

/// Maximum bytes of log entries buffered before they are sent to the state thread. Small relative
/// to a replica's limit on unapplied bytes, so that a new leader catches up quickly.
const BUFFERED_BYTES_MAX: u64 = 1 << 20;

/// Buffers events for the state thread, preserving their order.
pub struct StateEventBuffer {
    to: Sender<StateThreadEvent>,
    buffered: Vec<StateThreadEvent>,
    buffered_bytes: u64,
}

impl StateEventBuffer {
    pub fn new(to: Sender<StateThreadEvent>) -> StateEventBuffer {
        StateEventBuffer {
            to,
            buffered: Vec::new(),
            buffered_bytes: 0,
        }
    }

    /// Sends all buffered events, then `event`.
    pub fn send(&mut self, event: StateThreadEvent) {
        self.buffered.push(event);
        self.flush();
    }

    /// Buffers an event with `bytes` of entries until the next send.
    pub fn buffer(&mut self, event: StateThreadEvent, bytes: u64) {
        self.buffered.push(event);
        self.buffered_bytes += bytes;
        if self.buffered_bytes >= BUFFERED_BYTES_MAX {
            self.flush();
        }
    }

    /// Sends all buffered events.
    pub fn flush(&mut self) {
        self.buffered_bytes = 0;
        for event in self.buffered.drain(..) {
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
        let mut outbox = StateEventBuffer::new(to);
        let event = |group| StateThreadEvent::Needed { group };
        let number = |event| match event {
            StateThreadEvent::Needed { group } => group,
            _ => 0,
        };
        let received = || mailbox.try_iter().map(number).collect::<Vec<u32>>();
        outbox.buffer(event(1), BUFFERED_BYTES_MAX - 1);
        assert!(received().is_empty());
        outbox.send(event(2));
        outbox.buffer(event(3), BUFFERED_BYTES_MAX - 1);
        assert_eq!(received(), [1, 2]);
        outbox.buffer(event(4), 1);
        assert_eq!(received(), [3, 4]);
    }
}
