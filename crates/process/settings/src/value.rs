//! Parsers for setting values that have their own syntax.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

/// A size in bytes, written as `64MiB`, `20G` or `1048576`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteSize(pub u64);

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteSize, String> {
        let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit: u64 = match &text[digits.len()..] {
            "" | "B" => 1,
            "k" | "K" | "KiB" | "Ki" => 1 << 10,
            "M" | "MiB" | "Mi" => 1 << 20,
            "G" | "GiB" | "Gi" => 1 << 30,
            "T" | "TiB" | "Ti" => 1 << 40,
            _ => {
                return Err(format!(
                    "invalid size `{text}`: expected a value such as 512MiB or 20GiB"
                ));
            }
        };
        digits
            .parse::<u64>()
            .ok()
            .and_then(|number| number.checked_mul(unit))
            .map(ByteSize)
            .ok_or_else(|| {
                format!("invalid size `{text}`: expected a value such as 512MiB or 20GiB")
            })
    }
}

/// Parses a listen address such as `127.0.0.1:2525`, `[::1]:2525` or `localhost:2525`. `:2525` and
/// `*:2525` mean `[::]:2525`.
///
/// # Errors
/// Returns a message that shows the expected format.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let host_and_port = text.rsplit_once(':');
    let known = host_and_port.and_then(|(host, port)| {
        let port: u16 = port.parse().ok()?;
        match host {
            "" | "*" => Some((Ipv6Addr::UNSPECIFIED, port).into()),
            _ if host.eq_ignore_ascii_case("localhost") => Some((Ipv4Addr::LOCALHOST, port).into()),
            _ => None,
        }
    });
    known.ok_or_else(|| {
        format!(
            "invalid listen address `{text}`: expected ADDRESS:PORT, such as 127.0.0.1:2525, \
             [::1]:2525, or :2525 for all interfaces"
        )
    })
}

/// Validates the `HOST:PORT` address of another node.
///
/// # Errors
/// Fails for an IPv6 address without brackets, whose last group could be mistaken for a port.
pub fn parse_remote_address(text: &str) -> Result<String, String> {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
    if text.parse::<Ipv6Addr>().is_ok() || host.parse::<Ipv6Addr>().is_ok() {
        return Err(format!(
            "invalid address `{text}`: put the IPv6 address in brackets, followed by the port, \
             such as [2001:db8::1]:7100"
        ));
    }
    Ok(text.to_owned())
}

/// An address to listen on, or `off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalListenAddress(pub Option<SocketAddr>);

impl FromStr for OptionalListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<OptionalListenAddress, String> {
        if text.trim().eq_ignore_ascii_case("off") {
            return Ok(OptionalListenAddress(None));
        }
        let address = parse_listen_address(text)
            .map_err(|error| format!("{error}; use `off` to disable the listener"))?;
        Ok(OptionalListenAddress(Some(address)))
    }
}

impl fmt::Display for OptionalListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(address) => write!(f, "{address}"),
            None => f.write_str("off"),
        }
    }
}

/// A member of the initial cluster, written as `ID=HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialClusterMember {
    /// The node id.
    pub id: u64,
    /// The address at which other replicas reach this node.
    pub address: String,
}

impl FromStr for InitialClusterMember {
    type Err = String;

    fn from_str(text: &str) -> Result<InitialClusterMember, String> {
        let invalid = || {
            format!(
                "invalid cluster member `{text}`: expected ID=HOST:PORT, such as 1=mail-1.example:7101"
            )
        };
        let (id, address) = text.split_once('=').ok_or_else(invalid)?;
        let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
        match (id.parse::<u32>(), port.parse::<u16>()) {
            (Ok(id @ 1..), Ok(1..)) if !host.is_empty() => Ok(InitialClusterMember {
                id: id.into(),
                address: parse_remote_address(address)?,
            }),
            _ => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!("64MiB".parse(), Ok(ByteSize(64 << 20)));
        assert_eq!("20G".parse(), Ok(ByteSize(20 << 30)));
        assert_eq!("7".parse(), Ok(ByteSize(7)));
        for invalid in ["", "MiB", "1.5G", "12x", "99999999999T"] {
            assert!(invalid.parse::<ByteSize>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn an_initial_node_is_id_and_address() {
        let node: InitialClusterMember = "2=[::1]:7101".parse().unwrap();
        assert_eq!((node.id, node.address.as_str()), (2, "[::1]:7101"));
        for invalid in [
            "",
            "1",
            "0=a:1",
            "1=a",
            "1=:5",
            "1=a:0",
            "x=a:1",
            "1=a:99999",
            "1=2001:db8::1:7101",
        ] {
            assert!(
                invalid.parse::<InitialClusterMember>().is_err(),
                "{invalid}"
            );
        }
    }

    #[test]
    fn listen_address_accepts_common_forms() {
        for (text, address) in [
            ("127.0.0.1:2525", "127.0.0.1:2525"),
            ("0.0.0.0:25", "0.0.0.0:25"),
            ("[::]:25", "[::]:25"),
            (" :2525", "[::]:2525"),
            ("*:25", "[::]:25"),
            ("LocalHost:2525", "127.0.0.1:2525"),
        ] {
            assert_eq!(
                parse_listen_address(text),
                Ok(address.parse().unwrap()),
                "{text}"
            );
        }
        for invalid in [
            "2525",
            "127.0.0.1",
            ":99999",
            "mail.example.org:25",
            "::1:25:",
            "",
        ] {
            assert!(parse_listen_address(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_remote_ipv6_address_needs_brackets() {
        for right in ["[2001:db8::1]:7100", "192.0.2.1:7100", "queue.example:7100"] {
            assert_eq!(parse_remote_address(right).unwrap(), right);
        }
        for invalid in ["::1", "2001:db8::1:7100", "2001:db8:0:0:0:0:0:1:17100"] {
            assert!(
                parse_remote_address(invalid)
                    .unwrap_err()
                    .contains("brackets"),
                "{invalid}"
            );
        }
    }

    #[test]
    fn off_disables_the_listener() {
        assert_eq!("off".parse(), Ok(OptionalListenAddress(None)));
        assert!("8025".parse::<OptionalListenAddress>().is_err());
    }
}
