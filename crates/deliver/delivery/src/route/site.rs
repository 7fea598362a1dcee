//! Sites (sets of MX hosts shared by several destinations) and the cache that maps destinations to
//! them.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dns::MxHost;
use parking_lot::Mutex;
use resource::pacing::PacingConfig;
use tls_policy::TlsRequirement;

/// How long a destination's MX hosts are reused without asking the DNS resolver, which has its own
/// TTL-based cache.
const MX_CACHE_TTL: Duration = Duration::from_secs(10);
/// Maximum destinations cached, at about 100 bytes each. Further ones are looked up every time.
const CACHED_DESTINATIONS_MAX: usize = 500_000;

/// A set of MX hosts, with the TLS requirements of the domains that use it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MxHostSet {
    /// The hosts, sorted by preference and name. Never empty.
    pub(crate) hosts: Vec<MxHost>,
    /// The known mailbox provider that runs all of the hosts, if any.
    pub(crate) provider: Option<Arc<str>>,
    /// One TLS requirement per host, or empty for domains without a TLS policy.
    pub(crate) tls_requirements: Vec<TlsRequirement>,
}

impl Hash for MxHostSet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hosts.iter().for_each(|mx| mx.host.hash(state));
        self.tls_requirements
            .iter()
            .for_each(|demand| demand.hash(state));
    }
}

impl MxHostSet {
    /// Creates a site (a set of MX hosts). It belongs to a known provider only if all hosts do.
    /// Otherwise anyone could list their own host next to Gmail's, trigger Gmail's throttling and
    /// use up its connection limit. Records under `.invalid`, which Microsoft uses for domain
    /// verification, are ignored for this check.
    pub(crate) fn new(mut hosts: Vec<MxHost>, pacing: &PacingConfig) -> MxHostSet {
        hosts.sort_by(|a, b| (a.preference, &a.host).cmp(&(b.preference, &b.host)));
        // Replace the MX preference values with ranks, so that domains with the same hosts in the
        // same order compare equal.
        let groups = hosts.chunk_by_mut(|a, b| a.preference == b.preference);
        for (rank, group) in (0..=u16::MAX).zip(groups) {
            group.iter_mut().for_each(|mx| mx.preference = rank);
        }
        let real = hosts.iter().filter(|mx| !mx.host.ends_with(".invalid"));
        let mut names = real.map(|mx| pacing.provider_for_host(&mx.host).map(|one| &one.name));
        let first = names.next().flatten();
        let provider = first.filter(|_| names.all(|name| name == first)).cloned();
        MxHostSet {
            hosts,
            provider,
            tls_requirements: Vec::new(),
        }
    }

    /// Returns the TLS requirement for the MX host named `host`.
    pub(crate) fn tls_requirement(&self, host: &str) -> &TlsRequirement {
        let mut each = self.hosts.iter().zip(&self.tls_requirements);
        let found = each.find(|(mx, _)| mx.host == host);
        found.map_or(&TlsRequirement::Nothing, |(_, demand)| demand)
    }
}

#[derive(Debug)]
struct CachedMxHostSet {
    site: Arc<MxHostSet>,
    resolved_at: Instant,
    /// False after a failed attempt or a manual retry, which forces a new lookup.
    is_valid: bool,
    /// Whether the last lookup found no MX host. Mail routed earlier must still meet the TLS
    /// requirements of the cached hosts.
    has_no_hosts: bool,
}

/// Caches the MX hosts and TLS requirements of recently used destinations.
#[derive(Debug, Default)]
pub(crate) struct MxHostSetCache(Mutex<HashMap<Arc<str>, CachedMxHostSet>>);

impl MxHostSetCache {
    /// Returns a destination's cached MX hosts, if they are recent enough to skip the DNS lookup.
    pub(crate) fn get_if_fresh(&self, destination: &str, now: Instant) -> Option<Arc<MxHostSet>> {
        let all = self.0.lock();
        let found = all.get(destination)?;
        (found.is_valid && now < found.resolved_at + MX_CACHE_TTL).then(|| found.site.clone())
    }

