//! Parsers for single values: domain names, hosts, networks, sizes and ranges. Each error message
//! suggests a fix.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::next_hop_guard::ForbiddenAddress;
use crate::target::Host;

/// Maximum length of a domain name (RFC 1035 section 2.3.4, excluding the root's length byte and
/// dot).
pub const DOMAIN_BYTES_MAX: usize = 253;
/// Maximum length of a DNS label (RFC 1035 section 2.3.4). Resource names are labels too.
const LABEL_BYTES_MAX: usize = 63;
/// Maximum length of a local part (RFC 5321 section 4.5.3.1.1).
const LOCAL_PART_BYTES_MAX: usize = 64;
/// ASCII characters forbidden in domains, in addition to invisible ones. Underscores are allowed
/// because they are in use.
const FORBIDDEN_DOMAIN_CHARS: idna::AsciiDenyList =
    idna::AsciiDenyList::new(true, "!\"#$%&'()*+,/:;<=>?@[\\]^`{|}~");
/// Maximum length of a Secret's name, so that it fits in a document key with its namespace
/// ([`crate::document::KEY_BYTES_MAX`]).
const SECRET_NAME_BYTES_MAX: usize = 128;
/// Port of DNS (RFC 1035 section 4.2).
const DNS_PORT: u16 = 53;

/// An invalid domain name. Each variant holds the input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DomainError {
    /// The name has a forbidden character or is not valid IDNA.
    #[error("invalid domain name `{0}`: expected a name such as example.org")]
    Malformed(String),
    /// The name is empty or too long.
    #[error(
        "invalid domain name `{text}`: length is {bytes} bytes, expected 1 to {DOMAIN_BYTES_MAX}"
    )]
    Length {
        /// The text that failed to parse as a domain name.
        text: String,
        /// The length of the name in bytes, after conversion to A-labels (punycode).
        bytes: usize,
    },
    /// One of the domain name's dot-separated labels is invalid.
    #[error(
        "invalid domain name `{text}`: label `{label}` must be 1 to {LABEL_BYTES_MAX} letters, \
         digits and hyphens, with no hyphen at either end"
    )]
    Label {
        /// The text that failed to parse as a domain name.
        text: String,
        /// The first invalid label.
        label: String,
    },
    /// The input is an IP address.
    #[error("`{0}` is an IP address, not a domain name")]
    IpAddress(String),
    /// The input has only digits and dots.
    #[error("`{0}` is neither a complete IP address nor a domain name")]
    PartialIpAddress(String),
    /// The name has an underscore, which mail servers may reject.
    #[error(
        "invalid domain name `{0}`: underscores are not allowed, because many mail servers reject \
         them; use a name such as example.org"
    )]
    Underscore(String),
    /// The wildcard is too long to match any domain.
    #[error("wildcard `{0}` is too long to match any domain name")]
    WildcardTooLong(String),
}

/// Parses a domain name to lowercase A-labels (RFC 5890), rejecting underscores.
pub fn parse_domain(text: &str) -> Result<String, DomainError> {
    let domain = parse_any_domain(text)?;
    if domain.contains('_') {
        Err(DomainError::Underscore(text.into()))
    } else {
        Ok(domain)
    }
}

/// Like `parse_domain`, but allows underscores, for names chosen by third parties.
pub(crate) fn parse_any_domain(text: &str) -> Result<String, DomainError> {
    let bare = text.strip_suffix('.').unwrap_or(text);
    let ascii = idna::domain_to_ascii_cow(bare.as_bytes(), FORBIDDEN_DOMAIN_CHARS)
        .map_err(|_| DomainError::Malformed(text.into()))?;
    if ascii.is_empty() || ascii.len() > DOMAIN_BYTES_MAX {
        return Err(DomainError::Length {
            text: text.into(),
            bytes: ascii.len(),
        });
    }
    // Treat an underscore as a letter.
    let is_label = |label: &str| is_dns_label(&label.replace('_', "x"));
    if let Some(label) = ascii.split('.').find(|label| !is_label(label)) {
        return Err(DomainError::Label {
            text: text.into(),
            label: label.into(),
        });
    }
    if ascii.parse::<IpAddr>().is_ok() {
        return Err(DomainError::IpAddress(text.into()));
    }
    // Reject partial IPv4 addresses such as `192.0.2`, because different programs interpret them
    // differently.
    if ascii.contains('.') && !ascii.contains(|c: char| c != '.' && !c.is_ascii_digit()) {
        return Err(DomainError::PartialIpAddress(text.into()));
    }
    Ok(ascii.into_owned())
}

