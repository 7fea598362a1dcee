//! Items that are kept back though their rows say that they are due, and what a person's `retry` ends.
//!
//! A row's due time is never after its message's expiry (`requeue_or_apply_mark`), so of overdue mail the leader alone knows when the next
//! attempt is to be. Another leader does not, and tries it at once.

use std::sync::Arc;

use mail::Destination;

use super::{Picked, Scheduler, offer_destination};
use crate::{ItemId, LeaseSessionId, Timestamp};

/// Items that are kept back at once: about 20 MB a shard, as the heads.
const POSTPONED_MAX: usize = 100_000;

/// No consumer's: what is kept back goes to nobody.
const NO_SESSION: LeaseSessionId = LeaseSessionId(u64::MAX);

impl Scheduler {
    /// Keeps an item that is Leased now back until `until`, once it waits again. `false`: too many are kept back already.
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

    /// An item that was kept back may go as soon as it waits.
    pub fn cancel_postponement(&mut self, item: ItemId) {
        let until = self.picked.get(&item).and_then(|picked| picked.until);
        if let Some(until) = until {
            self.postponed.remove(&(until, item));
            self.unpick(item);
        }
    }

    /// What was kept back until now goes on.
    pub(super) fn end_postponed(&mut self) {
        while let Some((until, item)) = self.postponed.first().copied() {
            if until > self.now {
                return;
            }
            self.postponed.pop_first();
            self.unpick(item);
        }
    }

    /// The destination is Busy for nobody any more, and none of its lanes is parked. A consumer for which that still holds says
    /// so again.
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

    /// A destination is Busy for a consumer because its hosts say that they want no mail now.
    pub fn mark_reachable(&mut self, session: LeaseSessionId, destination: &Destination) {
        if let Some(consumer) = self.consumers.get_mut(&session) {
            consumer.set_reachable(destination);
        }
    }

    /// Why a destination is Busy for a consumer, for people.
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

    /// Where a destination is Busy for all consumers that are there: until when for the first of them, and why.
    pub fn destination_pause(&self, destination: &Destination) -> Option<(Timestamp, Arc<str>)> {
        let connected = self.consumers.values().filter(|c| c.is_connected());
        let pauses: Option<Vec<_>> = connected.map(|c| c.pause(destination)).collect();
        pauses?.into_iter().min_by_key(|(until, _)| *until)
    }

    /// Whether no consumer that is there reaches the destination: its hosts were called a moment ago, in vain.
    pub fn is_unreached_by_all(&self, destination: &Destination) -> bool {
        let mut connected = self
            .consumers
            .values()
            .filter(|c| c.is_connected())
            .peekable();
        connected.peek().is_some() && connected.all(|consumer| consumer.is_unreached(destination))
    }
}
