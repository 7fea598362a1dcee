//! Counts a node's connections, and keeps them within its limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use tokio::sync::mpsc;

use crate::live_config::LiveConfig;
use crate::route::next_hop::NextHopQueue;

/// Enforces the node-wide connection limit.
pub(crate) struct Connections {
    open: AtomicU32,
    /// Set when a next hop is waiting because the node is at its limit. Idle connections then
    /// close.
    pub(crate) starved: AtomicBool,
    configured: Arc<LiveConfig>,
    /// Each message starts a worker. The connection limit bounds the channel.
    worker_requests: mpsc::UnboundedSender<Arc<NextHopQueue>>,
}

impl Connections {
    pub(crate) fn new(
        configured: Arc<LiveConfig>,
        worker_requests: mpsc::UnboundedSender<Arc<NextHopQueue>>,
    ) -> Connections {
        Connections {
            open: AtomicU32::new(0),
            starved: AtomicBool::new(false),
            configured,
            worker_requests,
        }
    }

    pub(crate) fn count(&self) -> u32 {
        self.open.load(Ordering::Relaxed)
    }

    /// Starts a connection that the next hop claimed. At the node's limit, the claim is undone and
    /// the next hop waits.
    pub(crate) fn start(&self, next_hop: &Arc<NextHopQueue>) {
        let limit = u32::try_from(self.configured.settings().connections).unwrap_or(u32::MAX);
        if self.open.load(Ordering::Relaxed) >= limit {
            self.starved.store(true, Ordering::Relaxed);
            return next_hop.unclaim();
        }
        self.open.fetch_add(1, Ordering::Relaxed);
        // The receiver lives as long as the node.
        let _ = self.worker_requests.send(next_hop.clone());
    }

    /// A connection's task ended.
    pub(crate) fn ended(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
    }
}
