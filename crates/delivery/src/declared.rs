//! Domains that were declared here once. Their mail was accepted for that, and is not returned when the declaration is gone and
//! their MX still leads to this relay: it waits until somebody puts that right.

use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};

use resource::Catalog;

use crate::attempt::DeliveryItem;
use crate::route::NoRoute;

/// Domains that are remembered; more are not declared in any cluster that was measured.
const DOMAINS_MAX: usize = 100_000;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct KnownInboundDomains {
    domains: Mutex<HashSet<String>>,
}

impl KnownInboundDomains {
    /// Remembers an item's domain when it is declared, or must have been: nobody's client may bring mail to any other. A report has
    /// no such client either, whatever its domain.
    pub(crate) fn observe(&self, work: &DeliveryItem, catalog: Option<&Catalog>) {
        let domain = work.destination();
        let is_declared = catalog.is_some_and(|catalog| catalog.inbound(domain).is_some());
        let message = work.handout.message.as_ref();
        let was_declared = message.is_some_and(|m| !m.has_principal && !m.return_path.is_empty());
        if !is_declared && !was_declared {
            return;
        }
        // A plain set: a panic elsewhere cannot leave it half changed.
        let mut domains = self.domains.lock().unwrap_or_else(PoisonError::into_inner);
        if !domains.contains(domain) && domains.len() < DOMAINS_MAX {
            domains.insert(domain.to_owned());
        }
    }

    /// Why there is no route: for a domain that was declared, a way back to this relay is nothing final.
    pub(crate) fn soften_loop_error(&self, domain: &str, no_route: NoRoute) -> NoRoute {
        let domains = self.domains.lock().unwrap_or_else(PoisonError::into_inner);
        if !no_route.is_loop() || !domains.contains(domain) {
            return no_route;
        }
        let no_route = NoRoute::undeclared(domain);
        tracing::warn!(domain, "mail waits: {}", no_route.text);
        no_route
    }
}
