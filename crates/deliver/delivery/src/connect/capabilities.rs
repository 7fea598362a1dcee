//! Remembers per host whether TLS was available, and whether BDAT or sending ahead failed. Sending
//! ahead means sending the next envelope before the reply to the previous message's final dot.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum number of hosts in each cache, at about 50 bytes per host. A full cache is cleared.
const CACHED_HOSTS_MAX: usize = 100_000;
/// How long a feature stays unused after it failed with a host. Each retry may delay or duplicate a
/// message.
pub(crate) const FEATURE_RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Default)]
pub(crate) struct HostCapabilityCache {
    with_tls: Mutex<HashSet<SocketAddr>>,
    without_chunking: FailedHosts,
    without_sending_ahead: FailedHosts,
}

/// When a feature that failed may be tried again, by host.
#[derive(Debug, Default)]
struct FailedHosts(Mutex<HashMap<SocketAddr, Instant>>);

impl FailedHosts {
    fn record(&self, host: SocketAddr, until: Instant) {
        let mut hosts = self.0.lock();
        if hosts.len() >= CACHED_HOSTS_MAX {
            hosts.clear();
        }
        let known = hosts.entry(host).or_insert(until);
        *known = until.max(*known);
    }

    fn may_try(&self, host: SocketAddr, now: Instant) -> bool {
        self.0.lock().get(&host).is_none_or(|until| now >= *until)
    }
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
        self.without_chunking
            .record(host, now + FEATURE_RETRY_DELAY);
    }

    pub(crate) fn may_use_bdat(&self, host: SocketAddr, now: Instant) -> bool {
        self.without_chunking.may_try(host, now)
    }

    pub(crate) fn suspend_sending_ahead(&self, host: SocketAddr, until: Instant) {
        self.without_sending_ahead.record(host, until);
    }

    /// Returns whether an envelope may follow a final dot without waiting for its reply.
    pub(crate) fn may_send_ahead(&self, host: SocketAddr, now: Instant) -> bool {
        self.without_sending_ahead.may_try(host, now)
    }
}
