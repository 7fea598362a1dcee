//! The scheduler's state for one consumer (a delivery node's lease session): its ring of lanes,
//! windows, busy destinations and parked lanes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use message::Destination;

use super::lane::{Lane, LaneId, first_lane_key};
use super::ring::Ring;
use crate::{ItemId, LaneKey, Timestamp};

/// Default maximum of unsettled items per lane for a consumer.
pub const WINDOW_ITEMS: u32 = 20;

/// Maximum destinations for which a consumer can set flow control. Further ones use the defaults.
pub const FLOWS_MAX: usize = 100_000;

/// A lane that holds some of a consumer's byte credit gets more only while it holds at most a
/// quarter of the remainder. Large mail for an unresponsive host thus leaves credit for others,
/// even if several shards draw on the same credit (Choudhury and Hahne, "Dynamic queue length
/// thresholds for shared-memory packet switches", 1998). A lane's first item is sent whatever its
/// size, unless its destination's lanes together hold more than the remainder.
pub const BYTE_SHARE_DIVISOR: u64 = 4;

/// A consumer's flow control settings for one destination.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Flow {
    /// Maximum unsettled items per lane.
    window: Option<u32>,
    busy: Option<Timestamp>,
    /// Whether the destination is busy because its hosts said so, rather than being unreachable.
    is_reachable: bool,
    /// Human-readable reason why the destination is busy.
    reason: Option<Arc<str>>,
}

/// A consumer's unsettled items in one lane.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    items: u32,
    /// Bytes charged to the credit.
    size_bytes: u64,
}

/// A lane from which a consumer gets no items until the park ends.
#[derive(Debug)]
pub(super) struct Park {
    pub(super) until: Timestamp,
    /// Human-readable reason. May be empty.
    pub(super) reason: Arc<str>,
}

/// Whether an item of a lane may go to a consumer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LaneCapacity {
    Open,
    /// The consumer is disconnected or does not take this class, the lane is busy or parked, or its
    /// window is full.
    Closed,
    /// The lane or its destination holds too much of the byte credit.
    NoByteCredit,
}

/// The scheduler's state for one lease session.
#[derive(Debug, Default)]
pub(super) struct Consumer {
    connected: bool,
    /// Accepted mail classes. Empty means all.
    classes: Vec<Arc<str>>,
    pub(super) ring: Ring,
    flows: BTreeMap<Destination, Flow>,
    /// Each is in the scheduler's `parks` too.
    pub(super) parks: BTreeMap<LaneKey, Park>,
    /// Totals of `unsettled` per lane.
    loads: BTreeMap<LaneKey, Load>,
    /// Total bytes in `loads`.
    size_bytes: u64,
    /// The lane and charged bytes of each unsettled item. Items leased by an earlier leader charge
    /// nothing, since they were deducted before this leader got any credit.
    unsettled: BTreeMap<ItemId, (LaneKey, u64)>,
    /// Lanes removed from the ring for lack of byte credit, each with a sequence number. They
    /// return in that order.
    credit_blocked: BTreeMap<LaneKey, u64>,
    block_sequence: u64,
}

impl Consumer {
    /// Marks the consumer as connected. Returns whether anything changed, in which case the caller
    /// must offer it the lanes.
    pub(super) fn connect(&mut self, classes: Vec<Arc<str>>) -> bool {
        if self.connected && self.classes == classes {
            return false;
        }
        (self.connected, self.classes) = (true, classes);
        true
    }

