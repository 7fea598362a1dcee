//! Limits how many items of a flow (one tenant's mail for one provider) a node keeps leased.
//!
//! The remaining items stay in the queue. Their lanes (per-destination scheduling queues) are
//! parked, meaning paused for this node, and are woken in turn as capacity frees up. A slow
//! provider therefore never fills the node, and waiting mail is not passed back and forth between
//! node and queue.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use lease::{LEASED_BYTES_MAX, LEASED_ITEMS_MAX, Lane, WINDOW_DEFAULT};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The node's total capacity for leased items, in units called seats. An item takes one seat, plus
/// more in proportion to its size.
const SEATS: usize = LEASED_ITEMS_MAX as usize;
const SEAT_BYTES: usize = LEASED_BYTES_MAX as usize / SEATS;
/// A flow (one tenant's mail for one provider) may lease more items while it uses less than the
/// node's free capacity divided by this value.
const FREE_SEATS_DIVISOR: usize = 4;
/// Number of items that a flow (one tenant's mail for one provider) may always lease, so that it
/// can keep sending while more arrive.
const ITEMS_MIN: usize = 4;
/// Under a rate limit, a node leases as much as it can send in this time.
const RATE_BUFFER_TIME: Duration = Duration::from_secs(10);
/// Minimum interval between requests to resume paused queue lanes. `EMPTY_WAKE_INTERVAL` applies
/// instead if the last request brought no items.
const WAKE_INTERVAL: Duration = Duration::from_millis(20);
const EMPTY_WAKE_INTERVAL: Duration = Duration::from_millis(200);
/// How long items from a just-resumed queue lane are preferred over items from other lanes.
const WAKE_PRIORITY_TIME: Duration = Duration::from_secs(2);
/// Maximum number of paused queue lanes that one flow (a tenant's mail for one provider) resumes at
/// once.
const WAKES_MAX: usize = 1_000;
/// Maximum paused queue lanes tracked per flow (a tenant's mail for one provider), at about 200
/// bytes each. Untracked lanes resume when their pause expires.
const PARKED_MAX: usize = 500_000;

/// The node's capacity for leased items, shared by all tenants and providers.
#[derive(Debug, Default)]
pub(crate) struct LeaseCapacity {
    taken: AtomicUsize,
    /// Notified when a flow (a tenant's mail for one provider) with paused queue lanes can lease
    /// more items.
    pub(crate) has_room: Notify,
}

#[derive(Debug, Default)]
struct ParkedLanes {
    order: VecDeque<Lane>,
    lanes: HashSet<Lane>,
    woken: VecDeque<(Lane, Instant)>,
    woken_at: Option<Instant>,
    last_woken: usize,
    /// Consecutive times that resuming lanes brought no items, because other nodes had delivered
    /// them.
    empty_wakes: u32,
}

#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) tenant: Arc<str>,
    pub(crate) class: Arc<str>,
    capacity: Arc<LeaseCapacity>,
    items: AtomicUsize,
    seats: AtomicUsize,
    /// Leased items allowed by the rate limit, or `usize::MAX` without one.
    rate_capacity: AtomicUsize,
    /// Whether the flow's mail has had to wait for a connection.
    is_slow: AtomicBool,
    has_parked: AtomicBool,
    /// Items received from the queue since paused lanes were last resumed, whether admitted or not.
    arrivals: AtomicUsize,
    parked: Mutex<ParkedLanes>,
}

/// The part of the node's leased-item capacity held by one item that waits for a connection.
/// Released on drop.
#[derive(Debug)]
pub(crate) struct Seat {
    pub(crate) flow: Arc<Flow>,
    seats: usize,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let flow = &self.flow;
        flow.capacity.taken.fetch_sub(self.seats, Relaxed);
        flow.seats.fetch_sub(self.seats, Relaxed);
        let left = flow.items.fetch_sub(1, Relaxed) - 1;
        if !flow.has_parked.load(Relaxed) {
            flow.is_slow.fetch_and(left > 0, Relaxed);
        } else if left <= flow.max_leased_items() / 2 {
            flow.capacity.has_room.notify_one();
        }
    }
}

impl Flow {
    pub(super) fn new(tenant: Arc<str>, class: Arc<str>, capacity: Arc<LeaseCapacity>) -> Flow {
        Flow {
            tenant,
            class,
            capacity,
            items: AtomicUsize::new(0),
            seats: AtomicUsize::new(0),
            rate_capacity: AtomicUsize::new(usize::MAX),
            is_slow: AtomicBool::new(false),
            has_parked: AtomicBool::new(false),
            arrivals: AtomicUsize::new(0),
            parked: Mutex::default(),
        }
    }

