//! What changes while a node runs: a corrected password, another smart host or target. Whatever waited for it is tried again at once.

use std::collections::HashSet;
use std::sync::Arc;

use lease::Pause;
use resource::Catalog;

use crate::clock::now;
use crate::configured::LiveConfig;
use crate::limits::Limits;
use crate::login::Logins;
use crate::next_hops::NextHops;
use crate::notice::Notices;
use crate::parking::Parking;
use crate::resolve::RouteKey;
use crate::site::SiteCache;
use crate::tls::TrustChange;

/// Next hops that are looked at without a pause: there may be a hundred thousand of them.
const NEXT_HOPS_PER_YIELD: usize = 1_000;

/// See the module.
pub(crate) struct ChangeWatcher {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) notices: Notices,
    pub(crate) limits: Arc<Limits>,
    pub(crate) logins: Arc<Logins>,
    pub(crate) next_hops: Arc<NextHops>,
    pub(crate) sites: Arc<SiteCache>,
    pub(crate) parking: Arc<Parking>,
}

impl ChangeWatcher {
    /// Follows the secrets until nobody can change them any more.
    pub(crate) async fn follow_credentials(self: Arc<Self>) {
        let mut credentials = self.logins.credentials();
        let mut before = credentials.borrow_and_update().clone();
        while credentials.changed().await.is_ok() {
            let after = credentials.borrow_and_update().clone();
            let is_changed = |name: &str| before.get(name) != after.get(name);
            self.next_hops.retry_after_credential_change(is_changed);
            before = after;
        }
    }

    /// Follows where mail is declared to go, until nobody can declare anything any more.
    pub(crate) async fn follow_routes(self: Arc<Self>) {
        let mut catalog = self.configured.catalog.clone();
        let mut before = catalog.borrow_and_update().clone().unwrap_or_default();
        self.limits.apply_catalog(&before);
        while catalog.changed().await.is_ok() {
            let after = catalog.borrow_and_update().clone().unwrap_or_default();
            self.limits.apply_catalog(&after);
            self.retry_rerouted(&before, &after).await;
            before = after;
        }
    }

    /// Mail that goes elsewhere from now on is due at once, and what its former next hop asked for does not hold for the new one.
    async fn retry_rerouted(&self, before: &Catalog, after: &Catalog) {
        let tenants = after.tenants_with_changed_smart_hosts(before);
        let routes = |catalog, to: &str| {
            [0, u64::MAX].map(|at| {
                self.configured
                    .route_in_catalog(Some(catalog), to, at, "", None)
            })
        };
        let trust = TrustChange::new(before, after);
        let is_repaced = before.pacing() != after.pacing();
        self.parking.wake_rerouted(|lane| {
            is_repaced
                || tenants.contains(&lane.tenant)
                || routes(before, &lane.destination) != routes(after, &lane.destination)
        });
        for next_hops in self.next_hops.all().chunks(NEXT_HOPS_PER_YIELD) {
            for next_hop in next_hops {
                let mut destinations: HashSet<Arc<str>> = next_hop.deferred_destinations();
                destinations.extend(next_hop.destinations());
                if !trust.affects_route(&next_hop.via) {
                    destinations.retain(|to| {
                        trust.affects_domain(to) || routes(before, to) != routes(after, to)
                    });
                }
                let items = next_hop.take_rerouted(&destinations, &tenants);
                if destinations.is_empty() && items.is_empty() {
                    continue;
                }
                tracing::debug!(site = %next_hop.via, items = items.len(), "the route or the trusted CAs of its mail changed");
                destinations.extend(next_hop.reset_backoff().iter().map(|to| to.as_str().into()));
                for destination in destinations {
                    self.notices.end_backoff(&destination);
                }
                self.notices.retry(items);
            }
            tokio::task::yield_now().await;
        }
    }

    /// A person wants a destination's mail tried now. Gives what is left of a pause that its host asked for, which stays.
    pub(crate) fn try_now(&self, destination: &str) -> Option<Pause> {
        // What waits since the domain was declared may go elsewhere than what comes now, and what one tenant sent elsewhere than another's.
        let routes = [0, u64::MAX].map(|at| self.configured.route_for(destination, at, "", None));
        let site = self.sites.invalidate(destination).map(RouteKey::Site);
        let routes: Vec<RouteKey> = routes.into_iter().chain(site).collect();
        let inbox = self.configured.inbox_route();
        let is_candidate = |via: &RouteKey| {
            routes.contains(via)
                || matches!(via, RouteKey::SmartHosts(_))
                || inbox.as_ref() == Some(via)
        };
        let next_hops = self.next_hops.matching(is_candidate);
        let left = next_hops.iter().filter_map(|next_hop| {
            let via = &next_hop.via;
            via.credentials().for_each(|one| self.logins.try_now(one));
            let left = next_hop.try_now(now());
            left.filter(|_| routes.contains(via))
        });
        left.max_by_key(|pause| pause.duration)
    }
}
