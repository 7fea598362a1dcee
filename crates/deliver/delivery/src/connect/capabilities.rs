//! Remembers per host whether TLS was available and whether BDAT failed.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum number of hosts in each of the two caches (TLS seen, BDAT failed), at about 50 bytes per
/// host. A full cache is cleared.
const CACHED_HOSTS_MAX: usize = 100_000;
/// How long to use DATA for a host after BDAT failed. Each retry of BDAT may delay a message.
const BDAT_RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Default)]
pub(crate) struct HostCapabilityCache {
    with_tls: Mutex<HashSet<SocketAddr>>,
    /// When BDAT may be tried again, by host.
    without_chunking: Mutex<HashMap<SocketAddr, Instant>>,
}

impl HostCapabilityCache {
    pub(crate) fn record_tls_support(&self, host: SocketAddr) {
        let mut hosts = self.with_tls.lock();
        if hosts.len() >= CACHED_HOSTS_MAX {
            hosts.clear();
        }
        hosts.insert(host);
    }

    pub(crate) fn supported_tls_before(&self, host: SocketAddr) -> bool {
        self.with_tls.lock().contains(&host)
    }

    pub(crate) fn record_bdat_failure(&self, host: SocketAddr, now: Instant) {
        let mut hosts = self.without_chunking.lock();
        if hosts.len() >= CACHED_HOSTS_MAX {
            hosts.clear();
        }
        hosts.insert(host, now + BDAT_RETRY_DELAY);
    }

    pub(crate) fn may_use_bdat(&self, host: SocketAddr, now: Instant) -> bool {
        let hosts = self.without_chunking.lock();
        hosts.get(&host).is_none_or(|until| now >= *until)
    }
}
