//! Who gets what next: the leader's picture of the Waiting items of one shard. Pure; effects keep it current, and a
//! bounded scan of `due` fills it.
//!
//! A *lane* is one tenant's mail of one class for one destination ([`LaneKey`]). Each consumer (a lease session with a stream)
//! serves tenants in turn, and each tenant's lanes in turn. RAM holds at most [`HEADS_PER_LANE_MAX`] items of a lane and
//! [`HEADS_PER_SHARD_MAX`] in all, and a small reserve; the rest stays on disk and is read when there is room, so a dead
//! destination with millions of items costs neither memory nor credit.
//!
//! The keys of `due` have no tenant: the lanes of one destination and class, a *group*, lie mixed on disk. Three readers
//! share the work. The *scan* moves the cursor, and seeks over the rest of a group's minute when it meets a full lane. The
//! *survey* reads that rest once, slowly, for the other tenants' rows. A lane with room *reads on* in the span that it left on disk.
//! While memory is full and the scan stands still, the *sweep* reads beyond the cursor and offers what is due to the reserve.
//!
//! **Invariant:** every row of `due` below the cursor is a head here, or picked, or within its lane's span, or within the span
//! that the survey has still to read of its group.
//!
//! **Starvation bound:** a tenant with a lane that can go on (a ready item, an open window, its octets within [`BYTE_SHARE_DIVISOR`],
//! its destination's within what is left of the credit, neither Busy nor parked) gets its turn within as many picks as the
//! consumer's ring has tenants, and that lane within as many of those turns as the tenant has lanes there. Within a lane the most
//! urgent goes first, but each [`AGING_INTERVAL`]th pick takes the oldest of the least urgent.
//!
//! **Lateness bound:** rows of a minute are in the order of their urgency. Where a full lane left some on disk, one that is due may
//! lie behind a more urgent one that is due later, and is read with it: before the minute ends in which both are due. A row that
//! the scan passed over waits for the survey: a second for each 20,000 rows before it, times the groups that are being surveyed.
//! A due row beyond a cursor that stands still waits for a pass of the sweep, at the same pace, and for the rest between two
//! passes; for more of them where its lane or its tenant has used up its part of the reserve.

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

use mail::Destination;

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

/// Heads of one lane in memory: seconds of work for a fast next hop, while the next are read.
pub const HEADS_PER_LANE_MAX: usize = 1_000;

/// Heads in memory, and lanes: about 20 MB a shard where the lanes are long.
pub const HEADS_PER_SHARD_MAX: usize = 100_000;

/// Items that are due within this time are read ahead, ms.
pub const READ_AHEAD_MS: u64 = 2 * 60 * 1000;

/// How much of what waits is kept in memory.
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

/// What a consumer has room for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Credit {
    /// Items.
    pub items: usize,
    /// Octets of bodies. The last item may exceed it: a body larger than all credit must go out too.
    pub bytes: u64,
}

/// An item for which a grant is on its way through the log.
#[derive(Debug)]
struct Picked {
    session: LeaseSessionId,
    /// To put it back; `None`: it is not Waiting any more, or never was (a reservation).
    restore: Option<(LaneKey, Head)>,
    /// For an express grant: its Append may turn out to be a duplicate.
    reserved: bool,
    /// There is no grant: it is kept back until then.
    until: Option<Timestamp>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct Scheduler {
    now: Timestamp,
    lanes: Lanes,
    consumers: BTreeMap<LeaseSessionId, Consumer>,
    picked: BTreeMap<ItemId, Picked>,
    /// When a destination stops to be Busy for a consumer.
    busy: BTreeSet<(Timestamp, LeaseSessionId, Destination)>,
    /// When a lane stops being parked for a consumer.
    parks: BTreeSet<(Timestamp, LeaseSessionId, LaneKey)>,
    /// What is kept back, and until when; each is in `picked` too.
    postponed: BTreeSet<(Timestamp, ItemId)>,
    /// Rows of `due` below it were read; `None`: none.
    cursor: Option<DueKey>,
    /// Memory had no room for the row at the cursor, which is due then; reading goes on when it has.
    stalled_on: Option<Timestamp>,
    survey: Survey,
    sweep: Sweep,
}

impl Scheduler {
    /// A lease session's stream is there. `classes`: what it takes; empty: all. Called again, it changes the classes.
    pub fn connect(&mut self, session: LeaseSessionId, classes: Vec<Arc<str>>) {
        let consumer = self.consumers.entry(session).or_default();
        if !consumer.connect(classes) {
            return;
        }
        for (id, lane) in self.lanes.ready() {
            consumer.offer(id, lane);
        }
    }

