//! Allowances that refill evenly over a period, for keys that anyone can choose.

use std::hash::Hash;
use std::time::{Duration, Instant};

use crate::ExpiringLruCache;

/// Lets each key be used a number of times per period. The whole allowance may be used at once.
#[derive(Debug)]
pub struct Allowances<K> {
    /// When each key's allowance is full again.
    full_at: ExpiringLruCache<K, Option<Instant>>,
    period: Duration,
}

impl<K: Hash + Eq> Allowances<K> {
    /// Creates allowances for fewer than `keys_max` keys. Beyond that, the least recently used keys
    /// are forgotten and start with a full allowance.
    pub fn new(period: Duration, keys_max: usize) -> Allowances<K> {
        Allowances {
            full_at: ExpiringLruCache::new(period, keys_max),
            period,
        }
    }

    /// Takes one use from an allowance of `per_period`. Returns false if none is left.
    pub fn try_take(&mut self, key: K, per_period: u32, now: Instant) -> bool {
        let full_at = self.full_at.get_or_default(key, now);
        let later = full_at.map_or(now, |at| at.max(now)) + self.period / per_period.max(1);
        let is_left = later <= now + self.period;
        if is_left {
            *full_at = Some(later);
        }
        is_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::now;

    #[test]
    fn an_allowance_refills_evenly_and_belongs_to_one_key() {
        let hour = Duration::from_secs(3600);
        let (mut allowances, start) = (Allowances::new(hour, 100), now());
        let mut taken = |key, at| (0..99).filter(|_| allowances.try_take(key, 10, at)).count();
        assert_eq!(taken("a", start), 10);
        assert_eq!(taken("b", start), 10);
        assert_eq!(taken("a", start + hour / 2), 5);
        assert_eq!(taken("a", start + hour / 2), 0);
        assert_eq!(taken("a", start + 9 * hour), 10);
    }
}
