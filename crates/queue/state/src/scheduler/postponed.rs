//! Items postponed in memory although their rows are due, and the pauses that an admin `retry`
//! ends.
//!
//! A row's due time is never after its message's expiry (`requeue_or_apply_mark`), so only the
//! leader knows when overdue mail is next attempted. A new leader attempts it immediately.

use std::sync::Arc;

use message::Destination;

use super::{Picked, Scheduler, offer_destination};
use crate::{ItemId, LeaseSessionId, Timestamp};

/// Maximum postponed items. About 20 MB per shard, the same as the item cache.
const POSTPONED_MAX: usize = 100_000;

/// Placeholder session for postponed items, which belong to no consumer.
const NO_SESSION: LeaseSessionId = LeaseSessionId(u64::MAX);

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
    pub(super) fn end_postponed(&mut self) {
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
