//! The leader's scheduler, which decides which waiting item of a shard goes to which delivery node.
//! It performs no I/O of its own: effects of applied entries keep it current, and a bounded scan of
//! the `due` index fills it.
//!
//! A *lane* is one tenant's mail of one class for one destination ([`LaneKey`]). Each *consumer* (a
//! lease session with an open stream) serves tenants round-robin, and each tenant's lanes
//! round-robin. A *head* is a waiting item cached in memory. There are at most
//! [`CACHED_ITEMS_PER_LANE_MAX`] per lane and [`CACHED_ITEMS_PER_SHARD_MAX`] in total, plus a small
//! *reserve* cache that is shared fairly among tenants. The rest stay on disk until there is room,
//! so a dead destination with millions of items costs neither memory nor credit (a consumer's
//! capacity for more items and bytes).
//!
//! The keys of `due` have no tenant, so the lanes of one destination and class (a *group*) are
//! interleaved on disk. Several readers share the work:
//! - The *scan* advances the cursor. When it meets a full lane, it skips the rest of that group's
//!   minute.
//! - The *survey* reads the skipped range once, slowly, to find other tenants' rows.
//! - A lane with room *refills* from its *span*, the range it left on disk.
//! - While memory is full and the scan is stalled, the *sweep* reads past the cursor and offers due
//!   items to the reserve.
//!
//! **Invariant:** every row of `due` below the cursor is a head, is picked, lies in its lane's
//! span, or lies in the range of its group that the survey has yet to read.
//!
//! **Starvation bound:** a lane is eligible if it has a ready item and an open window, its bytes
//! are within [`BYTE_SHARE_DIVISOR`], its destination's bytes are within the remaining credit, and
//! it is neither busy nor parked (paused by the consumer). While only spare credit is left, its
//! tenant must also hold little. A tenant with an eligible lane is served within as many picks as
//! the consumer's round-robin ring has tenants. The lane is served within as many of those turns as
//! the tenant has lanes in the ring. Within a lane the highest priority goes first, but every
//! [`PICKS_PER_LOW_PRIORITY_TURN`]th pick takes the oldest item of the lowest priority.
//!
//! **Lateness bound:** the rows of one minute are ordered by priority. If a full lane left rows on
//! disk, a due row may sit behind a higher-priority row that is due later; both are read before
//! their minute ends. A row that the scan skipped waits for the survey: one second per 20,000
//! preceding rows, times the number of groups being surveyed. A due row past a stalled cursor waits
//! for one sweep pass at the same rate, plus the pause between passes. It waits for more passes if
//! its lane or tenant has used up its share of the reserve. If the configuration has pools, no
//! single class can use up its tenant's share.

mod consumer;
mod lane;
mod lanes;
mod pools;
mod refill;
mod ring;
mod span;
mod survey;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use message::{Destination, Ulid};

use consumer::{DeliverySessionState, LaneCapacity, LanePause};
use lane::{CachedItem, LaneId, first_lane_key};
use lanes::{CacheInsertOutcome, Lanes};
use span::{
    DestinationClassKey, DueIndexPosition, DueIndexRange, DueRangeReader, PAGE_ROWS, RangeReadStep,
};
use survey::SkippedRanges;

use crate::apply::next_ulid;
use crate::{DueIndexKey, Effect, ItemId, LaneKey, LeaseSessionId, Rows, Timestamp};

pub use consumer::{
    BYTE_SHARE_DIVISOR, DEFAULT_UNSETTLED_ITEMS_PER_LANE, FLOW_CONTROLLED_DESTINATIONS_MAX,
    MailSelection,
};
pub use lane::PICKS_PER_LOW_PRIORITY_TURN;
pub use pools::{PoolMembership, PoolRouting};
pub use survey::{SKIPPED_RANGE_READ_INTERVAL_MS, SKIPPED_ROWS_PER_READ};

/// Maximum number of waiting items cached in memory per lane (one tenant's mail of one class for
/// one destination). This is several seconds of work for a fast next hop, which leaves time to read
/// more from disk.
pub const CACHED_ITEMS_PER_LANE_MAX: usize = 1_000;

/// Maximum number of waiting items cached in memory per shard, and also the maximum number of lanes
/// (queues per tenant, class and destination). Takes about 20 MB per shard with long lanes.
pub const CACHED_ITEMS_PER_SHARD_MAX: usize = 100_000;

/// Items that become due within this many milliseconds are read into memory ahead of time.
pub const READ_AHEAD_MS: u64 = 2 * 60 * 1000;

/// Approximate row budget for one call of [`Scheduler::load_waiting_items`]. Takes a few
/// milliseconds.
pub const LOAD_ROWS_MAX: usize = 4096;

/// Cost of looking up a queue item's tenant, in rows of the scheduler's read budget. The lookup is
/// two point reads, each more expensive than one row of a range scan.
const TENANT_LOOKUP_COST_ROWS: usize = 4;

/// Maximum number of queue items whose next attempt the scheduler postpones in memory. About 20 MB
/// per shard, the same as the cache of waiting items.
const POSTPONED_ITEMS_MAX: usize = 100_000;

/// Placeholder lease session for postponed items, which belong to no delivery node.
const PLACEHOLDER_SESSION_ID: LeaseSessionId = LeaseSessionId(u64::MAX);

/// Maximum number of lanes (queues per tenant, class and destination) that one delivery node can
/// park, that is, pause. More than fit in memory. Requests for further lanes are ignored.
pub const PAUSED_LANES_MAX: usize = 125_000;

/// Cluster time in ms between passes of the sweep that looks for due items while the main scan is
/// stalled. Short compared to a retry interval, but long enough that the thread does not read
/// constantly during a long delivery pause.
const SWEEP_PASS_INTERVAL_MS: u64 = 5_000;

/// Limits on the number of waiting items cached in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ItemCacheLimits {
    /// Maximum cached items per lane (one tenant's mail of one class for one destination).
    pub per_lane: usize,
    /// Maximum cached items per shard.
    pub per_shard: usize,
}

