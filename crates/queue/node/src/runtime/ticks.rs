//! Raft tick scheduling. While no election is imminent, ticks between heartbeats do not wake the
//! thread. They are processed before the next event, so every group sees the same order of ticks
//! and events.

use std::time::{Duration, Instant};

use replica::node::{ELECTION_TICKS, TICK_MS};

const TICK: Duration = Duration::from_millis(TICK_MS);

/// Ticks per heartbeat interval (200 ms).
pub const BEAT_TICKS: usize = 4;

// Two consecutive heartbeats may be lost before a follower campaigns or a leader steps down.
const _: () = assert!(3 * BEAT_TICKS < ELECTION_TICKS.start);

/// Schedules Raft ticks and heartbeats.
pub struct Ticks {
    next: Instant,
    since_beat: usize,
    /// Whether ticks before the next heartbeat skip waking the thread.
    deferred: bool,
}

/// A tick that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tick {
    Plain,
    Beat,
}

impl Ticks {
    /// The first tick is due at `now`.
    pub fn new(now: Instant) -> Ticks {
        Ticks {
            next: now,
            since_beat: 0,
            deferred: false,
        }
    }

    /// Defers the ticks before the next heartbeat.
    pub fn defer(&mut self) {
        self.deferred = true;
    }

    /// Consumes the deferred ticks that are overdue and returns their count.
    pub fn overdue(&mut self, now: Instant) -> usize {
        let before = self.since_beat;
        while self.waiting() > 0 && now >= self.next {
            self.since_beat += 1;
            self.next += TICK;
        }
        self.since_beat - before
    }

    /// Consumes the next tick if it is due. After a pause (SIGSTOP, overload), only one tick fires
    /// besides the deferred ones, so that peers can be heard before an election starts.
    pub fn due(&mut self, now: Instant) -> Option<Tick> {
        if self.waiting() > 0 || now < self.next {
            return None;
        }
        self.next = now + TICK;
        self.since_beat = (self.since_beat + 1) % BEAT_TICKS;
        self.deferred = false;
        Some(match self.since_beat {
            0 => Tick::Beat,
            _ => Tick::Plain,
        })
    }

    /// Returns when the thread must wake if no event arrives.
    pub fn wake(&self) -> Instant {
        self.next + TICK * self.waiting() as u32
    }

    fn waiting(&self) -> usize {
        match self.deferred {
            true => BEAT_TICKS - 1 - self.since_beat,
            false => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a scheduler that has just produced a heartbeat, and the heartbeat's time.
    fn at_a_beat() -> (Ticks, Instant) {
        let mut ticks = Ticks::new(Instant::now());
        for _ in 1..BEAT_TICKS {
            assert_eq!(ticks.due(ticks.wake()), Some(Tick::Plain));
        }
        let beat = ticks.wake();
        assert_eq!(ticks.due(beat), Some(Tick::Beat));
        (ticks, beat)
    }

    #[test]
    fn deferred_ticks_catch_up_without_delaying_heartbeat() {
        let (mut ticks, beat) = at_a_beat();
        ticks.defer();
        assert_eq!(ticks.wake(), beat + 4 * TICK);
        let event = beat + 5 * TICK / 2;
        assert_eq!((ticks.overdue(event), ticks.due(event)), (2, None));
        let wake = ticks.wake();
        assert_eq!(wake, beat + 4 * TICK);
        assert_eq!(
            (ticks.overdue(wake), ticks.due(wake)),
            (1, Some(Tick::Beat))
        );
        assert_eq!(ticks.wake(), wake + TICK, "each beat decides anew");
    }

    #[test]
    fn long_pause_yields_at_most_one_heartbeat_of_ticks() {
        for (defers, expected) in [(false, (0, Tick::Plain)), (true, (3, Tick::Beat))] {
            let (mut ticks, beat) = at_a_beat();
            if defers {
                ticks.defer();
            }
            let now = beat + Duration::from_secs(60);
            assert_eq!((ticks.overdue(now), ticks.due(now).unwrap()), expected);
            assert_eq!((ticks.overdue(now), ticks.due(now)), (0, None));
        }
    }
}
