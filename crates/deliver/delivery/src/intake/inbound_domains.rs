//! Remembers inbound domains that were once configured. If one is removed while its MX still points
//! to this relay, its accepted mail is deferred instead of bounced as a loop.

use std::collections::HashSet;

use parking_lot::Mutex;
use resource::Catalog;

use crate::attempt::DeliveryItem;
use crate::route::RouteError;

/// Maximum number of inbound domains that are remembered. No cluster that was measured declares
/// more.
const REMEMBERED_DOMAINS_MAX: usize = 100_000;

/// The set of domains that are or were configured for inbound mail.
#[derive(Debug, Default)]
pub(crate) struct KnownInboundDomains {
    domains: Mutex<HashSet<String>>,
}

impl KnownInboundDomains {
    /// Remembers an item's domain if it is an inbound domain or must have been one. Unauthenticated
    /// clients can only send to inbound domains. DSNs and forwarded mail are excluded from that
    /// inference.
    pub(crate) fn remember_if_inbound(&self, work: &DeliveryItem, catalog: Option<&Catalog>) {
        let domain = work.destination();
        let is_declared =
            catalog.is_some_and(|catalog| catalog.inbound_settings_for(domain).is_some());
        let message = work.handout.message.as_ref();
        let was_declared = message.is_some_and(|m| !m.has_principal && !m.return_path.is_empty())
            && work.addressed_domain().is_none();
        if !is_declared && !was_declared {
            return;
        }
        let mut domains = self.domains.lock();
        if !domains.contains(domain) && domains.len() < REMEMBERED_DOMAINS_MAX {
            domains.insert(domain.to_owned());
        }
    }

    /// Turns a mail loop error into a temporary one if the domain was once configured.
    pub(crate) fn make_loop_error_temporary(
        &self,
        domain: &str,
        no_route: RouteError,
    ) -> RouteError {
        let domains = self.domains.lock();
        if !no_route.is_loop() || !domains.contains(domain) {
            return no_route;
        }
        let no_route = RouteError::domain_no_longer_declared(domain);
        tracing::warn!(domain, "deferring mail: {}", no_route.text);
        no_route
    }
}