    /// The stream is gone; what the lease session holds stays its own, and its parks end.
    pub fn disconnect(&mut self, session: LeaseSessionId) {
        self.end_parks(session);
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.disconnect();
        }
    }

    /// How many unsettled items of each lane of a destination a consumer wants ([`WINDOW_ITEMS`] until it says so).
    pub fn window(&mut self, session: LeaseSessionId, destination: &Destination, items: u32) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_window(destination, items);
            offer_destination(&self.lanes, consumer, destination);
        }
    }

    /// Nothing of a destination goes to a consumer before `until`.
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

    /// Takes items for a consumer, as far as its credit goes: O(picked). `size` gives the octets that an item takes of
    /// the credit. Each is the consumer's until [`crate::Effect::Granted`], [`crate::Effect::GrantSkipped`] or
    /// [`Scheduler::unpick`].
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
            // A lane that cannot go on leaves the ring, and its tenant keeps the turn; whatever opens it again offers it again.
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

    /// The grant of a picked or reserved item was not proposed, or the proposal was dropped.
    pub fn unpick(&mut self, item: ItemId) {
        if let Some((lane, head)) = self.forget_pick(item).and_then(|picked| picked.restore) {
            self.insert(&lane, head);
        }
    }

    /// Whether a new item could go to this consumer with its Append: nothing of its lane waits before it, the lane is
    /// neither Busy nor parked, its window is open, and of the octets that are `left` of the credit enough are others'.
    ///
    /// It passes other lanes of its destination only on credit that they do not need: a usual window must be left for each
    /// lane that waits for its turn.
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

    /// Counts an express grant that is on its way inside an Append. `size_bytes`: what it takes of the credit.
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

    /// When [`Scheduler::pick`] or [`Scheduler::load`] may find something that it does not find now.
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
            // What makes room is a pick or an effect.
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

    /// Time passes: what is due becomes ready, and pauses end. Every call that is told the time does this first.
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

    /// A Waiting item, from an effect or put back.
    fn insert(&mut self, lane: &LaneKey, head: Head) {
        self.lanes.remove(head.item);
        let Some(cursor) = &self.cursor else { return };
        if head.key(lane) < *cursor {
            return self.cache_row(lane, head);
        }
        // What is not read yet will be. But the scan may stand for long before another tenant's backlog.
        if let Inserted::Ready(id) = self.lanes.insert_in_reserve(lane, head) {
            self.offer(id);
        }
    }

    /// A row of `due` below the cursor becomes a head, where there is room.
    fn cache_row(&mut self, lane: &LaneKey, head: Head) {
        match self.lanes.insert(lane, head) {
            Inserted::Ready(id) => self.offer(id),
            Inserted::Kept => {}
            // Not even its lane is known: it is read again from here when there is room.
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

/// A lane may be open to a consumer again.
fn offer_lane(lanes: &Lanes, consumer: &mut Consumer, key: &LaneKey) {
    if let Some((id, lane)) = lanes.find(key)
        && consumer.is_open(key)
    {
        consumer.offer(id, lane);
    }
}

/// The same for all lanes of a destination.
fn offer_destination(lanes: &Lanes, consumer: &mut Consumer, destination: &Destination) {
    for (id, lane) in lanes.of_destination(destination) {
        if consumer.is_open(&lane.key) {
            consumer.offer(id, lane);
        }
    }
}
