//! The scheduler's state for one consumer (a delivery node's lease session): its ring of lanes,
//! windows, busy destinations and parked lanes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use message::Destination;

use super::DeliveryCapacity;
use super::lane::{Lane, LaneId, first_lane_key};
use super::pools::{PoolMembership, PoolRouting};
use super::ring::LaneRoundRobin;
use crate::planted::{PlantedBug, planted};
use crate::{ItemId, LaneKey, Timestamp};

/// Default maximum number of unsettled items that a delivery node holds per lane (tenant, class and
/// destination).
pub const DEFAULT_UNSETTLED_ITEMS_PER_LANE: u32 = 20;

/// Maximum number of destinations for which a delivery node can set flow control. Further
/// destinations use the defaults.
pub const FLOW_CONTROLLED_DESTINATIONS_MAX: usize = 100_000;

/// A lane that holds some of a consumer's byte credit gets more only while it holds at most a
/// quarter of the remainder. Large mail for an unresponsive host thus leaves credit for others,
/// even if several shards draw on the same credit (Choudhury and Hahne, "Dynamic queue length
/// thresholds for shared-memory packet switches", 1998). A lane's first item is sent whatever its
/// size, unless its destination's lanes together hold more than the remainder.
pub const BYTE_SHARE_DIVISOR: u64 = 4;

/// A tenant draws on a consumer's spare credit only while it holds less than the remaining credit
/// divided by this value. All shards draw on the same credit, and there are usually this many.
const SPARE_CREDIT_SHARE_DIVISOR: u64 = 16;

/// The mail that a delivery node accepts. The default is all mail.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MailSelection {
    /// The accepted classes. Empty means all.
    pub classes: BTreeSet<Arc<str>>,
    /// The accepted tenants. Empty means all.
    pub tenants: BTreeSet<Arc<str>>,
    /// The node's DeliveryPool. `None` for nodes of older versions, which do not report it.
    pub pool: Option<PoolMembership>,
}

impl MailSelection {
    fn contains(&self, lane: &LaneKey) -> bool {
        let has = |names: &BTreeSet<Arc<str>>, name: &str| names.is_empty() || names.contains(name);
        has(&self.classes, &lane.class)
            && (has(&self.tenants, &lane.tenant) || planted(PlantedBug::TenantsIgnored))
    }
}

/// A delivery node's flow control settings for one destination.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct DestinationFlowControl {
    /// Maximum unsettled items per lane.
    window: Option<u32>,
    busy_until: Option<Timestamp>,
    /// Whether the destination is busy because its hosts are deferring mail, rather than because
    /// they are unreachable.
    is_reachable: bool,
    /// Human-readable reason why the destination is busy.
    reason: Option<Arc<str>>,
}

/// The count and size of the unsettled items that a delivery node holds for one lane (tenant, class
/// and destination).
#[derive(Clone, Copy, Debug, Default)]
struct LaneUnsettledTotals {
    items: u32,
    /// Total body bytes of the lane's unsettled items, as charged to the delivery node's byte
    /// capacity.
    size_bytes: u64,
}

/// A pause during which a delivery node gets no items of one lane (tenant, class and destination).
#[derive(Debug)]
pub(super) struct LanePause {
    pub(super) until: Timestamp,
    /// Human-readable reason. May be empty.
    pub(super) reason: Arc<str>,
    /// Whether the node's pool has no warm-up allowance left for this mail. If so, its overflow
    /// pool takes the lane during the pause.
    pub(super) is_declined: bool,
}

/// Whether a delivery node can take another item of a lane (one tenant's mail of one class for one
/// destination).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LaneCapacity {
    Open,
    /// The delivery node is disconnected, does not take this mail, has paused the lane or its
    /// destination, or holds the lane's maximum of unsettled items.
    Closed,
    /// The lane or its destination already holds too much of the delivery node's byte capacity.
    NoByteCredit,
}

