//! Sites (sets of MX hosts shared by several destinations) and the cache that maps destinations to
//! them.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dns::MxHost;
use parking_lot::Mutex;
use resource::pacing::Pacing;
use tls_policy::TlsRequirement;

/// How long a destination's MX hosts are reused without asking the DNS resolver, which has its own
/// TTL-based cache.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// Maximum destinations cached, at about 100 bytes each. Further ones are looked up every time.
const DESTINATIONS_MAX: usize = 500_000;

/// A set of MX hosts, with the TLS requirements of the domains that use it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Site {
    /// The hosts, sorted by preference and name. Never empty.
    pub(crate) hosts: Vec<MxHost>,
    /// The known mailbox provider that runs all of the hosts, if any.
    pub(crate) provider: Option<Arc<str>>,
    /// One TLS requirement per host, or empty for domains without a TLS policy.
    pub(crate) tls_requirements: Vec<TlsRequirement>,
}

impl Hash for Site {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hosts.iter().for_each(|mx| mx.host.hash(state));
        self.tls_requirements
            .iter()
            .for_each(|demand| demand.hash(state));
    }
}

impl Site {
    /// Creates a site (a set of MX hosts). It belongs to a known provider only if all hosts do.
    /// Otherwise anyone could list their own host next to Gmail's, trigger Gmail's throttling and
    /// use up its connection limit. Records under `.invalid`, which Microsoft uses for domain
    /// verification, are ignored for this check.
    pub(crate) fn new(mut hosts: Vec<MxHost>, pacing: &Pacing) -> Site {
        hosts.sort_by(|a, b| (a.preference, &a.host).cmp(&(b.preference, &b.host)));
        // Normalize preferences to ranks, so that domains with different numbers share the site.
        let groups = hosts.chunk_by_mut(|a, b| a.preference == b.preference);
        for (rank, group) in (0..=u16::MAX).zip(groups) {
            group.iter_mut().for_each(|mx| mx.preference = rank);
        }
        let real = hosts.iter().filter(|mx| !mx.host.ends_with(".invalid"));
        let mut names = real.map(|mx| pacing.provider_for_host(&mx.host).map(|one| &one.name));
        let first = names.next().flatten();
        let provider = first.filter(|_| names.all(|name| name == first)).cloned();
        Site {
            hosts,
            provider,
            tls_requirements: Vec::new(),
        }
    }

    /// Returns the TLS requirement for one of the site's hosts.
    pub(crate) fn tls_requirement(&self, host: &str) -> &TlsRequirement {
        let mut each = self.hosts.iter().zip(&self.tls_requirements);
        let found = each.find(|(mx, _)| mx.host == host);
        found.map_or(&TlsRequirement::Nothing, |(_, demand)| demand)
    }
}

#[derive(Debug)]
struct CachedSite {
    site: Arc<Site>,
    resolved_at: Instant,
    /// False after a failed attempt or a manual retry, which forces a new lookup.
    is_valid: bool,
    /// Whether the last lookup found no host. Mail routed earlier must still meet the site's TLS
    /// requirements.
    has_no_hosts: bool,
}

/// Caches the MX hosts and TLS requirements of recently used destinations.
#[derive(Debug, Default)]
pub(crate) struct SiteCache(Mutex<HashMap<Arc<str>, CachedSite>>);

impl SiteCache {
    /// Returns a destination's cached site, if it is fresh enough to skip the lookup.
    pub(crate) fn fresh(&self, destination: &str, now: Instant) -> Option<Arc<Site>> {
        let all = self.0.lock();
        let found = all.get(destination)?;
        (found.is_valid && now < found.resolved_at + CACHE_TTL).then(|| found.site.clone())
    }

    /// Forces a new lookup for a destination and returns its cached site.
    pub(crate) fn invalidate(&self, destination: &str) -> Option<Arc<Site>> {
        let mut all = self.0.lock();
        let found = all.get_mut(destination)?;
        found.is_valid = false;
        Some(found.site.clone())
    }

    pub(crate) fn remember(&self, destination: &str, site: Arc<Site>, now: Instant) {
        let mut all = self.0.lock();
        if all.len() < DESTINATIONS_MAX || all.contains_key(destination) {
            let found = CachedSite {
                site,
                resolved_at: now,
                is_valid: true,
                has_no_hosts: false,
            };
            all.insert(destination.into(), found);
        }
    }

    /// Returns the site found by a destination's last lookup.
    pub(crate) fn latest(&self, destination: &str) -> Option<Arc<Site>> {
        let all = self.0.lock();
        let found = all.get(destination).filter(|found| !found.has_no_hosts);
        found.map(|found| found.site.clone())
    }

    /// Returns the destination's latest site, if it differs from `routed` and either has TLS
    /// requirements.
    pub(crate) fn superseding(&self, destination: &str, routed: &Site) -> Option<Arc<Site>> {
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

    /// Returns the destinations whose site matches a predicate.
    pub(crate) fn destinations(&self, is_chosen: impl Fn(&Site) -> bool) -> Vec<Arc<str>> {
        let all = self.0.lock();
        let chosen = all
            .iter()
            .filter(|(_, found)| !found.has_no_hosts && is_chosen(&found.site));
        chosen.map(|(destination, _)| destination.clone()).collect()
    }

    pub(crate) fn forget_unused(&self, since: Instant) {
        self.0.lock().retain(|_, found| found.resolved_at >= since);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(records: &[(u16, &str)]) -> Site {
        let host = |(preference, host): &(u16, &str)| MxHost {
            preference: *preference,
            host: (*host).to_owned(),
        };
        Site::new(records.iter().map(host).collect(), &Pacing::default())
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
