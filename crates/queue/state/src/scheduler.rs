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
mod effects;
mod lane;
mod lanes;
mod load;
mod parks;
mod postponed;
mod ring;
mod span;
mod survey;
mod sweep;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use message::Destination;

use crate::{DueKey, ItemId, LaneKey, LeaseSessionId, Timestamp};
use consumer::{Consumer, LaneCapacity};
use lane::{Head, LaneId};
use lanes::{Inserted, Lanes};
use survey::Survey;
use sweep::Sweep;

pub use consumer::{BYTE_SHARE_DIVISOR, FLOWS_MAX, WINDOW_ITEMS};
pub use lane::AGING_INTERVAL;
pub use load::LOAD_ROWS_MAX;
pub use parks::PARKS_MAX;
pub use survey::{SURVEY_EVERY_MS, SURVEY_ROWS};

/// Maximum items of one lane cached in memory. Seconds of work for a fast next hop, enough to cover
/// reading more.
pub const HEADS_PER_LANE_MAX: usize = 1_000;

/// Maximum cached items per shard, and also maximum lanes. About 20 MB per shard with long lanes.
pub const HEADS_PER_SHARD_MAX: usize = 100_000;

/// Items that are due within this time are read ahead, ms.
pub const READ_AHEAD_MS: u64 = 2 * 60 * 1000;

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