impl Default for ItemCacheLimits {
    fn default() -> ItemCacheLimits {
        ItemCacheLimits {
            per_lane: CACHED_ITEMS_PER_LANE_MAX,
            per_shard: CACHED_ITEMS_PER_SHARD_MAX,
        }
    }
}

/// How many more items and bytes a connected delivery node can accept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeliveryCapacity {
    /// Number of further items that the delivery node can accept.
    pub items: usize,
    /// Number of further message body bytes that the delivery node can accept. The last item may
    /// exceed this, so that a body larger than the node's whole capacity can still be sent.
    pub bytes: u64,
}

impl DeliveryCapacity {
    /// Returns whether this has both more items and more bytes than `other`.
    pub fn exceeds(self, other: DeliveryCapacity) -> bool {
        self.items > other.items && self.bytes > other.bytes
    }
}

/// An item whose lease grant is proposed but not yet applied.
#[derive(Debug)]
struct PendingGrant {
    session: LeaseSessionId,
    /// The scheduler lane (queue per tenant, class and destination) and cached item to put back if
    /// the lease grant fails. `None` if the item is no longer waiting, or never was because it is
    /// leased within its Append.
    restore: Option<(LaneKey, CachedItem)>,
    /// Whether the lease is granted within the message's Append, which may turn out to be a
    /// duplicate.
    is_express: bool,
    /// If set, there is no grant and the item is postponed until this time.
    postponed_until: Option<Timestamp>,
}

/// Decides which waiting items of one shard are leased to which delivery node.
#[derive(Debug, Default)]
pub struct Scheduler {
    now: Timestamp,
    lanes: Lanes,
    consumers: BTreeMap<LeaseSessionId, DeliverySessionState>,
    picked: BTreeMap<ItemId, PendingGrant>,
    /// Destinations that a delivery node has paused as busy, ordered by the end of the pause.
    busy: BTreeSet<(Timestamp, LeaseSessionId, Destination)>,
    /// Lanes (queues per tenant, class and destination) that a delivery node has paused, ordered by
    /// the end of the pause.
    parks: BTreeSet<(Timestamp, LeaseSessionId, LaneKey)>,
    /// Postponed items by end time. Each is also in `picked`.
    postponed: BTreeSet<(Timestamp, ItemId)>,
    /// Position of the scan of the `due` index of waiting items. Rows below this key have been
    /// read. `None` if none have.
    cursor: Option<DueIndexKey>,
    /// Due time of the row at the cursor, if memory had no room for it. The scan resumes when there
    /// is room.
    stalled_on: Option<Timestamp>,
    survey: SkippedRanges,
    sweep: StalledScanSweep,
    /// Which pool of delivery nodes sends which mail. `None` if every node takes all mail.
    routing: Option<Arc<dyn PoolRouting>>,
}

impl Scheduler {
    /// Registers a lease session's stream, with the mail that it accepts. Calling it again changes
    /// the selection.
    pub fn connect_session(&mut self, session: LeaseSessionId, selection: MailSelection) {
        let consumer = self.consumers.entry(session).or_default();
        consumer.routing.clone_from(&self.routing);
        if !consumer.connect(selection) {
            return;
        }
        // The session may have moved to another pool.
        consumer.overflow_lanes.clear();
        for (id, lane) in self.lanes.lanes_with_due_items() {
            consumer.add_lane_if_ready(id, lane);
        }
        self.update_all_overflow();
    }

