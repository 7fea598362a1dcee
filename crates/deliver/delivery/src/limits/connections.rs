//! Counts a node's connections, and keeps them within its limit and each tenant's share of it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::limits::ClusterLimitState;
use crate::live_config::LiveConfig;
use crate::route::next_hop::NextHopQueue;

/// If there are several tenants, one may have this many connections for each that stays free. That
/// is seven eighths of the limit while no other tenant sends. A slow host keeps a connection for
/// many minutes, so the others cannot wait for one to close.
const CONNECTIONS_PER_FREE_ONE: u32 = 7;

/// A connection that a worker is to open.
pub(crate) struct ConnectionRequest {
    pub(crate) next_hop: Arc<NextHopQueue>,
    /// The tenant whose share the connection counts against. It can carry any tenant's mail.
    pub(crate) tenant: String,
}

/// Enforces the node-wide connection limit.
pub(crate) struct ConnectionLimiter {
    open: Mutex<OpenConnections>,
    /// Set when a next hop is waiting because the node or its tenants are at their limit. Idle
    /// connections then close.
    pub(crate) has_waiting_next_hop: AtomicBool,
    configured: Arc<LiveConfig>,
    limits: Arc<ClusterLimitState>,
    /// Channel that starts one connection worker per message. Its length is bounded by the
    /// connection limit.
    worker_requests: mpsc::UnboundedSender<ConnectionRequest>,
}

#[derive(Default)]
struct OpenConnections {
    total: u32,
    by_tenant: HashMap<String, u32>,
}

impl OpenConnections {
    /// Counts a connection for the one of `tenants` that has the fewest, and returns that tenant.
    /// Returns `None` if there is no room for it.
    fn add(&mut self, tenants: Vec<String>, limit: u32, is_shared: bool) -> Option<String> {
        let held_by = |tenant: &String| self.by_tenant.get(tenant).copied().unwrap_or(0);
        let tenant = tenants.into_iter().min_by_key(held_by).unwrap_or_default();
        let left_free = limit.checked_sub(self.total + 1)?;
        if is_shared && held_by(&tenant) > left_free.saturating_mul(CONNECTIONS_PER_FREE_ONE) {
            return None;
        }
        self.total += 1;
        *self.by_tenant.entry(tenant.clone()).or_default() += 1;
        Some(tenant)
    }

    fn remove(&mut self, tenant: &str) {
        self.total -= 1;
        match self.by_tenant.get_mut(tenant) {
            Some(held) if *held > 1 => *held -= 1,
            _ => _ = self.by_tenant.remove(tenant),
        }
    }
}

impl ConnectionLimiter {
    pub(crate) fn new(
        configured: Arc<LiveConfig>,
        limits: Arc<ClusterLimitState>,
        worker_requests: mpsc::UnboundedSender<ConnectionRequest>,
    ) -> ConnectionLimiter {
        ConnectionLimiter {
            open: Mutex::default(),
            has_waiting_next_hop: AtomicBool::new(false),
            configured,
            limits,
            worker_requests,
        }
    }

    pub(crate) fn open_count(&self) -> u32 {
        self.open.lock().total
    }

    fn configured_limit(&self) -> u32 {
        u32::try_from(self.configured.settings().connections).unwrap_or(u32::MAX)
    }

    /// Returns how many connections the node can have with its present mail. While a tenant waits
    /// at the end of its share, that is fewer than configured.
    pub(crate) fn usable_limit(&self) -> u32 {
        let limit = self.configured_limit();
        let is_share_used_up = self.has_waiting_next_hop.load(Ordering::Relaxed)
            && self.limits.rules().has_several_tenants;
        match is_share_used_up {
            true => (limit - limit.div_ceil(CONNECTIONS_PER_FREE_ONE + 1)).max(1),
            false => limit,
        }
    }

    /// Starts a worker for a connection that `next_hop` has already counted. If there is no room
    /// for it, undoes that count and leaves the next hop waiting.
    pub(crate) fn start_connection(&self, next_hop: &Arc<NextHopQueue>) {
        let (tenants, limit) = (next_hop.waiting_tenants(), self.configured_limit());
        let is_shared = self.limits.rules().has_several_tenants;
        let Some(tenant) = self.open.lock().add(tenants, limit, is_shared) else {
            self.has_waiting_next_hop.store(true, Ordering::Relaxed);
            return next_hop.cancel_connection_reservation();
        };
        let next_hop = next_hop.clone();
        // Ignore the send error. It can only occur when the node is shutting down.
        let _ = (self.worker_requests).send(ConnectionRequest { next_hop, tenant });
    }

    /// Records that the worker task of a tenant's connection has ended.
    pub(crate) fn record_closed(&self, tenant: &str) {
        self.open.lock().remove(tenant);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_all(open: &mut OpenConnections, tenant: &str, is_shared: bool) -> usize {
        std::iter::from_fn(|| open.add(vec![tenant.into()], 500, is_shared)).count()
    }

    #[test]
    fn each_tenant_leaves_connections_for_the_next() {
        assert_eq!(open_all(&mut OpenConnections::default(), "a", false), 500);
        let open = &mut OpenConnections::default();
        let opened = ["a", "b", "c", "d", "e"].map(|tenant| open_all(open, tenant, true));
        assert_eq!(opened, [437, 55, 7, 1, 0]);
    }

    #[test]
    fn busy_tenants_end_up_with_equal_shares() {
        let open = &mut OpenConnections::default();
        open_all(open, "a", true);
        for _ in 0..500 {
            open.remove("a");
            open_all(open, "a", true);
            open_all(open, "b", true);
        }
        assert!(open.by_tenant["a"].abs_diff(open.by_tenant["b"]) < 10);
        // A next hop that also has a quiet tenant's mail gets a connection.
        let tenants = vec!["a".into(), "quiet".into()];
        assert_eq!(open.add(tenants, 500, true).as_deref(), Some("quiet"));
    }
}
