//! Tracks a next hop's deferred items, so that they can be retried early when the host recovers or
//! the config changes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lease::ItemId;
use proto::v1;

use super::NextHopQueue;
use crate::attempt::DeliveryItem;

/// Maximum items tracked. Further ones retry on their normal schedule.
const ITEMS_MAX: usize = 10_000;
/// Items retried per accepted message under a rate limit. More than one, because some never come
/// back.
const RETRIES_PER_SUCCESS: usize = 2;
/// Deferred items come back within hours, most within one. If none has for this long, none is left.
const RETENTION: Duration = Duration::from_secs(2 * 3600);

/// An item with its shard.
type ShardItem = (u32, ItemId);

/// A deferred item's retry mode, destination and tenant.
#[derive(Debug)]
struct DeferredItem {
    /// Whether to retry as soon as the host accepts mail, because the item was never attempted.
    /// Otherwise it keeps its schedule.
    retry_on_recovery: bool,
    destination: Arc<str>,
    tenant: Arc<str>,
}

/// A next hop's items that are deferred in the queue.
#[derive(Debug, Default)]
pub(super) struct DeferredItems(HashMap<ShardItem, DeferredItem>);

impl DeferredItems {
    /// Returns whether no deferred items can remain, given no activity between `used` and `since`.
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
    /// Records an item deferred without an attempt, to be retried when the host accepts mail.
    pub(crate) fn track_unattempted(&self, work: &DeliveryItem) {
        self.state().held.insert(work, true);
    }

    /// Tracks an item if any of its results is a deferral, and forgets it otherwise.
    pub(crate) fn track_results(&self, work: &DeliveryItem, results: &[v1::RecipientResult]) {
        let waits = |result: &v1::RecipientResult| result.verdict() == v1::Verdict::Deferred;
        let held = &mut self.state().held;
        match results.iter().any(waits) {
            true => held.insert(work, false),
            false => drop(held.0.remove(&(work.shard, work.item))),
        }
    }

    /// Returns the items to retry after the host accepted mail: all unattempted ones, or only a few
    /// under a rate limit.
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

    /// Takes up to `most` unattempted items to retry now.
    pub(crate) fn take_unattempted(&self, most: usize) -> Vec<ShardItem> {
        let held = &mut self.state().held;
        held.take(most, |waiting| waiting.retry_on_recovery)
    }

    /// Returns the destinations of the deferred items.
    pub(crate) fn deferred_destinations(&self) -> HashSet<Arc<str>> {
        let state = self.state();
        let all = state.held.0.values();
        all.map(|waiting| waiting.destination.clone()).collect()
    }

    /// Takes the deferred items of the given destinations or tenants.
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