    /// Handles a delivery node's closed lease stream. The session keeps its leases, and the lanes
    /// that it had paused are resumed.
    pub fn disconnect_session(&mut self, session: LeaseSessionId) {
        self.resume_all_lanes(session);
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.disconnect();
        }
    }

    /// Sets how many unsettled items a delivery node wants at most for each tenant and class of a
    /// destination. Defaults to [`DEFAULT_UNSETTLED_ITEMS_PER_LANE`].
    pub fn set_unsettled_item_limit(
        &mut self,
        session: LeaseSessionId,
        destination: &Destination,
        items: u32,
    ) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_unsettled_item_limit(destination, items);
            add_destination_to_round_robin(&self.lanes, consumer, destination);
        }
    }

    /// Stops leasing a destination's items to a delivery node's session before `until`.
    pub fn pause_destination(
        &mut self,
        session: LeaseSessionId,
        destination: &Destination,
        until: Timestamp,
    ) {
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return;
        };
        if let Some(before) = consumer.pause_destination(destination, until) {
            self.busy.remove(&(before, session, destination.clone()));
        }
        if consumer.is_destination_busy(destination) {
            self.busy.insert((until, session, destination.clone()));
        }
        self.advance_clock(self.now);
    }

    /// Picks waiting items to lease to a delivery node's session, up to its remaining capacity
    /// `credit`, in O(picked). `size` returns the bytes that an item charges to the credit. Each
    /// item is reserved for the session until [`crate::Effect::Granted`],
    /// [`crate::Effect::GrantSkipped`] or [`Scheduler::return_picked_item`].
    pub fn pick_items_to_lease(
        &mut self,
        now: Timestamp,
        session: LeaseSessionId,
        credit: DeliveryCapacity,
        size: impl FnMut(ItemId) -> u64,
    ) -> Vec<ItemId> {
        self.pick_items_keeping_spare(now, session, credit, DeliveryCapacity::default(), size)
    }

    /// Like [`Scheduler::pick_items_to_lease`], but gives the last `spare` of the credit only to
    /// tenants that hold little. One tenant's mail for many slow hosts then cannot fill the node.
    pub fn pick_items_keeping_spare(
        &mut self,
        now: Timestamp,
        session: LeaseSessionId,
        mut credit: DeliveryCapacity,
        spare: DeliveryCapacity,
        mut size: impl FnMut(ItemId) -> u64,
    ) -> Vec<ItemId> {
        self.advance_clock(now);
        let mut found = Vec::new();
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return found;
        };
        for lane in consumer.take_unblocked_lanes(credit.bytes) {
            add_lane_to_round_robin(&self.lanes, consumer, &lane);
        }
        let mut first_passed_over = None;
        while credit.items > 0 && credit.bytes > 0 {
            if !credit.exceeds(spare)
                && let Some((tenant, id)) = consumer.ring.peek()
                && let Some(lane) = self.lanes.get(id).filter(|lane| lane.tenant == tenant)
                && !consumer.may_use_spare_credit(&lane.key.tenant, credit)
            {
                if first_passed_over == Some(tenant) {
                    break;
                }
                first_passed_over.get_or_insert(tenant);
                consumer.ring.move_tenant_to_back(tenant);
                continue;
            }
            // Take the next lane in round-robin order. A blocked lane is dropped from the rotation
            // and its tenant keeps the turn. The event that unblocks the lane adds it again.
            let Some(id) = consumer.ring.pop() else {
                break;
            };
            let Some(lane) = self.lanes.get(id) else {
                continue;
            };
            match consumer.lane_capacity(&lane.key, credit.bytes) {
                LaneCapacity::Open => {}
                LaneCapacity::Closed => continue,
                LaneCapacity::NoByteCredit => {
                    consumer.block_on_credit(lane.key.clone());
                    continue;
                }
            }
            let (key, tenant) = (lane.key.clone(), lane.tenant);
            let Some(head) = self.lanes.take_next_item(id) else {
                continue;
            };
            if let Some(lane) = self.lanes.get(id) {
                consumer.add_lane_if_ready(id, lane);
            }
            consumer.ring.move_tenant_to_back(tenant);
            let size_bytes = size(head.item);
            consumer.add_unsettled_item(key.clone(), head.item, size_bytes);
            credit.items -= 1;
            credit.bytes = credit.bytes.saturating_sub(size_bytes);
            found.push(head.item);
            first_passed_over = None;
            let picked = PendingGrant {
                session,
                restore: Some((key, head)),
                is_express: false,
                postponed_until: None,
            };
            self.picked.insert(head.item, picked);
        }
        found
    }

    /// Makes a queue item that was picked for leasing available again, because its lease grant was
    /// not proposed or the proposal was dropped.
    pub fn return_picked_item(&mut self, item: ItemId) {
        if let Some((lane, head)) = self
            .remove_pending_grant(item)
            .and_then(|picked| picked.restore)
        {
            self.insert(&lane, head);
        }
    }

    /// Returns whether a new item can be leased to this session within its Append. The item's lane
    /// (its tenant, class and destination) must have no backlog, not be paused, be below its limit
    /// of unsettled items, and leave enough of the bytes in `left` for other lanes.
    ///
    /// The item overtakes other lanes of its destination only if there is spare capacity: the
    /// default number of unsettled items must remain for each waiting lane.
    pub fn can_grant_on_append(
        &mut self,
        session: LeaseSessionId,
        lane: &LaneKey,
        now: Timestamp,
        left: DeliveryCapacity,
    ) -> bool {
        self.advance_clock(now);
        let open = |consumer: &DeliverySessionState| {
            let ample =
                left.items > consumer.ring.len() * DEFAULT_UNSETTLED_ITEMS_PER_LANE as usize;
            consumer.lane_capacity(lane, left.bytes) == LaneCapacity::Open
                && (ample || !self.has_due_item(&lane.destination))
        };
        let read = self
            .cursor
            .as_ref()
            .is_some_and(|cursor| cursor.minute > self.now.0 / 60_000);
        read && self.consumers.get(&session).is_some_and(open)
            && self.lanes.is_lane_idle(lane)
            && !self.survey.may_contain_lane(lane)
    }

    /// Reserves a delivery node's capacity for a lease that is granted within an Append.
    /// `size_bytes` is the number of bytes charged.
    pub fn reserve(
        &mut self,
        session: LeaseSessionId,
        item: ItemId,
        lane: LaneKey,
        size_bytes: u64,
    ) {
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return;
        };
        consumer.add_unsettled_item(lane, item, size_bytes);
        let picked = PendingGrant {
            session,
            restore: None,
            is_express: true,
            postponed_until: None,
        };
        self.picked.insert(item, picked);
    }

    /// Whether an item of the destination is due and waits in memory.
    pub fn has_due_item(&self, destination: &Destination) -> bool {
        self.lanes.destination_has_due_item(destination)
    }

    /// Returns when [`Scheduler::pick_items_to_lease`] or [`Scheduler::load_waiting_items`] may
    /// next have new work.
    pub fn next_wakeup_time(&self) -> Option<Timestamp> {
        let read = match (&self.cursor, self.stalled_on) {
            _ if self.has_items_to_load() => self.now,
            (_, Some(due)) if due > self.now => due,
            (Some(cursor), None) => Timestamp(
                cursor
                    .minute
                    .saturating_mul(60_000)
                    .saturating_sub(READ_AHEAD_MS),
            ),
            // Only a pick or an effect frees memory, so no timer is needed.
            _ => Timestamp(u64::MAX),
        };
        let busy = self.busy.first().map(|(until, ..)| *until);
        let postponed = self.postponed.first().map(|(until, _)| *until);
        let parked = self.parks.first().map(|(until, ..)| *until);
        let (due, survey) = (self.lanes.next_due(), self.next_skipped_range_read_time());
        let sweep = self.next_stalled_scan_sweep_time();
        [due, busy, parked, postponed, survey, sweep, Some(read)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the number of waiting items cached in memory, for metrics.
    pub fn cached_item_count(&self) -> usize {
        self.lanes.cached_item_count()
    }

    /// Advances the clock: due items become ready and pauses end. Every method that takes the time
    /// calls this first.
    pub fn advance_clock(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
        for id in self.lanes.promote_due_items(self.now) {
            self.offer_lane_to_sessions(id);
        }
        self.release_expired_postponements();
        self.resume_expired_lanes();
        while let Some((until, ..)) = self.busy.first() {
            if *until > self.now {
                break;
            }
            let Some((_, session, destination)) = self.busy.pop_first() else {
                break;
            };
            let Some(consumer) = self.consumers.get_mut(&session) else {
                continue;
            };
            consumer.resume_destination(&destination);
            add_destination_to_round_robin(&self.lanes, consumer, &destination);
        }
    }

    /// Adds a waiting queue item to the scheduler, because it just became waiting or its lease
    /// grant failed.
    fn insert(&mut self, lane: &LaneKey, head: CachedItem) {
        self.lanes.remove(head.item);
        let Some(cursor) = &self.cursor else { return };
        if head.due_index_key(lane) < *cursor {
            return self.cache_waiting_item(lane, head);
        }
        // The scan will reach this row eventually, but another tenant's backlog may stall it for
        // long, so try the per-tenant reserve cache.
        if let CacheInsertOutcome::Ready(id) = self.lanes.insert_in_reserve(lane, head) {
            self.offer_lane_to_sessions(id);
        }
    }

    /// Caches a waiting item from the already scanned part of the `due` index, if there is room.
    fn cache_waiting_item(&mut self, lane: &LaneKey, head: CachedItem) {
        match self.lanes.insert(lane, head) {
            CacheInsertOutcome::Ready(id) => self.offer_lane_to_sessions(id),
            CacheInsertOutcome::Kept => {}
            // Memory is full and no lane will reread this row, so rewind the scan cursor to read it
            // again when there is room.
            CacheInsertOutcome::NoRoom => {
                self.stalled_on = Some(head.due);
                self.cursor = self
                    .cursor
                    .take()
                    .map(|cursor| cursor.min(head.due_index_key(lane)));
            }
        }
    }

    fn offer_lane_to_sessions(&mut self, id: LaneId) {
        let Some(lane) = self.lanes.get(id) else {
            return;
        };
        for consumer in self.consumers.values_mut() {
            consumer.add_lane_if_ready(id, lane);
        }
    }
}

/// Updates the scheduler from the effects of applied entries.
impl Scheduler {
    /// Applies one effect. Every effect of every entry must be passed here, in order.
    pub fn apply_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Waiting {
                item,
                lane,
                priority,
                due,
            } => {
                let head = CachedItem {
                    rank: priority.saturating_neg(),
                    due: *due,
                    item: *item,
                };
                match self.picked.get_mut(item) {
                    // A lease grant for this item is already proposed. Do not schedule the item
                    // again, but remember it in case that grant fails.
                    Some(picked) => picked.restore = Some((lane.clone(), head)),
                    None => self.insert(lane, head),
                }
            }
            Effect::LeftWaiting { item, .. } => match self.picked.get_mut(item) {
                Some(picked) => picked.restore = None,
                None => self.lanes.remove(*item),
            },
            Effect::Granted {
                item,
                session,
                lane,
                ..
            } => self.on_lease_granted(*item, *session, lane),
            Effect::GrantSkipped { item, session } => self.on_grant_skipped(*item, *session),
            Effect::LeaseEnded { item, session } => self.on_lease_ended(*session, *item),
            Effect::SessionOpened { session, kept, .. } => {
                let consumer = self.consumers.entry(*session).or_default();
                for kept in kept {
                    consumer.add_unsettled_item(kept.lane.clone(), kept.item, 0);
                }
            }
            Effect::SessionEnded { session, .. } => {
                self.disconnect_session(*session);
                self.consumers.remove(session);
                self.busy.retain(|(_, busy, _)| busy != session);
            }
            Effect::AlreadyQueued { message }
            | Effect::Conflict { message }
            | Effect::KeyReused { message, .. }
            | Effect::UploadGone { message } => {
                self.release_append_reservations(*message);
            }
            _ => {}
        }
    }

    fn on_lease_granted(&mut self, item: ItemId, session: LeaseSessionId, lane: &LaneKey) {
        match self.picked.get(&item) {
            Some(picked) if picked.session == session => {
                self.picked.remove(&item);
            }
            // The grant came from another leader, or from a pick that this leader abandoned.
            _ => {
                self.lanes.remove(item);
                let consumer = self.consumers.entry(session).or_default();
                consumer.add_unsettled_item(lane.clone(), item, 0);
            }
        }
    }

    /// Handles a skipped lease grant by forgetting the pick. If the item is still waiting, a
    /// following [`Effect::Waiting`] adds it again.
    fn on_grant_skipped(&mut self, item: ItemId, session: LeaseSessionId) {
        if self
            .picked
            .get(&item)
            .is_some_and(|picked| picked.session == session)
        {
            self.remove_pending_grant(item);
        }
    }

    fn on_lease_ended(&mut self, session: LeaseSessionId, item: ItemId) {
        if let Some(consumer) = self.consumers.get_mut(&session)
            && let Some(lane) = consumer.remove_unsettled_item(item)
        {
            // First reschedule the other lanes that wait for the destination's byte capacity, or
            // this lane would keep that capacity forever.
            for waiting in consumer.take_blocked_of(&lane.destination) {
                add_lane_to_round_robin(&self.lanes, consumer, &waiting);
            }
            add_lane_to_round_robin(&self.lanes, consumer, &lane);
        }
    }

    fn remove_pending_grant(&mut self, item: ItemId) -> Option<PendingGrant> {
        let picked = self.picked.remove(&item)?;
        self.on_lease_ended(picked.session, item);
        Some(picked)
    }

    /// Releases the capacity reserved for the leases of an Append that did not create its message.
    /// An earlier, abandoned Append may have queued the items in the meantime.
    fn release_append_reservations(&mut self, message: Ulid) {
        let all = ItemId { message, number: 0 }..=ItemId {
            message,
            number: u32::MAX,
        };
        let reserved: Vec<ItemId> = self
            .picked
            .range(all)
            .filter(|(_, picked)| picked.is_express)
            .map(|(item, _)| *item)
            .collect();
        for item in reserved {
            self.return_picked_item(item);
        }
    }
}

