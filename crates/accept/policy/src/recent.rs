//! A bounded cache of recently used entries.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// A map whose entries expire some time after their last use. When it is full, the least recently
/// used entries are evicted first.
#[derive(Debug)]
pub struct ExpiringLruCache<K, V> {
    /// The current generation: entries used since the cache last moved all of its entries to
    /// `previous`.
    current: HashMap<K, V>,
    /// The previous generation: entries that have not been used since `rotated_at`. They are
    /// dropped at the next rotation.
    previous: HashMap<K, V>,
    rotated_at: Option<Instant>,
    ttl: Duration,
    entries_max: usize,
}

impl<K: Hash + Eq, V: Default> ExpiringLruCache<K, V> {
    /// Creates a cache that keeps unused entries for between `ttl` and twice `ttl`, and holds fewer
    /// than `entries_max` entries.
    pub fn new(ttl: Duration, entries_max: usize) -> ExpiringLruCache<K, V> {
        ExpiringLruCache {
            current: HashMap::new(),
            previous: HashMap::new(),
            rotated_at: None,
            ttl,
            entries_max,
        }
    }

    /// Returns the value for `key`, if cached, and marks it as used.
    pub fn get(&mut self, key: K, now: Instant) -> Option<&mut V> {
        self.rotate_generations_if_due(now);
        if let Some(value) = self.previous.remove(&key) {
            return Some(self.current.entry(key).or_insert(value));
        }
        self.current.get_mut(&key)
    }

    /// Returns the value for `key` and marks it as used. Inserts the default value if `key` is
    /// missing.
    pub fn get_or_default(&mut self, key: K, now: Instant) -> &mut V {
        self.rotate_generations_if_due(now);
        let former = self.previous.remove(&key);
        let value = self.current.entry(key);
        value.or_insert_with(|| former.unwrap_or_default())
    }

    fn rotate_generations_if_due(&mut self, now: Instant) {
        let since = now.saturating_duration_since(*self.rotated_at.get_or_insert(now));
        if since >= self.ttl || self.current.len() >= self.entries_max / 2 {
            self.previous = std::mem::take(&mut self.current);
            self.rotated_at = Some(now);
        }
        // After a long idle period, both generations have expired.
        if since >= 2 * self.ttl {
            self.previous.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::now;

    #[test]
    fn unused_entries_expire() {
        let minute = Duration::from_secs(60);
        let mut recent: ExpiringLruCache<&str, u32> = ExpiringLruCache::new(minute, 100);
        let start = now();
        *recent.get_or_default("used", start) = 1;
        *recent.get_or_default("left", start) = 2;
        assert_eq!(recent.get("left", start + minute / 2), Some(&mut 2));
        for n in 1..5 {
            assert_eq!(recent.get("used", start + n * minute), Some(&mut 1));
        }
        assert_eq!(recent.get("left", start + 5 * minute), None);
        assert_eq!(recent.get("used", start + 8 * minute), None);
    }

    #[test]
    fn entry_count_stays_bounded() {
        let now = now();
        let mut recent: ExpiringLruCache<u32, u32> =
            ExpiringLruCache::new(Duration::from_secs(60), 100);
        for key in 0..10_000 {
            *recent.get_or_default(key, now) = key;
            assert!(recent.current.len() + recent.previous.len() <= 100);
        }
        assert_eq!(recent.get(9_999, now), Some(&mut 9_999));
        assert_eq!(recent.get(1, now), None);
    }
}
