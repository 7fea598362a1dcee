//! Restricts the addresses of token endpoints. A tenant chooses the URL but it is called from the
//! relay's network, so it must not reach internal services.

use std::net::IpAddr;

use resource::{AddressScope, address_scope};

/// Checks that a token endpoint's addresses are allowed. `private` also allows loopback and private
/// networks. One forbidden address rejects all, since the next DNS response may contain only that
/// one.
///
/// # Errors
/// A description of the problem.
pub(super) fn check_addresses(addresses: &[IpAddr], private: bool) -> Result<(), &'static str> {
    let worst = addresses.iter().copied().map(address_scope).max();
    match worst {
        None => Err("its host has no address"),
        Some(AddressScope::Public) => Ok(()),
        Some(AddressScope::Private) if private => Ok(()),
        Some(AddressScope::Private) => Err(
            "its host has a private address; set `access.privateTokenEndpoints` of the RelayCluster if that is meant",
        ),
        Some(AddressScope::Never) => {
            Err("its host has an address at which no token is ever asked for")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(addresses: &[&str], private: bool) -> bool {
        let parsed: Vec<IpAddr> = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        check_addresses(&parsed, private).is_ok()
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
            assert_eq!(allowed(&[address], false), public, "{address}");
            assert_eq!(allowed(&[address], true), private, "{address}, private");
        }
    }

    #[test]
    fn one_forbidden_address_rejects_the_host() {
        assert!(allowed(&["203.0.114.1", "203.0.114.2"], false));
        assert!(!allowed(&["203.0.114.1", "10.0.0.1"], false));
        assert!(!allowed(&["10.0.0.1", "169.254.169.254"], true));
        assert!(!allowed(&[], true));
    }
}