/// Loads the `due` index into memory: scans rows that are due soon, and refills lanes from disk.
impl Scheduler {
    /// Creates a new leader's scheduler with the existing lease sessions and their leases, but no
    /// waiting items. `rows` must reflect exactly the effects that the scheduler will not observe.
    pub fn start(rows: &mut impl Rows, limits: ItemCacheLimits) -> Scheduler {
        let mut scheduler = Scheduler {
            now: rows.shard_state().time,
            ..Scheduler::default()
        };
        scheduler.lanes.limits = limits;
        scheduler.advance_clock(scheduler.now);
        let mut from = None;
        loop {
            let page = rows.sessions().range(from.as_ref(), PAGE_ROWS);
            scheduler.consumers.extend(
                page.iter()
                    .map(|(session, _)| (*session, Default::default())),
            );
            match page.last() {
                Some((last, _)) if page.len() == PAGE_ROWS => {
                    from = Some(LeaseSessionId(last.0.saturating_add(1)))
                }
                _ => break,
            }
        }
        let mut from = None;
        loop {
            let page = rows.leased_index().range(from.as_ref(), PAGE_ROWS);
            for ((session, item), _) in &page {
                let Some(row) = rows.items().get(item) else {
                    continue;
                };
                let Some(message) = rows.messages().get(&item.message) else {
                    continue;
                };
                let consumer = scheduler.consumers.entry(*session).or_default();
                consumer.add_unsettled_item(row.lane_key(&message), *item, 0);
            }
            match page.last() {
                Some(((session, item), _)) if page.len() == PAGE_ROWS => {
                    from = Some((*session, item.next()))
                }
                _ => return scheduler,
            }
        }
    }