    pub(super) fn disconnect(&mut self) {
        self.connected = false;
        self.ring = Ring::default();
        self.credit_blocked.clear();
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    fn accepts_class(&self, class: &str) -> bool {
        let mut classes = self.classes.iter();
        self.connected && (self.classes.is_empty() || classes.any(|taken| **taken == *class))
    }

    /// Appends a lane to its tenant's part of the ring, if it has a ready item and is not already
    /// there.
    pub(super) fn offer(&mut self, id: LaneId, lane: &Lane) {
        if lane.is_ready() && self.accepts_class(&lane.key.class) {
            self.ring.push(lane.tenant, id);
        }
    }

    /// Returns whether the lane may send an item, given `left` bytes of remaining credit.
    pub(super) fn room(&self, lane: &LaneKey, left: u64) -> LaneCapacity {
        match self.own_room(lane, left) {
            LaneCapacity::Open if self.holds_more(&lane.destination, left) => {
                LaneCapacity::NoByteCredit
            }
            room => room,
        }
    }

    /// Whether the lanes of a destination together hold more than `left`. They are summed only if
    /// all destinations together do.
    fn holds_more(&self, destination: &Destination, left: u64) -> bool {
        if self.size_bytes <= left {
            return false;
        }
        let mut sum = 0u64;
        let from = self.loads.range(first_lane_key(destination)..);
        let mut own = from.take_while(|(lane, _)| lane.destination == *destination);
        own.any(|(_, load)| {
            sum = sum.saturating_add(load.size_bytes);
            sum > left
        })
    }

    /// [`Consumer::room`] without regard to the other lanes of the destination.
    fn own_room(&self, lane: &LaneKey, left: u64) -> LaneCapacity {
        let window = match self.flows.get(&lane.destination) {
            Some(flow) if flow.busy.is_some() => return LaneCapacity::Closed,
            flow => flow.and_then(|flow| flow.window).unwrap_or(WINDOW_ITEMS),
        };
        let load = self.loads.get(lane).copied().unwrap_or_default();
        if load.items >= window || !self.accepts_class(&lane.class) || self.parks.contains_key(lane)
        {
            LaneCapacity::Closed
        } else if load.size_bytes > left / BYTE_SHARE_DIVISOR {
            LaneCapacity::NoByteCredit
        } else {
            LaneCapacity::Open
        }
    }

    /// Whether an item of the lane may go out, given enough credit.
    pub(super) fn is_open(&self, lane: &LaneKey) -> bool {
        self.room(lane, u64::MAX) != LaneCapacity::Closed
    }

    pub(super) fn is_busy(&self, destination: &Destination) -> bool {
        self.busy_until(destination).is_some()
    }

    /// Whether the destination is busy because none of its hosts is reachable.
    pub(super) fn is_unreached(&self, destination: &Destination) -> bool {
        let flow = self.flows.get(destination);
        flow.is_some_and(|flow| flow.busy.is_some() && !flow.is_reachable)
    }

    pub(super) fn set_reachable(&mut self, destination: &Destination) {
        if self.is_busy(destination) {
            self.change(destination, |flow| flow.is_reachable = true);
        }
    }

    pub(super) fn set_busy_reason(&mut self, destination: &Destination, why: &str) {
        if self.is_busy(destination) {
            self.change(destination, |flow| flow.reason = Some(why.into()));
        }
    }

    /// Returns until when the destination is busy, and a human-readable reason.
    pub(super) fn pause(&self, destination: &Destination) -> Option<(Timestamp, Arc<str>)> {
        let flow = self.flows.get(destination)?;
        let why = || match flow.is_reachable {
            true => "its hosts want no mail now".into(),
            false => "its hosts cannot be reached".into(),
        };
        Some((flow.busy?, flow.reason.clone().unwrap_or_else(why)))
    }

    pub(super) fn busy_until(&self, destination: &Destination) -> Option<Timestamp> {
        self.flows.get(destination)?.busy
    }

    /// Records that the lane left the ring because of [`LaneCapacity::NoByteCredit`].
    pub(super) fn block_on_credit(&mut self, lane: LaneKey) {
        self.block_sequence += 1;
        self.credit_blocked
            .entry(lane)
            .or_insert(self.block_sequence);
    }

    /// Removes and returns the credit-blocked lanes that now fit in `left` bytes.
    pub(super) fn take_fitting(&mut self, left: u64) -> Vec<LaneKey> {
        let mut fit = Vec::new();
        // A destination's lanes are adjacent, so each destination is summed once.
        let (mut summed, mut too_many) = (None, false);
        for lane in self.credit_blocked.keys() {
            if summed.replace(&lane.destination) != Some(&lane.destination) {
                too_many = self.holds_more(&lane.destination, left);
            }
            if !too_many && self.own_room(lane, left) != LaneCapacity::NoByteCredit {
                fit.push(lane.clone());
            }
        }
        self.take_blocked(fit)
    }

    /// The lanes of a destination that left the ring for [`LaneCapacity::NoByteCredit`], whether or
    /// not they fit now.
    pub(super) fn take_blocked_of(&mut self, destination: &Destination) -> Vec<LaneKey> {
        if self.credit_blocked.is_empty() {
            return Vec::new();
        }
        let from = self
            .credit_blocked
            .range(first_lane_key(destination)..)
            .map(|(lane, _)| lane);
        let own = from.take_while(|lane| lane.destination == *destination);
        self.take_blocked(own.cloned().collect())
    }

    /// Removes these lanes from `credit_blocked` and returns them in the order they were blocked.
    fn take_blocked(&mut self, mut lanes: Vec<LaneKey>) -> Vec<LaneKey> {
        lanes.sort_by_cached_key(|lane| self.credit_blocked.get(lane).copied());
        for lane in &lanes {
            self.credit_blocked.remove(lane);
        }
        lanes
    }

    /// Charges an item of `size_bytes` bytes to the credit. An item is counted only once.
    pub(super) fn add_unsettled(&mut self, lane: LaneKey, item: ItemId, size_bytes: u64) {
        let Entry::Vacant(entry) = self.unsettled.entry(item) else {
            return;
        };
        let load = self.loads.entry(lane.clone()).or_default();
        load.items = load.items.saturating_add(1);
        load.size_bytes = load.size_bytes.saturating_add(size_bytes);
        self.size_bytes = self.size_bytes.saturating_add(size_bytes);
        entry.insert((lane, size_bytes));
    }

    /// Releases an item's credit and returns its lane.
    pub(super) fn remove_unsettled(&mut self, item: ItemId) -> Option<LaneKey> {
        let (lane, size_bytes) = self.unsettled.remove(&item)?;
        self.size_bytes = self.size_bytes.saturating_sub(size_bytes);
        let Entry::Occupied(mut entry) = self.loads.entry(lane) else {
            return None;
        };
        let load = entry.get_mut();
        if load.items <= 1 {
            return Some(entry.remove_entry().0);
        }
        load.items -= 1;
        load.size_bytes = load.size_bytes.saturating_sub(size_bytes);
        Some(entry.key().clone())
    }

    pub(super) fn set_window(&mut self, destination: &Destination, items: u32) {
        if self.can_track(destination) {
            self.change(destination, |flow| {
                flow.window = (items != WINDOW_ITEMS).then_some(items)
            });
        }
    }

    /// Marks the destination as busy. Returns the previous end time, if any.
    pub(super) fn set_busy(
        &mut self,
        destination: &Destination,
        until: Timestamp,
    ) -> Option<Timestamp> {
        let mut before = None;
        if self.can_track(destination) {
            self.change(destination, |flow| {
                (before, flow.is_reachable, flow.reason) = (flow.busy.replace(until), false, None);
            });
        }
        before
    }

    pub(super) fn end_busy(&mut self, destination: &Destination) {
        self.change(destination, |flow| {
            (flow.busy, flow.is_reachable, flow.reason) = (None, false, None);
        });
    }

    fn can_track(&self, destination: &Destination) -> bool {
        self.flows.len() < FLOWS_MAX || self.flows.contains_key(destination)
    }

    fn change(&mut self, destination: &Destination, change: impl FnOnce(&mut Flow)) {
        if let Some(flow) = self.flows.get_mut(destination) {
            change(flow);
            if *flow == Flow::default() {
                self.flows.remove(destination);
            }
            return;
        }
        let mut flow = Flow::default();
        change(&mut flow);
        if flow != Flow::default() {
            self.flows.insert(destination.clone(), flow);
        }
    }
}
