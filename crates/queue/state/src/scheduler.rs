//! The leader's scheduler, which decides which waiting item of a shard goes to which delivery node.
//! Pure: effects keep it current, and a bounded scan of `due` fills it.
//!
//! A *lane* is one tenant's mail of one class for one destination ([`LaneKey`]). Each *consumer* (a
//! lease session with an open stream) serves tenants round-robin, and each tenant's lanes
//! round-robin. A *head* is a waiting item cached in memory. There are at most
//! [`HEADS_PER_LANE_MAX`] per lane and [`HEADS_PER_SHARD_MAX`] in total, plus a small reserve. The
//! rest stay on disk until there is room, so a dead destination with millions of items costs
//! neither memory nor credit.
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
//! it is neither busy nor parked. A tenant with an eligible lane is served within as many picks as
//! the consumer's ring has tenants. The lane is served within as many of those turns as the tenant
//! has lanes in the ring. Within a lane the highest priority goes first, but every
//! [`AGING_INTERVAL`]th pick takes the oldest item of the lowest priority.
//!
//! **Lateness bound:** the rows of one minute are ordered by priority. If a full lane left rows on
//! disk, a due row may sit behind a higher-priority row that is due later; both are read before
//! their minute ends. A row that the scan skipped waits for the survey: one second per 20,000
//! preceding rows, times the number of groups being surveyed. A due row past a stalled cursor waits
//! for one sweep pass at the same rate, plus the pause between passes. It waits for more passes if
//! its lane or tenant has used up its share of the reserve.

mod behind;
mod consumer;
mod lane;
mod lanes;
mod ring;
mod span;
mod survey;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use message::{Destination, Ulid};

use consumer::{Consumer, LaneCapacity, Park};
use lane::{Head, LaneId, first_lane_key};
use lanes::{Inserted, Lanes};
use span::{LaneGroup, PAGE_ROWS, Position, Span, SpanReader, Step};
use survey::Survey;

use crate::apply::next_ulid;
use crate::{DueKey, Effect, ItemId, LaneKey, LeaseSessionId, Rows, Timestamp};

pub use consumer::{BYTE_SHARE_DIVISOR, FLOWS_MAX, WINDOW_ITEMS};
pub use lane::AGING_INTERVAL;
pub use survey::{SURVEY_EVERY_MS, SURVEY_ROWS};

/// Maximum items of one lane cached in memory. Seconds of work for a fast next hop, enough to cover
/// reading more.
pub const HEADS_PER_LANE_MAX: usize = 1_000;

/// Maximum cached items per shard, and also maximum lanes. About 20 MB per shard with long lanes.
pub const HEADS_PER_SHARD_MAX: usize = 100_000;

/// Items that are due within this time are read ahead, ms.
pub const READ_AHEAD_MS: u64 = 2 * 60 * 1000;

/// Approximate row budget for one call of [`Scheduler::load`]. Takes a few milliseconds.
pub const LOAD_ROWS_MAX: usize = 4096;

/// Cost of looking up a row's tenant, in rows: two point reads, each more expensive than a range
/// step.
const LOOKUP_ROWS: usize = 4;

/// Maximum postponed items. About 20 MB per shard, the same as the item cache.
const POSTPONED_MAX: usize = 100_000;

/// Placeholder session for postponed items, which belong to no consumer.
const NO_SESSION: LeaseSessionId = LeaseSessionId(u64::MAX);

/// Maximum parked lanes per consumer, more than fit in memory with the reserve. Further lanes are
/// not parked.
pub const PARKS_MAX: usize = 125_000;

/// Cluster time between passes, in ms. Short compared to a retry interval, yet a long pause does
/// not keep the thread reading.
const SWEEP_PASS_INTERVAL_MS: u64 = 5_000;

/// Limits on the number of waiting items cached in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Items of one lane.
    pub per_lane: usize,
    /// Items of a shard.
    pub per_shard: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            per_lane: HEADS_PER_LANE_MAX,
            per_shard: HEADS_PER_SHARD_MAX,
        }
    }
}

/// The remaining capacity of a consumer (a connected lease session).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Credit {
    /// Items.
    pub items: usize,
    /// Body bytes. The last item may exceed this, so that a body larger than the whole credit can
    /// still be sent.
    pub bytes: u64,
}

