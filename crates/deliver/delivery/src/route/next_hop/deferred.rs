//! Tracks a next hop's deferred items, so that they can be retried early when the host recovers or
//! the config changes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lease::ItemId;
use proto::v1;

use super::NextHopQueue;
use crate::attempt::DeliveryItem;

/// Maximum number of deferred items tracked per next hop for an early retry. Further items are
/// retried on their normal schedule.
const TRACKED_DEFERRED_ITEMS_MAX: usize = 10_000;
/// Number of deferred items retried per accepted message under a rate limit. More than one, because
/// some retried items are never leased to this node again.
const RETRIES_PER_SUCCESS: usize = 2;
/// How long an idle next hop's deferred items are tracked. They are retried within hours, most
/// within one, so none is left after this long without activity.
const DEFERRED_ITEM_RETENTION: Duration = Duration::from_secs(2 * 3600);

/// An item with its shard.
type ShardAndItemId = (u32, ItemId);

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
pub(super) struct DeferredItems(HashMap<ShardAndItemId, DeferredItem>);

impl DeferredItems {
    /// Returns whether the tracked deferred items can be discarded: there are none, or the next
    /// hop, last used at `used`, had been idle for longer than `DEFERRED_ITEM_RETENTION` at
    /// `since`.
    pub(super) fn is_expired(&self, used: Instant, since: Instant) -> bool {
        self.0.is_empty() || since.saturating_duration_since(used) > DEFERRED_ITEM_RETENTION
    }

    fn insert(&mut self, work: &DeliveryItem, retry_on_recovery: bool) {
        let key = (work.shard, work.item);
        if self.0.len() < TRACKED_DEFERRED_ITEMS_MAX || self.0.contains_key(&key) {
            let waiting = DeferredItem {
                retry_on_recovery,
                destination: work.destination().into(),
                tenant: work.tenant().into(),
            };
            self.0.insert(key, waiting);
        }
    }

    fn take_matching(
        &mut self,
        limit: usize,
        matches: impl Fn(&DeferredItem) -> bool,
    ) -> Vec<ShardAndItemId> {
        let some = self.0.iter().filter(|(_, waiting)| matches(waiting));
        let some: Vec<ShardAndItemId> = some.map(|(key, _)| *key).take(limit).collect();
        some.iter().for_each(|key| {
            self.0.remove(key);
        });
        some
    }
}

impl NextHopQueue {
    /// Records an item deferred without an attempt, to be retried when the host accepts mail.
    pub(crate) fn mark_for_retry_on_recovery(&self, work: &DeliveryItem) {
        self.state().deferred.insert(work, true);
    }

    /// Tracks an item if any of its results is a deferral, and forgets it otherwise.
    pub(crate) fn track_if_deferred(&self, work: &DeliveryItem, results: &[v1::RecipientResult]) {
        let waits = |result: &v1::RecipientResult| result.verdict() == v1::Verdict::Deferred;
        let held = &mut self.state().deferred;
        if results.iter().any(waits) {
            held.insert(work, false)
        } else {
            drop(held.0.remove(&(work.shard, work.item)))
        }
    }

    /// Returns the items to retry after the host accepted mail: all unattempted ones, or only a few
    /// under a rate limit.
    pub(crate) fn take_retries_after_success(&self) -> Vec<ShardAndItemId> {
        let mut state = self.state();
        if state.deferred.0.is_empty() {
            return Vec::new();
        }
        let has_quota = |host: &resource::SmartHost| {
            host.limits
                .recipients_per_day
                .is_some_and(|limit| limit > 0)
        };
        let rules = &state.effective_limits.rules;
        let is_counted = state.effective_limits.per_hour.is_some()
            || rules.has_tenant_limits()
            || rules.routes_by_sender() && rules.has_pauses()
            || self.route.smart_hosts().iter().any(has_quota);
        let limit = if is_counted {
            RETRIES_PER_SUCCESS
        } else {
            usize::MAX
        };
        state
            .deferred
            .take_matching(limit, |waiting| waiting.retry_on_recovery)
    }

    /// Takes up to `limit` unattempted items to retry now.
    pub(crate) fn take_unattempted_items(&self, limit: usize) -> Vec<ShardAndItemId> {
        let held = &mut self.state().deferred;
        held.take_matching(limit, |waiting| waiting.retry_on_recovery)
    }

    /// Returns the destinations of the deferred items.
    pub(crate) fn deferred_destinations(&self) -> HashSet<Arc<str>> {
        let state = self.state();
        let all = state.deferred.0.values();
        all.map(|waiting| waiting.destination.clone()).collect()
    }

    /// Takes the deferred items of the given destinations or tenants.
    pub(crate) fn take_rerouted_deferred_items(
        &self,
        destinations: &HashSet<Arc<str>>,
        tenants: &HashSet<Arc<str>>,
    ) -> Vec<ShardAndItemId> {
        let held = &mut self.state().deferred;
        held.take_matching(usize::MAX, |waiting| {
            destinations.contains(&waiting.destination) || tenants.contains(&waiting.tenant)
        })
    }
}
