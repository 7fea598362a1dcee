//! Classifies IP addresses as public, private or forbidden.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Cloud metadata services that are not link-local: Azure, Alibaba Cloud, Oracle's older cloud, AWS
/// and Google.
const CLOUD_METADATA_ADDRESSES: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// The class of an IP address for outbound connection checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressScope {
    /// A public Internet address.
    Public,
    /// A loopback or private network address.
    Private,
    /// A link-local, cloud metadata, multicast or reserved address.
    Never,
}

/// Classifies an IP address as public, private or forbidden. An IPv6 address that embeds an IPv4
/// address is also classified by the embedded one.
pub fn address_scope(ip: IpAddr) -> AddressScope {
    let ip = ip.to_canonical();
    if CLOUD_METADATA_ADDRESSES.contains(&ip) {
        return AddressScope::Never;
    }
    match ip {
        IpAddr::V4(ip) => scope_v4(ip),
        IpAddr::V6(ip) => scope_v6(ip)
            .max(embedded_ipv4(ip).map_or(AddressScope::Public, |ip| address_scope(ip.into()))),
    }
}

fn scope_v4(ip: Ipv4Addr) -> AddressScope {
    match ip.octets() {
        // "This network", multicast and reserved ranges (RFC 6890).
        [0, ..] | [224..=255, ..] => AddressScope::Never,
        _ if ip.is_link_local() => AddressScope::Never,
        _ if ip.is_loopback() || ip.is_private() => AddressScope::Private,
        // Carrier-grade NAT, IETF protocol assignments and benchmarking (RFC 6890).
        [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..] => AddressScope::Private,
        _ => AddressScope::Public,
    }
}

fn scope_v6(ip: Ipv6Addr) -> AddressScope {
    match ip.segments() {
        _ if ip.is_unspecified() || ip.is_multicast() || ip.is_unicast_link_local() => {
            AddressScope::Never
        }
        _ if ip.is_loopback() || ip.is_unique_local() => AddressScope::Private,
        // Deprecated site-local addresses and local-use NAT64.
        [0xfec0..=0xfeff, ..] | [0x64, 0xff9b, 1, ..] => AddressScope::Private,
        _ => AddressScope::Public,
    }
}

/// Returns the IPv4 address embedded in a NAT64, 6to4 or IPv4-compatible address.
fn embedded_ipv4(ip: Ipv6Addr) -> Option<Ipv4Addr> {
    let from_segments =
        |high: u16, low: u16| Ipv4Addr::from(u32::from(high) << 16 | u32::from(low));
    match ip.segments() {
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => Some(from_segments(high, low)),
        [0x2002, high, low, ..] => Some(from_segments(high, low)),
        // `::` and `::1` do not embed an IPv4 address.
        [0, 0, 0, 0, 0, 0, high @ 1..=0xffff, low] => Some(from_segments(high, low)),
        _ => None,
    }
}