/// An item whose lease grant is proposed but not yet applied.
#[derive(Debug)]
struct Picked {
    session: LeaseSessionId,
    /// The lane and entry to restore if the grant fails. `None` if the item is no longer waiting,
    /// or never was (a reservation).
    restore: Option<(LaneKey, Head)>,
    /// Whether this is an express grant, whose Append may turn out to be a duplicate.
    reserved: bool,
    /// If set, there is no grant and the item is postponed until this time.
    until: Option<Timestamp>,
}

/// Decides which waiting items of one shard are leased to which delivery node.
#[derive(Debug, Default)]
pub struct Scheduler {
    now: Timestamp,
    lanes: Lanes,
    consumers: BTreeMap<LeaseSessionId, Consumer>,
    picked: BTreeMap<ItemId, Picked>,
    /// When each destination stops being busy for a consumer.
    busy: BTreeSet<(Timestamp, LeaseSessionId, Destination)>,
    /// When a lane stops being parked for a consumer.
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

    /// Handles a closed stream. The session keeps its leases, and its lanes are unparked.
    pub fn disconnect(&mut self, session: LeaseSessionId) {
        self.end_parks(session);
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.disconnect();
        }
    }

    /// Sets the maximum unsettled items a consumer wants per lane of a destination. Defaults to
    /// [`WINDOW_ITEMS`].
    pub fn window(&mut self, session: LeaseSessionId, destination: &Destination, items: u32) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_window(destination, items);
            offer_destination(&self.lanes, consumer, destination);
        }
    }

    /// Stops leasing a destination's items to a consumer before `until`.
    pub fn busy(&mut self, session: LeaseSessionId, destination: &Destination, until: Timestamp) {
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return;
        };
        if let Some(before) = consumer.set_busy(destination, until) {
            self.busy.remove(&(before, session, destination.clone()));
        }
        if consumer.is_busy(destination) {
            self.busy.insert((until, session, destination.clone()));
        }
        self.advance(self.now);
    }

    /// Picks items for a consumer up to its credit, in O(picked). `size` returns the bytes an item
    /// charges to the credit. Each item is reserved for the consumer until
    /// [`crate::Effect::Granted`], [`crate::Effect::GrantSkipped`] or [`Scheduler::unpick`].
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
        for lane in consumer.take_fitting(credit.bytes) {
            offer_lane(&self.lanes, consumer, &lane);
        }
        while credit.items > 0 && credit.bytes > 0 {
            // A blocked lane leaves the ring and its tenant keeps the turn. Whatever unblocks the
            // lane offers it again.
            let Some(id) = consumer.ring.pop() else {
                break;
            };
            let Some(lane) = self.lanes.get(id) else {
                continue;
            };
            match consumer.room(&lane.key, credit.bytes) {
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
            consumer.ring.served(tenant);
            let size_bytes = size(head.item);
            consumer.add_unsettled(key.clone(), head.item, size_bytes);
            credit.items -= 1;
            credit.bytes = credit.bytes.saturating_sub(size_bytes);
            found.push(head.item);
            let picked = Picked {
                session,
                restore: Some((key, head)),
                reserved: false,
                until: None,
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

    /// Whether a new item can be leased to this consumer within its Append. Its lane must have no
    /// backlog, be neither busy nor parked, have an open window, and leave enough of the bytes in
    /// `left` for others.
    ///
    /// The item overtakes other lanes of its destination only with spare credit: a default window
    /// must remain for each waiting lane.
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
            consumer.room(lane, left.bytes) == LaneCapacity::Open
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

    /// Reserves credit for an express grant proposed inside an Append. `size_bytes` is the number
    /// of bytes charged.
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
        let picked = Picked {
            session,
            restore: None,
            reserved: true,
            until: None,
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
        let busy = self.busy.first().map(|(until, ..)| *until);
        let postponed = self.postponed.first().map(|(until, _)| *until);
        let parked = self.parks.first().map(|(until, ..)| *until);
        let (due, survey) = (self.lanes.next_due(), self.next_survey());
        let sweep = self.next_sweep();
        [due, busy, parked, postponed, survey, sweep, Some(read)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Items in memory, for metrics.
    pub fn heads(&self) -> usize {
        self.lanes.heads()
    }

    /// Advances the clock: due items become ready and pauses end. Every method that takes the time
    /// calls this first.
    pub fn advance(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
        for id in self.lanes.promote_due(self.now) {
            self.offer(id);
        }
        self.end_postponed();
        self.end_timed_parks();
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
            consumer.end_busy(&destination);
            offer_destination(&self.lanes, consumer, &destination);
        }
    }

    /// Adds a waiting item, from an effect or a returned pick.
    fn insert(&mut self, lane: &LaneKey, head: Head) {
        self.lanes.remove(head.item);
        let Some(cursor) = &self.cursor else { return };
        if head.key(lane) < *cursor {
            return self.cache_row(lane, head);
        }
        // The scan will reach this row eventually, but another tenant's backlog may stall it for
        // long, so try the reserve.
        if let Inserted::Ready(id) = self.lanes.insert_in_reserve(lane, head) {
            self.offer(id);
        }
    }

    /// Caches a row of `due` below the cursor, if there is room.
    fn cache_row(&mut self, lane: &LaneKey, head: Head) {
        match self.lanes.insert(lane, head) {
            Inserted::Ready(id) => self.offer(id),
            Inserted::Kept => {}
            // No lane tracks this row, so rewind the cursor to reread it when there is room.
            Inserted::NoRoom => {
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
                let head = Head {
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
            } => self.granted(*item, *session, lane),
            Effect::GrantSkipped { item, session } => self.skipped(*item, *session),
            Effect::LeaseEnded { item, session } => self.settled(*session, *item),
            Effect::SessionOpened { session, kept, .. } => {
                let consumer = self.consumers.entry(*session).or_default();
                for kept in kept {
                    consumer.add_unsettled(kept.lane.clone(), kept.item, 0);
                }
            }
            Effect::SessionEnded { session, .. } => {
                self.disconnect(*session);
                self.consumers.remove(session);
                self.busy.retain(|(_, busy, _)| busy != session);
            }
            Effect::AlreadyQueued { message }
            | Effect::Conflict { message }
            | Effect::UploadGone { message } => {
                self.unreserve(*message);
            }
            _ => {}
        }
    }

    fn granted(&mut self, item: ItemId, session: LeaseSessionId, lane: &LaneKey) {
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

    /// Where the item still waits, [`Effect::Waiting`] comes after this.
    fn skipped(&mut self, item: ItemId, session: LeaseSessionId) {
        if self
            .picked
            .get(&item)
            .is_some_and(|picked| picked.session == session)
        {
            self.forget_pick(item);
        }
    }

    fn settled(&mut self, session: LeaseSessionId, item: ItemId) {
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

    fn forget_pick(&mut self, item: ItemId) -> Option<Picked> {
        let picked = self.picked.remove(&item)?;
        self.settled(picked.session, item);
        Some(picked)
    }

    /// Releases the express reservations of an Append that did not create its message. An earlier,
    /// abandoned Append may have queued its items in the meantime.
    fn unreserve(&mut self, message: Ulid) {
        let all = ItemId { message, number: 0 }..=ItemId {
            message,
            number: u32::MAX,
        };
        let reserved: Vec<ItemId> = self
            .picked
            .range(all)
            .filter(|(_, picked)| picked.reserved)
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
    pub fn start(rows: &mut impl Rows, limits: Limits) -> Scheduler {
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
                self.lanes.has_room_again()
                    || (due <= self.now && !self.lanes.no_room_for_lane(due))
            }
        };
        room && self
            .cursor
            .as_ref()
            .is_none_or(|cursor| cursor.minute <= self.horizon())
    }

    /// Returns the last minute within the read-ahead range.
    fn horizon(&self) -> u64 {
        self.now.plus(READ_AHEAD_MS).0 / 60_000
    }

    /// Reads one page at the cursor.
    fn scan(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        let horizon = self.horizon();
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
            self.cache_row(&lane, Head::from_key(&key));
            if self.stalled_on.is_some() {
                return;
            }
        }
        if !whole {
            self.cursor = Some(end);
        }
    }

    /// If the row's lane has no room, skips the rest of its group's minute with one seek and leaves
    /// that range to the lane and the survey. Returns whether it skipped.
    fn skip_group_minute(&mut self, lane: &LaneKey, key: &DueKey) -> bool {
        let Some((id, _)) = self.lanes.find(lane) else {
            return false;
        };
        if !self.lanes.is_full(id) && !self.lanes.no_room(key.due) {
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
        self.lanes.holds(item) || self.picked.contains_key(item)
    }

    /// Refills a lane from its span until it is full. Other lanes of the group whose spans start
    /// along the way are filled in the same pass, so tenants with interleaved rows share one read.
    fn refill_lane(&mut self, rows: &mut impl Rows, id: LaneId, budget: &mut usize) {
        let Some((lane, span)) = self
            .lanes
            .get(id)
            .and_then(|l| Some((&l.key, l.disk_span?)))
        else {
            return;
        };
        let group = LaneGroup::from_lane(lane);
        // By the scheduler's invariant, unknown rows then belong to this lane and need no tenant
        // lookup.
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
                Step::Row(key) => key,
                Step::Stop(rest) => break Some(rest),
                Step::End => break None,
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
            if !self.lanes.no_room(key.due) && (ripe || !self.lanes.is_full(refilled)) {
                self.cache_row(&lane, Head::from_key(&key));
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
/// A row's due time is never after its message's expiry (`requeue_or_apply_mark`), so only the
/// leader knows when overdue mail is next attempted. A new leader attempts it immediately.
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
        let picked = Picked {
            session: NO_SESSION,
            restore: None,
            reserved: false,
            until: Some(until),
        };
        self.picked.insert(item, picked);
        self.postponed.insert((until, item));
        true
    }

    /// Cancels an item's postponement.
    pub fn cancel_postponement(&mut self, item: ItemId) {
        let until = self.picked.get(&item).and_then(|picked| picked.until);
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

    /// Clears a destination's busy state and parked lanes for all consumers. A consumer that still
    /// needs the pause requests it again.
    pub fn end_busy(&mut self, destination: &Destination) {
        self.end_parks_of(destination);
        for (session, consumer) in &mut self.consumers {
            let Some(until) = consumer.busy_until(destination) else {
                continue;
            };
            self.busy.remove(&(until, *session, destination.clone()));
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

    /// Sets the human-readable reason why a destination is busy for a consumer.
    pub fn set_busy_reason(
        &mut self,
        session: LeaseSessionId,
        destination: &Destination,
        why: &str,
    ) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_busy_reason(destination, why);
        }
    }

    /// If the destination is busy for every connected consumer, returns the earliest end time and
    /// its reason.
    pub fn destination_pause(&self, destination: &Destination) -> Option<(Timestamp, Arc<str>)> {
        let connected = self.consumers.values().filter(|c| c.is_connected());
        let pauses: Option<Vec<_>> = connected.map(|c| c.pause(destination)).collect();
        pauses?.into_iter().min_by_key(|(until, _)| *until)
    }

    /// Whether every connected consumer recently failed to reach the destination's hosts.
    pub fn is_unreached_by_all(&self, destination: &Destination) -> bool {
        let mut connected = self
            .consumers
            .values()
            .filter(|c| c.is_connected())
            .peekable();
        connected.peek().is_some() && connected.all(|consumer| consumer.is_unreached(destination))
    }
}

/// Parked lanes. A consumer that holds enough of a tenant's mail for a destination gets no more of
/// it for a while.
///
/// A park belongs to the consumer and refers to the lane by key, so it persists while the lane is
/// empty. It implies nothing about the destination's hosts.
impl Scheduler {
    /// Stops leasing a lane's items to a consumer before `until`. A past time unparks the lane.
    /// `why` is a human-readable reason.
    pub fn park(
        &mut self,
        session: LeaseSessionId,
        lane: &LaneKey,
        until: Timestamp,
        why: Arc<str>,
    ) {
        self.unpark(session, lane);
        if let Some(consumer) = self.consumers.get_mut(&session)
            && consumer.is_connected()
            && consumer.parks.len() < PARKS_MAX
            && until > self.now
        {
            consumer
                .parks
                .insert(lane.clone(), Park { until, reason: why });
            self.parks.insert((until, session, lane.clone()));
        }
    }

    /// Unparks a lane for a consumer.
    pub fn unpark(&mut self, session: LeaseSessionId, lane: &LaneKey) {
        if let Some(consumer) = self.consumers.get_mut(&session)
            && let Some((lane, park)) = consumer.parks.remove_entry(lane)
        {
            offer_lane(&self.lanes, consumer, &lane);
            self.parks.remove(&(park.until, session, lane));
        }
    }

    /// Unparks all lanes for a consumer.
    pub fn end_parks(&mut self, session: LeaseSessionId) {
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return;
        };
        for (lane, park) in std::mem::take(&mut consumer.parks) {
            offer_lane(&self.lanes, consumer, &lane);
            self.parks.remove(&(park.until, session, lane));
        }
    }

    /// If the lane is parked or its destination is busy for every connected consumer, returns the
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

    /// Unparks all lanes of the destination for all consumers.
    fn end_parks_of(&mut self, destination: &Destination) {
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

    /// Unparks lanes whose park has expired.
    fn end_timed_parks(&mut self) {
        while let Some((until, ..)) = self.parks.first()
            && *until <= self.now
            && let Some((_, session, lane)) = self.parks.pop_first()
        {
            self.unpark(session, &lane);
        }
    }
}

/// While memory is full and the scan is stalled, the sweep repeatedly reads from the cursor to the
/// present and offers due items to the reserve. This keeps one tenant's paused backlog from hiding
/// other tenants' mail.
///
/// The sweep moves neither the cursor nor any span. Rows that the reserve rejects are left to the
/// next pass or the scan.
impl Scheduler {
    /// Returns when the next sweep step is due, or `None` if the scan is not stalled.
    fn next_sweep(&self) -> Option<Timestamp> {
        let cursor = self.stalled_on.and(self.cursor.as_ref())?;
        let first_due = Timestamp(cursor.minute.saturating_mul(60_000));
        Some(self.sweep.next.max(first_due))
    }

    fn is_sweep_due(&self) -> bool {
        self.next_sweep().is_some_and(|next| next <= self.now)
    }

    /// Runs one sweep step, of the same size as a survey step.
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
            if let Inserted::Ready(id) = self.lanes.insert_swept(&lane, Head::from_key(key)) {
                self.offer(id);
            }
        }
        let last = page.get(SURVEY_ROWS - 1);
        self.sweep.pass = last.map(|(key, _)| (next_key(key.clone()), last_minute));
        self.sweep.next = self.now.plus(match last {
            Some(_) => SURVEY_EVERY_MS,
            None => SWEEP_PASS_INTERVAL_MS,
        });
    }
}

impl Scheduler {
    /// Returns when [`Scheduler::load`] should run the next survey step, even if no consumer has
    /// credit. `None` if nothing is left to survey.
    pub fn next_survey(&self) -> Option<Timestamp> {
        (!self.survey.spans.is_empty()).then_some(self.survey.next)
    }

    fn is_survey_due(&self) -> bool {
        self.next_survey().is_some_and(|next| next <= self.now)
    }

    /// Runs one survey step. Each row read ends up cached or within its lane's span.
    fn run_survey(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        self.survey.next = self.now.plus(SURVEY_EVERY_MS);
        let mut left = SURVEY_ROWS;
        while left > 0
            && let Some((group, span)) = self.survey.take_next()
        {
            let mut reader = SpanReader::new(group.clone(), span);
            let rest = loop {
                let key = match reader.step(rows, self.cursor.as_ref(), &mut left) {
                    Step::Row(key) if self.is_tracked(&key.item) => continue,
                    Step::Row(key) => key,
                    Step::Stop(rest) => break Some(rest),
                    Step::End => break None,
                };
                let lane = lane_of(rows, &key, budget);
                if !self.lanes.will_read(&lane, Position::from_key(&key)) {
                    self.cache_row(&lane, Head::from_key(&key));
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

/// The sweep's progress.
#[derive(Debug, Default)]
struct Sweep {
    /// The current pass's resume position and last minute. Kept while the scan moves, since it may
    /// soon stall again.
    pass: Option<(DueKey, u64)>,
    /// Earliest time of the next step.
    next: Timestamp,
}

/// Offers a lane to a consumer again, if it is open.
fn offer_lane(lanes: &Lanes, consumer: &mut Consumer, key: &LaneKey) {
    if let Some((id, lane)) = lanes.find(key)
        && consumer.is_open(key)
    {
        consumer.offer(id, lane);
    }
}

/// Offers all open lanes of a destination to a consumer again.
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
    *budget = budget.saturating_sub(LOOKUP_ROWS);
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
