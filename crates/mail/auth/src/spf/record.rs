//! Parses SPF records (RFC 7208 section 12). Any syntax error invalidates the whole record (section
//! 4.6).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::macros::{self, DomainSpec};
use crate::{Outcome, text};

/// A parsed SPF record.
#[derive(Debug, Default)]
pub(super) struct Record<'a> {
    pub(super) directives: Vec<Directive<'a>>,
    pub(super) redirect: Option<DomainSpec<'a>>,
}

/// A mechanism, and the result if it matches.
#[derive(Debug)]
pub(super) struct Directive<'a> {
    pub(super) term: &'a str,
    pub(super) outcome: Outcome,
    pub(super) mechanism: Mechanism<'a>,
}

/// An SPF mechanism. An omitted domain means the record's own.
#[derive(Debug)]
pub(super) enum Mechanism<'a> {
    All,
    Include(DomainSpec<'a>),
    A(Option<DomainSpec<'a>>, CidrPrefixLengths),
    Mx(Option<DomainSpec<'a>>, CidrPrefixLengths),
    Ptr(Option<DomainSpec<'a>>),
    Ip(IpAddr, CidrPrefixLengths),
    Exists(DomainSpec<'a>),
}

/// CIDR prefix lengths for IPv4 and IPv6.
#[derive(Clone, Copy, Debug)]
pub(super) struct CidrPrefixLengths {
    v4: u32,
    v6: u32,
}

impl CidrPrefixLengths {
    pub(super) fn same_network(self, one: IpAddr, other: IpAddr) -> bool {
        match (one, other) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                (a.to_bits() ^ b.to_bits()).leading_zeros() >= self.v4
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                (a.to_bits() ^ b.to_bits()).leading_zeros() >= self.v6
            }
            _ => false,
        }
    }
}

impl<'a> Record<'a> {
    /// Parses a record that starts with the version. The error is the first invalid term.
    pub(super) fn parse(text: &'a str) -> Result<Record<'a>, &'a str> {
        let mut record = Record::default();
        let mut explanation = None;
        for term in text.split(' ').skip(1).filter(|term| !term.is_empty()) {
            if !term.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(term);
            }
            let Some((name, value)) = term
                .split_once('=')
                .filter(|(name, _)| is_modifier_name(name))
            else {
                record.directives.push(parse_directive(term).ok_or(term)?);
                continue;
            };
            let known = match name.to_ascii_lowercase().as_str() {
                "redirect" => &mut record.redirect,
                "exp" => &mut explanation,
                _ if macros::is_macro_string(value) => continue,
                _ => return Err(term),
            };
            // RFC 7208 section 6: `redirect` and `exp` may each appear only once.
            if known
                .replace(DomainSpec::parse(value).ok_or(term)?)
                .is_some()
            {
                return Err(term);
            }
        }
        Ok(record)
    }
}

/// Returns whether `name` is a valid modifier name.
fn is_modifier_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.chars().all(allowed)
}

/// Parses an ASCII term as a directive.
fn parse_directive(term: &str) -> Option<Directive<'_>> {
    let (outcome, rest) = match term.split_at_checked(1)? {
        ("+", rest) => (Outcome::Pass, rest),
        ("-", rest) => (Outcome::Fail, rest),
        ("~", rest) => (Outcome::SoftFail, rest),
        ("?", rest) => (Outcome::Neutral, rest),
        _ => (Outcome::Pass, term),
    };
    let (name, rest) = rest.split_at(rest.find([':', '/']).unwrap_or(rest.len()));
    let mechanism = match name.to_ascii_lowercase().as_str() {
        "all" if rest.is_empty() => Mechanism::All,
        "include" => Mechanism::Include(parse_optional_domain_spec(rest)??),
        "exists" => Mechanism::Exists(parse_optional_domain_spec(rest)??),
        "ptr" => Mechanism::Ptr(parse_optional_domain_spec(rest)?),
        name @ ("a" | "mx") => {
            let (rest, v6) = split_cidr_prefix(rest, "//", Ipv6Addr::BITS)?;
            let (rest, v4) = split_cidr_prefix(rest, "/", Ipv4Addr::BITS)?;
            match name {
                "a" => Mechanism::A(
                    parse_optional_domain_spec(rest)?,
                    CidrPrefixLengths { v4, v6 },
                ),
                _ => Mechanism::Mx(
                    parse_optional_domain_spec(rest)?,
                    CidrPrefixLengths { v4, v6 },
                ),
            }
        }
        "ip4" => {
            let (address, v4) = split_cidr_prefix(rest.strip_prefix(':')?, "/", Ipv4Addr::BITS)?;
            Mechanism::Ip(
                IpAddr::V4(address.parse().ok()?),
                CidrPrefixLengths { v4, v6: 0 },
            )
        }
        "ip6" => {
            let (address, v6) = split_cidr_prefix(rest.strip_prefix(':')?, "/", Ipv6Addr::BITS)?;
            Mechanism::Ip(
                IpAddr::V6(address.parse().ok()?),
                CidrPrefixLengths { v4: 0, v6 },
            )
        }
        _ => return None,
    };
    Some(Directive {
        term,
        outcome,
        mechanism,
    })
}

/// Parses an optional `:domain` suffix. The outer `None` is a syntax error.
fn parse_optional_domain_spec(text: &str) -> Option<Option<DomainSpec<'_>>> {
    match text {
        "" => Some(None),
        _ => DomainSpec::parse(text.strip_prefix(':')?).map(Some),
    }
}

/// Splits a CIDR prefix length off the end of `text`. The default is `bits`.
fn split_cidr_prefix<'a>(text: &'a str, sign: &str, bits: u32) -> Option<(&'a str, u32)> {
    let written = text.rsplit_once(sign);
    let written =
        written.and_then(|(rest, digits)| Some((rest, digits, text::parse_number(digits)?)));
    let Some((rest, digits, length)) = written else {
        return Some((text, bits));
    };
    let length = u32::try_from(length)
        .ok()
        .filter(|length| *length <= bits)?;
    (digits == "0" || !digits.starts_with('0')).then_some((rest, length))
}