/// An invalid mail address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MailAddressError {
    /// The `@` is missing or the local part is invalid.
    #[error("invalid email address `{0}`: expected an address such as postmaster@example.org")]
    Malformed(String),
    /// The domain is invalid.
    #[error(transparent)]
    Domain(#[from] DomainError),
}

/// Parses a mail address with an unquoted local part, converting the domain to A-labels.
pub(crate) fn parse_mail_address(text: &str) -> Result<Arc<str>, MailAddressError> {
    let wrong = || MailAddressError::Malformed(text.into());
    let (local, domain) = text.rsplit_once('@').ok_or_else(wrong)?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._+-".contains(c);
    let dots = local.starts_with('.') || local.ends_with('.') || local.contains("..");
    if local.is_empty()
        || local.len() > LOCAL_PART_BYTES_MAX
        || dots
        || !local.chars().all(is_plain)
    {
        return Err(wrong());
    }
    Ok(format!("{local}@{}", parse_domain(domain)?).into())
}

/// An invalid or forbidden host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HostError {
    /// The host includes a `:port` suffix, but the port belongs in a separate field.
    #[error("host `{text}` must not include a port; set host: {host} and port: {port}")]
    HasPort {
        text: String,
        host: String,
        port: String,
    },
    /// The input is neither a host name nor an IP address.
    #[error("invalid host `{0}`: expected a hostname or an IP address")]
    Malformed(String),
    /// The relay never connects to this address.
    #[error(transparent)]
    Forbidden(#[from] ForbiddenAddress),
}

/// Parses a host name or an optionally bracketed IP address. Allows underscores, as in container
/// names, and keeps a trailing dot, which marks an absolute name.
pub(crate) fn parse_host(text: &str) -> Result<Host, HostError> {
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'));
    if let Ok(ip) = bare.unwrap_or(text).parse::<IpAddr>() {
        return Ok(Host::Ip(ip.to_canonical()));
    }
    let name = parse_any_domain(text);
    let dot = if text.ends_with('.') { "." } else { "" };
    name.map(|name| Host::Name(name + dot))
        .map_err(|_| match text.rsplit_once(':') {
            Some((host, port)) if port.parse::<u16>().is_ok() && !host.contains(':') => {
                HostError::HasPort {
                    text: text.into(),
                    host: host.into(),
                    port: port.into(),
                }
            }
            _ => HostError::Malformed(text.into()),
        })
}

/// An invalid or unsafe IP network in CIDR notation. Each variant holds the input text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    /// The input is not in CIDR notation.
    #[error("invalid network `{0}`: expected CIDR notation such as 192.0.2.0/24 or 2001:db8::/32")]
    Malformed(String),
    /// The input is an address without a prefix length.
    #[error("network `{text}` is missing a prefix length; use {network} for this single address")]
    MissingPrefix {
        /// The IP address as written, without a prefix length.
        text: String,
        /// The suggested network (/32 or /128), which contains only the given address.
        network: IpNet,
    },
    /// The network has host bits set after its prefix, as in `10.0.0.1/8`.
    #[error("network `{text}` has host bits set; use {network}")]
    HostBits {
        /// The network as written, with host bits set.
        text: String,
        /// The suggested network, with the host bits cleared.
        network: IpNet,
    },
    /// The network overlaps the IPv4-mapped IPv6 range.
    #[error(
        "network `{0}` overlaps the IPv4-mapped IPv6 range; specify IPv4 networks in IPv4 notation"
    )]
    Ipv4Mapped(String),
    /// The network has prefix length 0, which would let every client relay mail.
    #[error(
        "`{0}` matches every address and would create an open relay; list only the networks of \
         your clients"
    )]
    OpenRelay(String),
    /// The network has prefix length 0, which would trust every peer as a proxy.
    #[error(
        "`{0}` matches every address, so any client could forge its IP address in a proxy header; \
         list only the networks of your proxies"
    )]
    AnyProxy(String),
    /// The network has prefix length 0, which would allow webhooks to every address.
    #[error("`{0}` matches every address; list only the networks of your webhook endpoints")]
    AnyReceiver(String),
    /// Cleartext logins require a private network.
    #[error(
        "`{0}` is not a private network, so plaintext passwords could be intercepted; use a \
         network within {private}",
        private = PRIVATE_NETWORKS.join(", ")
    )]
    NotPrivate(String),
}

