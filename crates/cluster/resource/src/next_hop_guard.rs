//! Which IP addresses a next hop may have.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use util::{AddressScope, address_scope};

/// Why connecting to a mail server's address is not allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForbiddenAddress {
    /// The address is link-local, a cloud metadata service, multicast or reserved
    /// ([`AddressScope::Never`]).
    Never(IpAddr),
    /// The address is private, and the RelayCluster does not allow its network.
    Private(IpAddr),
}

impl fmt::Display for ForbiddenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ForbiddenAddress::Never(ip) => write!(
                f,
                "{ip} is a link-local, reserved or cloud metadata address, which is not allowed; use a different host"
            ),
            ForbiddenAddress::Private(ip) => write!(
                f,
                "{ip} is a private address; use a different host, or add its network to access.nextHopNetworks in the RelayCluster"
            ),
        }
    }
}

impl std::error::Error for ForbiddenAddress {}

/// Checks whether an SMTP connection to `ip` is allowed. `private` lists the allowed private
/// networks; `None` allows all.
///
/// # Errors
/// Fails if the address is forbidden.
pub fn check_next_hop(ip: IpAddr, private: Option<&[IpNet]>) -> Result<(), ForbiddenAddress> {
    let ip = match ip.to_canonical() {
        // Treat the unspecified address as loopback, because Linux connects to loopback for it.
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    let is_listed = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&ip));
    match address_scope(ip) {
        AddressScope::Public => Ok(()),
        AddressScope::Private if private.is_none_or(is_listed) => Ok(()),
        AddressScope::Private => Err(ForbiddenAddress::Private(ip)),
        AddressScope::Never => Err(ForbiddenAddress::Never(ip)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_next_hops_can_be_restricted_and_metadata_is_never_allowed() {
        let listed = ["10.1.0.0/16", "169.254.0.0/16"].map(|text| text.parse().unwrap());
        // Each case: an address, and whether it is allowed with no restriction, with the `listed`
        // networks, and with an empty list.
        for (address, expected) in [
            ("203.0.114.1", [true, true, true]),
            ("10.1.2.3", [true, true, false]),
            ("::ffff:10.1.2.3", [true, true, false]),
            ("10.2.0.1", [true, false, false]),
            ("127.0.0.1", [true, false, false]),
            ("0.0.0.0", [true, false, false]),
            ("fd12::1", [true, false, false]),
            ("169.254.169.254", [false; 3]),
            ("::ffff:169.254.169.254", [false; 3]),
            ("64:ff9b::a9fe:a9fe", [false; 3]),
            ("168.63.129.16", [false; 3]),
            ("fd00:ec2::254", [false; 3]),
            ("fe80::1", [false; 3]),
        ] {
            let ip = address.parse().unwrap();
            let restrictions: [Option<&[IpNet]>; 3] = [None, Some(&listed), Some(&[])];
            let allowed = restrictions.map(|private| check_next_hop(ip, private).is_ok());
            assert_eq!(allowed, expected, "{address}");
        }
    }
}
