//! What a tenant's choice of a next hop must not achieve: a connection to an address that only the
//! relay can reach, or mail in another tenant's name.

use mail::Mailbox;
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

/// The hop's `sender`, if the tenant declared it and it is in another tenant's domain.
///
/// Such a declaration is refused, but the other tenant's domain may have come later.
pub(crate) fn foreign_sender<'a>(catalog: &Catalog, hop: &'a Hop, tenant: &str) -> Option<&'a str> {
    let sender = hop.sender.as_deref()?;
    if pool_entries(catalog, hop).any(|host| host.sender == hop.sender) {
        return None;
    }
    let domain = Mailbox::parse(sender, true).ok()?.destination();
    (catalog.owner_of(domain.as_str())? != tenant).then_some(sender)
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
