//! Protects against server-side request forgery. Tenants and remote domains choose the hosts that
//! the relay calls over HTTP, so those must not lead to addresses that only the relay can reach.
//!
//! For token endpoints and webhooks, one forbidden address rejects the host, since the next DNS
//! response may contain only that one.

use std::net::IpAddr;

use ipnet::IpNet;
use util::{AddressScope, address_scope};

/// Why the addresses of an OAuth token endpoint may not be contacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForbiddenTokenEndpoint {
    /// The list of addresses is empty.
    #[error("the OAuth token endpoint's hostname has no IP address")]
    NoAddress,
    /// An address is private, and private endpoints are not allowed.
    #[error(
        "the OAuth token endpoint has a private IP address; to allow this, set \
         `access.privateTokenEndpoints` in the RelayCluster"
    )]
    Private,
    /// An address is link-local, reserved or a metadata service.
    #[error(
        "the OAuth token endpoint has a link-local, reserved or cloud metadata address, which is not \
         allowed"
    )]
    Reserved,
}

/// Why a webhook receiver may not be called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForbiddenWebhookAddress {
    /// The address is public and the URL is plain HTTP.
    #[error(
        "unencrypted HTTP is not allowed to the public webhook address {0}; use an https:// URL"
    )]
    Cleartext(IpAddr),
    /// The address is private and in none of the allowed networks.
    #[error(
        "webhook address {0} is private; to allow it, add its network to `access.sinkNetworks` in \
         the RelayCluster"
    )]
    Private(IpAddr),
    /// The address is link-local, reserved or a metadata service.
    #[error(
        "webhook address {0} is a link-local, reserved or cloud metadata address, which is not \
         allowed; use a different URL"
    )]
    Reserved(IpAddr),
}

/// Checks all addresses of a token endpoint. `allow_private` allows loopback and private networks.
pub fn check_token_endpoint(
    addresses: &[IpAddr],
    allow_private: bool,
) -> Result<(), ForbiddenTokenEndpoint> {
    match addresses.iter().copied().map(address_scope).max() {
        None => Err(ForbiddenTokenEndpoint::NoAddress),
        Some(AddressScope::Public) => Ok(()),
        Some(AddressScope::Private) if allow_private => Ok(()),
        Some(AddressScope::Private) => Err(ForbiddenTokenEndpoint::Private),
        Some(AddressScope::Never) => Err(ForbiddenTokenEndpoint::Reserved),
    }
}

/// Checks all addresses of a webhook receiver. A public one requires HTTPS (`secure`), and a
/// private one must be in `networks`.
pub fn check_webhook_addresses(
    addresses: &[IpAddr],
    secure: bool,
    networks: &[IpNet],
) -> Result<(), ForbiddenWebhookAddress> {
    for ip in addresses.iter().map(IpAddr::to_canonical) {
        let listed = networks.iter().any(|network| network.contains(&ip));
        match address_scope(ip) {
            AddressScope::Public if secure => {}
            AddressScope::Private if listed => {}
            AddressScope::Public => return Err(ForbiddenWebhookAddress::Cleartext(ip)),
            AddressScope::Private => return Err(ForbiddenWebhookAddress::Private(ip)),
            AddressScope::Never => return Err(ForbiddenWebhookAddress::Reserved(ip)),
        }
    }
    Ok(())
}

