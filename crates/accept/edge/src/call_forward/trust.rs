//! Selects the CA bundles that verify the server's certificate during a recipient check.

use net::tls::MissingCaBundle;
use resource::{CaBundle, Catalog, Target};

/// Returns the CA bundles to trust for `target`: those of all delivery pools, plus the one that the
/// target names, if any.
pub(super) fn trusted_ca_bundles(
    target: &Target,
    catalog: &Catalog,
) -> Result<Vec<CaBundle>, MissingCaBundle> {
    let mut bundles = catalog.pool_ca_bundles();
    if let Some(name) = &target.ca {
        let own = catalog.ca_bundle(name);
        bundles.push(own.ok_or_else(|| MissingCaBundle(name.clone()))?.clone());
    }
    Ok(bundles)
}
