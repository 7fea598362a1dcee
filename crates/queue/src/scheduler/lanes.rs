//! All lanes of a shard, and how they share memory.
//!
//! When one tenant's lanes fill memory, the scan stands still. A *reserve* beside that memory, of which each tenant gets
//! little, lets the others' mail go on meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use mail::Destination;

use super::Limits;
use super::lane::{Head, Lane, LaneId, first_lane_key};
use super::span::{LaneGroup, Position, Span};
use super::tenants::Tenants;
use crate::{ItemId, LaneKey, Timestamp};

/// The reserve is this part (an eighth) of a shard's limit of heads: a dozen tenants can fill their shares of it.
const RESERVE_DIVISOR: usize = 8;

/// One tenant's share of the reserve is this part (a hundredth) of that limit: as much as a full lane.
const TENANT_RESERVE_DIVISOR: usize = 100;

/// The sweep fills a lane up to this part (a tenth) of a lane's limit of heads: they must last until the next pass, and one
/// lane that cannot go on must not take its tenant's whole share of the reserve.
const SWEEP_LANE_DIVISOR: usize = 10;

/// What became of a row.
pub(super) enum Inserted {
    /// Its lane has something ready now and had not before.
    Ready(LaneId),
    /// In memory, or noted in its lane as to be read later.
    Kept,
    /// Memory is full and no lane knows of it.
    NoRoom,
}

/// A head, and where it is.
#[derive(Debug)]
struct CachedHead {
    head: Head,
    lane: LaneId,
    in_reserve: bool,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    pub(super) limits: Limits,
    slots: Vec<Option<Lane>>,
    free: Vec<LaneId>,
    by_key: BTreeMap<LaneKey, LaneId>,
    tenants: Tenants,
    heads: BTreeMap<ItemId, CachedHead>,
    /// How many lanes of a destination have something ready.
    ready: BTreeMap<Destination, u32>,
    /// When the first of a lane's future comes due.
    wakes: BTreeSet<(Timestamp, LaneId)>,
    /// Where the span of each lane that has one begins.
    pub(super) disk_spans: BTreeSet<(LaneGroup, Position, LaneId)>,
    /// Lanes with room and something on disk.
    pub(super) refill_queue: BTreeSet<LaneId>,
    /// They take turns: the next is this one or a later one.
    pub(super) next_refill: LaneId,
    /// When lanes are to be looked at again, for what they have on disk and is not due yet.
    pub(super) rechecks: BTreeSet<(Timestamp, LaneId)>,
    pub(super) now: Timestamp,
}

impl Lanes {
    pub(super) fn heads(&self) -> usize {
        self.heads.len()
    }

    pub(super) fn holds(&self, item: &ItemId) -> bool {
        self.heads.contains_key(item)
    }

    pub(super) fn get(&self, id: LaneId) -> Option<&Lane> {
        self.slots.get(id as usize)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, id: LaneId) -> Option<&mut Lane> {
        self.slots.get_mut(id as usize)?.as_mut()
    }

    pub(super) fn find(&self, key: &LaneKey) -> Option<(LaneId, &Lane)> {
        let id = *self.by_key.get(key)?;
        Some((id, self.get(id)?))
    }

    pub(super) fn of_destination(
        &self,
        destination: &Destination,
    ) -> impl Iterator<Item = (LaneId, &Lane)> {
        let from = self.by_key.range(first_lane_key(destination)..);
        from.take_while(move |(key, _)| key.destination == *destination)
            .filter_map(|(_, id)| Some((*id, self.get(*id)?)))
    }

    pub(super) fn ready(&self) -> impl Iterator<Item = (LaneId, &Lane)> {
        let lanes = (0u32..)
            .zip(&self.slots)
            .filter_map(|(id, lane)| Some((id, lane.as_ref()?)));
        lanes.filter(|(_, lane)| lane.is_ready())
    }

    pub(super) fn has_ready(&self, destination: &Destination) -> bool {
        self.ready.contains_key(destination)
    }

    pub(super) fn is_ready(&self, id: LaneId) -> bool {
        self.get(id).is_some_and(Lane::is_ready)
    }