    /// Loads waiting items and returns whether more can be read right away. Call at startup and
    /// whenever [`Scheduler::has_items_to_load`] is true. `rows` must be at least as new as the
    /// last observed effect.
    pub fn load_waiting_items(&mut self, rows: &mut impl Rows, now: Timestamp) -> bool {
        self.advance_clock(now);
        if self.stalled_on.is_some() && self.can_scan_due_index() {
            self.stalled_on = None;
        }
        let mut budget = LOAD_ROWS_MAX;
        if self.is_skipped_range_read_due() {
            self.read_skipped_ranges(rows, &mut budget);
        }
        if self.is_sweep_due() {
            self.sweep_beyond_stalled_scan(rows, &mut budget);
        }
        // Reserve half of the read budget for the scan of the `due` index, because refilling a lane
        // may read many rows without finding any of its own.
        let for_scan = if self.can_scan_due_index() {
            budget / 2
        } else {
            0
        };
        budget -= for_scan;
        while budget > 0
            && let Some(lane) = self.lanes.take_refill_lane()
        {
            self.refill_lane_from_disk(rows, lane, &mut budget);
        }
        budget += for_scan;
        while budget > 0 && self.can_scan_due_index() {
            self.scan_due_index_page(rows, &mut budget);
        }
        self.has_items_to_load()
    }

    /// Whether [`Scheduler::load_waiting_items`] has something to do.
    pub fn has_items_to_load(&self) -> bool {
        self.lanes.needs_refill()
            || self.can_scan_due_index()
            || self.is_skipped_range_read_due()
            || self.is_sweep_due()
    }

    fn can_scan_due_index(&self) -> bool {
        let room = match self.stalled_on {
            None => true,
            Some(due) => {
                self.lanes.can_resume_scan()
                    || (due <= self.now && !self.lanes.is_cache_full_for_new_lane(due))
            }
        };
        room && self
            .cursor
            .as_ref()
            .is_none_or(|cursor| cursor.minute <= self.last_read_ahead_minute())
    }

    /// Returns the last due minute (since the Unix epoch) whose items are read into memory ahead of
    /// time.
    fn last_read_ahead_minute(&self) -> u64 {
        self.now.plus_ms(READ_AHEAD_MS).0 / 60_000
    }

    /// Reads one page of the `due` index at the cursor and caches its items.
    fn scan_due_index_page(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        let horizon = self.last_read_ahead_minute();
        let end = first_key_of_minute(horizon.saturating_add(1));
        let page = rows.due_index().range(self.cursor.as_ref(), PAGE_ROWS);
        *budget = budget.saturating_sub(page.len() + 1);
        let whole = page.len() == PAGE_ROWS;
        let mut page = page.into_iter().map(|(key, _)| key).peekable();
        while let Some(key) = page.next() {
            if key.minute > horizon {
                self.cursor = Some(end);
                return;
            }
            self.cursor = Some(next_key(key.clone()));
            if self.is_cached_or_picked(&key.item) {
                continue;
            }
            let lane = look_up_lane_key(rows, &key, budget);
            let beside = |other: &DueIndexKey| {
                (other.minute, &other.class, &other.destination)
                    == (key.minute, &key.class, &key.destination)
            };
            if page.peek().map_or(whole, beside) && self.skip_group_minute(&lane, &key) {
                while page.next_if(beside).is_some() {}
                continue;
            }
            self.cache_waiting_item(&lane, CachedItem::from_key(&key));
            if self.stalled_on.is_some() {
                return;
            }
        }
        if !whole {
            self.cursor = Some(end);
        }
    }

    /// If the row's lane has no room in memory, skips the remaining rows of its destination and
    /// class in that minute with one seek. The range is recorded for the lane's refill and for the
    /// survey, which looks for other tenants' rows in it. Returns whether it skipped.
    fn skip_group_minute(&mut self, lane: &LaneKey, key: &DueIndexKey) -> bool {
        let Some((id, _)) = self.lanes.find(lane) else {
            return false;
        };
        if !self.lanes.is_lane_full(id) && !self.lanes.is_cache_full(key.due) {
            return false;
        }
        let (group, from) = (
            DestinationClassKey::from_lane(lane),
            DueIndexPosition::from_key(key),
        );
        if !self.survey.has_room(&group, self.lanes.limits.per_shard) {
            return false;
        }
        let through = DueIndexPosition::last_in_minute(key.minute);
        self.cursor = Some(group.due_index_key(through));
        self.lanes
            .add_disk_span(id, DueIndexRange { from, through });
        let from = from.next();
        self.survey.add(group, DueIndexRange { from, through });
        true
    }

