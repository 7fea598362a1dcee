//! One scheduler lane, which is one tenant's mail of one class for one destination. Holds its
//! waiting items cached in memory and the range of its remaining rows on disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use message::Destination;

use super::span::{DestinationClassKey, DueIndexPosition, DueIndexRange};
use super::tenants::TenantId;
use crate::{DueIndexKey, ItemId, LaneKey, Timestamp};

/// Every Nth pick from a lane takes the oldest item of the lowest priority, so urgent mail cannot
/// starve the rest.
pub const PICKS_PER_LOW_PRIORITY_TURN: u32 = 8;

/// Index of a scheduler lane (a queue per tenant, class and destination) in `Lanes`. Reused after
/// the lane is removed.
pub(super) type LaneId = u32;

/// A waiting queue item that is cached in the scheduler's memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct CachedItem {
    pub(super) rank: i8,
    pub(super) due: Timestamp,
    pub(super) item: ItemId,
}

impl CachedItem {
    pub(super) fn from_key(key: &DueIndexKey) -> CachedItem {
        CachedItem {
            rank: key.rank,
            due: key.due,
            item: key.item,
        }
    }

    pub(super) fn position(&self) -> DueIndexPosition {
        DueIndexPosition {
            minute: self.due.0 / 60_000,
            rank: self.rank,
            earliest_due_time: self.due,
            item: self.item,
        }
    }

    pub(super) fn due_index_key(&self, lane: &LaneKey) -> DueIndexKey {
        DestinationClassKey::from_lane(lane).due_index_key(self.position())
    }
}

#[derive(Debug)]
pub(super) struct Lane {
    pub(super) key: LaneKey,
    pub(super) tenant: TenantId,
    /// Items that are due, highest priority first.
    pub(super) ready: BTreeSet<CachedItem>,
    /// Items due later, soonest first.
    pub(super) future: BTreeSet<(Timestamp, CachedItem)>,
    /// The range on disk that may hold uncached rows of this lane.
    pub(super) disk_span: Option<DueIndexRange>,
    /// When to recheck the lane for a refill from disk.
    pub(super) recheck_at: Option<Timestamp>,
    pick_count: u32,
}

impl Lane {
    pub(super) fn new(key: LaneKey, tenant: TenantId) -> Lane {
        Lane {
            key,
            tenant,
            ready: BTreeSet::new(),
            future: BTreeSet::new(),
            disk_span: None,
            recheck_at: None,
            pick_count: 0,
        }
    }

    pub(super) fn has_due_item(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.ready.len() + self.future.len()
    }

    /// Returns the due time of the earliest future item.
    pub(super) fn next_due(&self) -> Option<Timestamp> {
        self.future.first().map(|(due, _)| *due)
    }

    /// Returns the next item to lease.
    pub(super) fn next_item(&mut self) -> Option<CachedItem> {
        self.pick_count = self.pick_count.wrapping_add(1);
        let last = *self.ready.last()?;
        if self.pick_count.is_multiple_of(PICKS_PER_LOW_PRIORITY_TURN) {
            let least_urgent = CachedItem {
                due: Timestamp(0),
                item: ItemId::MIN,
                ..last
            };
            return self.ready.range(least_urgent..).next().copied();
        }
        self.ready.first().copied()
    }

    /// Returns the cached item to evict in favor of `head`: the lane's last item, if `head` should
    /// be leased before it.
    pub(super) fn item_displaced_by(&self, head: CachedItem, now: Timestamp) -> Option<CachedItem> {
        match (self.future.last(), self.ready.last()) {
            (Some((due, last)), _) if head.due <= now || head.due < *due => Some(*last),
            (None, Some(last)) if head.due <= now && head < *last => Some(*last),
            _ => None,
        }
    }
}

/// Returns a key that sorts before all lanes of the destination.
pub(super) fn first_lane_key(destination: &Destination) -> LaneKey {
    LaneKey {
        destination: destination.clone(),
        class: Arc::default(),
        tenant: Arc::default(),
    }
}
