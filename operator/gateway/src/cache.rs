//! A cache with a TTL. Concurrent callers with the same key share one `OnceCell`, so a command that
//! calls every shard causes one lookup.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Maximum number of cache entries, since callers choose the keys. Further results are not cached.
const CACHE_ENTRIES_MAX: usize = 256;

type TimestampedCell<V> = (Instant, Arc<OnceCell<V>>);

pub struct TtlCache<K, V> {
    ttl: Duration,
    entries: Mutex<HashMap<K, TimestampedCell<V>>>,
}

impl<K: Eq + Hash, V> TtlCache<K, V> {
    pub fn new(ttl: Duration) -> Self {
        TtlCache {
            ttl,
            entries: Mutex::default(),
        }
    }

    /// Returns the `OnceCell` that holds the value for `key`, creating it if needed. The TTL runs
    /// from the cell's creation, regardless of when it is filled or used.
    pub fn get_or_insert_cell(&self, key: K, now: Instant) -> Arc<OnceCell<V>> {
        self.remove_expired(now);
        let mut entries = self.entries.lock();
        // Drop failed lookups, or anyone could fill the cache with made-up tokens.
        entries.retain(|_, (_, cell)| cell.initialized() || Arc::strong_count(cell) > 1);
        if entries.len() >= CACHE_ENTRIES_MAX && !entries.contains_key(&key) {
            return Arc::default();
        }
        let (_, cell) = entries.entry(key).or_insert_with(|| (now, Arc::default()));
        cell.clone()
    }

    /// Removes expired entries.
    pub fn remove_expired(&self, now: Instant) {
        let mut entries = self.entries.lock();
        entries.retain(|_, (created, _)| now < *created + self.ttl);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    #[test]
    fn use_does_not_extend_an_entry() {
        let (cache, start) = (TtlCache::new(TTL), Instant::now());
        cache.get_or_insert_cell("key", start).set(1).unwrap();
        assert_eq!(
            cache.get_or_insert_cell("key", start + TTL / 2).get(),
            Some(&1)
        );
        assert_eq!(cache.get_or_insert_cell("key", start + TTL).get(), None);
    }

    #[test]
    fn a_full_cache_keeps_its_entries_and_takes_no_more() {
        let (cache, now) = (TtlCache::new(TTL), Instant::now());
        for key in 0..=CACHE_ENTRIES_MAX {
            cache.get_or_insert_cell(key, now).set(key).unwrap();
        }
        assert_eq!(cache.get_or_insert_cell(0, now).get(), Some(&0));
        assert_eq!(cache.get_or_insert_cell(CACHE_ENTRIES_MAX, now).get(), None);
    }

    #[test]
    fn failed_lookups_take_no_room_and_pending_ones_are_shared() {
        let (cache, now) = (TtlCache::new(TTL), Instant::now());
        for key in 1..=CACHE_ENTRIES_MAX {
            cache.get_or_insert_cell(key, now);
        }
        let pending = cache.get_or_insert_cell(0, now);
        cache.get_or_insert_cell(0, now).set(7).unwrap();
        assert_eq!(pending.get(), Some(&7));
    }
}
