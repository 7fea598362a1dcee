//! Remembers per host whether TLS was available and whether BDAT failed.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::mutex::lock;

/// Maximum hosts in each of the two sets, at about 50 bytes each. A full set is cleared.
const HOSTS_MAX: usize = 100_000;
/// How long to use DATA for a host after BDAT failed. Each retry of BDAT may delay a message.
const BDAT_RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Default)]
pub(crate) struct HostCapabilityCache {
    with_tls: Mutex<HashSet<SocketAddr>>,
    /// When BDAT may be tried again, by host.
    without_chunking: Mutex<HashMap<SocketAddr, Instant>>,
}

impl HostCapabilityCache {
    pub(crate) fn note_tls(&self, host: SocketAddr) {
        let mut hosts = lock(&self.with_tls);
        if hosts.len() >= HOSTS_MAX {
            hosts.clear();
        }
        hosts.insert(host);
    }

    pub(crate) fn had_tls(&self, host: SocketAddr) -> bool {
        lock(&self.with_tls).contains(&host)
    }

    pub(crate) fn note_failed_chunking(&self, host: SocketAddr, now: Instant) {
        let mut hosts = lock(&self.without_chunking);
        if hosts.len() >= HOSTS_MAX {
            hosts.clear();
        }
        hosts.insert(host, now + BDAT_RETRY_DELAY);
    }

    pub(crate) fn may_chunk(&self, host: SocketAddr, now: Instant) -> bool {
        let hosts = lock(&self.without_chunking);
        hosts.get(&host).is_none_or(|until| now >= *until)
    }
}