    /// Returns whether the queue item is already cached or picked for leasing, so that its row in
    /// the `due` index can be ignored.
    fn is_cached_or_picked(&self, item: &ItemId) -> bool {
        self.lanes.is_cached(item) || self.picked.contains_key(item)
    }

    /// Refills a lane's in-memory cache from the range of rows that it left on disk (its span),
    /// until the lane is full. Other tenants' lanes of the same destination and class whose spans
    /// start along the way are filled in the same pass, so interleaved rows are read once.
    fn refill_lane_from_disk(&mut self, rows: &mut impl Rows, id: LaneId, budget: &mut usize) {
        let Some((lane, span)) = self
            .lanes
            .get(id)
            .and_then(|l| Some((&l.key, l.disk_span?)))
        else {
            return;
        };
        let group = DestinationClassKey::from_lane(lane);
        // If no other lane has rows in this range, the scheduler's invariant implies that every
        // uncached row belongs to this lane, so no tenant lookup is needed.
        let alone = !self.survey.may_contain_lane(lane) && self.lanes.has_at_most_one_span(&group);
        let only = alone.then(|| lane.clone());
        // The lanes being refilled, with the ends of the spans taken from them.
        let mut span_ends = BTreeMap::new();
        self.lanes
            .take_disk_ranges(&group, span.from..=span.from, &mut span_ends);
        let mut reader = DueRangeReader::new(group.clone(), span);
        let rest = loop {
            let before = reader.position();
            let key = match reader.next_row(rows, self.cursor.as_ref(), budget) {
                RangeReadStep::Row(key) => key,
                RangeReadStep::Stop(rest) => break Some(rest),
                RangeReadStep::End => break None,
            };
            let from = DueIndexPosition::from_key(&key);
            self.lanes
                .take_disk_ranges(&group, before..=from, &mut span_ends);
            if self.is_cached_or_picked(&key.item) {
                continue;
            }
            let lane = only
                .clone()
                .unwrap_or_else(|| look_up_lane_key(rows, &key, budget));
            let found = self.lanes.find(&lane);
            let Some((&refilled, &end)) = found.and_then(|(id, _)| span_ends.get_key_value(&id))
            else {
                continue;
            };
            let ripe = key.due <= self.now && !self.lanes.lane_has_due_item(refilled);
            if !self.lanes.is_cache_full(key.due) && (ripe || !self.lanes.is_lane_full(refilled)) {
                self.cache_waiting_item(&lane, CachedItem::from_key(&key));
                continue;
            }
            span_ends.remove(&refilled);
            let through = end.max(from);
            self.lanes
                .add_disk_span(refilled, DueIndexRange { from, through });
            if refilled == id {
                break Some(from.next());
            }
        };
        *budget = budget.saturating_sub(span_ends.len());
        for (refilled, through) in span_ends {
            match rest.filter(|from| *from <= through) {
                Some(from) => self
                    .lanes
                    .add_disk_span(refilled, DueIndexRange { from, through }),
                None => self.lanes.update_refill_state(refilled),
            }
        }
    }
}

/// Items postponed in memory although their rows are due, and the pauses that an admin `retry`
/// ends.
///
/// A row's due time is never after its message's expiry (`requeue_or_apply_pending_action`), so
/// only the leader knows when overdue mail is next attempted. A new leader attempts it immediately.
impl Scheduler {
    /// Postpones a currently leased item until `until`, effective once it is waiting again. Returns
    /// `false` if too many items are postponed.
    pub fn postpone(&mut self, item: ItemId, until: Timestamp) -> bool {
        if self.picked.contains_key(&item) {
            return true;
        }
        if self.postponed.len() >= POSTPONED_ITEMS_MAX {
            return false;
        }
        let picked = PendingGrant {
            session: PLACEHOLDER_SESSION_ID,
            restore: None,
            is_express: false,
            postponed_until: Some(until),
        };
        self.picked.insert(item, picked);
        self.postponed.insert((until, item));
        true
    }

    /// Takes back an item that was just picked, and postpones it until `until`. It is not limited
    /// like [`Scheduler::postpone`], because the caller must not lease the item.
    pub fn postpone_picked_item(&mut self, item: ItemId, until: Timestamp) {
        let Some(picked) = self.remove_pending_grant(item) else {
            return;
        };
        let postponed = PendingGrant {
            session: PLACEHOLDER_SESSION_ID,
            postponed_until: Some(until),
            ..picked
        };
        self.picked.insert(item, postponed);
        self.postponed.insert((until, item));
    }

    /// Cancels an item's postponement.
    pub fn cancel_postponement(&mut self, item: ItemId) {
        let until = self
            .picked
            .get(&item)
            .and_then(|picked| picked.postponed_until);
        if let Some(until) = until {
            self.postponed.remove(&(until, item));
            self.return_picked_item(item);
        }
    }

    /// Releases the items whose postponement has ended.
    fn release_expired_postponements(&mut self) {
        while let Some((until, item)) = self.postponed.first().copied() {
            if until > self.now {
                return;
            }
            self.postponed.pop_first();
            self.return_picked_item(item);
        }
    }

    /// Ends all delivery nodes' pauses for a destination and its lanes. A node that still needs the
    /// pause requests it again.
    pub fn resume_destination(&mut self, destination: &Destination) {
        self.resume_destination_lanes(destination);
        for (session, consumer) in &mut self.consumers {
            let Some(until) = consumer.busy_until(destination) else {
                continue;
            };
            self.busy.remove(&(until, *session, destination.clone()));
            consumer.resume_destination(destination);
            add_destination_to_round_robin(&self.lanes, consumer, destination);
        }
    }

