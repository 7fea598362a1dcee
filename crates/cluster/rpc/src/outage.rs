//! Tracks outages of remote peers, so that each is logged once when it starts and once when it
//! ends.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// Tracks how long a peer has been unreachable.
#[derive(Debug)]
pub struct OutageTracker {
    /// Shorter outages, such as a node restart or leader change, are not logged.
    log_after: Duration,
    state: Mutex<OutageState>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OutageState {
    /// The peer is reachable or has not been contacted yet.
    #[default]
    None,
    /// Unreachable since this time, and not logged yet.
    Silent(Instant),
    /// Unreachable since this time, and already logged.
    Logged(Instant),
}

impl OutageTracker {
    /// Creates a tracker that reports outages lasting at least `log_after`.
    pub fn new(log_after: Duration) -> OutageTracker {
        OutageTracker {
            log_after,
            state: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, OutageState> {
        self.state.lock()
    }

    /// Records a failed attempt. Returns `true` when the outage should be logged.
    pub fn record_failure(&self, now: Instant) -> bool {
        let mut state = self.lock();
        match *state {
            OutageState::None => *state = OutageState::Silent(now),
            OutageState::Silent(since)
                if now.saturating_duration_since(since) >= self.log_after =>
            {
                *state = OutageState::Logged(since);
                return true;
            }
            OutageState::Silent(_) | OutageState::Logged(_) => {}
        }
        false
    }

    /// Records a success. Returns the outage's duration if its start was logged.
    pub fn record_success(&self, now: Instant) -> Option<Duration> {
        match std::mem::take(&mut *self.lock()) {
            OutageState::Logged(since) => Some(now.saturating_duration_since(since)),
            OutageState::None | OutageState::Silent(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_is_logged_once_at_start_and_once_at_end() {
        let (outage, start) = (OutageTracker::new(Duration::from_secs(2)), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let mut logged = Vec::new();
        for ms in (0..10_000).step_by(300) {
            logged.extend(outage.record_failure(at(ms)).then_some(ms));
        }
        assert_eq!(logged, [2_100]);
        assert_eq!(
            outage.record_success(at(10_000)),
            Some(Duration::from_secs(10))
        );
        assert_eq!(outage.record_success(at(10_001)), None);
    }

    #[test]
    fn short_outage_is_not_logged() {
        let (outage, start) = (OutageTracker::new(Duration::from_secs(2)), Instant::now());
        assert!(!outage.record_failure(start));
        assert!(!outage.record_failure(start + Duration::from_secs(1)));
        assert_eq!(outage.record_success(start + Duration::from_secs(1)), None);
        assert!(
            !outage.record_failure(start + Duration::from_secs(5)),
            "another one"
        );
    }
}
