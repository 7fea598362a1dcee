//! Sites: the MX hosts that several destinations share, and which destination has which.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dns::MxHost;
use resource::pacing::Pacing;
use tls_policy::TlsRequirement;

use crate::mutex::lock;

/// How long mail goes to a destination's site without another look at the resolver, which has the real cache.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// Destinations that are remembered: about 100 octets each. Mail for further ones is looked up each time.
const DESTINATIONS_MAX: usize = 500_000;

/// A set of MX hosts, with what the domains that use it demand of TLS there.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Site {
    /// By preference and name, never empty.
    pub(crate) hosts: Vec<MxHost>,
    /// The known provider that runs them.
    pub(crate) provider: Option<Arc<str>>,
    /// One for each host, or none at all for domains without a TLS policy.
    pub(crate) demands: Vec<TlsRequirement>,
}

impl Hash for Site {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hosts.iter().for_each(|mx| mx.host.hash(state));
        self.demands.iter().for_each(|demand| demand.hash(state));
    }
}

impl Site {
    /// It is a provider's only if all its hosts are: anybody can name Gmail's host beside one of their own, which would then
    /// speak for Gmail and hold its slots. Records under `.invalid` name no host: Microsoft has domains verified by one.
    pub(crate) fn new(mut hosts: Vec<MxHost>, pacing: &Pacing) -> Site {
        hosts.sort_by(|a, b| (a.preference, &a.host).cmp(&(b.preference, &b.host)));
        // Only the order of preferences counts, so domains that write other numbers share the site too.
        let groups = hosts.chunk_by_mut(|a, b| a.preference == b.preference);
        for (rank, group) in (0..=u16::MAX).zip(groups) {
            group.iter_mut().for_each(|mx| mx.preference = rank);
        }
        let real = hosts.iter().filter(|mx| !mx.host.ends_with(".invalid"));
        let mut names = real.map(|mx| pacing.provider_of(&mx.host).map(|one| &one.name));
        let first = names.next().flatten();
        let provider = first.filter(|_| names.all(|name| name == first)).cloned();
        Site {
            hosts,
            provider,
            demands: Vec::new(),
        }
    }

    /// What is demanded of one of its hosts.
    pub(crate) fn demand(&self, host: &str) -> &TlsRequirement {
        let mut each = self.hosts.iter().zip(&self.demands);
        let found = each.find(|(mx, _)| mx.host == host);
        found.map_or(&TlsRequirement::Nothing, |(_, demand)| demand)
    }
}

#[derive(Debug)]
struct CachedSite {
    site: Arc<Site>,
    at: Instant,
    /// No attempt has failed since, and nobody has asked for a retry.
    is_trusted: bool,
    /// The last lookup found no host. Mail that was routed before still has to meet the site's demands.
    is_gone: bool,
}

/// The sites of the destinations that had mail lately.
#[derive(Debug, Default)]
pub(crate) struct SiteCache(Mutex<HashMap<Arc<str>, CachedSite>>);

impl SiteCache {
    /// Where its mail goes without a lookup.
    pub(crate) fn fresh(&self, destination: &str, now: Instant) -> Option<Arc<Site>> {
        let all = lock(&self.0);
        let found = all.get(destination)?;
        (found.is_trusted && now < found.at + CACHE_TTL).then(|| found.site.clone())
    }

    /// Its next item is looked up again. Gives the site that it had.
    pub(crate) fn invalidate(&self, destination: &str) -> Option<Arc<Site>> {
        let mut all = lock(&self.0);
        let found = all.get_mut(destination)?;
        found.is_trusted = false;
        Some(found.site.clone())
    }

    pub(crate) fn remember(&self, destination: &str, site: Arc<Site>, now: Instant) {
        let mut all = lock(&self.0);
        if all.len() < DESTINATIONS_MAX || all.contains_key(destination) {
            let found = CachedSite {
                site,
                at: now,
                is_trusted: true,
                is_gone: false,
            };
            all.insert(destination.into(), found);
        }
    }

    /// The site that its last lookup found.
    pub(crate) fn latest(&self, destination: &str) -> Option<Arc<Site>> {
        let all = lock(&self.0);
        let found = all.get(destination).filter(|found| !found.is_gone);
        found.map(|found| found.site.clone())
    }

    /// The destination's latest site, if that is not `routed` and one of the two has demands.
    pub(crate) fn superseding(&self, destination: &str, routed: &Site) -> Option<Arc<Site>> {
        let all = lock(&self.0);
        let latest = &all.get(destination)?.site;
        let has_demands = !latest.demands.is_empty() || !routed.demands.is_empty();
        (has_demands && !std::ptr::eq(&**latest, routed) && **latest != *routed)
            .then(|| latest.clone())
    }

    /// It has no MX hosts now.
    pub(crate) fn mark_no_hosts(&self, destination: &str) {
        if let Some(found) = lock(&self.0).get_mut(destination) {
            (found.is_trusted, found.is_gone) = (false, true);
        }
    }

    /// The destinations whose site is chosen.
    pub(crate) fn destinations(&self, is_chosen: impl Fn(&Site) -> bool) -> Vec<Arc<str>> {
        let all = lock(&self.0);
        let chosen = all
            .iter()
            .filter(|(_, found)| !found.is_gone && is_chosen(&found.site));
        chosen.map(|(destination, _)| destination.clone()).collect()
    }

    pub(crate) fn forget_unused(&self, since: Instant) {
        lock(&self.0).retain(|_, found| found.at >= since);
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
    fn a_site_is_a_providers_only_if_all_its_hosts_are() {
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
