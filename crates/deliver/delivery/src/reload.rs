//! Reacts to runtime changes of credentials, pools and routes by giving back or retrying the
//! affected mail immediately.

use std::collections::HashSet;
use std::sync::Arc;

use lease::{AttemptStopReason, LeasePause};
use resource::Catalog;

use crate::clock::now;
use crate::connect::login::LoginManager;
use crate::connect::tls::TrustConfigChange;
use crate::limits::ClusterLimitState;
use crate::limits::parking::LanePauser;
use crate::live_config::LiveConfig;
use crate::notice::LeaseCommandSender;
use crate::outcome::DeliveryResultReporter;
use crate::route::next_hops::NextHopRegistry;
use crate::route::resolve::RouteKey;
use crate::route::site::MxHostSetCache;

/// Number of next hops examined before yielding to other tasks. A node may have a hundred thousand.
const NEXT_HOPS_PER_YIELD: usize = 1_000;

/// Watches credentials and routes, and retries mail affected by changes.
pub(crate) struct ConfigChangeWatcher {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) notices: LeaseCommandSender,
    pub(crate) outcomes: Arc<DeliveryResultReporter>,
    pub(crate) limits: Arc<ClusterLimitState>,
    pub(crate) logins: Arc<LoginManager>,
    pub(crate) next_hops: Arc<NextHopRegistry>,
    pub(crate) sites: Arc<MxHostSetCache>,
    pub(crate) parking: Arc<LanePauser>,
}

impl ConfigChangeWatcher {
    /// Watches credentials until their sender is dropped.
    pub(crate) async fn watch_credentials(self: Arc<Self>) {
        let mut credentials = self.logins.subscribe_to_credentials();
        let mut before = credentials.borrow_and_update().clone();
        while credentials.changed().await.is_ok() {
            let after = credentials.borrow_and_update().clone();
            let is_changed = |name: &str| before.get(name) != after.get(name);
            self.next_hops.retry_after_credential_change(is_changed);
            before = after;
        }
    }

    /// Watches routes until the catalog's sender is dropped.
    pub(crate) async fn watch_routes(self: Arc<Self>) {
        let mut catalog = self.configured.catalog.clone();
        let mut before = catalog.borrow_and_update().clone().unwrap_or_default();
        self.limits.apply_catalog(&before);
        while catalog.changed().await.is_ok() {
            let after = catalog.borrow_and_update().clone().unwrap_or_default();
            self.limits.apply_catalog(&after);
            self.release_mail_with_outdated_route().await;
            self.retry_mail_with_changed_route(&before, &after).await;
            before = after;
        }
    }

    /// Gives back the waiting mail that may no longer leave as planned, so that it does not wait for
    /// a connection that it cannot use.
    async fn release_mail_with_outdated_route(&self) {
        for next_hop in self.next_hops.active.all() {
            let is_outdated = |work: &_| self.configured.is_route_outdated(work, &next_hop);
            for work in next_hop.drain_matching(is_outdated) {
                (self.outcomes).abandon_attempt(work.item, AttemptStopReason::Fenced);
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Retries mail whose route changed. The old next hop's backoff does not apply to the new one.
    async fn retry_mail_with_changed_route(&self, before: &Catalog, after: &Catalog) {
        let tenants = after.tenants_with_changed_smart_hosts(before);
        let routes = |catalog, to: &str| {
            [0, u64::MAX].map(|at| {
                self.configured
                    .route_in_catalog(Some(catalog), to, at, "", None)
            })
        };
        let trust = TrustConfigChange::new(before, after);
        let pacing_changed = before.rate_limit_settings() != after.rate_limit_settings();
        self.parking.resume_rerouted_lanes(|lane| {
            pacing_changed
                || tenants.contains(&lane.tenant)
                || routes(before, &lane.destination) != routes(after, &lane.destination)
        });
        for next_hops in self.next_hops.all().chunks(NEXT_HOPS_PER_YIELD) {
            for next_hop in next_hops {
                let mut destinations: HashSet<Arc<str>> = next_hop.deferred_destinations();
                destinations.extend(next_hop.recent_destinations());
                if !trust.affects_route(&next_hop.route) {
                    destinations.retain(|to| {
                        trust.affects_domain(to) || routes(before, to) != routes(after, to)
                    });
                }
                let items = next_hop.take_rerouted_deferred_items(&destinations, &tenants);
                if destinations.is_empty() && items.is_empty() {
                    continue;
                }
                tracing::debug!(site = %next_hop.route, items = items.len(), "the route or the trusted CAs changed; retrying the affected mail");
                destinations.extend(next_hop.reset_backoff().iter().map(|to| to.as_str().into()));
                for destination in destinations {
                    self.notices.end_backoff(&destination);
                }
                self.notices.retry_items_now(items);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Retries a destination now at an operator's request. A backoff that the host requested stays
    /// in force, and its remainder is returned.
    pub(crate) fn retry_destination_now(&self, destination: &str) -> Option<LeasePause> {
        // The route can depend on arrival time and tenant, so consider every possible route.
        let routes = [0, u64::MAX].map(|at| self.configured.route_for(destination, at, "", None));
        let site = self.sites.invalidate(destination).map(RouteKey::Site);
        let routes: Vec<RouteKey> = routes.into_iter().chain(site).collect();
        let inbox = self.configured.catch_inbox_route();
        let is_candidate = |via: &RouteKey| {
            routes.contains(via)
                || matches!(via, RouteKey::SmartHosts(_))
                || inbox.as_ref() == Some(via)
        };
        let next_hops = self.next_hops.matching_routes(is_candidate);
        let left = next_hops.iter().filter_map(|next_hop| {
            let via = &next_hop.route;
            via.credential_secret_names()
                .for_each(|one| self.logins.clear_backoff(one));
            let left = next_hop.cancel_failure_backoff(now());
            // The backoff of one source address must not stop the destination's other mail.
            left.filter(|_| routes.contains(via) && next_hop.source.is_none())
        });
        left.max_by_key(|pause| pause.duration)
    }
}