    /// Nothing of it is ready here, and it knows of nothing on disk.
    pub(super) fn is_idle(&self, key: &LaneKey) -> bool {
        self.find(key)
            .is_none_or(|(_, lane)| !lane.is_ready() && lane.disk_span.is_none())
    }

    pub(super) fn next_due(&self) -> Option<Timestamp> {
        let first = [self.wakes.first(), self.rechecks.first()];
        first.into_iter().flatten().map(|(due, _)| *due).min()
    }

    /// Heads outside the reserve.
    fn used(&self) -> usize {
        self.heads.len() - self.tenants.reserved()
    }

    /// Heads that a lane may have. When memory gets short, few long lanes must not keep all others out.
    pub(super) fn cap(&self) -> usize {
        let Limits {
            per_lane,
            per_shard,
        } = self.limits;
        let cap = match self.used() {
            n if n < per_shard / 2 => per_lane,
            n if n < per_shard / 10 * 9 => per_lane / 10,
            _ => per_lane / 100,
        };
        cap.max(2)
    }

    pub(super) fn is_full(&self, id: LaneId) -> bool {
        self.get(id).is_some_and(|lane| lane.len() >= self.cap())
    }

    /// What is only read ahead takes half of memory at most, so that it never keeps out what could go now.
    fn limit(&self, due: Timestamp) -> usize {
        let max = self.limits.per_shard;
        if due > self.now { max / 2 } else { max }
    }

    /// Memory has no room for a head that is due then.
    pub(super) fn no_room(&self, due: Timestamp) -> bool {
        self.used() >= self.limit(due)
    }

    /// The same for one that needs a new lane. Lanes count too, since one that has all its rows on disk has no head.
    pub(super) fn no_room_for_lane(&self, due: Timestamp) -> bool {
        self.used().max(self.by_key.len()) >= self.limit(due)
    }

    /// Reading goes on: well below the half, so that not each pick begins a read.
    pub(super) fn has_room_again(&self) -> bool {
        self.used().max(self.by_key.len()) < self.limits.per_shard / 8 * 3
    }

    /// A row below the cursor.
    pub(super) fn insert(&mut self, key: &LaneKey, head: Head) -> Inserted {
        if self.holds(&head.item) {
            return Inserted::Kept;
        }
        let id = match self.find(key) {
            Some((id, _)) => id,
            None if self.no_room_for_lane(head.due) => return self.insert_in_reserve(key, head),
            None => self.open(key),
        };
        if !self.no_room(head.due) && !self.is_full(id) {
            return self.attach(id, head, false);
        }
        if !self.is_full(id) && self.reserve_takes(key, head) {
            return self.attach(id, head, true);
        }
        // The last of the lane goes back to disk, if this one goes before it.
        let last = self.get(id).and_then(|l| l.displaced_by(head, self.now));
        let Some(last) = last.and_then(|last| self.detach(last.item)) else {
            self.add_disk_span(id, Span::at(head.position()));
            return Inserted::Kept;
        };
        self.extend_span(id, Span::at(last.head.position()));
        self.attach(id, head, last.in_reserve)
    }

    /// A row that is no head, and that is read later if the reserve does not take it.
    pub(super) fn insert_in_reserve(&mut self, key: &LaneKey, head: Head) -> Inserted {
        self.insert_in_reserve_below(self.cap(), key, head)
    }

    /// The same for a row that the sweep found.
    pub(super) fn insert_swept(&mut self, key: &LaneKey, head: Head) -> Inserted {
        let cap = self.cap().max(self.limits.per_lane / SWEEP_LANE_DIVISOR);
        self.insert_in_reserve_below(cap, key, head)
    }

    /// `cap`: heads that the lane may have.
    fn insert_in_reserve_below(&mut self, cap: usize, key: &LaneKey, head: Head) -> Inserted {
        if !self.reserve_takes(key, head) {
            return Inserted::NoRoom;
        }
        let id = match self.find(key) {
            Some((_, lane)) if lane.len() >= cap => return Inserted::NoRoom,
            Some((id, _)) => id,
            None => self.open(key),
        };
        self.attach(id, head, true)
    }