    /// Records that a busy destination's hosts are reachable but are deferring mail.
    pub fn mark_reachable(&mut self, session: LeaseSessionId, destination: &Destination) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_reachable(destination);
        }
    }

    /// Sets the human-readable reason why a delivery node has paused a destination as busy.
    pub fn set_busy_reason(
        &mut self,
        session: LeaseSessionId,
        destination: &Destination,
        reason: &str,
    ) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_busy_reason(destination, reason);
        }
    }

    /// If every connected delivery node has paused the destination as busy, returns the earliest
    /// end time and its reason.
    pub fn destination_pause(&self, destination: &Destination) -> Option<(Timestamp, Arc<str>)> {
        let connected = self.consumers.values().filter(|c| c.is_connected());
        let pauses: Option<Vec<_>> = connected
            .map(|c| c.destination_pause(destination))
            .collect();
        pauses?.into_iter().min_by_key(|(until, _)| *until)
    }

    /// Returns whether every delivery node that takes the lane's mail recently failed to reach the
    /// hosts of its destination.
    pub fn is_unreached_by_all(&self, lane: &LaneKey) -> bool {
        let mut connected = self
            .consumers
            .values()
            .filter(|c| c.accepts(lane))
            .peekable();
        connected.peek().is_some()
            && connected.all(|consumer| consumer.is_destination_unreachable(&lane.destination))
    }
}

/// Parked (paused) lanes. A delivery node that holds enough of a tenant's mail for a destination
/// gets no more of it for a while.
///
/// The pause belongs to the node's session and refers to the lane by key, so it persists while the
/// lane is empty. It implies nothing about the destination's hosts.
impl Scheduler {
    /// Stops leasing a lane's items (one tenant's mail of one class for one destination) to a
    /// session before `until`. A past time resumes the lane. `reason` is a human-readable reason.
    pub fn pause_lane(
        &mut self,
        session: LeaseSessionId,
        lane: &LaneKey,
        until: Timestamp,
        reason: Arc<str>,
    ) {
        self.resume_lane(session, lane);
        if let Some(consumer) = self.consumers.get_mut(&session)
            && consumer.is_connected()
            && consumer.parks.len() < PAUSED_LANES_MAX
            && until > self.now
        {
            let pause = LanePause {
                until,
                reason,
                is_declined: false,
            };
            consumer.parks.insert(lane.clone(), pause);
            self.parks.insert((until, session, lane.clone()));
        }
    }

    /// Resumes leasing a paused lane's items to a delivery node's session.
    pub fn resume_lane(&mut self, session: LeaseSessionId, lane: &LaneKey) {
        if let Some(consumer) = self.consumers.get_mut(&session)
            && let Some((lane, pause_lane)) = consumer.parks.remove_entry(lane)
        {
            add_lane_to_round_robin(&self.lanes, consumer, &lane);
            if pause_lane.is_declined {
                self.update_overflow(&lane);
            }
            self.parks.remove(&(pause_lane.until, session, lane));
        }
    }

    /// Resumes all lanes that a delivery node's session has paused.
    pub fn resume_all_lanes(&mut self, session: LeaseSessionId) {
        let Some(consumer) = self.consumers.get(&session) else {
            return;
        };
        for lane in Vec::from_iter(consumer.parks.keys().cloned()) {
            self.resume_lane(session, &lane);
        }
    }

    /// If every delivery node that takes the lane's mail has paused the lane or its destination,
    /// returns the earliest end time and its reason.
    pub fn lane_pause(&self, lane: &LaneKey) -> Option<(Timestamp, Arc<str>)> {
        let connected = self.consumers.values().filter(|c| c.accepts(lane));
        let pauses = connected.map(|consumer| {
            let pause_lane = consumer
                .parks
                .get(lane)
                .map(|pause_lane| match &*pause_lane.reason {
                    "" => (
                        pause_lane.until,
                        "waiting for the delivery nodes to send earlier mail of the same tenant \
                         and traffic class to this destination"
                            .into(),
                    ),
                    _ => (pause_lane.until, pause_lane.reason.clone()),
                });
            pause_lane.max(consumer.destination_pause(&lane.destination))
        });
        let pauses: Option<Vec<_>> = pauses.collect();
        pauses?.into_iter().min_by_key(|(until, _)| *until)
    }

    /// Resumes all paused lanes of the destination for all delivery nodes.
    fn resume_destination_lanes(&mut self, destination: &Destination) {
        let mut parked = Vec::new();
        for (session, consumer) in &self.consumers {
            let from = consumer.parks.range(first_lane_key(destination)..);
            let own = from.take_while(|(lane, _)| lane.destination == *destination);
            parked.extend(own.map(|(lane, _)| (*session, lane.clone())));
        }
        for (session, lane) in parked {
            self.resume_lane(session, &lane);
        }
    }

    /// Resumes the lanes whose pause has expired.
    fn resume_expired_lanes(&mut self) {
        while let Some((until, ..)) = self.parks.first()
            && *until <= self.now
            && let Some((_, session, lane)) = self.parks.pop_first()
        {
            self.resume_lane(session, &lane);
        }
    }
}

/// While memory is full and the scan of the `due` index is stalled, the sweep repeatedly reads from
/// the cursor to the present and adds due items to a small per-tenant reserve cache. This keeps one
/// tenant's paused backlog from hiding other tenants' mail.
///
/// The sweep moves neither the cursor nor any lane's on-disk range. Rows that do not fit in the
/// reserve are left to the next pass or the scan.
impl Scheduler {
    /// Returns when to next look for due items beyond the stalled scan cursor, or `None` if the
    /// scan is not stalled.
    fn next_stalled_scan_sweep_time(&self) -> Option<Timestamp> {
        let cursor = self.stalled_on.and(self.cursor.as_ref())?;
        let first_due = Timestamp(cursor.minute.saturating_mul(60_000));
        Some(self.sweep.next.max(first_due))
    }

    fn is_sweep_due(&self) -> bool {
        self.next_stalled_scan_sweep_time()
            .is_some_and(|next| next <= self.now)
    }

