//! Raw lookups of a single record type, used by SPF, DKIM, DMARC and MTA-STS.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{MxHost, Resolver, ResolverBackend, current_network};

/// The result of looking up one record type, after following CNAMEs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer<T> {
    /// The records; never empty.
    Found(Vec<T>),
    /// The name exists without records of this type.
    NoRecords,
    /// The name does not exist or is invalid.
    NoDomain,
    /// The lookup failed for the given reason. Implies nothing about the name.
    TempFail(String),
}

impl<T> Answer<T> {
    /// Converts the records, dropping those for which `convert` returns `None`.
    pub(crate) fn filter_map<U>(self, convert: impl FnMut(T) -> Option<U>) -> Answer<U> {
        match self {
            Answer::Found(records) => Answer::from_records(records.into_iter().filter_map(convert)),
            Answer::NoRecords => Answer::NoRecords,
            Answer::NoDomain => Answer::NoDomain,
            Answer::TempFail(reason) => Answer::TempFail(reason),
        }
    }

    /// Builds an answer from the possibly empty records of an existing name.
    pub(crate) fn from_records(records: impl IntoIterator<Item = T>) -> Answer<T> {
        let records: Vec<T> = records.into_iter().collect();
        if records.is_empty() {
            Answer::NoRecords
        } else {
            Answer::Found(records)
        }
    }
}

/// An answer with its DNSSEC status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnssecAnswer<T> {
    /// The lookup result.
    pub answer: T,
    /// Whether the resolver validated the answer and every CNAME leading to it (the AD bit,
    /// RFC 4035 section 3.2.3). Negative answers can be secure; failures cannot. Only as
    /// trustworthy as the path to the resolver.
    pub secure: bool,
    /// The final CNAME target if the name is an alias, in lower case and without a trailing dot.
    pub expanded: Option<String>,
}

impl<T> DnssecAnswer<T> {
    pub(crate) fn insecure(answer: T) -> DnssecAnswer<T> {
        DnssecAnswer {
            answer,
            secure: false,
            expanded: None,
        }
    }

    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> DnssecAnswer<U> {
        DnssecAnswer {
            answer: convert(self.answer),
            secure: self.secure,
            expanded: self.expanded,
        }
    }
}

/// A TLSA record (RFC 6698 section 2.1). Its parameters are not validated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tlsa {
    /// Certificate usage: 2 for a trust anchor, 3 for the server's own certificate.
    pub usage: u8,
    /// The part of the certificate that is matched: 0 for the whole certificate, 1 for its public
    /// key.
    pub selector: u8,
    /// Matching type: 0 for an exact match, 1 for SHA-256, 2 for SHA-512.
    pub matching: u8,
    /// The certificate association data.
    pub data: Vec<u8>,
}

/// The supported record types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum QueryType {
    Txt,
    A,
    Aaaa,
    Ptr,
    Mx,
    Cname,
    Tlsa,
}

/// The data of one record of any supported type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordValue {
    Text(Vec<u8>),
    Address(IpAddr),
    Name(String),
    Mx(MxHost),
    Tlsa(Tlsa),
}

/// Whether to request the DNSSEC validation status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DnssecMode {
    Ignored,
    Asked,
}

/// Formats an address as reversed DNS labels, without a zone: `1.2.0.192` for IPv4, or 32 nibbles
/// for IPv6 (RFC 5782 section 2).
pub fn reversed_ip_labels(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}")
        }
        IpAddr::V6(address) => {
            let nibbles = format!("{:032x}", address.to_bits());
            let dotted = nibbles.chars().rev().flat_map(|nibble| ['.', nibble]);
            dotted.skip(1).collect()
        }
    }
}

/// Returns the reverse DNS name of an address.
pub(crate) fn reverse_dns_name(address: IpAddr) -> String {
    let address = address.to_canonical();
    let zone = if address.is_ipv4() { "in-addr" } else { "ip6" };
    format!("{}.{zone}.arpa", reversed_ip_labels(address))
}

impl Resolver {
    /// Looks up the TXT records of a fully qualified name, concatenating the strings of each.
    pub async fn txt(&self, name: &str) -> Answer<Vec<u8>> {
        let answer = self.records_without_dnssec(name, QueryType::Txt).await;
        answer.filter_map(|data| match data {
            RecordValue::Text(text) => Some(text),
            _ => None,
        })
    }

    /// Looks up the A records of a fully qualified name, ignoring the hosts file.
    pub async fn ipv4(&self, name: &str) -> Answer<Ipv4Addr> {
        let answer = self.records_without_dnssec(name, QueryType::A).await;
        answer.filter_map(|data| match data {
            RecordValue::Address(IpAddr::V4(address)) => Some(address),
            _ => None,
        })
    }

    /// Looks up the AAAA records of a fully qualified name, ignoring the hosts file.
    pub async fn ipv6(&self, name: &str) -> Answer<Ipv6Addr> {
        let answer = self.records_without_dnssec(name, QueryType::Aaaa).await;
        answer.filter_map(|data| match data {
            RecordValue::Address(IpAddr::V6(address)) => Some(address),
            _ => None,
        })
    }

    /// Looks up the PTR names of an address, in lower case and without a trailing dot.
    pub async fn ptr(&self, address: IpAddr) -> Answer<String> {
        let answer = self
            .records_without_dnssec(&reverse_dns_name(address), QueryType::Ptr)
            .await;
        answer.filter_map(|data| match data {
            RecordValue::Name(name) => Some(name),
            _ => None,
        })
    }

    /// Looks up all MX records of a fully qualified name, unordered. A null MX has an empty host.
    pub async fn mx_records(&self, name: &str) -> Answer<MxHost> {
        let answer = self.records_without_dnssec(name, QueryType::Mx).await;
        answer.filter_map(|data| match data {
            RecordValue::Mx(host) => Some(host),
            _ => None,
        })
    }

    async fn records_without_dnssec(&self, name: &str, kind: QueryType) -> Answer<RecordValue> {
        self.records(name, kind, DnssecMode::Ignored).await.answer
    }

    pub(crate) async fn records(
        &self,
        name: &str,
        kind: QueryType,
        dnssec: DnssecMode,
    ) -> DnssecAnswer<Answer<RecordValue>> {
        match &self.source {
            ResolverBackend::Network(network) => {
                let lookup = current_network(network).current_client();
                lookup.cached_records(name, kind, dnssec).await
            }
            ResolverBackend::Scripted(script) => script.records(name, kind),
        }
    }
}