    /// Returns how many items each of `nodes` nodes may lease under an hourly rate.
    pub(crate) fn capacity_for_rate(per_hour: u32, nodes: u32) -> usize {
        let items = u64::from(per_hour) * RATE_BUFFER_TIME.as_secs() / 3600 / u64::from(nodes);
        (items as usize).max(ITEMS_MIN)
    }

    pub(crate) fn set_rate(&self, per_hour: Option<u32>, nodes: u32) {
        let room = per_hour.map_or(usize::MAX, |rate| Flow::capacity_for_rate(rate, nodes));
        self.rate_capacity.store(room, Relaxed);
    }

    pub(crate) fn set_slow(&self) {
        self.is_slow.store(true, Relaxed);
    }

    /// Returns the number of leased items in the flow.
    pub(crate) fn items(&self) -> usize {
        self.items.load(Relaxed)
    }

    /// Returns how many items the flow may currently lease.
    fn max_leased_items(&self) -> usize {
        let free = SEATS.saturating_sub(self.capacity.taken.load(Relaxed));
        let each = (self.seats.load(Relaxed) / self.items().max(1)).max(1);
        let room = (free / FREE_SEATS_DIVISOR / each).min(self.rate_capacity.load(Relaxed));
        room.max(ITEMS_MIN)
    }

    /// Returns whether this flow's leased items are limited, because it is rate-limited, slow or
    /// has paused lanes. Otherwise only the per-destination limits apply.
    fn is_bounded(&self) -> bool {
        self.rate_capacity.load(Relaxed) < usize::MAX
            || self.is_slow.load(Relaxed)
            || self.has_parked()
    }

    /// Returns whether the flow would exceed its limit on leased items even after removing
    /// `without` items.
    pub(crate) fn is_overfull(&self, without: usize) -> bool {
        self.is_bounded()
            && self.items().saturating_sub(without) > self.max_leased_items() + ITEMS_MIN
    }

    /// Returns whether to accept another leased item for the given shard and destination. While
    /// queue lanes are paused, half of the flow's capacity is reserved for just-resumed lanes and
    /// urgent mail.
    pub(crate) fn admits(
        &self,
        (shard, destination): (u32, &str),
        is_urgent: bool,
        now: Instant,
    ) -> bool {
        if !self.is_bounded() {
            return true;
        }
        self.arrivals.fetch_add(1, Relaxed);
        let is_woken = || {
            let parked = self.parked.lock();
            let mut recent = parked
                .woken
                .iter()
                .filter(|(_, at)| now < *at + WAKE_PRIORITY_TIME);
            recent.any(|(lane, _)| lane.shard == shard && *lane.destination == *destination)
        };
        let (items, room) = (self.items(), self.max_leased_items());
        items < room / 2 || items < room && (is_urgent || !self.has_parked() || is_woken())
    }

    pub(crate) fn take_seat(self: Arc<Flow>, bytes: usize) -> Seat {
        let seats = 1 + bytes / SEAT_BYTES;
        self.capacity.taken.fetch_add(seats, Relaxed);
        self.seats.fetch_add(seats, Relaxed);
        self.items.fetch_add(1, Relaxed);
        Seat { flow: self, seats }
    }

    pub(crate) fn has_parked(&self) -> bool {
        self.has_parked.load(Relaxed)
    }

    /// Records that a queue lane is paused for this node. Returns `true` if no lane of the flow was
    /// paused before.
    pub(crate) fn park(&self, lane: &Lane) -> bool {
        let mut parked = self.parked.lock();
        if parked.order.len() < PARKED_MAX && parked.lanes.insert(lane.clone()) {
            parked.order.push_back(lane.clone());
        }
        !self.has_parked.swap(true, Relaxed)
    }