/// Returns true if an MTA-STS policy host may be contacted at this address. Private addresses are
/// allowed, as for MX hosts, because internal domains use them. A server without a certificate for
/// the policy host never receives more than a TLS handshake.
pub(crate) fn allows_policy_host(ip: IpAddr) -> bool {
    address_scope(ip) != AddressScope::Never
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_token_endpoint_allowed(addresses: &[&str], private: bool) -> bool {
        let parsed: Vec<IpAddr> = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        check_token_endpoint(&parsed, private).is_ok()
    }

    #[test]
    fn private_token_endpoints_require_opt_in() {
        // Address, allowed by default, allowed with private endpoints enabled.
        let table = [
            ("203.0.114.1", true, true),
            ("2a01:111::1", true, true),
            ("64:ff9b::cb00:7201", true, true),
            ("127.0.0.1", false, true),
            ("10.1.2.3", false, true),
            ("172.16.0.1", false, true),
            ("192.168.1.1", false, true),
            ("100.64.0.1", false, true),
            ("::1", false, true),
            ("fd12::1", false, true),
            ("::ffff:10.0.0.1", false, true),
            ("64:ff9b::a00:1", false, true),
            ("2002:a00:1::", false, true),
            ("169.254.0.1", false, false),
            ("169.254.169.254", false, false),
            ("168.63.129.16", false, false),
            ("100.100.100.200", false, false),
            ("fd00:ec2::254", false, false),
            ("fe80::1", false, false),
            ("::ffff:169.254.169.254", false, false),
            ("::169.254.169.254", false, false),
            ("64:ff9b::a9fe:a9fe", false, false),
            ("2002:a9fe:a9fe::1", false, false),
            ("0.0.0.0", false, false),
            ("::", false, false),
            ("255.255.255.255", false, false),
            ("ff02::1", false, false),
        ];
        for (address, public, private) in table {
            assert_eq!(
                is_token_endpoint_allowed(&[address], false),
                public,
                "{address}"
            );
            assert_eq!(
                is_token_endpoint_allowed(&[address], true),
                private,
                "{address}, private"
            );
        }
    }

    #[test]
    fn one_forbidden_address_rejects_the_host() {
        assert!(is_token_endpoint_allowed(
            &["203.0.114.1", "203.0.114.2"],
            false
        ));
        assert!(!is_token_endpoint_allowed(
            &["203.0.114.1", "10.0.0.1"],
            false
        ));
        assert!(!is_token_endpoint_allowed(
            &["10.0.0.1", "169.254.169.254"],
            true
        ));
        assert!(!is_token_endpoint_allowed(&[], true));
    }

    #[test]
    fn private_addresses_must_be_listed_and_some_are_never_allowed() {
        const ALL_NETWORKS: &str = "0.0.0.0/0 ::/0";
        // Addresses, listed networks, allowed with HTTPS, allowed with HTTP.
        let table = [
            ("203.0.114.1 2a01:111::1", "", true, false),
            ("203.0.114.1", ALL_NETWORKS, true, false),
            ("203.0.114.1 10.0.0.1", "", false, false),
            ("10.1.2.3", "10.1.0.0/16", true, true),
            ("10.2.2.3", "10.1.0.0/16", false, false),
            ("127.0.0.1", "10.0.0.0/8", false, false),
            ("127.0.0.1", "127.0.0.0/8", true, true),
            ("::1", "127.0.0.0/8", false, false),
            ("100.64.0.1", "", false, false),
            ("fd12::1", "fd12::/16", true, true),
            ("::ffff:10.0.0.1", "10.0.0.0/8", true, true),
            ("::ffff:10.0.0.1", "::/0", false, false),
            ("64:ff9b::a00:1", "", false, false),
            ("10.0.0.1 169.254.169.254", ALL_NETWORKS, false, false),
            ("::ffff:169.254.169.254", ALL_NETWORKS, false, false),
            ("64:ff9b::a9fe:a9fe", ALL_NETWORKS, false, false),
            ("100.100.100.200", ALL_NETWORKS, false, false),
            ("168.63.129.16", ALL_NETWORKS, false, false),
            ("fd00:ec2::254", ALL_NETWORKS, false, false),
            ("fe80::1", ALL_NETWORKS, false, false),
            ("0.0.0.0", ALL_NETWORKS, false, false),
            ("224.0.0.1", ALL_NETWORKS, false, false),
        ];
        for (addresses, listed, https, http) in table {
            let ips: Vec<IpAddr> = addresses.split(' ').map(|ip| ip.parse().unwrap()).collect();
            let networks: Vec<IpNet> = listed
                .split_whitespace()
                .map(|net| net.parse().unwrap())
                .collect();
            let allowed = [true, false]
                .map(|secure| check_webhook_addresses(&ips, secure, &networks).is_ok());
            assert_eq!(allowed, [https, http], "{addresses} with {listed:?}");
        }
    }
}