    fn reserve_takes(&self, key: &LaneKey, head: Head) -> bool {
        let max = self.limits.per_shard;
        head.due <= self.now
            && self.tenants.reserved() < max / RESERVE_DIVISOR
            && self.by_key.len() < max + max / RESERVE_DIVISOR
            && self.tenants.reserved_by(&key.tenant) < max.div_ceil(TENANT_RESERVE_DIVISOR)
    }

    pub(super) fn take(&mut self, id: LaneId) -> Option<Head> {
        let head = self.get_mut(id)?.next_head()?;
        self.remove(head.item);
        Some(head)
    }

    pub(super) fn remove(&mut self, item: ItemId) {
        if let Some(held) = self.detach(item) {
            self.update_refill_state(held.lane);
        }
    }

    fn attach(&mut self, id: LaneId, head: Head, in_reserve: bool) -> Inserted {
        let Some(lane) = self.slots[id as usize].as_mut() else {
            return Inserted::NoRoom;
        };
        let held = CachedHead {
            head,
            lane: id,
            in_reserve,
        };
        self.heads.insert(head.item, held);
        if in_reserve {
            self.tenants.count_reserved(&lane.key.tenant, 1);
        }
        if head.due > self.now {
            let before = lane.next_due();
            lane.future.insert((head.due, head));
            self.update_wake(id, before);
            return Inserted::Kept;
        }
        lane.ready.insert(head);
        if lane.ready.len() > 1 {
            return Inserted::Kept;
        }
        *self.ready.entry(lane.key.destination.clone()).or_default() += 1;
        Inserted::Ready(id)
    }

    fn detach(&mut self, item: ItemId) -> Option<CachedHead> {
        let held = self.heads.remove(&item)?;
        let lane = self.slots[held.lane as usize].as_mut()?;
        if held.in_reserve {
            self.tenants.count_reserved(&lane.key.tenant, -1);
        }
        if !lane.ready.remove(&held.head) {
            let before = lane.next_due();
            lane.future.remove(&(held.head.due, held.head));
            self.update_wake(held.lane, before);
        } else if !lane.is_ready()
            && let Some(lanes) = self.ready.get_mut(&lane.key.destination)
        {
            *lanes -= 1;
            if *lanes == 0 {
                self.ready.remove(&lane.key.destination);
            }
        }
        Some(held)
    }

    /// What is due becomes ready; the lanes that have something ready now and had not before.
    pub(super) fn promote_due(&mut self, now: Timestamp) -> Vec<LaneId> {
        self.now = now;
        while let Some((due, id)) = self.rechecks.first().copied()
            && due <= now
        {
            self.rechecks.pop_first();
            self.update_refill_state(id);
        }
        let mut ripe = Vec::new();
        while let Some((due, id)) = self.wakes.first().copied()
            && due <= now
        {
            self.wakes.pop_first();
            let Some(lane) = self.slots[id as usize].as_mut() else {
                continue;
            };
            let was_ready = lane.is_ready();
            while lane.next_due().is_some_and(|due| due <= now) {
                lane.ready
                    .extend(lane.future.pop_first().map(|(_, head)| head));
            }
            if !was_ready && lane.is_ready() {
                *self.ready.entry(lane.key.destination.clone()).or_default() += 1;
                ripe.push(id);
            }
            self.update_wake(id, None);
        }
        ripe
    }

    /// `before`: what `wakes` has for the lane.
    fn update_wake(&mut self, id: LaneId, before: Option<Timestamp>) {
        let first = self.get(id).and_then(Lane::next_due);
        if let Some(before) = before.filter(|before| Some(*before) != first) {
            self.wakes.remove(&(before, id));
        }
        if let Some(first) = first {
            self.wakes.insert((first, id));
        }
    }

    fn open(&mut self, key: &LaneKey) -> LaneId {
        let id = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1) as LaneId
        });
        let tenant = self.tenants.add_lane(&key.tenant);
        self.slots[id as usize] = Some(Lane::new(key.clone(), tenant));
        self.by_key.insert(key.clone(), id);
        id
    }

    /// The lane has neither a head nor a span.
    pub(super) fn close(&mut self, id: LaneId) {
        let Some(lane) = self.slots[id as usize].take() else {
            return;
        };
        self.free.push(id);
        self.refill_queue.remove(&id);
        self.by_key.remove(&lane.key);
        self.tenants.remove_lane(&lane.key.tenant);
    }
}