/// The scheduler's state for one lease session.
#[derive(Debug, Default)]
pub(super) struct DeliverySessionState {
    connected: bool,
    selection: MailSelection,
    pub(super) ring: LaneRoundRobin,
    /// A copy of the scheduler's assignment of mail to pools.
    pub(super) routing: Option<Arc<dyn PoolRouting>>,
    /// The lanes that this session takes because another pool has no warm-up allowance left for
    /// them and names this node's pool as its `overflowPool`.
    pub(super) overflow_lanes: BTreeSet<LaneKey>,
    flows: BTreeMap<Destination, DestinationFlowControl>,
    /// The lanes that this session has paused. Each is also in the scheduler's time-ordered
    /// `parks`.
    pub(super) parks: BTreeMap<LaneKey, LanePause>,
    /// The count and size of the items in `unsettled`, per lane (tenant, class and destination).
    loads: BTreeMap<LaneKey, LaneUnsettledTotals>,
    /// The sums of `loads` for each tenant.
    tenant_loads: BTreeMap<Arc<str>, LaneUnsettledTotals>,
    /// Total bytes in `loads`.
    size_bytes: u64,
    /// The lane and charged bytes of each unsettled item. Items leased by an earlier leader charge
    /// nothing, since they were deducted before this leader got any credit.
    unsettled: BTreeMap<ItemId, (LaneKey, u64)>,
    /// Lanes removed from the round-robin ring for lack of byte capacity, each with a sequence
    /// number that sets the order in which they return.
    credit_blocked: BTreeMap<LaneKey, u64>,
    block_sequence: u64,
}

impl DeliverySessionState {
    /// Marks the delivery node's session as connected, with the mail that it accepts. Returns
    /// whether anything changed, in which case the caller must offer it all lanes with due items.
    pub(super) fn connect(&mut self, selection: MailSelection) -> bool {
        if self.connected && self.selection == selection {
            return false;
        }
        (self.connected, self.selection) = (true, selection);
        true
    }

