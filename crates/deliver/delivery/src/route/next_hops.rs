//! The registry of a node's next hops, by route.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::clock::now;
use crate::limits::ClusterLimitState;
use crate::live_config::LiveConfig;
use crate::notice::{LeaseCommandSender, LeaseTaskCommand};
use crate::route::next_hop::{ActiveNextHops, NextHopQueue};
use crate::route::resolve::RouteKey;

/// Number of deferred items retried as probes when the cause of their deferral may be gone. One
/// would do, but it may have been removed from the queue.
const PROBE_RETRY_ITEM_COUNT: usize = 5;

/// All next-hop queues of a node, by route.
pub(crate) struct NextHopRegistry {
    /// The next hops that have mail or connections.
    pub(crate) active: Arc<ActiveNextHops>,
    by_route: Mutex<HashMap<RouteKey, Arc<NextHopQueue>>>,
    configured: Arc<LiveConfig>,
    limits: Arc<ClusterLimitState>,
    notices: LeaseCommandSender,
}

impl NextHopRegistry {
    pub(crate) fn new(
        configured: Arc<LiveConfig>,
        limits: Arc<ClusterLimitState>,
        notices: LeaseCommandSender,
    ) -> NextHopRegistry {
        NextHopRegistry {
            active: Arc::default(),
            by_route: Mutex::default(),
            configured,
            limits,
            notices,
        }
    }

    /// Returns the next hop for a route, creating it if needed.
    pub(crate) fn get(&self, via: RouteKey) -> Arc<NextHopQueue> {
        let mut next_hops = self.by_route.lock();
        if let Some(next_hop) = next_hops.get(&via) {
            return next_hop.clone();
        }
        let limit =
            u32::try_from(self.configured.settings().connections_per_site).unwrap_or(u32::MAX);
        let next_hop = NextHopQueue::new(
            via.clone(),
            limit,
            self.limits.clone(),
            self.active.clone(),
            now(),
        );
        next_hops.insert(via, next_hop.clone());
        next_hop
    }

    /// Returns the next hop for a route, if it has had mail recently.
    pub(crate) fn get_existing(&self, via: &RouteKey) -> Option<Arc<NextHopQueue>> {
        self.by_route.lock().get(via).cloned()
    }

    /// All next hops that are known.
    pub(crate) fn all(&self) -> Vec<Arc<NextHopQueue>> {
        self.by_route.lock().values().cloned().collect()
    }

    /// Returns the next hops whose route matches a predicate.
    pub(crate) fn matching_routes(
        &self,
        is_chosen: impl Fn(&RouteKey) -> bool,
    ) -> Vec<Arc<NextHopQueue>> {
        let all = self.by_route.lock();
        let matching = all.iter().filter(|(via, _)| is_chosen(via));
        matching.map(|(_, next_hop)| next_hop.clone()).collect()
    }

    /// Ends backoffs and retries a few probe items at next hops whose credentials changed.
    pub(crate) fn retry_after_credential_change(&self, is_changed: impl Fn(&str) -> bool) {
        for next_hop in self.matching_routes(|via| via.credential_secret_names().any(&is_changed)) {
            for destination in next_hop.reset_backoff() {
                self.notices.end_backoff(&destination);
            }
            self.notices
                .retry_items_now(next_hop.take_unattempted_items(PROBE_RETRY_ITEM_COUNT));
        }
    }

    /// Retries deferred smart host mail if a manual pause has ended. `before` is the previous
    /// number of pauses.
    pub(crate) fn retry_after_unpause(&self, before: usize) {
        if self.limits.rules().manual_pause_count() < before {
            for next_hop in self.matching_routes(|via| !via.smart_hosts().is_empty()) {
                self.notices
                    .retry_items_now(next_hop.take_unattempted_items(PROBE_RETRY_ITEM_COUNT));
            }
        }
    }

    /// Evicts next hops and destinations unused since `since`, along with their learned connection
    /// and lease limits.
    pub(crate) fn evict_unused(&self, since: Instant) {
        let mut destinations = Vec::new();
        self.by_route.lock().retain(|_, next_hop| {
            destinations.append(&mut next_hop.evict_unused_destinations(since));
            !next_hop.is_unused_since(since)
        });
        for destination in destinations {
            self.notices.send(LeaseTaskCommand::SetItemWindow(
                destination,
                lease::LEASE_WINDOW_DEFAULT_ITEMS,
            ));
        }
    }
}
