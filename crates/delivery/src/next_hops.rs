//! The next hops that a node knows, by their route.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crate::clock::now;
use crate::configured::LiveConfig;
use crate::limits::Limits;
use crate::mutex::lock;
use crate::next_hop::{ActiveNextHops, NextHopQueue};
use crate::notice::{LeaseNotice, Notices};
use crate::resolve::RouteKey;

/// Deferred items that are tried first when what held them back has changed. One would do, but somebody may have taken it out of the queue.
const PROBES: usize = 5;

/// See the module.
pub(crate) struct NextHops {
    /// Those that have mail or connections.
    pub(crate) active: Arc<ActiveNextHops>,
    by_route: Mutex<HashMap<RouteKey, Arc<NextHopQueue>>>,
    configured: Arc<LiveConfig>,
    limits: Arc<Limits>,
    notices: Notices,
}

impl NextHops {
    pub(crate) fn new(
        configured: Arc<LiveConfig>,
        limits: Arc<Limits>,
        notices: Notices,
    ) -> NextHops {
        NextHops {
            active: Arc::default(),
            by_route: Mutex::default(),
            configured,
            limits,
            notices,
        }
    }

    /// The next hop, which is created if it is not known.
    pub(crate) fn get(&self, via: RouteKey) -> Arc<NextHopQueue> {
        let mut next_hops = lock(&self.by_route);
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

    /// The next hop, if it has had mail lately.
    pub(crate) fn get_existing(&self, via: &RouteKey) -> Option<Arc<NextHopQueue>> {
        lock(&self.by_route).get(via).cloned()
    }

    /// All next hops that are known.
    pub(crate) fn all(&self) -> Vec<Arc<NextHopQueue>> {
        lock(&self.by_route).values().cloned().collect()
    }

    /// The next hops whose route is chosen.
    pub(crate) fn matching(&self, is_chosen: impl Fn(&RouteKey) -> bool) -> Vec<Arc<NextHopQueue>> {
        let all = lock(&self.by_route);
        let matching = all.iter().filter(|(via, _)| is_chosen(via));
        matching.map(|(_, next_hop)| next_hop.clone()).collect()
    }

    /// Secrets have changed: next hops that are logged in to with them are tried at once, and one item of each shows whether others may
    /// follow.
    pub(crate) fn retry_after_credential_change(&self, is_changed: impl Fn(&str) -> bool) {
        for next_hop in self.matching(|via| via.credentials().any(&is_changed)) {
            for destination in next_hop.reset_backoff() {
                self.notices.end_backoff(&destination);
            }
            self.notices.retry(next_hop.take_unattempted(PROBES));
        }
    }

    /// `before` is the former number of people's pauses. Mail that one of them deferred is tried again when it has ended.
    pub(crate) fn retry_after_unpause(&self, before: usize) {
        if self.limits.rules().pauses() < before {
            for next_hop in self.matching(|via| !via.smart_hosts().is_empty()) {
                self.notices.retry(next_hop.take_unattempted(PROBES));
            }
        }
    }

    /// Forgets the next hops and destinations that were not used since then, and with them what their windows had learned.
    pub(crate) fn forget_unused(&self, since: Instant) {
        let mut destinations = Vec::new();
        lock(&self.by_route).retain(|_, next_hop| {
            destinations.append(&mut next_hop.forget_unused(since));
            !next_hop.unused_since(since)
        });
        for destination in destinations {
            self.notices
                .send(LeaseNotice::Window(destination, lease::WINDOW_DEFAULT));
        }
    }
}