    pub(super) fn disconnect(&mut self) {
        self.connected = false;
        self.ring = LaneRoundRobin::default();
        self.credit_blocked.clear();
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    /// Returns the node's pool while it is connected.
    pub(super) fn pool(&self) -> Option<&PoolMembership> {
        self.selection.pool.as_ref().filter(|_| self.connected)
    }

    /// Returns whether the node is connected and may be given the lane's mail. Pauses and capacity
    /// are not considered.
    pub(super) fn accepts(&self, lane: &LaneKey) -> bool {
        let is_assigned = || match (&self.routing, &self.selection.pool) {
            (None, pool) => pool.as_ref().is_none_or(|pool| !pool.needs_assignment),
            (Some(_), None) => false,
            (Some(routing), Some(pool)) => {
                routing.serves(pool, lane) || self.overflow_lanes.contains(lane)
            }
        };
        self.connected && self.selection.contains(lane) && is_assigned()
    }

    /// Adds a lane to this session's round-robin ring, if it has a due item and is not already
    /// there.
    pub(super) fn add_lane_if_ready(&mut self, id: LaneId, lane: &Lane) {
        if lane.has_due_item() && self.accepts(&lane.key) {
            self.ring.push(lane.tenant, id);
        }
    }

    /// Returns whether the delivery node can take another item of this lane (tenant, class and
    /// destination), given that it has capacity for `left` more bytes.
    pub(super) fn lane_capacity(&self, lane: &LaneKey, left: u64) -> LaneCapacity {
        match self.own_lane_capacity(lane, left) {
            LaneCapacity::Open if self.destination_exceeds_credit(&lane.destination, left) => {
                LaneCapacity::NoByteCredit
            }
            room => room,
        }
    }

    /// Returns whether a tenant holds so little that it may draw on the spare credit, of which
    /// `left` remains.
    pub(super) fn may_use_spare_credit(&self, tenant: &str, left: DeliveryCapacity) -> bool {
        self.tenant_loads.get(tenant).is_none_or(|load| {
            u64::from(load.items) < left.items as u64 / SPARE_CREDIT_SHARE_DIVISOR
                && load.size_bytes < left.bytes / SPARE_CREDIT_SHARE_DIVISOR
        })
    }

    /// Returns whether this session holds more than `left` bytes across all lanes of a destination.
    /// The sum is skipped if the total over all destinations is within `left`.
    fn destination_exceeds_credit(&self, destination: &Destination, left: u64) -> bool {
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

    /// Like [`DeliverySessionState::lane_capacity`], but ignores the bytes held for the
    /// destination's other lanes.
    fn own_lane_capacity(&self, lane: &LaneKey, left: u64) -> LaneCapacity {
        let window = match self.flows.get(&lane.destination) {
            Some(flow) if flow.busy_until.is_some() => return LaneCapacity::Closed,
            flow => flow
                .and_then(|flow| flow.window)
                .unwrap_or(DEFAULT_UNSETTLED_ITEMS_PER_LANE),
        };
        let load = self.loads.get(lane).copied().unwrap_or_default();
        if load.items >= window || !self.accepts(lane) || self.parks.contains_key(lane) {
            LaneCapacity::Closed
        } else if load.size_bytes > left / BYTE_SHARE_DIVISOR {
            LaneCapacity::NoByteCredit
        } else {
            LaneCapacity::Open
        }
    }

    /// Returns whether the delivery node could take another item of this lane (tenant, class and
    /// destination), ignoring its byte capacity.
    pub(super) fn is_lane_open(&self, lane: &LaneKey) -> bool {
        self.lane_capacity(lane, u64::MAX) != LaneCapacity::Closed
    }

    pub(super) fn is_destination_busy(&self, destination: &Destination) -> bool {
        self.busy_until(destination).is_some()
    }

    /// Whether the destination is busy because none of its hosts is reachable.
    pub(super) fn is_destination_unreachable(&self, destination: &Destination) -> bool {
        let flow = self.flows.get(destination);
        flow.is_some_and(|flow| flow.busy_until.is_some() && !flow.is_reachable)
    }

    pub(super) fn set_reachable(&mut self, destination: &Destination) {
        if self.is_destination_busy(destination) {
            self.update_flow_control(destination, |flow| flow.is_reachable = true);
        }
    }

    pub(super) fn set_busy_reason(&mut self, destination: &Destination, reason: &str) {
        if self.is_destination_busy(destination) {
            self.update_flow_control(destination, |flow| flow.reason = Some(reason.into()));
        }
    }

    /// Returns until when the destination is busy, and a human-readable reason.
    pub(super) fn destination_pause(
        &self,
        destination: &Destination,
    ) -> Option<(Timestamp, Arc<str>)> {
        let flow = self.flows.get(destination)?;
        let reason = || {
            if flow.is_reachable {
                "the destination's mail servers are temporarily not accepting mail".into()
            } else {
                "the destination's mail servers are unreachable".into()
            }
        };
        Some((flow.busy_until?, flow.reason.clone().unwrap_or_else(reason)))
    }

    pub(super) fn busy_until(&self, destination: &Destination) -> Option<Timestamp> {
        self.flows.get(destination)?.busy_until
    }

    /// Records that a lane was removed from the round-robin because the delivery node lacks byte
    /// capacity for it ([`LaneCapacity::NoByteCredit`]).
    pub(super) fn block_on_credit(&mut self, lane: LaneKey) {
        self.block_sequence += 1;
        self.credit_blocked
            .entry(lane)
            .or_insert(self.block_sequence);
    }

    /// Removes and returns the lanes that were blocked for lack of byte capacity and now fit in
    /// `left` bytes.
    pub(super) fn take_unblocked_lanes(&mut self, left: u64) -> Vec<LaneKey> {
        let mut fit = Vec::new();
        // A destination's lanes are adjacent, so each destination is summed once.
        let (mut summed, mut too_many) = (None, false);
        for lane in self.credit_blocked.keys() {
            if summed.replace(&lane.destination) != Some(&lane.destination) {
                too_many = self.destination_exceeds_credit(&lane.destination, left);
            }
            if !too_many && self.own_lane_capacity(lane, left) != LaneCapacity::NoByteCredit {
                fit.push(lane.clone());
            }
        }
        self.take_blocked_lanes(fit)
    }

    /// Removes and returns a destination's lanes that were blocked by
    /// [`LaneCapacity::NoByteCredit`], whether or not they fit now.
    pub(super) fn take_blocked_of(&mut self, destination: &Destination) -> Vec<LaneKey> {
        if self.credit_blocked.is_empty() {
            return Vec::new();
        }
        let from = self
            .credit_blocked
            .range(first_lane_key(destination)..)
            .map(|(lane, _)| lane);
        let own = from.take_while(|lane| lane.destination == *destination);
        self.take_blocked_lanes(own.cloned().collect())
    }

    /// Removes these lanes from `credit_blocked` and returns them in the order they were blocked.
    fn take_blocked_lanes(&mut self, mut lanes: Vec<LaneKey>) -> Vec<LaneKey> {
        lanes.sort_by_cached_key(|lane| self.credit_blocked.get(lane).copied());
        for lane in &lanes {
            self.credit_blocked.remove(lane);
        }
        lanes
    }

    /// Counts a leased item of `size_bytes` bytes against the delivery node's capacity until it is
    /// settled. An item is counted only once.
    pub(super) fn add_unsettled_item(&mut self, lane: LaneKey, item: ItemId, size_bytes: u64) {
        let Entry::Vacant(entry) = self.unsettled.entry(item) else {
            return;
        };
        for load in [
            self.loads.entry(lane.clone()).or_default(),
            self.tenant_loads.entry(lane.tenant.clone()).or_default(),
        ] {
            load.items = load.items.saturating_add(1);
            load.size_bytes = load.size_bytes.saturating_add(size_bytes);
        }
        self.size_bytes = self.size_bytes.saturating_add(size_bytes);
        entry.insert((lane, size_bytes));
    }

    /// Stops counting an item against the delivery node's capacity, and returns the item's lane
    /// (tenant, class and destination).
    pub(super) fn remove_unsettled_item(&mut self, item: ItemId) -> Option<LaneKey> {
        let (lane, size_bytes) = self.unsettled.remove(&item)?;
        self.size_bytes = self.size_bytes.saturating_sub(size_bytes);
        match self.tenant_loads.get_mut(&lane.tenant) {
            Some(load) if load.items > 1 => {
                load.items -= 1;
                load.size_bytes = load.size_bytes.saturating_sub(size_bytes);
            }
            _ => _ = self.tenant_loads.remove(&lane.tenant),
        }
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

    pub(super) fn set_unsettled_item_limit(&mut self, destination: &Destination, items: u32) {
        if self.can_track_destination(destination) {
            self.update_flow_control(destination, |flow| {
                flow.window = (items != DEFAULT_UNSETTLED_ITEMS_PER_LANE).then_some(items)
            });
        }
    }

    /// Marks the destination as busy. Returns the previous end time, if any.
    pub(super) fn pause_destination(
        &mut self,
        destination: &Destination,
        until: Timestamp,
    ) -> Option<Timestamp> {
        let mut before = None;
        if self.can_track_destination(destination) {
            self.update_flow_control(destination, |flow| {
                (before, flow.is_reachable, flow.reason) =
                    (flow.busy_until.replace(until), false, None);
            });
        }
        before
    }

    pub(super) fn resume_destination(&mut self, destination: &Destination) {
        self.update_flow_control(destination, |flow| {
            (flow.busy_until, flow.is_reachable, flow.reason) = (None, false, None);
        });
    }

    fn can_track_destination(&self, destination: &Destination) -> bool {
        self.flows.len() < FLOW_CONTROLLED_DESTINATIONS_MAX || self.flows.contains_key(destination)
    }

    fn update_flow_control(
        &mut self,
        destination: &Destination,
        change: impl FnOnce(&mut DestinationFlowControl),
    ) {
        if let Some(flow) = self.flows.get_mut(destination) {
            change(flow);
            if *flow == DestinationFlowControl::default() {
                self.flows.remove(destination);
            }
            return;
        }
        let mut flow = DestinationFlowControl::default();
        change(&mut flow);
        if flow != DestinationFlowControl::default() {
            self.flows.insert(destination.clone(), flow);
        }
    }
}
