//! What a tenant's choice of a next hop must not achieve: a connection to an address that only the
//! relay can reach, or mail in another tenant's name.

use resource::{Catalog, ForbiddenAddress, SmartHost};

use crate::route::Hop;

/// Whether the hop may be connected to. Its address is checked, not its name, so a changed DNS
/// answer cannot get around this.
pub(crate) fn check_address(catalog: &Catalog, hop: &Hop) -> Result<(), ForbiddenAddress> {
    if pool_entries(catalog, hop).next().is_some() {
        return resource::check_next_hop(hop.address.ip(), None);
    }
    catalog.check_next_hop(hop.address.ip())
}

/// The administrator's smart hosts that name this server.
fn pool_entries<'a>(catalog: &'a Catalog, hop: &'a Hop) -> impl Iterator<Item = &'a SmartHost> {
    catalog.pool_smart_hosts().iter().filter(|host| {
        let target = &host.target;
        hop.smart_host
            && target.port == hop.address.port()
            && target.host.to_string().trim_end_matches('.') == hop.host
    })
}
