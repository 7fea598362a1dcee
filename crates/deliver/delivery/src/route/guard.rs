//! Prevents tenant-chosen next hops from reaching internal addresses or sending as another tenant.
//! Also keeps the mail of `postroad dev` on the machine.

use std::net::IpAddr;

use message::Mailbox;
use resource::{Catalog, ForbiddenAddress, SmartHost};

use crate::intake::restrictions;
use crate::route::Hop;

/// Why connecting to a next hop is forbidden.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForbiddenHopError {
    #[error(transparent)]
    Forbidden(#[from] ForbiddenAddress),
    #[error(
        "`postroad dev` delivers only to loopback addresses, not to {0}; \
         remove the route from dev-resources, or use `postroad up`"
    )]
    NotLoopback(IpAddr),
}

/// Rejects non-loopback addresses if the node has a test domain (`postroad dev`), regardless of
/// what its resources allow.
fn require_loopback_in_dev_mode(
    test_domain: Option<&str>,
    ip: IpAddr,
) -> Result<(), ForbiddenHopError> {
    if test_domain.is_some() && !ip.to_canonical().is_loopback() {
        return Err(ForbiddenHopError::NotLoopback(ip));
    }
    Ok(())
}

/// Checks that this node may connect to `hop`. The IP address is checked rather than the name, so a
/// changed DNS response cannot bypass the check.
pub(crate) fn check_hop_address_allowed(
    catalog: &Catalog,
    hop: &Hop,
    test_domain: Option<&str>,
) -> Result<(), ForbiddenHopError> {
    let ip = hop.address.ip();
    require_loopback_in_dev_mode(test_domain, ip)?;
    if matching_pool_smart_hosts(catalog, hop).next().is_some()
        || restrictions::is_catch_inbox(catalog, hop)
    {
        return Ok(resource::check_next_hop(ip, None)?);
    }
    Ok(catalog.check_next_hop(ip)?)
}

/// Returns the hop's fixed `sender` address if the tenant configured it and it belongs to another
/// tenant's domain.
///
/// Validation rejects such a config, but the other tenant's domain may have been added later.
pub(crate) fn sender_owned_by_other_tenant<'a>(
    catalog: &Catalog,
    hop: &'a Hop,
    tenant: &str,
) -> Option<&'a str> {
    let sender = hop.sender.as_deref()?;
    if matching_pool_smart_hosts(catalog, hop).any(|host| host.sender == hop.sender) {
        return None;
    }
    let domain = Mailbox::parse(sender, true).ok()?.destination();
    (catalog.tenant_owning_domain(domain.as_str())? != tenant).then_some(sender)
}

/// Returns the pool's administrator-defined smart hosts that match this hop.
fn matching_pool_smart_hosts<'a>(
    catalog: &'a Catalog,
    hop: &'a Hop,
) -> impl Iterator<Item = &'a SmartHost> {
    catalog
        .pool_smart_hosts()
        .iter()
        .filter(|host| hop.smart_host && hop.matches_target(&host.target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_domain_allows_only_loopback() {
        let test_domain = Some("catch.test");
        for address in ["127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1"] {
            let checked = require_loopback_in_dev_mode(test_domain, address.parse().unwrap());
            assert!(checked.is_ok(), "{address}");
        }
        for address in [
            "192.0.2.1",
            "10.0.0.1",
            "0.0.0.0",
            "::",
            "2001:db8::1",
            "::ffff:192.0.2.1",
        ] {
            let ip = address.parse().unwrap();
            let text = require_loopback_in_dev_mode(test_domain, ip)
                .unwrap_err()
                .to_string();
            let expected = format!("only to loopback addresses, not to {address};");
            assert!(text.contains(&expected), "{text}");
            assert!(require_loopback_in_dev_mode(None, ip).is_ok(), "{address}");
        }
    }
}
