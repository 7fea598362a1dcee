//! Updates a node's gauges and evicts unused state.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::limits::ClusterLimitState;
use crate::limits::connections::ConnectionLimiter;
use crate::outcome::DeliveryResultReporter;
use crate::route::next_hops::NextHopRegistry;
use crate::route::site::MxHostSetCache;
use crate::route::sts::MtaStsPolicyManager;

/// An idle next hop is evicted after this long, along with the connection limit that was learned
/// for it.
const NEXT_HOP_IDLE_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval between passes that evict idle next hops and other unused cached routing state.
const IDLE_STATE_EVICTION_INTERVAL: Duration = Duration::from_secs(60);

/// Periodic gauge updates and eviction of unused state.
pub(crate) struct Housekeeping {
    pub(crate) connections: Arc<ConnectionLimiter>,
    pub(crate) outcomes: Arc<DeliveryResultReporter>,
    pub(crate) next_hops: Arc<NextHopRegistry>,
    pub(crate) sites: Arc<MxHostSetCache>,
    pub(crate) policies: Arc<MtaStsPolicyManager>,
    pub(crate) limits: Arc<ClusterLimitState>,
    pub(crate) last_eviction: Instant,
    pub(crate) gauge_labels: Vec<metrics::Label>,
}

impl Housekeeping {
    /// Runs periodic maintenance. Must run on the task that dispatches items, so that a next hop is
    /// not evicted between lookup and enqueue.
    pub(crate) fn update_gauges_and_evict(&mut self, now: Instant) {
        let labels = &self.gauge_labels;
        metrics::gauge!("postroad_delivery_open_connections", labels.iter())
            .set(self.connections.open_count());
        metrics::gauge!("postroad_delivery_leased_items", labels.iter())
            .set(self.outcomes.leased().len() as f64);
        let (open, limit) = (
            self.connections.open_count(),
            self.connections.usable_limit(),
        );
        let load = self.next_hops.active.measure_load(open, limit, now);
        metrics::gauge!("postroad_delivery_load_ratio", labels.iter()).set(load.ratio);
        metrics::gauge!("postroad_delivery_sendable_items", labels.iter())
            .set(load.sendable_items as f64);
        if now < self.last_eviction + IDLE_STATE_EVICTION_INTERVAL {
            return;
        }
        self.last_eviction = now;
        if let Some(since) = now.checked_sub(NEXT_HOP_IDLE_TIMEOUT) {
            self.next_hops.evict_unused(since);
            self.sites.evict_resolved_before(since);
            self.policies.evict_unused();
            self.limits.evict_unused_providers();
        }
    }
}
