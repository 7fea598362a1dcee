//! Which CA bundles apply to the connection of a recipient check.

use net::tls::MissingCa;
use resource::{CaBundle, Catalog, Target};

/// The bundles of the delivery pools, and the one that the target names.
pub(super) fn bundles(target: &Target, catalog: &Catalog) -> Result<Vec<CaBundle>, MissingCa> {
    let mut bundles = catalog.pool_ca_bundles();
    if let Some(name) = &target.ca {
        let own = catalog.ca_bundle(name);
        bundles.push(own.ok_or_else(|| MissingCa(name.clone()))?.clone());
    }
    Ok(bundles)
}
