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
//! it is neither busy nor parked (paused by the consumer). A tenant with an eligible lane is served
//! within as many picks as the consumer's round-robin ring has tenants. The lane is served within
//! as many of those turns as the tenant has lanes in the ring. Within a lane the highest priority
//! goes first, but every [`AGING_INTERVAL`]th pick takes the oldest item of the lowest priority.
//!
//! **Lateness bound:** the rows of one minute are ordered by priority. If a full lane left rows on
//! disk, a due row may sit behind a higher-priority row that is due later; both are read before
//! their minute ends. A row that the scan skipped waits for the survey: one second per 20,000
//! preceding rows, times the number of groups being surveyed. A due row past a stalled cursor waits
//! for one sweep pass at the same rate, plus the pause between passes. It waits for more passes if
//! its lane or tenant has used up its share of the reserve.

mod consumer;
mod lane;
mod lanes;
mod refill;
mod ring;
mod span;
mod survey;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use message::{Destination, Ulid};

use consumer::{Consumer, LaneCapacity, LanePause};
use lane::{CachedItem, LaneId, first_lane_key};
use lanes::{InsertOutcome, Lanes};
use span::{LaneGroup, PAGE_ROWS, Position, Span, SpanReader, SpanStep};
use survey::Survey;

use crate::apply::next_ulid;
use crate::{DueKey, Effect, ItemId, LaneKey, LeaseSessionId, Rows, Timestamp};

pub use consumer::{BYTE_SHARE_DIVISOR, FLOWS_MAX, WINDOW_ITEMS};
pub use lane::AGING_INTERVAL;
pub use survey::{SURVEY_INTERVAL_MS, SURVEY_ROWS};

/// Maximum number of waiting items cached in memory per lane (one tenant's mail of one class for
/// one destination). This is several seconds of work for a fast next hop, which leaves time to read
/// more from disk.
pub const CACHED_ITEMS_PER_LANE_MAX: usize = 1_000;

/// Maximum number of waiting items cached in memory per shard, and also the maximum number of lanes
/// (queues per tenant, class and destination). Takes about 20 MB per shard with long lanes.
pub const CACHED_ITEMS_PER_SHARD_MAX: usize = 100_000;

/// Items that become due within this many milliseconds are read into memory ahead of time.
pub const READ_AHEAD_MS: u64 = 2 * 60 * 1000;

/// Approximate row budget for one call of [`Scheduler::load`]. Takes a few milliseconds.
pub const LOAD_ROWS_MAX: usize = 4096;

/// Cost of looking up a row's tenant, in rows: two point reads, each more expensive than a range
/// step.
const TENANT_LOOKUP_COST_ROWS: usize = 4;

/// Maximum postponed items. About 20 MB per shard, the same as the item cache.
const POSTPONED_MAX: usize = 100_000;

/// Placeholder lease session for postponed items, which belong to no delivery node.
const NO_SESSION: LeaseSessionId = LeaseSessionId(u64::MAX);

/// Maximum number of lanes (queues per tenant, class and destination) that one delivery node can
/// park, that is, pause. More than fit in memory. Requests for further lanes are ignored.
pub const PARKED_LANES_MAX: usize = 125_000;

/// Cluster time in ms between passes of the sweep that looks for due items while the main scan is
/// stalled. Short compared to a retry interval, but long enough that the thread does not read
/// constantly during a long delivery pause.
const SWEEP_PASS_INTERVAL_MS: u64 = 5_000;

/// Limits on the number of waiting items cached in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CacheLimits {
    /// Maximum cached items per lane (one tenant's mail of one class for one destination).
    pub per_lane: usize,
    /// Maximum cached items per shard.
    pub per_shard: usize,
}

impl Default for CacheLimits {
    fn default() -> CacheLimits {
        CacheLimits {
            per_lane: CACHED_ITEMS_PER_LANE_MAX,
            per_shard: CACHED_ITEMS_PER_SHARD_MAX,
        }
    }
}

