//! The state shared between callers of the history store and its writer thread. No lock is held
//! during disk I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::format::rollup::{DAY_MS, HOUR_MS};
use crate::inbox::WriterInbox;
use crate::shard::ShardHistory;
use crate::types::{HistoryStatistics, RetentionLimits};

type NewEventsListener = Box<dyn Fn(u32) + Send>;

#[derive(Default)]
pub struct SharedHistoryState {
    pub inbox: WriterInbox,
    /// History of each shard. Modified only by the store's thread.
    pub shards: Mutex<BTreeMap<u32, Arc<ShardHistory>>>,
    pub retention: Mutex<RetentionLimits>,
    /// If set, retention uses this time instead of the wall clock.
    pub retention_time_ms: Mutex<Option<u64>>,
    pub listeners: Mutex<Vec<NewEventsListener>>,
    /// The event counters. The `disk_bytes` field here holds only the journal's size.
    pub counters: Mutex<HistoryStatistics>,
}

impl SharedHistoryState {
    pub fn shard_snapshot(&self, number: u32) -> Arc<ShardHistory> {
        self.shards
            .lock()
            .get(&number)
            .cloned()
            .unwrap_or_else(|| Arc::new(ShardHistory::new(number)))
    }

    pub fn all_shard_snapshots(&self) -> Vec<Arc<ShardHistory>> {
        self.shards.lock().values().cloned().collect()
    }

    pub fn update_shard(&self, number: u32, change: impl FnOnce(&mut ShardHistory)) {
        let mut shards = self.shards.lock();
        change(Arc::make_mut(
            shards
                .entry(number)
                .or_insert_with(|| Arc::new(ShardHistory::new(number))),
        ));
    }

    /// Returns the time, rounded down to the hour, before which events have expired. Searches and
    /// reports skip such events even while their segment file exists.
    pub fn retention_cutoff_ms(&self) -> u64 {
        let kept_ms = u64::from(self.retention.lock().days) * DAY_MS;
        let time_ms = self
            .retention_time_ms
            .lock()
            .unwrap_or_else(util::clock::unix_ms);
        time_ms.saturating_sub(kept_ms) / HOUR_MS * HOUR_MS
    }

    pub fn statistics(&self) -> HistoryStatistics {
        let counters = *self.counters.lock();
        let shards = self.all_shard_snapshots();
        let spans = || {
            shards
                .iter()
                .flat_map(|shard| shard.stored_spans())
                .filter(|span| span.events > 0)
        };
        let segments = shards.iter().flat_map(|shard| &shard.segments);
        HistoryStatistics {
            events: spans().map(|span| span.events).sum(),
            disk_bytes: counters.disk_bytes
                + segments.map(|segment| segment.size_bytes).sum::<u64>(),
            oldest_ms: spans().map(|span| span.since_ms).min().unwrap_or(0),
            gaps: shards.iter().map(|shard| shard.gaps().len() as u64).sum(),
            lost_to_overflow: self.inbox.dropped_event_count(),
            ..counters
        }
    }
}
