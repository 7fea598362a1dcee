//! Rate limiting for log lines that remote parties can trigger at will.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Allows one log line per interval and counts the suppressed ones.
#[derive(Debug)]
pub struct LogLimiter {
    interval: Duration,
    state: Mutex<LimiterState>,
}

#[derive(Debug)]
struct LimiterState {
    last: Option<Instant>,
    suppressed: u64,
}

impl LogLimiter {
    /// Creates a limiter that allows one line per `interval`.
    pub const fn new(interval: Duration) -> LogLimiter {
        let state = LimiterState {
            last: None,
            suppressed: 0,
        };
        LogLimiter {
            interval,
            state: Mutex::new(state),
        }
    }

    /// Returns the number of lines suppressed since the last one if a line may be logged now, or
    /// else `None`.
    pub fn try_acquire(&self, now: Instant) -> Option<u64> {
        let mut state = self.state.lock();
        if state
            .last
            .is_some_and(|last| now.saturating_duration_since(last) < self.interval)
        {
            state.suppressed += 1;
            return None;
        }
        state.last = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_one_line_per_interval_and_counts_the_rest() {
        let rare = LogLimiter::new(Duration::from_secs(10));
        let t0 = Instant::now();
        let at = |seconds| rare.try_acquire(t0 + Duration::from_secs(seconds));
        assert_eq!(at(0), Some(0));
        assert_eq!((at(1), at(9)), (None, None));
        assert_eq!(at(10), Some(2));
        assert_eq!(at(11), None);
        assert_eq!(at(30), Some(1));
    }
}
