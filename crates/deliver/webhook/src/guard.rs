//! SSRF protection. Tenants choose webhook URLs, so a URL must not lead to addresses that only the
//! relay can reach.

use std::net::IpAddr;

use ipnet::IpNet;
use resource::{AddressScope, address_scope};

/// Checks all addresses of a receiver against `access.sinkNetworks`. One forbidden address rejects
/// the host.
pub(crate) fn check(addresses: &[IpAddr], secure: bool, networks: &[IpNet]) -> Result<(), String> {
    for ip in addresses.iter().map(IpAddr::to_canonical) {
        let listed = networks.iter().any(|network| network.contains(&ip));
        let problem = match address_scope(ip) {
            AddressScope::Public if secure => continue,
            AddressScope::Private if listed => continue,
            AddressScope::Public => {
                "is public, and events do not cross public networks in clear; use https://"
            }
            AddressScope::Private => {
                "is private; add its network to `access.sinkNetworks` of the RelayCluster"
            }
            AddressScope::Never => {
                "is link-local, reserved or a cloud's metadata service; use another URL"
            }
        };
        return Err(format!("the receiver's address {ip} {problem}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_addresses_must_be_listed_and_some_are_never_allowed() {
        const ALL: &str = "0.0.0.0/0 ::/0";
        // Addresses, listed networks, allowed with HTTPS, allowed with HTTP.
        let table = [
            ("203.0.114.1 2a01:111::1", "", true, false),
            ("203.0.114.1", ALL, true, false),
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
            ("10.0.0.1 169.254.169.254", ALL, false, false),
            ("::ffff:169.254.169.254", ALL, false, false),
            ("64:ff9b::a9fe:a9fe", ALL, false, false),
            ("100.100.100.200", ALL, false, false),
            ("168.63.129.16", ALL, false, false),
            ("fd00:ec2::254", ALL, false, false),
            ("fe80::1", ALL, false, false),
            ("0.0.0.0", ALL, false, false),
            ("224.0.0.1", ALL, false, false),
        ];
        for (addresses, listed, https, http) in table {
            let ips: Vec<IpAddr> = addresses.split(' ').map(|ip| ip.parse().unwrap()).collect();
            let networks: Vec<IpNet> = listed
                .split_whitespace()
                .map(|net| net.parse().unwrap())
                .collect();
            let allowed = [true, false].map(|secure| check(&ips, secure, &networks).is_ok());
            assert_eq!(allowed, [https, http], "{addresses} with {listed:?}");
        }
    }
}
