//! Selects the CA bundles for a connection: the DeliveryPool's bundle and the one configured for
//! the next hop.

use std::sync::Arc;

use net::tls::{MissingCaBundle, TlsClientConfigs, TlsConfigCache};
use resource::{CaBundle, Catalog, DeliverySettings, Target, TlsPolicy};
use tls_policy::TlsRequirement;

use crate::live_config::LiveConfig;
use crate::route::Hop;
use crate::route::resolve::RouteKey;
use crate::route::tls_requirements::is_sts_exception;

/// Provides TLS client configs that trust the CA bundles in the current resource catalog.
pub(crate) struct TrustStore {
    configured: Arc<LiveConfig>,
    cache: TlsConfigCache,
}

impl TrustStore {
    pub(crate) fn new(base: TlsClientConfigs, configured: Arc<LiveConfig>) -> TrustStore {
        let cache = TlsConfigCache::new(base);
        TrustStore { configured, cache }
    }

    /// Returns the TLS client configs for HTTPS and other connections that use only the
    /// DeliveryPool's CA bundle. If that bundle is missing, only the base CAs are trusted.
    pub(crate) fn clients_for_delivery_pool(&self) -> TlsClientConfigs {
        let name = self.configured.settings().ca;
        let bundle = name.and_then(|name| self.ca_bundle_by_name(name).ok());
        self.cache.get(bundle.as_slice())
    }

    /// Returns the TLS clients for a connection to a hop.
    pub(super) fn clients_for_hop(&self, hop: &Hop) -> Result<TlsClientConfigs, MissingCaBundle> {
        Ok(self.cache.get(&self.ca_bundles_for_hop(hop)?))
    }

    /// Returns the CA bundles that a connection to `hop` depends on. The DeliveryPool's bundle is
    /// included only if the host's certificate must chain to a CA, so that a missing bundle does
    /// not delay other mail.
    pub(crate) fn ca_bundles_for_hop(&self, hop: &Hop) -> Result<Vec<CaBundle>, MissingCaBundle> {
        let needs_ca =
            must_verify_certificate(hop) && !matches!(hop.tls_requirement, TlsRequirement::Dane(_));
        let pool = needs_ca.then(|| self.configured.settings().ca).flatten();
        let names = pool.into_iter().chain(hop.ca.clone());
        names.map(|name| self.ca_bundle_by_name(name)).collect()
    }

    fn ca_bundle_by_name(&self, name: Arc<str>) -> Result<CaBundle, MissingCaBundle> {
        let catalog = self.configured.catalog.borrow();
        let found = catalog.as_ref().and_then(|all| all.ca_bundle(&name));
        found.cloned().ok_or(MissingCaBundle(name))
    }
}

/// Returns whether a hop's certificate must be verified. Always true with a login, so that a
/// password is sent only to the intended host.
pub(super) fn must_verify_certificate(hop: &Hop) -> bool {
    hop.login.is_some() || matches!(hop.tls, TlsPolicy::Required | TlsPolicy::Implicit)
}

/// The changes to CA bundles and MTA-STS exceptions between two resource catalogs. Used to
/// immediately retry mail that was deferred under the old settings.
pub(crate) struct TrustConfigChange<'a> {
    catalogs: [&'a Catalog; 2],
    settings: [DeliverySettings; 2],
    pool_changed: bool,
}

impl<'a> TrustConfigChange<'a> {
    pub(crate) fn new(before: &'a Catalog, after: &'a Catalog) -> TrustConfigChange<'a> {
        let pool_bundle = |catalog: &Catalog| {
            let name = catalog.delivery_settings().ca;
            name.map(|name| catalog.ca_bundle(&name).cloned())
        };
        TrustConfigChange {
            catalogs: [before, after],
            settings: [before.delivery_settings(), after.delivery_settings()],
            pool_changed: pool_bundle(before) != pool_bundle(after),
        }
    }

    /// Returns whether a CA bundle that the route's hosts may depend on has changed.
    pub(crate) fn affects_route(&self, route_key: &RouteKey) -> bool {
        let [before, after] = self.catalogs;
        let is_changed = |target: &Target| {
            let name = target.ca.as_deref();
            self.pool_changed
                || name.is_some_and(|name| before.ca_bundle(name) != after.ca_bundle(name))
        };
        match route_key {
            RouteKey::Mx(_) => false,
            RouteKey::Site(site) => {
                self.pool_changed && site.tls_requirements.contains(&TlsRequirement::Certificate)
            }
            RouteKey::Fixed(targets) => targets.iter().any(is_changed),
            RouteKey::SmartHosts(hosts) => hosts.iter().any(|host| is_changed(&host.target)),
        }
    }

    /// Whether this domain was added to or removed from `mtaStsExceptions`.
    pub(crate) fn affects_domain(&self, domain: &str) -> bool {
        let [before, after] = &self.settings;
        is_sts_exception(before, domain) != is_sts_exception(after, domain)
    }
}