/// How many more items and bytes a connected delivery node can accept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Credit {
    /// Number of further items that the delivery node can accept.
    pub items: usize,
    /// Body bytes. The last item may exceed this, so that a body larger than the whole credit can
    /// still be sent.
    pub bytes: u64,
}

/// An item whose lease grant is proposed but not yet applied.
#[derive(Debug)]
struct PendingGrant {
    session: LeaseSessionId,
    /// The lane and cached item to put back if the lease grant fails. `None` if the item is no
    /// longer waiting, or never was because it is leased within its Append.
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
    consumers: BTreeMap<LeaseSessionId, Consumer>,
    picked: BTreeMap<ItemId, PendingGrant>,
    /// Destinations that a delivery node has paused as busy, ordered by the end of the pause.
    set_busy: BTreeSet<(Timestamp, LeaseSessionId, Destination)>,
    /// Lanes that a delivery node has parked (paused), ordered by the end of the pause.
    parks: BTreeSet<(Timestamp, LeaseSessionId, LaneKey)>,
    /// Postponed items by end time. Each is also in `picked`.
    postponed: BTreeSet<(Timestamp, ItemId)>,
    /// Rows of `due` below this key have been read. `None` if none have.
    cursor: Option<DueKey>,
    /// Due time of the row at the cursor, if memory had no room for it. The scan resumes when there
    /// is room.
    stalled_on: Option<Timestamp>,
    survey: Survey,
    sweep: Sweep,
}

impl Scheduler {
    /// Registers a lease session's stream. `classes` lists the mail classes it accepts; empty means
    /// all. Calling it again changes the classes.
    pub fn connect(&mut self, session: LeaseSessionId, classes: Vec<Arc<str>>) {
        let consumer = self.consumers.entry(session).or_default();
        if !consumer.connect(classes) {
            return;
        }
        for (id, lane) in self.lanes.ready() {
            consumer.offer(id, lane);
        }
    }