    /// Returns the paused queue lanes to resume now: the longest-paused ones for which `can_wake`
    /// returns `true`.
    pub(crate) fn wake(&self, can_wake: impl Fn(&Lane) -> bool, now: Instant) -> Vec<Lane> {
        let (items, room) = (self.items(), self.max_leased_items());
        let parked = &mut *self.parked.lock();
        let arrivals = self.arrivals.load(Relaxed);
        let is_fed = arrivals > 0;
        let after = if is_fed {
            WAKE_INTERVAL
        } else {
            EMPTY_WAKE_INTERVAL
        };
        if items > room / 2 || parked.woken_at.is_some_and(|at| now < at + after) {
            return Vec::new();
        }
        parked.empty_wakes = if is_fed || parked.woken_at.is_none() {
            0
        } else {
            (parked.empty_wakes + 1).min(WAKES_MAX.ilog2())
        };
        // Resuming a lane may bring one item or many, so estimate the items per lane from the
        // previous round.
        let each = arrivals
            .checked_div(parked.last_woken)
            .unwrap_or(WINDOW_DEFAULT as usize);
        let count = ((room - items) / 2 / each.max(1)).clamp(1, 2 * parked.last_woken.max(1));
        let count = count.max(1 << parked.empty_wakes).min(WAKES_MAX);
        let mut lanes = Vec::new();
        for _ in 0..parked.order.len().min(WAKES_MAX) {
            let Some(lane) = parked.order.pop_front_if(|_| lanes.len() < count) else {
                break;
            };
            if can_wake(&lane) {
                parked.lanes.remove(&lane);
                lanes.push(lane);
            } else {
                parked.order.push_back(lane);
            }
        }
        parked
            .woken
            .retain(|(_, at)| now < *at + WAKE_PRIORITY_TIME);
        parked
            .woken
            .extend(lanes.iter().map(|lane| (lane.clone(), now)));
        parked.woken_at = Some(now);
        parked.last_woken = lanes.len();
        self.arrivals.store(0, Relaxed);
        self.has_parked.store(!parked.order.is_empty(), Relaxed);
        lanes
    }

    /// Removes and returns the paused queue lanes that match, regardless of free capacity. Used
    /// when their route may have changed.
    pub(crate) fn wake_matching(&self, is_chosen: impl Fn(&Lane) -> bool) -> Vec<Lane> {
        let parked = &mut *self.parked.lock();
        let chosen: Vec<Lane> = parked.lanes.extract_if(|lane| is_chosen(lane)).collect();
        parked.order.retain(|lane| parked.lanes.contains(lane));
        self.has_parked.store(!parked.order.is_empty(), Relaxed);
        chosen
    }

    pub(crate) fn has_parked_for(&self, destination: &str) -> bool {
        let parked = self.parked.lock();
        (parked.order.iter()).any(|lane| *lane.destination == *destination)
    }

    pub(crate) fn parked_destinations(&self, limit: usize) -> Vec<Arc<str>> {
        let parked = self.parked.lock();
        let lanes = parked.order.iter().take(limit);
        lanes.map(|lane| lane.destination.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(capacity: &Arc<LeaseCapacity>, per_hour: Option<u32>) -> Arc<Flow> {
        let flow = Flow::new("t".into(), "c".into(), capacity.clone());
        flow.set_rate(per_hour, 1);
        Arc::new(flow)
    }

    fn lane(destination: &str) -> Lane {
        Lane {
            shard: 0,
            destination: destination.into(),
            tenant: "t".into(),
            class: "c".into(),
        }
    }

    fn fill(flow: &Arc<Flow>, destination: &str, bytes: usize, now: Instant) -> Vec<Seat> {
        let more = || {
            flow.admits((0, destination), false, now)
                .then(|| flow.clone().take_seat(bytes))
        };
        std::iter::from_fn(more).take(SEATS).collect()
    }

    #[test]
    fn slow_flows_leave_capacity_for_any_message_size() {
        for bytes in [1_000, 200_000] {
            let (capacity, now) = (Arc::default(), Instant::now());
            let fill = |_| fill(&flow(&capacity, Some(u32::MAX)), "d", bytes, now);
            let seats: Vec<_> = (0..10).map(fill).collect();
            assert!(capacity.taken.load(Relaxed) < SEATS - 100, "{bytes}");
            drop(seats);
            assert_eq!(capacity.taken.load(Relaxed), 0);
        }
    }

    #[test]
    fn busy_lane_does_not_starve_parked_lanes() {
        let (flow, now) = (flow(&Arc::default(), Some(3600)), Instant::now());
        let mut seats = fill(&flow, "busy", 0, now);
        assert_eq!(seats.len(), 10);
        assert!(flow.park(&lane("first")) && !flow.park(&lane("second")));
        assert_eq!(flow.wake(|_| true, now), []);
        seats.truncate(4);
        seats.extend(fill(&flow, "busy", 0, now));
        assert_eq!(flow.wake(|_| true, now), [lane("first")]);
        assert_eq!(fill(&flow, "first", 0, now).len(), 5);
    }

    #[test]
    fn empty_lanes_are_skipped_quickly_and_paused_stay_parked() {
        let (flow, mut now) = (flow(&Arc::default(), Some(60)), Instant::now());
        flow.park(&lane("paused"));
        for n in 0..5_000 {
            flow.park(&lane(&n.to_string()));
        }
        for _ in 0..20 {
            now += EMPTY_WAKE_INTERVAL;
            flow.wake(|lane| *lane.destination != *"paused", now);
        }
        assert_eq!(flow.wake_matching(|_| true), [lane("paused")]);
    }
}
