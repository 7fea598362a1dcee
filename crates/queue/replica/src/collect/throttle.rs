//! Byte rate limiting, without bursts after idle periods.

use std::time::Duration;

/// Limits background disk work to a byte rate by computing when its next step may start.
#[derive(Debug, Default)]
pub struct ByteThrottle {
    next_step_at_us: u64,
}

impl ByteThrottle {
    /// Records `bytes` of work at `now_us`, at an allowed `rate` in bytes per second.
    pub fn record_work(&mut self, bytes: u64, rate: u64, now_us: u64) {
        let takes = bytes.saturating_mul(1_000_000) / rate.max(1);
        self.next_step_at_us = self.next_step_at_us.max(now_us) + takes;
    }

    /// Delays the next step until at least `microseconds` after `now_us`.
    pub fn pause(&mut self, microseconds: u64, now_us: u64) {
        self.next_step_at_us = self.next_step_at_us.max(now_us + microseconds);
    }

    /// How long until the next step may begin.
    pub fn delay_until_next_step(&self, now_us: u64) -> Duration {
        Duration::from_micros(self.next_step_at_us.saturating_sub(now_us))
    }

    /// Clears any pending delay.
    pub fn reset(&mut self) {
        self.next_step_at_us = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_rate_without_burst_after_idle() {
        let mut pace = ByteThrottle::default();
        assert_eq!(pace.delay_until_next_step(5), Duration::ZERO);
        pace.record_work(1_000, 1_000_000, 0);
        pace.record_work(1_000, 1_000_000, 0);
        assert_eq!(pace.delay_until_next_step(0), Duration::from_micros(2_000));
        pace.record_work(1_000, 1_000_000, 1_000_000);
        assert_eq!(
            pace.delay_until_next_step(1_000_000),
            Duration::from_micros(1_000)
        );
    }
}