    /// Reads one page beyond the stalled scan cursor and adds its due items to the per-tenant
    /// reserve cache.
    fn sweep_beyond_stalled_scan(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        let Some(cursor) = &self.cursor else { return };
        let (from, last_minute) = match self.sweep.pass.take() {
            Some((from, minute)) if minute >= cursor.minute => (from.max(cursor.clone()), minute),
            _ => (cursor.clone(), self.now.0 / 60_000),
        };
        let mut page = rows.due_index().range(Some(&from), SKIPPED_ROWS_PER_READ);
        *budget = budget.saturating_sub(page.len() + 1);
        page.retain(|(key, _)| key.minute <= last_minute);
        for (key, _) in &page {
            if key.due > self.now || self.is_cached_or_picked(&key.item) {
                continue;
            }
            let lane = look_up_lane_key(rows, key, budget);
            if let CacheInsertOutcome::Ready(id) = self
                .lanes
                .insert_from_beyond_scan(&lane, CachedItem::from_key(key))
            {
                self.offer_lane_to_sessions(id);
            }
        }
        let last = page.get(SKIPPED_ROWS_PER_READ - 1);
        self.sweep.pass = last.map(|(key, _)| (next_key(key.clone()), last_minute));
        self.sweep.next = self.now.plus_ms(match last {
            Some(_) => SKIPPED_RANGE_READ_INTERVAL_MS,
            None => SWEEP_PASS_INTERVAL_MS,
        });
    }
}

impl Scheduler {
    /// Returns when [`Scheduler::load_waiting_items`] should next read from the ranges that the
    /// scan skipped (the survey), even if no delivery node has capacity. `None` if no such range is
    /// left.
    pub fn next_skipped_range_read_time(&self) -> Option<Timestamp> {
        (!self.survey.spans.is_empty()).then_some(self.survey.next)
    }

    fn is_skipped_range_read_due(&self) -> bool {
        self.next_skipped_range_read_time()
            .is_some_and(|next| next <= self.now)
    }

    /// Reads one batch of rows from the ranges that the scan skipped. Each row is either cached or
    /// left in its lane's on-disk range.
    fn read_skipped_ranges(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        self.survey.next = self.now.plus_ms(SKIPPED_RANGE_READ_INTERVAL_MS);
        let mut left = SKIPPED_ROWS_PER_READ;
        while left > 0
            && let Some((group, span)) = self.survey.take_next()
        {
            let mut reader = DueRangeReader::new(group.clone(), span);
            let rest = loop {
                let key = match reader.next_row(rows, self.cursor.as_ref(), &mut left) {
                    RangeReadStep::Row(key) if self.is_cached_or_picked(&key.item) => continue,
                    RangeReadStep::Row(key) => key,
                    RangeReadStep::Stop(rest) => break Some(rest),
                    RangeReadStep::End => break None,
                };
                let lane = look_up_lane_key(rows, &key, budget);
                if !self
                    .lanes
                    .disk_range_contains(&lane, DueIndexPosition::from_key(&key))
                {
                    self.cache_waiting_item(&lane, CachedItem::from_key(&key));
                }
            };
            if let Some(from) = rest.filter(|from| *from <= span.through) {
                self.survey.add(group, DueIndexRange { from, ..span });
            }
        }
        *budget = budget.saturating_sub(SKIPPED_ROWS_PER_READ - left);
    }
}

impl ItemId {
    /// The lowest item ID.
    pub(crate) const MIN: ItemId = ItemId {
        message: Ulid::nil(),
        number: 0,
    };

    /// Returns the ID following this one, saturating at the maximum message ID.
    pub(crate) fn next(self) -> ItemId {
        match self.number.checked_add(1) {
            Some(number) => ItemId { number, ..self },
            None => ItemId {
                message: next_ulid(self.message),
                number: 0,
            },
        }
    }
}

/// Progress of the sweep, which looks for due items beyond the cursor while the main scan is
/// stalled.
#[derive(Debug, Default)]
struct StalledScanSweep {
    /// The current pass's resume position and last minute. Kept while the scan moves, since it may
    /// soon stall again.
    pass: Option<(DueIndexKey, u64)>,
    /// Earliest cluster time at which the sweep reads its next page of the `due` index.
    next: Timestamp,
}

/// Puts a lane back into a delivery node's round-robin ring, unless it is paused or at its limit of
/// unsettled items.
fn add_lane_to_round_robin(lanes: &Lanes, consumer: &mut DeliverySessionState, key: &LaneKey) {
    if let Some((id, lane)) = lanes.find(key)
        && consumer.is_lane_open(key)
    {
        consumer.add_lane_if_ready(id, lane);
    }
}

/// Puts a destination's lanes back into a delivery node's round-robin ring, except those that are
/// paused or at their limit of unsettled items.
fn add_destination_to_round_robin(
    lanes: &Lanes,
    consumer: &mut DeliverySessionState,
    destination: &Destination,
) {
    for (id, lane) in lanes.lanes_of_destination(destination) {
        if consumer.is_lane_open(&lane.key) {
            consumer.add_lane_if_ready(id, lane);
        }
    }
}

/// Looks up the lane (tenant, class and destination) of a row in the `due` index. If the item or
/// message is missing, the tenant is left empty, and the lease grant is later skipped.
fn look_up_lane_key(rows: &mut impl Rows, key: &DueIndexKey, budget: &mut usize) -> LaneKey {
    *budget = budget.saturating_sub(TENANT_LOOKUP_COST_ROWS);
    let item = rows.items().get(&key.item);
    let both = item.zip(rows.messages().get(&key.item.message));
    let tenant = both.map(|(item, message)| item.tenant(&message).clone());
    LaneKey {
        destination: key.destination.clone(),
        class: key.class.clone(),
        tenant: tenant.unwrap_or_default(),
    }
}

fn next_key(key: DueIndexKey) -> DueIndexKey {
    DueIndexKey {
        item: key.item.next(),
        ..key
    }
}

fn first_key_of_minute(minute: u64) -> DueIndexKey {
    DueIndexKey {
        minute,
        class: "".into(),
        destination: Destination::from_canonical(""),
        rank: i8::MIN,
        due: Timestamp(0),
        item: ItemId::MIN,
    }
}
