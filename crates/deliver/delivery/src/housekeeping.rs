//! Updates a node's gauges and evicts unused state.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::limits::Limits;
use crate::limits::connections::ConnectionLimiter;
use crate::outcome::Outcomes;
use crate::route::next_hops::NextHops;
use crate::route::site::SiteCache;
use crate::route::sts::StsPolicies;

/// An idle next hop is evicted after this long, along with the connection limit that was learned
/// for it.
const EVICT_AFTER: Duration = Duration::from_secs(900);
/// Interval between eviction passes.
const EVICTION_INTERVAL: Duration = Duration::from_secs(60);

/// Periodic gauge updates and eviction of unused state.
pub(crate) struct Housekeeping {
    pub(crate) connections: Arc<ConnectionLimiter>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) next_hops: Arc<NextHops>,
    pub(crate) sites: Arc<SiteCache>,
    pub(crate) policies: Arc<StsPolicies>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) last_eviction: Instant,
}

impl Housekeeping {
    /// Runs periodic maintenance. Must run on the task that dispatches items, so that a next hop is
    /// not evicted between lookup and enqueue.
    pub(crate) fn tick(&mut self, now: Instant) {
        metrics::gauge!("postroad_delivery_open_connections").set(self.connections.count());
        metrics::gauge!("postroad_delivery_leased_items").set(self.outcomes.leased().len() as f64);
        if now < self.last_eviction + EVICTION_INTERVAL {
            return;
        }
        self.last_eviction = now;
        if let Some(since) = now.checked_sub(EVICT_AFTER) {
            self.next_hops.forget_unused(since);
            self.sites.forget_unused(since);
            self.policies.forget_unused();
            self.limits.forget_unused();
        }
    }
}