    /// Handles a delivery node's closed lease stream. The session keeps its leases, and the lanes
    /// that it had paused are resumed.
    pub fn disconnect(&mut self, session: LeaseSessionId) {
        self.unpark_all(session);
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.disconnect();
        }
    }

    /// Sets how many unsettled items a delivery node wants at most for each tenant and class of a
    /// destination. Defaults to [`WINDOW_ITEMS`].
    pub fn set_window(&mut self, session: LeaseSessionId, destination: &Destination, items: u32) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_window(destination, items);
            offer_destination(&self.lanes, consumer, destination);
        }
    }

    /// Stops leasing a destination's items to a delivery node's session before `until`.
    pub fn busy(&mut self, session: LeaseSessionId, destination: &Destination, until: Timestamp) {
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return;
        };
        if let Some(before) = consumer.set_busy(destination, until) {
            self.set_busy
                .remove(&(before, session, destination.clone()));
        }
        if consumer.is_busy(destination) {
            self.set_busy.insert((until, session, destination.clone()));
        }
        self.advance(self.now);
    }

    /// Picks waiting items to lease to a delivery node's session, up to its remaining capacity
    /// `credit`, in O(picked). `size` returns the bytes that an item charges to the credit. Each
    /// item is reserved for the session until [`crate::Effect::Granted`],
    /// [`crate::Effect::GrantSkipped`] or [`Scheduler::unpick`].
    pub fn pick(
        &mut self,
        now: Timestamp,
        session: LeaseSessionId,
        mut credit: Credit,
        mut size: impl FnMut(ItemId) -> u64,
    ) -> Vec<ItemId> {
        self.advance(now);
        let mut found = Vec::new();
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return found;
        };
        for lane in consumer.take_unblocked_lanes(credit.bytes) {
            offer_lane(&self.lanes, consumer, &lane);
        }
        while credit.items > 0 && credit.bytes > 0 {
            // A blocked lane is dropped from the round-robin ring and its tenant keeps the turn.
            // The event that unblocks the lane adds it again.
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
            let Some(head) = self.lanes.take(id) else {
                continue;
            };
            if let Some(lane) = self.lanes.get(id) {
                consumer.offer(id, lane);
            }
            consumer.ring.mark_served(tenant);
            let size_bytes = size(head.item);
            consumer.add_unsettled(key.clone(), head.item, size_bytes);
            credit.items -= 1;
            credit.bytes = credit.bytes.saturating_sub(size_bytes);
            found.push(head.item);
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

    /// Returns a picked or reserved item whose grant was not proposed or whose proposal was
    /// dropped.
    pub fn unpick(&mut self, item: ItemId) {
        if let Some((lane, head)) = self.forget_pick(item).and_then(|picked| picked.restore) {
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
        left: Credit,
    ) -> bool {
        self.advance(now);
        let open = |consumer: &Consumer| {
            let ample = left.items > consumer.ring.len() * WINDOW_ITEMS as usize;
            consumer.lane_capacity(lane, left.bytes) == LaneCapacity::Open
                && (ample || !self.has_due(&lane.destination))
        };
        let read = self
            .cursor
            .as_ref()
            .is_some_and(|cursor| cursor.minute > self.now.0 / 60_000);
        read && self.consumers.get(&session).is_some_and(open)
            && self.lanes.is_idle(lane)
            && !self.survey.may_find(lane)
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
        consumer.add_unsettled(lane, item, size_bytes);
        let picked = PendingGrant {
            session,
            restore: None,
            is_express: true,
            postponed_until: None,
        };
        self.picked.insert(item, picked);
    }

    /// Whether an item of the destination is due and waits in memory.
    pub fn has_due(&self, destination: &Destination) -> bool {
        self.lanes.has_ready(destination)
    }

    /// Returns when [`Scheduler::pick`] or [`Scheduler::load`] may next have new work.
    pub fn next_wake(&self) -> Option<Timestamp> {
        let read = match (&self.cursor, self.stalled_on) {
            _ if self.wants_load() => self.now,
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
        let busy = self.set_busy.first().map(|(until, ..)| *until);
        let postponed = self.postponed.first().map(|(until, _)| *until);
        let parked = self.parks.first().map(|(until, ..)| *until);
        let (due, survey) = (self.lanes.next_due(), self.next_survey());
        let sweep = self.next_sweep();
        [due, busy, parked, postponed, survey, sweep, Some(read)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the number of waiting items cached in memory, for metrics.
    pub fn cached_item_count(&self) -> usize {
        self.lanes.cached_items()
    }

    /// Advances the clock: due items become ready and pauses end. Every method that takes the time
    /// calls this first.
    pub fn advance(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
        for id in self.lanes.promote_due(self.now) {
            self.offer(id);
        }
        self.end_postponed();
        self.unpark_expired();
        while let Some((until, ..)) = self.set_busy.first() {
            if *until > self.now {
                break;
            }
            let Some((_, session, destination)) = self.set_busy.pop_first() else {
                break;
            };
            let Some(consumer) = self.consumers.get_mut(&session) else {
                continue;
            };
            consumer.end_busy(&destination);
            offer_destination(&self.lanes, consumer, &destination);
        }
    }

    /// Adds a waiting item, from an effect or a returned pick.
    fn insert(&mut self, lane: &LaneKey, head: CachedItem) {
        self.lanes.remove(head.item);
        let Some(cursor) = &self.cursor else { return };
        if head.key(lane) < *cursor {
            return self.cache_row(lane, head);
        }
        // The scan will reach this row eventually, but another tenant's backlog may stall it for
        // long, so try the per-tenant reserve cache.
        if let InsertOutcome::Ready(id) = self.lanes.insert_in_reserve(lane, head) {
            self.offer(id);
        }
    }

    /// Caches a row of `due` below the cursor, if there is room.
    fn cache_row(&mut self, lane: &LaneKey, head: CachedItem) {
        match self.lanes.insert(lane, head) {
            InsertOutcome::Ready(id) => self.offer(id),
            InsertOutcome::Kept => {}
            // No lane tracks this row, so rewind the cursor to reread it when there is room.
            InsertOutcome::NoRoom => {
                self.stalled_on = Some(head.due);
                self.cursor = self.cursor.take().map(|cursor| cursor.min(head.key(lane)));
            }
        }
    }

    fn offer(&mut self, id: LaneId) {
        let Some(lane) = self.lanes.get(id) else {
            return;
        };
        for consumer in self.consumers.values_mut() {
            consumer.offer(id, lane);
        }
    }
}

/// Updates the scheduler from the effects of applied entries.
impl Scheduler {
    /// Applies one effect. Every effect of every entry must be passed here, in order.
    pub fn observe(&mut self, effect: &Effect) {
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
                    // A grant is in flight, and its own effect will follow.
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
            } => self.on_granted(*item, *session, lane),
            Effect::GrantSkipped { item, session } => self.on_grant_skipped(*item, *session),
            Effect::LeaseEnded { item, session } => self.on_lease_ended(*session, *item),
            Effect::SessionOpened { session, kept, .. } => {
                let consumer = self.consumers.entry(*session).or_default();
                for kept in kept {
                    consumer.add_unsettled(kept.lane.clone(), kept.item, 0);
                }
            }
            Effect::SessionEnded { session, .. } => {
                self.disconnect(*session);
                self.consumers.remove(session);
                self.set_busy.retain(|(_, busy, _)| busy != session);
            }
            Effect::AlreadyQueued { message }
            | Effect::Conflict { message }
            | Effect::UploadGone { message } => {
                self.unreserve(*message);
            }
            _ => {}
        }
    }

    fn on_granted(&mut self, item: ItemId, session: LeaseSessionId, lane: &LaneKey) {
        match self.picked.get(&item) {
            Some(picked) if picked.session == session => {
                self.picked.remove(&item);
            }
            // The grant came from another leader, or from a pick that this leader abandoned.
            _ => {
                self.lanes.remove(item);
                let consumer = self.consumers.entry(session).or_default();
                consumer.add_unsettled(lane.clone(), item, 0);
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
            self.forget_pick(item);
        }
    }

    fn on_lease_ended(&mut self, session: LeaseSessionId, item: ItemId) {
        if let Some(consumer) = self.consumers.get_mut(&session)
            && let Some(lane) = consumer.remove_unsettled(item)
        {
            // Offer the lanes waiting for the destination's byte credit first, or this lane would
            // keep it forever.
            for waiting in consumer.take_blocked_of(&lane.destination) {
                offer_lane(&self.lanes, consumer, &waiting);
            }
            offer_lane(&self.lanes, consumer, &lane);
        }
    }

    fn forget_pick(&mut self, item: ItemId) -> Option<PendingGrant> {
        let picked = self.picked.remove(&item)?;
        self.on_lease_ended(picked.session, item);
        Some(picked)
    }

    /// Releases the capacity reserved for the leases of an Append that did not create its message.
    /// An earlier, abandoned Append may have queued the items in the meantime.
    fn unreserve(&mut self, message: Ulid) {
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
            self.unpick(item);
        }
    }
}

/// Loads the `due` index into memory: scans rows that are due soon, and refills lanes from disk.
impl Scheduler {
    /// Creates a new leader's scheduler with the existing lease sessions and their leases, but no
    /// waiting items. `rows` must reflect exactly the effects that the scheduler will not observe.
    pub fn start(rows: &mut impl Rows, limits: CacheLimits) -> Scheduler {
        let mut scheduler = Scheduler {
            now: rows.shard().time,
            ..Scheduler::default()
        };
        scheduler.lanes.limits = limits;
        scheduler.advance(scheduler.now);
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
            let page = rows.inflight().range(from.as_ref(), PAGE_ROWS);
            for ((session, item), _) in &page {
                let Some(row) = rows.items().get(item) else {
                    continue;
                };
                let Some(message) = rows.messages().get(&item.message) else {
                    continue;
                };
                let consumer = scheduler.consumers.entry(*session).or_default();
                consumer.add_unsettled(row.lane(&message), *item, 0);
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
    /// whenever [`Scheduler::wants_load`] is true. `rows` must be at least as new as the last
    /// observed effect.
    pub fn load(&mut self, rows: &mut impl Rows, now: Timestamp) -> bool {
        self.advance(now);
        if self.stalled_on.is_some() && self.may_scan() {
            self.stalled_on = None;
        }
        let mut budget = LOAD_ROWS_MAX;
        if self.is_survey_due() {
            self.run_survey(rows, &mut budget);
        }
        if self.is_sweep_due() {
            self.run_sweep(rows, &mut budget);
        }
        // A refill may read many rows without finding its own, so half of the budget is reserved
        // for the scan.
        let for_scan = if self.may_scan() { budget / 2 } else { 0 };
        budget -= for_scan;
        while budget > 0
            && let Some(lane) = self.lanes.take_refill_lane()
        {
            self.refill_lane(rows, lane, &mut budget);
        }
        budget += for_scan;
        while budget > 0 && self.may_scan() {
            self.scan(rows, &mut budget);
        }
        self.wants_load()
    }

    /// Whether [`Scheduler::load`] has something to do.
    pub fn wants_load(&self) -> bool {
        self.lanes.needs_refill() || self.may_scan() || self.is_survey_due() || self.is_sweep_due()
    }

    fn may_scan(&self) -> bool {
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
            .is_none_or(|cursor| cursor.minute <= self.read_ahead_minute())
    }

    /// Returns the last minute within the read-ahead range.
    fn read_ahead_minute(&self) -> u64 {
        self.now.plus(READ_AHEAD_MS).0 / 60_000
    }

    /// Reads one page of the `due` index at the cursor and caches its items.
    fn scan(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        let horizon = self.read_ahead_minute();
        let end = minute_start(horizon.saturating_add(1));
        let page = rows.due().range(self.cursor.as_ref(), PAGE_ROWS);
        *budget = budget.saturating_sub(page.len() + 1);
        let whole = page.len() == PAGE_ROWS;
        let mut page = page.into_iter().map(|(key, _)| key).peekable();
        while let Some(key) = page.next() {
            if key.minute > horizon {
                self.cursor = Some(end);
                return;
            }
            self.cursor = Some(next_key(key.clone()));
            if self.is_tracked(&key.item) {
                continue;
            }
            let lane = lane_of(rows, &key, budget);
            let beside = |other: &DueKey| {
                (other.minute, &other.class, &other.destination)
                    == (key.minute, &key.class, &key.destination)
            };
            if page.peek().map_or(whole, beside) && self.skip_group_minute(&lane, &key) {
                while page.next_if(beside).is_some() {}
                continue;
            }
            self.cache_row(&lane, CachedItem::from_key(&key));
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
    fn skip_group_minute(&mut self, lane: &LaneKey, key: &DueKey) -> bool {
        let Some((id, _)) = self.lanes.find(lane) else {
            return false;
        };
        if !self.lanes.is_full(id) && !self.lanes.is_cache_full(key.due) {
            return false;
        }
        let (group, from) = (LaneGroup::from_lane(lane), Position::from_key(key));
        if !self.survey.has_room(&group, self.lanes.limits.per_shard) {
            return false;
        }
        let through = Position::last(key.minute);
        self.cursor = Some(group.key(through));
        self.lanes.add_disk_span(id, Span { from, through });
        let from = from.next();
        self.survey.add(group, Span { from, through });
        true
    }

    /// Whether the item is already cached or picked, so its row can be ignored.
    fn is_tracked(&self, item: &ItemId) -> bool {
        self.lanes.is_cached(item) || self.picked.contains_key(item)
    }

    /// Refills a lane's in-memory cache from the range of rows that it left on disk (its span),
    /// until the lane is full. Other tenants' lanes of the same destination and class whose spans
    /// start along the way are filled in the same pass, so interleaved rows are read once.
    fn refill_lane(&mut self, rows: &mut impl Rows, id: LaneId, budget: &mut usize) {
        let Some((lane, span)) = self
            .lanes
            .get(id)
            .and_then(|l| Some((&l.key, l.disk_span?)))
        else {
            return;
        };
        let group = LaneGroup::from_lane(lane);
        // If no other lane has rows in this range, the scheduler's invariant implies that every
        // uncached row belongs to this lane, so no tenant lookup is needed.
        let alone = !self.survey.may_find(lane) && self.lanes.has_at_most_one_span(&group);
        let only = alone.then(|| lane.clone());
        // The lanes being refilled, with the ends of the spans taken from them.
        let mut span_ends = BTreeMap::new();
        self.lanes
            .take_spans(&group, span.from..=span.from, &mut span_ends);
        let mut reader = SpanReader::new(group.clone(), span);
        let rest = loop {
            let before = reader.position();
            let key = match reader.step(rows, self.cursor.as_ref(), budget) {
                SpanStep::Row(key) => key,
                SpanStep::Stop(rest) => break Some(rest),
                SpanStep::End => break None,
            };
            let from = Position::from_key(&key);
            self.lanes.take_spans(&group, before..=from, &mut span_ends);
            if self.is_tracked(&key.item) {
                continue;
            }
            let lane = only.clone().unwrap_or_else(|| lane_of(rows, &key, budget));
            let found = self.lanes.find(&lane);
            let Some((&refilled, &end)) = found.and_then(|(id, _)| span_ends.get_key_value(&id))
            else {
                continue;
            };
            let ripe = key.due <= self.now && !self.lanes.is_ready(refilled);
            if !self.lanes.is_cache_full(key.due) && (ripe || !self.lanes.is_full(refilled)) {
                self.cache_row(&lane, CachedItem::from_key(&key));
                continue;
            }
            span_ends.remove(&refilled);
            let through = end.max(from);
            self.lanes.add_disk_span(refilled, Span { from, through });
            if refilled == id {
                break Some(from.next());
            }
        };
        *budget = budget.saturating_sub(span_ends.len());
        for (refilled, through) in span_ends {
            match rest.filter(|from| *from <= through) {
                Some(from) => self.lanes.add_disk_span(refilled, Span { from, through }),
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
        if self.postponed.len() >= POSTPONED_MAX {
            return false;
        }
        let picked = PendingGrant {
            session: NO_SESSION,
            restore: None,
            is_express: false,
            postponed_until: Some(until),
        };
        self.picked.insert(item, picked);
        self.postponed.insert((until, item));
        true
    }

    /// Cancels an item's postponement.
    pub fn cancel_postponement(&mut self, item: ItemId) {
        let until = self
            .picked
            .get(&item)
            .and_then(|picked| picked.postponed_until);
        if let Some(until) = until {
            self.postponed.remove(&(until, item));
            self.unpick(item);
        }
    }

    /// Releases the items whose postponement has ended.
    fn end_postponed(&mut self) {
        while let Some((until, item)) = self.postponed.first().copied() {
            if until > self.now {
                return;
            }
            self.postponed.pop_first();
            self.unpick(item);
        }
    }

    /// Ends all delivery nodes' pauses for a destination and its lanes. A node that still needs the
    /// pause requests it again.
    pub fn end_busy(&mut self, destination: &Destination) {
        self.unpark_destination(destination);
        for (session, consumer) in &mut self.consumers {
            let Some(until) = consumer.busy_until(destination) else {
                continue;
            };
            self.set_busy
                .remove(&(until, *session, destination.clone()));
            consumer.end_busy(destination);
            offer_destination(&self.lanes, consumer, destination);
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
        let pauses: Option<Vec<_>> = connected.map(|c| c.pause(destination)).collect();
        pauses?.into_iter().min_by_key(|(until, _)| *until)
    }

    /// Returns whether every connected delivery node recently failed to reach the destination's
    /// hosts.
    pub fn is_unreached_by_all(&self, destination: &Destination) -> bool {
        let mut connected = self
            .consumers
            .values()
            .filter(|c| c.is_connected())
            .peekable();
        connected.peek().is_some() && connected.all(|consumer| consumer.is_unreached(destination))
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
    pub fn park(
        &mut self,
        session: LeaseSessionId,
        lane: &LaneKey,
        until: Timestamp,
        reason: Arc<str>,
    ) {
        self.unpark(session, lane);
        if let Some(consumer) = self.consumers.get_mut(&session)
            && consumer.is_connected()
            && consumer.parks.len() < PARKED_LANES_MAX
            && until > self.now
        {
            consumer
                .parks
                .insert(lane.clone(), LanePause { until, reason });
            self.parks.insert((until, session, lane.clone()));
        }
    }

    /// Resumes leasing a paused lane's items to a delivery node's session.
    pub fn unpark(&mut self, session: LeaseSessionId, lane: &LaneKey) {
        if let Some(consumer) = self.consumers.get_mut(&session)
            && let Some((lane, park)) = consumer.parks.remove_entry(lane)
        {
            offer_lane(&self.lanes, consumer, &lane);
            self.parks.remove(&(park.until, session, lane));
        }
    }

    /// Resumes all lanes that a delivery node's session has paused.
    pub fn unpark_all(&mut self, session: LeaseSessionId) {
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return;
        };
        for (lane, park) in std::mem::take(&mut consumer.parks) {
            offer_lane(&self.lanes, consumer, &lane);
            self.parks.remove(&(park.until, session, lane));
        }
    }

    /// If every connected delivery node has paused the lane or its destination, returns the
    /// earliest end time and its reason.
    pub fn lane_pause(&self, lane: &LaneKey) -> Option<(Timestamp, Arc<str>)> {
        let connected = self.consumers.values().filter(|c| c.is_connected());
        let pauses = connected.map(|consumer| {
            let park = consumer.parks.get(lane).map(|park| match &*park.reason {
                "" => (park.until, "delivery nodes hold enough of this mail".into()),
                _ => (park.until, park.reason.clone()),
            });
            park.max(consumer.pause(&lane.destination))
        });
        let pauses: Option<Vec<_>> = pauses.collect();
        pauses?.into_iter().min_by_key(|(until, _)| *until)
    }

    /// Resumes all paused lanes of the destination for all delivery nodes.
    fn unpark_destination(&mut self, destination: &Destination) {
        let mut parked = Vec::new();
        for (session, consumer) in &self.consumers {
            let from = consumer.parks.range(first_lane_key(destination)..);
            let own = from.take_while(|(lane, _)| lane.destination == *destination);
            parked.extend(own.map(|(lane, _)| (*session, lane.clone())));
        }
        for (session, lane) in parked {
            self.unpark(session, &lane);
        }
    }

    /// Resumes the lanes whose pause has expired.
    fn unpark_expired(&mut self) {
        while let Some((until, ..)) = self.parks.first()
            && *until <= self.now
            && let Some((_, session, lane)) = self.parks.pop_first()
        {
            self.unpark(session, &lane);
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
    fn next_sweep(&self) -> Option<Timestamp> {
        let cursor = self.stalled_on.and(self.cursor.as_ref())?;
        let first_due = Timestamp(cursor.minute.saturating_mul(60_000));
        Some(self.sweep.next.max(first_due))
    }

    fn is_sweep_due(&self) -> bool {
        self.next_sweep().is_some_and(|next| next <= self.now)
    }

    /// Reads one page beyond the stalled scan cursor and adds its due items to the per-tenant
    /// reserve cache.
    fn run_sweep(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        let Some(cursor) = &self.cursor else { return };
        let (from, last_minute) = match self.sweep.pass.take() {
            Some((from, minute)) if minute >= cursor.minute => (from.max(cursor.clone()), minute),
            _ => (cursor.clone(), self.now.0 / 60_000),
        };
        let mut page = rows.due().range(Some(&from), SURVEY_ROWS);
        *budget = budget.saturating_sub(page.len() + 1);
        page.retain(|(key, _)| key.minute <= last_minute);
        for (key, _) in &page {
            if key.due > self.now || self.is_tracked(&key.item) {
                continue;
            }
            let lane = lane_of(rows, key, budget);
            if let InsertOutcome::Ready(id) =
                self.lanes.insert_swept(&lane, CachedItem::from_key(key))
            {
                self.offer(id);
            }
        }
        let last = page.get(SURVEY_ROWS - 1);
        self.sweep.pass = last.map(|(key, _)| (next_key(key.clone()), last_minute));
        self.sweep.next = self.now.plus(match last {
            Some(_) => SURVEY_INTERVAL_MS,
            None => SWEEP_PASS_INTERVAL_MS,
        });
    }
}

impl Scheduler {
    /// Returns when [`Scheduler::load`] should next read from the ranges that the scan skipped (the
    /// survey), even if no delivery node has capacity. `None` if no such range is left.
    pub fn next_survey(&self) -> Option<Timestamp> {
        (!self.survey.spans.is_empty()).then_some(self.survey.next)
    }

    fn is_survey_due(&self) -> bool {
        self.next_survey().is_some_and(|next| next <= self.now)
    }

    /// Reads one batch of rows from the ranges that the scan skipped. Each row is either cached or
    /// left in its lane's on-disk range.
    fn run_survey(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        self.survey.next = self.now.plus(SURVEY_INTERVAL_MS);
        let mut left = SURVEY_ROWS;
        while left > 0
            && let Some((group, span)) = self.survey.take_next()
        {
            let mut reader = SpanReader::new(group.clone(), span);
            let rest = loop {
                let key = match reader.step(rows, self.cursor.as_ref(), &mut left) {
                    SpanStep::Row(key) if self.is_tracked(&key.item) => continue,
                    SpanStep::Row(key) => key,
                    SpanStep::Stop(rest) => break Some(rest),
                    SpanStep::End => break None,
                };
                let lane = lane_of(rows, &key, budget);
                if !self.lanes.will_read(&lane, Position::from_key(&key)) {
                    self.cache_row(&lane, CachedItem::from_key(&key));
                }
            };
            if let Some(from) = rest.filter(|from| *from <= span.through) {
                self.survey.add(group, Span { from, ..span });
            }
        }
        *budget = budget.saturating_sub(SURVEY_ROWS - left);
    }
}

impl ItemId {
    /// The lowest item ID.
    pub(crate) const FIRST: ItemId = ItemId {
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
struct Sweep {
    /// The current pass's resume position and last minute. Kept while the scan moves, since it may
    /// soon stall again.
    pass: Option<(DueKey, u64)>,
    /// Earliest time of the next step.
    next: Timestamp,
}

/// Puts a lane back into a delivery node's round-robin ring, unless it is paused or at its limit of
/// unsettled items.
fn offer_lane(lanes: &Lanes, consumer: &mut Consumer, key: &LaneKey) {
    if let Some((id, lane)) = lanes.find(key)
        && consumer.is_open(key)
    {
        consumer.offer(id, lane);
    }
}

/// Puts a destination's lanes back into a delivery node's round-robin ring, except those that are
/// paused or at their limit of unsettled items.
fn offer_destination(lanes: &Lanes, consumer: &mut Consumer, destination: &Destination) {
    for (id, lane) in lanes.of_destination(destination) {
        if consumer.is_open(&lane.key) {
            consumer.offer(id, lane);
        }
    }
}

/// Looks up a row's lane. If the item or message is missing, the tenant is empty and the grant will
/// detect it.
fn lane_of(rows: &mut impl Rows, key: &DueKey, budget: &mut usize) -> LaneKey {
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

fn next_key(key: DueKey) -> DueKey {
    DueKey {
        item: key.item.next(),
        ..key
    }
}

fn minute_start(minute: u64) -> DueKey {
    DueKey {
        minute,
        class: "".into(),
        destination: Destination::from_canonical(""),
        rank: i8::MIN,
        due: Timestamp(0),
        item: ItemId::FIRST,
    }
}