/// Parses a trusted network, which must be canonical and not /0.
pub(crate) fn parse_trusted_network(text: &str) -> Result<IpNet, NetworkError> {
    let Ok(net) = text.parse::<IpNet>() else {
        return Err(match text.parse::<IpAddr>() {
            Ok(ip) => NetworkError::MissingPrefix {
                text: text.into(),
                network: ip.into(),
            },
            Err(_) => NetworkError::Malformed(text.into()),
        });
    };
    if net.prefix_len() == 0 {
        return Err(NetworkError::OpenRelay(text.into()));
    }
    if net.trunc() != net {
        return Err(NetworkError::HostBits {
            text: text.into(),
            network: net.trunc(),
        });
    }
    // ::ffff:0:0/96 would be a second spelling of 0.0.0.0/0; clients are compared in their IPv4
    // form.
    let mapped: ipnet::Ipv6Net = "::ffff:0:0/96".parse().expect("a constant network");
    if let IpNet::V6(v6) = net
        && (mapped.contains(&v6) || v6.contains(&mapped))
    {
        return Err(NetworkError::Ipv4Mapped(text.into()));
    }
    Ok(net)
}

/// Applies [`parse_trusted_network`] to a list.
pub(crate) fn parse_trusted_networks(texts: &[String]) -> Result<Vec<IpNet>, NetworkError> {
    texts
        .iter()
        .map(|text| parse_trusted_network(text))
        .collect()
}

/// Private networks (RFC 1918, RFC 4193) and loopback.
pub(crate) const PRIVATE_NETWORKS: [&str; 6] = [
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "127.0.0.0/8",
    "fc00::/7",
    "::1/128",
];

/// Parses a network that must be private, as required for cleartext logins.
pub(crate) fn parse_private_network(text: &str) -> Result<IpNet, NetworkError> {
    let network = parse_trusted_network(text)?;
    let mut outer = PRIVATE_NETWORKS.iter().filter_map(|one| one.parse().ok());
    if outer.any(|outer: IpNet| outer.contains(&network)) {
        Ok(network)
    } else {
        Err(NetworkError::NotPrivate(text.into()))
    }
}

/// Parses a network of trusted proxies.
pub(crate) fn parse_proxy_network(text: &str) -> Result<IpNet, NetworkError> {
    let network = text.parse::<IpNet>();
    if network.is_ok_and(|network| network.prefix_len() == 0) {
        return Err(NetworkError::AnyProxy(text.into()));
    }
    parse_trusted_network(text)
}

/// An invalid DNS server address. Each variant holds the input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolverAddressError {
    /// The input is a host name, which would itself need a resolver.
    #[error("invalid DNS server `{0}`: hostnames are not allowed; {RESOLVER_FORMAT_HINT}")]
    HostName(String),
    /// The input is not an IP address with an optional port.
    #[error("invalid DNS server `{0}`; {RESOLVER_FORMAT_HINT}")]
    Malformed(String),
}

const RESOLVER_FORMAT_HINT: &str =
    "specify an IP address with an optional port, such as 192.0.2.1:53 or [2001:db8::1]:53";

/// Parses a DNS server as `ip` or `ip:port`. Brackets around a bare IPv6 address are optional.
pub fn parse_resolver_address(text: &str) -> Result<SocketAddr, ResolverAddressError> {
    let text = text.trim();
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'));
    let address = match bare.unwrap_or(text).parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, DNS_PORT)),
        Err(_) => text
            .parse()
            .ok()
            .filter(|address: &SocketAddr| address.port() > 0),
    };
    address.ok_or_else(|| {
        let is_name = text.contains(|c: char| c.is_ascii_alphabetic()) && !text.contains("::");
        if is_name {
            ResolverAddressError::HostName(text.into())
        } else {
            ResolverAddressError::Malformed(text.into())
        }
    })
}

