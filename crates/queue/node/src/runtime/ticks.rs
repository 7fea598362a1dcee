//! Raft tick scheduling. While no election is imminent, ticks between heartbeats do not wake the
//! thread. They are processed before the next event, so every group sees the same order of ticks
//! and events.

use std::time::{Duration, Instant};

use replica::node::{ELECTION_TIMEOUT_TICKS, TICK_MS};

const TICK_INTERVAL: Duration = Duration::from_millis(TICK_MS);

/// Ticks per heartbeat interval (200 ms).
pub const TICKS_PER_HEARTBEAT: usize = 4;

// Two consecutive heartbeats may be lost before a follower campaigns or a leader steps down.
const _: () = assert!(3 * TICKS_PER_HEARTBEAT < ELECTION_TIMEOUT_TICKS.start);

/// Schedules Raft ticks and heartbeats.
pub struct TickScheduler {
    next: Instant,
    ticks_since_heartbeat: usize,
    /// Whether ticks before the next heartbeat skip waking the thread.
    deferred: bool,
}

/// The kind of a Raft tick that is due: with or without a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tick {
    Plain,
    Heartbeat,
}

impl TickScheduler {
    /// Creates a scheduler whose first tick is due at `now`.
    pub fn new(now: Instant) -> TickScheduler {
        TickScheduler {
            next: now,
            ticks_since_heartbeat: 0,
            deferred: false,
        }
    }

    /// Defers the ticks before the next heartbeat.
    pub fn defer_until_heartbeat(&mut self) {
        self.deferred = true;
    }

    /// Consumes the deferred ticks that are overdue and returns their count.
    pub fn take_overdue_ticks(&mut self, now: Instant) -> usize {
        let before = self.ticks_since_heartbeat;
        while self.deferred_tick_count() > 0 && now >= self.next {
            self.ticks_since_heartbeat += 1;
            self.next += TICK_INTERVAL;
        }
        self.ticks_since_heartbeat - before
    }

    /// Consumes the next tick if it is due. After a pause (SIGSTOP, overload), only one tick fires
    /// besides the deferred ones, so that peers can be heard before an election starts.
    pub fn take_due_tick(&mut self, now: Instant) -> Option<Tick> {
        if self.deferred_tick_count() > 0 || now < self.next {
            return None;
        }
        self.next = now + TICK_INTERVAL;
        self.ticks_since_heartbeat = (self.ticks_since_heartbeat + 1) % TICKS_PER_HEARTBEAT;
        self.deferred = false;
        Some(match self.ticks_since_heartbeat {
            0 => Tick::Heartbeat,
            _ => Tick::Plain,
        })
    }

    /// Returns when the thread must wake if no event arrives.
    pub fn next_wakeup(&self) -> Instant {
        self.next + TICK_INTERVAL * self.deferred_tick_count() as u32
    }

    fn deferred_tick_count(&self) -> usize {
        if self.deferred {
            TICKS_PER_HEARTBEAT - 1 - self.ticks_since_heartbeat
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a scheduler that has just produced a heartbeat, and the heartbeat's time.
    fn scheduler_after_heartbeat() -> (TickScheduler, Instant) {
        let mut ticks = TickScheduler::new(Instant::now());
        for _ in 1..TICKS_PER_HEARTBEAT {
            assert_eq!(ticks.take_due_tick(ticks.next_wakeup()), Some(Tick::Plain));
        }
        let beat = ticks.next_wakeup();
        assert_eq!(ticks.take_due_tick(beat), Some(Tick::Heartbeat));
        (ticks, beat)
    }

    #[test]
    fn deferred_ticks_catch_up_without_delaying_heartbeat() {
        let (mut ticks, beat) = scheduler_after_heartbeat();
        ticks.defer_until_heartbeat();
        assert_eq!(ticks.next_wakeup(), beat + 4 * TICK_INTERVAL);
        let event = beat + 5 * TICK_INTERVAL / 2;
        assert_eq!(
            (ticks.take_overdue_ticks(event), ticks.take_due_tick(event)),
            (2, None)
        );
        let wake = ticks.next_wakeup();
        assert_eq!(wake, beat + 4 * TICK_INTERVAL);
        assert_eq!(
            (ticks.take_overdue_ticks(wake), ticks.take_due_tick(wake)),
            (1, Some(Tick::Heartbeat))
        );
        assert_eq!(
            ticks.next_wakeup(),
            wake + TICK_INTERVAL,
            "each beat decides anew"
        );
    }

    #[test]
    fn long_pause_yields_at_most_one_heartbeat_of_ticks() {
        for (defers, expected) in [(false, (0, Tick::Plain)), (true, (3, Tick::Heartbeat))] {
            let (mut ticks, beat) = scheduler_after_heartbeat();
            if defers {
                ticks.defer_until_heartbeat();
            }
            let now = beat + Duration::from_secs(60);
            assert_eq!(
                (
                    ticks.take_overdue_ticks(now),
                    ticks.take_due_tick(now).unwrap()
                ),
                expected
            );
            assert_eq!(
                (ticks.take_overdue_ticks(now), ticks.take_due_tick(now)),
                (0, None)
            );
        }
    }
}
