//! One scheduler lane, which is one tenant's mail of one class for one destination. Holds its
//! waiting items cached in memory and the range of its remaining rows on disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use message::Destination;

use super::span::{LaneGroup, Position, Span};
use super::tenants::TenantId;
use crate::{DueKey, ItemId, LaneKey, Timestamp};

/// Every Nth pick from a lane takes the oldest item of the lowest priority, so urgent mail cannot
/// starve the rest.
pub const AGING_INTERVAL: u32 = 8;

/// Index of a slot in `Lanes`. Reused after the lane is removed.
pub(super) type LaneId = u32;

/// A waiting queue item that is cached in the scheduler's memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct CachedItem {
    pub(super) rank: i8,
    pub(super) due: Timestamp,
    pub(super) item: ItemId,
}

impl CachedItem {
    pub(super) fn from_key(key: &DueKey) -> CachedItem {
        CachedItem {
            rank: key.rank,
            due: key.due,
            item: key.item,
        }
    }

    pub(super) fn position(&self) -> Position {
        Position {
            minute: self.due.0 / 60_000,
            rank: self.rank,
            due: self.due,
            item: self.item,
        }
    }

    pub(super) fn key(&self, lane: &LaneKey) -> DueKey {
        LaneGroup::from_lane(lane).key(self.position())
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
    pub(super) disk_span: Option<Span>,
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

    pub(super) fn is_ready(&self) -> bool {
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
        if self.pick_count.is_multiple_of(AGING_INTERVAL) {
            let least_urgent = CachedItem {
                due: Timestamp(0),
                item: ItemId::FIRST,
                ..last
            };
            return self.ready.range(least_urgent..).next().copied();
        }
        self.ready.first().copied()
    }

    /// Returns the lane's last cached item if `head` should go before it.
    pub(super) fn displaced_by(&self, head: CachedItem, now: Timestamp) -> Option<CachedItem> {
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