    /// Forces a new DNS lookup for a destination and returns its previously cached MX hosts.
    pub(crate) fn invalidate(&self, destination: &str) -> Option<Arc<MxHostSet>> {
        let mut all = self.0.lock();
        let found = all.get_mut(destination)?;
        found.is_valid = false;
        Some(found.site.clone())
    }

    pub(crate) fn insert(&self, destination: &str, site: Arc<MxHostSet>, now: Instant) {
        let mut all = self.0.lock();
        if all.len() < CACHED_DESTINATIONS_MAX || all.contains_key(destination) {
            let found = CachedMxHostSet {
                site,
                resolved_at: now,
                is_valid: true,
                has_no_hosts: false,
            };
            all.insert(destination.into(), found);
        }
    }

    /// Returns the MX hosts found by a destination's last lookup, however old, or `None` if it
    /// found none.
    pub(crate) fn get_even_if_stale(&self, destination: &str) -> Option<Arc<MxHostSet>> {
        let all = self.0.lock();
        let found = all.get(destination).filter(|found| !found.has_no_hosts);
        found.map(|found| found.site.clone())
    }

    /// Returns the destination's latest MX host set if it differs from `routed`, the set that an
    /// item was routed to, and at least one of the two has TLS requirements.
    pub(crate) fn get_if_superseded(
        &self,
        destination: &str,
        routed: &MxHostSet,
    ) -> Option<Arc<MxHostSet>> {
        let all = self.0.lock();
        let latest = &all.get(destination)?.site;
        let has_demands =
            !latest.tls_requirements.is_empty() || !routed.tls_requirements.is_empty();
        (has_demands && !std::ptr::eq(&**latest, routed) && **latest != *routed)
            .then(|| latest.clone())
    }

    /// Records that a destination currently has no MX hosts.
    pub(crate) fn mark_no_hosts(&self, destination: &str) {
        if let Some(found) = self.0.lock().get_mut(destination) {
            (found.is_valid, found.has_no_hosts) = (false, true);
        }
    }

    /// Returns the destinations whose cached MX hosts match a predicate.
    pub(crate) fn destinations_matching(
        &self,
        is_chosen: impl Fn(&MxHostSet) -> bool,
    ) -> Vec<Arc<str>> {
        let all = self.0.lock();
        let chosen = all
            .iter()
            .filter(|(_, found)| !found.has_no_hosts && is_chosen(&found.site));
        chosen.map(|(destination, _)| destination.clone()).collect()
    }

    pub(crate) fn evict_resolved_before(&self, since: Instant) {
        self.0.lock().retain(|_, found| found.resolved_at >= since);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(records: &[(u16, &str)]) -> MxHostSet {
        let host = |(preference, host): &(u16, &str)| MxHost {
            preference: *preference,
            host: (*host).to_owned(),
        };
        MxHostSet::new(records.iter().map(host).collect(), &PacingConfig::default())
    }

    #[test]
    fn the_same_hosts_in_the_same_order_are_one_site() {
        let one = site(&[(10, "a.test"), (10, "b.test"), (20, "c.test")]);
        assert_eq!(one, site(&[(7, "c.test"), (5, "b.test"), (5, "a.test")]));
        assert_ne!(one, site(&[(1, "c.test"), (5, "b.test"), (5, "a.test")]));
    }

    #[test]
    fn site_has_a_provider_only_if_all_hosts_match() {
        let google = "aspmx.l.google.com";
        let provider = |records: &[(u16, &str)]| site(records).provider;
        assert_eq!(provider(&[(1, google), (9, "own.test")]), None);
        assert_eq!(
            provider(&[(1, google), (9, "ms1.msv1.invalid")]),
            Some("gmail".into())
        );
        assert_eq!(provider(&[(1, google), (1, "own.test")]), None);
        assert_eq!(provider(&[(9, google), (1, "own.test")]), None);
    }
}
