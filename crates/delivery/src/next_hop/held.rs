//! Mail of a next hop that waits in the queue. When that is over sooner than its time, because the host takes mail again or because
//! something else is declared, the queue is asked for it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lease::ItemId;
use proto::v1;

use super::NextHopQueue;
use crate::attempt::DeliveryItem;

/// Items that are remembered. Those beyond come back at their own time.
const ITEMS_MAX: usize = 10_000;
/// Items that follow one that was taken, where messages are counted: more than one, for some do not come back.
const RETRIES_PER_SUCCESS: usize = 2;
/// Each comes back by itself within some hours, and most within one: where none did for so long, none is left.
const RETENTION: Duration = Duration::from_secs(2 * 3600);

/// An item with its shard.
type ShardItem = (u32, ItemId);

/// Why an item waits, and whose it is.
#[derive(Debug)]
struct DeferredItem {
    /// It was not offered to a host: it is due when the host takes mail. Else at its own time.
    retry_on_recovery: bool,
    destination: Arc<str>,
    tenant: Arc<str>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct DeferredItems(HashMap<ShardItem, DeferredItem>);

impl DeferredItems {
    /// Nothing is left of it, where nothing came between `used` and `since`.
    pub(super) fn is_expired(&self, used: Instant, since: Instant) -> bool {
        self.0.is_empty() || since.saturating_duration_since(used) > RETENTION
    }

    fn insert(&mut self, work: &DeliveryItem, retry_on_recovery: bool) {
        let place = (work.shard, work.item);
        if self.0.len() < ITEMS_MAX || self.0.contains_key(&place) {
            let waiting = DeferredItem {
                retry_on_recovery,
                destination: work.destination().into(),
                tenant: work.tenant().into(),
            };
            self.0.insert(place, waiting);
        }
    }

    fn take(&mut self, most: usize, is_one: impl Fn(&DeferredItem) -> bool) -> Vec<ShardItem> {
        let some = self.0.iter().filter(|(_, waiting)| is_one(waiting));
        let some: Vec<ShardItem> = some.map(|(place, _)| *place).take(most).collect();
        some.iter().for_each(|place| {
            self.0.remove(place);
        });
        some
    }
}

impl NextHopQueue {
    /// An item that was not offered to a host goes back to the queue with the reason, and follows when the host takes mail.
    pub(crate) fn track_unattempted(&self, work: &DeliveryItem) {
        self.state().held.insert(work, true);
    }

    /// An item goes back to the queue with these results.
    pub(crate) fn track_results(&self, work: &DeliveryItem, results: &[v1::RecipientResult]) {
        let waits = |result: &v1::RecipientResult| result.verdict() == v1::Verdict::Deferred;
        let held = &mut self.state().held;
        match results.iter().any(waits) {
            true => held.insert(work, false),
            false => drop(held.0.remove(&(work.shard, work.item))),
        }
    }

    /// What is to be tried again because the host took mail: all that follows, or, where messages are counted, the next few.
    pub(crate) fn take_retries_after_success(&self) -> Vec<ShardItem> {
        let mut state = self.state();
        if state.held.0.is_empty() {
            return Vec::new();
        }
        let has_quota = |host: &resource::SmartHost| {
            host.limits.recipients_per_day.is_some_and(|most| most > 0)
        };
        let rules = &state.terms.rules;
        let is_counted = state.terms.per_hour.is_some()
            || rules.limits_tenants()
            || rules.routes_by_sender() && rules.has_pauses()
            || self.via.smart_hosts().iter().any(has_quota);
        let most = if is_counted {
            RETRIES_PER_SUCCESS
        } else {
            usize::MAX
        };
        state.held.take(most, |waiting| waiting.retry_on_recovery)
    }

    /// What follows and is to be tried again now, at most so much of it.
    pub(crate) fn take_unattempted(&self, most: usize) -> Vec<ShardItem> {
        let held = &mut self.state().held;
        held.take(most, |waiting| waiting.retry_on_recovery)
    }

    /// Destinations of the mail that waits.
    pub(crate) fn deferred_destinations(&self) -> HashSet<Arc<str>> {
        let state = self.state();
        let all = state.held.0.values();
        all.map(|waiting| waiting.destination.clone()).collect()
    }

    /// Whatever waits for one of these destinations or is of one of these tenants.
    pub(crate) fn take_rerouted(
        &self,
        destinations: &HashSet<Arc<str>>,
        tenants: &HashSet<Arc<str>>,
    ) -> Vec<ShardItem> {
        let held = &mut self.state().held;
        held.take(usize::MAX, |waiting| {
            destinations.contains(&waiting.destination) || tenants.contains(&waiting.tenant)
        })
    }
}