/// An invalid byte size, written as a Kubernetes quantity such as `50Mi`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The input is not a Kubernetes quantity.
    #[error("invalid size `{0}`: expected a quantity such as 50Mi")]
    Malformed(String),
    /// The size does not fit in 64 bits.
    #[error("size `{0}` is too large; use a quantity such as 50Mi")]
    Overflow(String),
    /// The size is outside the field's range.
    #[error(transparent)]
    OutOfBounds(#[from] OutOfBounds<u64>),
}

/// Parses a Kubernetes quantity such as `52428800`, `50Mi`, `1.5Gi` or `5e7` to bytes, rounding up.
pub fn parse_quantity(text: &str) -> Result<u64, QuantityError> {
    let wrong = || QuantityError::Malformed(text.into());
    let end = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let factor: u128 = match unit {
        "" => 1,
        "Ki" => 1 << 10,
        "Mi" => 1 << 20,
        "Gi" => 1 << 30,
        "Ti" => 1 << 40,
        "Pi" => 1 << 50,
        "k" => 1_000,
        "M" => 1_000_000,
        "G" => 1_000_000_000,
        "T" => 1_000_000_000_000,
        "P" => 1_000_000_000_000_000,
        unit => {
            let power = unit.strip_prefix(['e', 'E']).ok_or_else(wrong)?;
            let power: u32 = power.parse().map_err(|_| wrong())?;
            10_u128.checked_pow(power).ok_or_else(wrong)?
        }
    };
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    // Allow at most 18 fractional digits. More would amount to less than one byte even with the
    // largest unit.
    let scale = u32::try_from(part.len()).map_err(|_| wrong())?;
    if scale > 18 || part.contains('.') {
        return Err(wrong());
    }
    let digits: u128 = format!("{whole}{part}").parse().map_err(|_| wrong())?;
    let bytes = digits.checked_mul(factor);
    let bytes = bytes.map(|bytes| bytes.div_ceil(10_u128.pow(scale)));
    bytes
        .and_then(|bytes| u64::try_from(bytes).ok())
        .ok_or_else(|| QuantityError::Overflow(text.into()))
}

/// Parses a quantity and checks that it is between `min` and `max` bytes, inclusive.
pub(crate) fn parse_bounded_quantity(text: &str, min: u64, max: u64) -> Result<u64, QuantityError> {
    Ok(check_bounds(parse_quantity(text)?, min, max)?)
}

/// The input is not a lowercase DNS label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid name `{input}`: expected a DNS label of 1 to {LABEL_BYTES_MAX} lowercase letters, \
     digits and hyphens, with no hyphen at either end"
)]
pub struct InvalidDnsLabel {
    input: String,
}

/// Validates a DNS label, as used for resource names, namespaces and classes.
pub fn parse_dns_label(text: &str) -> Result<String, InvalidDnsLabel> {
    if is_dns_label(text) && !text.bytes().any(|b| b.is_ascii_uppercase()) {
        return Ok(text.into());
    }
    Err(InvalidDnsLabel { input: text.into() })
}

/// The input is not a valid name for a Secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid Secret name: expected 1 to {SECRET_NAME_BYTES_MAX} letters, digits, hyphens and \
     dots; passwords belong in the Secret, not in this field"
)]
pub(crate) struct InvalidSecretName;

/// Validates the name of a Kubernetes Secret. The name is also used in config document keys and
/// directory names. Errors do not quote the input, because a user may have written the password
/// there by mistake.
pub(crate) fn parse_secret_name(text: &str) -> Result<String, InvalidSecretName> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let begins = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins && text.len() <= SECRET_NAME_BYTES_MAX && text.chars().all(is_name) {
        Ok(text.into())
    } else {
        Err(InvalidSecretName)
    }
}

/// A number outside its inclusive range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{value} is out of range: expected {min} to {max}")]
pub struct OutOfBounds<T> {
    value: T,
    min: T,
    max: T,
}

/// Checks that `value` is between `min` and `max`, inclusive.
pub(crate) fn check_bounds<T: PartialOrd>(value: T, min: T, max: T) -> Result<T, OutOfBounds<T>> {
    if value < min || value > max {
        return Err(OutOfBounds { value, min, max });
    }
    Ok(value)
}

