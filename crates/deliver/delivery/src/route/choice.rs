//! Checks that the configuration still declares the way in which an item is about to leave.
//!
//! Leaders and delivery nodes learn of a change at different moments, and an item can wait on a node
//! for minutes. So the node itself checks each item against the catalog from which it takes its
//! source addresses and logins: when the item arrives, and again before every transaction.

use std::sync::{Arc, Weak};

use resource::{BOUNCE_MAIL_CLASS, Catalog};

use crate::attempt::DeliveryItem;
use crate::live_config::LiveConfig;
use crate::route::next_hop::NextHopQueue;
use crate::route::resolve::RouteKey;

/// What an item's route was chosen from.
#[derive(Debug, Default)]
pub(crate) struct RouteChoice {
    /// The catalog at that time. While it is the current one, nothing needs a second check.
    pub(crate) catalog: Weak<Catalog>,
    /// Whether that catalog had routes that depend on the sender.
    pub(crate) is_by_sender: bool,
    /// The domain to deliver to, or `None` for mail that `delivery.catch` captures.
    pub(crate) destination: Option<String>,
    /// The domain that the mail was sent as, if routes depended on it.
    pub(crate) sending_domain: Option<String>,
}

/// Returns whether the node's pool may send an item on the route `via`.
pub(crate) fn is_for_own_pool(catalog: &Catalog, work: &DeliveryItem, via: &RouteKey) -> bool {
    let (pools, (own, _)) = (catalog.pool_assignments(), catalog.pool_name_and_limits());
    if !pools.divides_mail() {
        return !catalog.needs_pool_assignment();
    }
    let (tenant, class) = (work.tenant(), work.traffic_class());
    pools.serves(own, tenant, class)
        || pools.may_send(own, tenant, class)
        // A bounce for the relay's own servers uses no address or login of its pool.
        || class == BOUNCE_MAIL_CLASS && matches!(via, RouteKey::Fixed(_))
}

impl LiveConfig {
    /// Returns whether the item's pool, route or source address has changed since it was given to
    /// `next_hop`.
    pub(crate) fn is_route_outdated(&self, work: &DeliveryItem, next_hop: &NextHopQueue) -> bool {
        let (current, choice, via) = (self.catalog.borrow(), &work.route_choice, &next_hop.route);
        let is_new = |catalog: &&Arc<Catalog>| Arc::as_ptr(catalog) != choice.catalog.as_ptr();
        let Some(catalog) = current.as_ref().filter(is_new) else {
            return false;
        };
        let sources = catalog.source_addresses().filter(|_| via.uses_sources());
        let has_source = match (sources, &next_hop.source) {
            (Some(all), Some(own)) => all.contains(own),
            (all, own) => all.is_none() && own.is_none(),
        };
        let has_route = choice.destination.as_deref().is_none_or(|destination| {
            let (arrived_ms, from) = (work.arrived_ms(), choice.sending_domain.as_deref());
            let now =
                self.route_in_catalog(Some(catalog), destination, arrived_ms, work.tenant(), from);
            let is_same = now == *via || now.is_by_mx() && via.is_by_mx();
            is_same && (choice.is_by_sender || !catalog.routes_by_sender())
        });
        !(has_source && has_route && is_for_own_pool(catalog, work, via))
    }

    /// Returns the name of the node's pool.
    pub(crate) fn pool_name(&self) -> String {
        let catalog = self.catalog.borrow();
        let name = catalog.as_ref().map(|it| it.pool_name_and_limits().0);
        name.unwrap_or_default().to_owned()
    }

    /// Returns whether the node has joined another pool than `name`.
    pub(crate) fn has_left_pool(&self, name: &str) -> bool {
        let catalog = self.catalog.borrow();
        (catalog.as_ref()).is_some_and(|it| it.pool_name_and_limits().0 != name)
    }
}
