//! Updates a node's gauges, and forgets what it has not used for long.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::connections::Connections;
use crate::limits::Limits;
use crate::next_hops::NextHops;
use crate::outcomes::Outcomes;
use crate::site::SiteCache;
use crate::sts::Policies;

/// A next hop where nothing happens is forgotten after this, and with it what its window had learned.
const EVICT_AFTER: Duration = Duration::from_secs(900);
/// How often that is looked at.
const EVICTION_INTERVAL: Duration = Duration::from_secs(60);

/// See the module.
pub(crate) struct Housekeeping {
    pub(crate) connections: Arc<Connections>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) next_hops: Arc<NextHops>,
    pub(crate) sites: Arc<SiteCache>,
    pub(crate) policies: Arc<Policies>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) last_eviction: Instant,
}

impl Housekeeping {
    /// Called by the task that takes items in, so that it forgets no next hop between finding it and giving it an item.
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