fn is_dns_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_parsing_accepts_machine_and_container_names() {
        for (text, expected) in [
            ("Mail_Server", "mail_server"),
            ("mx.example.", "mx.example."),
            ("mx_1.Example.", "mx_1.example."),
            ("localhost", "localhost"),
            ("[192.0.2.1]", "192.0.2.1"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("::ffff:192.0.2.1", "192.0.2.1"),
        ] {
            let host = parse_host(text).map(|host| host.to_string());
            assert_eq!(host.as_deref(), Ok(expected), "{text}");
        }
        for (text, cause) in [
            ("mx.example:25", "set host: mx.example and port: 25"),
            ("a b_c", "invalid host"),
            ("a..b_c", "invalid host"),
            (".", "invalid host"),
            ("", "invalid host"),
        ] {
            let error = parse_host(text).expect_err(text).to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn resolver_must_be_an_ip_address_with_optional_port() {
        for (text, expected) in [
            ("192.0.2.1", "192.0.2.1:53"),
            ("192.0.2.1:5353 ", "192.0.2.1:5353"),
            ("2001:db8::1", "[2001:db8::1]:53"),
            ("[2001:db8::1]", "[2001:db8::1]:53"),
            ("[2001:db8::1]:5353", "[2001:db8::1]:5353"),
        ] {
            let server = parse_resolver_address(text).map(|server| server.to_string());
            assert_eq!(server.as_deref(), Ok(expected), "{text}");
        }
        for (text, cause) in [
            ("unbound.dns.svc:53", "hostnames are not allowed"),
            ("192.0.2.1:0", "invalid DNS server `192.0.2.1:0`;"),
            ("", "invalid DNS server ``;"),
        ] {
            let error = parse_resolver_address(text).expect_err(text).to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn domain_names_become_lower_case_a_labels() {
        assert_eq!(parse_domain("Example.ORG").as_deref(), Ok("example.org"));
        assert_eq!(
            parse_domain("bücher.example.").as_deref(),
            Ok("xn--bcher-kva.example")
        );
        for bad in [
            "",
            ".",
            "a..b",
            "-a.example",
            "under_score.example",
            "10.0.0.1",
            "192.0.2",
            "a b.example",
            &"a".repeat(64),
        ] {
            assert!(parse_domain(bad).is_err(), "{bad:?} was taken");
        }
        let others = parse_any_domain("My_Host.Bücher.example.");
        assert_eq!(others.as_deref(), Ok("my_host.xn--bcher-kva.example"));
        assert!(parse_any_domain("a b_c.example").is_err());
    }

    #[test]
    fn network_errors_suggest_correct_form() {
        assert_eq!(
            parse_trusted_network("10.0.0.1/8").map_err(|error| error.to_string()),
            Err("network `10.0.0.1/8` has host bits set; use 10.0.0.0/8".into())
        );
        assert_eq!(
            parse_trusted_network("192.0.2.1").map_err(|error| error.to_string()),
            Err(
                "network `192.0.2.1` is missing a prefix length; use 192.0.2.1/32 for this single \
                 address"
                    .into()
            )
        );
        for everybody in [
            "0.0.0.0/0",
            "::/0",
            "::ffff:0.0.0.0/96",
            "::ffff:0:0/97",
            "::/1",
        ] {
            assert!(
                parse_trusted_network(everybody).is_err(),
                "{everybody} was taken"
            );
        }
        assert!(parse_trusted_network("2001:db8::/32").is_ok());
    }

    #[test]
    fn sizes_are_kubernetes_quantities() {
        assert_eq!(parse_quantity("50Mi"), Ok(52_428_800));
        assert_eq!(parse_quantity("1000"), Ok(1000));
        assert_eq!(parse_quantity("2k"), Ok(2000));
        assert_eq!(parse_quantity("1.5Mi"), Ok(1_572_864));
        assert_eq!(parse_quantity("1Ti"), Ok(1 << 40));
        assert_eq!(parse_quantity("0.1k"), Ok(100));
        assert_eq!(parse_quantity("0.0001k"), Ok(1), "a part of an octet");
        assert_eq!(parse_quantity("5e7"), Ok(50_000_000));
        for bad in [
            "",
            ".",
            "Mi",
            "50MB",
            "-1",
            "1.2.3",
            "1e",
            "99999999999Gi",
            "1e40",
            "1e-3",
        ] {
            assert!(parse_quantity(bad).is_err(), "{bad:?} was taken");
        }
    }
}
