//! Flags of `postroad pause`, `resume`, `warm-up` and `why`.

use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use clap::Args;
use jiff::{Span, SpanRelativeTo};

use crate::filter::{destination, tenant};
use crate::{Connection, MessageSelector, Output};

/// Selects the mail to pause or resume. Mail must match all of the given filters.
#[derive(Debug, Args)]
pub struct Selector {
    /// Only mail to this destination: a recipient domain, or a provider as shown by `postroad why`
    /// (such as gmail, or the hostname of a next hop)
    #[arg(value_name = "PROVIDER", value_parser = provider)]
    pub provider: Option<String>,
    /// Only mail of this tenant
    #[arg(long, value_name = "NAME", value_parser = tenant)]
    pub tenant: Option<String>,
    /// Only mail in this traffic class
    #[arg(long, value_name = "NAME", value_parser = resource::parse_dns_label)]
    pub class: Option<String>,
    /// Only sending from this source address; the pool's other addresses take over its mail
    #[arg(long, value_name = "IP")]
    pub source: Option<IpAddr>,
}

/// `postroad pause`.
#[derive(Debug, Args)]
pub struct Pause {
    #[command(flatten)]
    pub selector: Selector,
    /// How long to pause, such as 30m, 1h or 2d [default: until resumed]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration_ms)]
    pub for_ms: Option<u64>,
    /// Reason to record with the pause
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad resume`.
#[derive(Debug, Args)]
pub struct Resume {
    #[command(flatten)]
    pub selector: Selector,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad warm-up`.
#[derive(Debug, Args)]
pub struct WarmUp {
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad why`.
#[derive(Debug, Args)]
pub struct Why {
    /// Recipient domain, recipient address or message ID whose delay to explain [default: list the
    /// domains with the most mail]
    #[arg(value_name = "DOMAIN_OR_ID")]
    pub subject: Option<WhyCommandTarget>,
    /// Only mail of this tenant
    #[arg(long, value_name = "NAME", value_parser = tenant)]
    pub tenant: Option<String>,
    /// Only mail in this traffic class
    #[arg(long, value_name = "NAME", value_parser = resource::parse_dns_label)]
    pub class: Option<String>,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// The argument of `postroad why`: the domain, address or message whose delay is to be explained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WhyCommandTarget {
    /// A recipient domain in ASCII (punycode) form, or an address literal.
    Destination(String),
    /// A recipient's address. Its domain, repeated in `destination`, is in ASCII (punycode) form.
    Address {
        address: String,
        destination: String,
    },
    /// A message, or one of its queue items (the message to one destination).
    Message(MessageSelector),
}

impl FromStr for WhyCommandTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<WhyCommandTarget, String> {
        let text = text.trim();
        if let Ok(named) = text.parse::<MessageSelector>() {
            return Ok(WhyCommandTarget::Message(named));
        }
        let Some((local, domain)) = text.rsplit_once('@') else {
            return destination(text).map(WhyCommandTarget::Destination);
        };
        let destination = destination(domain.trim_end_matches('>'))?;
        let local = local.rsplit_once('<').map_or(local, |(_, local)| local);
        if local.is_empty() {
            return Ok(WhyCommandTarget::Destination(destination));
        }
        Ok(WhyCommandTarget::Address {
            address: format!("{local}@{destination}"),
            destination,
        })
    }
}

/// Parses a provider, host or domain into lower case and A-labels. A provider name has the form of
/// a domain label.
fn provider(text: &str) -> Result<String, String> {
    // A smart host or internal target server may be named by an IPv6 address without brackets.
    if let Ok(address) = text.trim().parse::<Ipv6Addr>() {
        return Ok(address.to_string());
    }
    if text.contains('@') {
        return Err("cannot pause a single address, only a whole domain; to hold mail for one address, use `postroad queue hold --recipient`".into());
    }
    destination(text).map_err(|_| {
        "expected a provider name such as gmail, or a domain or hostname such as example.com"
            .to_owned()
    })
}

/// Parses a duration into milliseconds. Rejects 0, which on the wire means an indefinite pause.
fn parse_duration_ms(text: &str) -> Result<u64, String> {
    let span = text.trim().parse::<Span>();
    let duration = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    match duration.map(|duration| u64::try_from(duration.as_millis())) {
        Ok(Ok(ms)) if ms > 0 => Ok(ms),
        _ => Err("expected a duration greater than zero, such as 30m, 1h or 2d".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provider_names_are_normalized() {
        for (text, name) in [
            ("GMail", "gmail"),
            ("Microsoft-365", "microsoft-365"),
            ("Bücher.example.", "xn--bcher-kva.example"),
            ("192.0.2.1", "192.0.2.1"),
            ("2001:DB8::1", "2001:db8::1"),
        ] {
            assert_eq!(provider(text).unwrap(), name);
        }
        assert!(provider("bob@gmail.com").unwrap_err().contains("hold"));
    }

    #[test]
    fn empty_provider_or_tenant_is_rejected() {
        assert!(provider("").is_err() && provider(" ").is_err());
        assert!(tenant("").is_err() && tenant(" ").is_err());
    }

    #[test]
    fn a_duration_has_a_unit_and_is_above_zero() {
        assert_eq!(parse_duration_ms("1h30m"), Ok(5_400_000));
        assert_eq!(parse_duration_ms("2d"), Ok(172_800_000));
        for wrong in ["", "7", "0s", "1us", "-1h", "1h ago", "1 month"] {
            assert!(parse_duration_ms(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn why_argument_parses_as_id_domain_or_address() {
        for text in ["Example.COM.", "@example.com"] {
            let domain = WhyCommandTarget::Destination("example.com".into());
            assert_eq!(text.parse::<WhyCommandTarget>(), Ok(domain), "{text}");
        }
        for (text, address) in [
            ("Bob <Bob@example.com.>", "Bob@example.com"),
            ("<\"a@b\"@Example.com>", "\"a@b\"@example.com"),
        ] {
            let expected = WhyCommandTarget::Address {
                address: address.into(),
                destination: "example.com".into(),
            };
            assert_eq!(text.parse::<WhyCommandTarget>(), Ok(expected), "{text}");
        }
        let id = "01ARZ3NDEKTSV4RRFFQ69G5FAV.2";
        let item = WhyCommandTarget::Message(id.parse().unwrap());
        assert_eq!(id.parse::<WhyCommandTarget>(), Ok(item));
        for wrong in ["", "bob@", "a b"] {
            assert!(wrong.parse::<WhyCommandTarget>().is_err(), "{wrong}");
        }
    }
}
