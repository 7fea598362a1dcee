//! Records of one type, as they are published: what SPF, DKIM, DMARC and MTA-STS ask for.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{MxHost, Resolver, Source, current_network};

/// What the DNS says of one type of record at one name, or at the name that it is an alias of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer<T> {
    /// The records; never empty.
    Found(Vec<T>),
    /// The name exists without records of this type.
    NoRecords,
    /// The name does not exist, or cannot be one.
    NoDomain,
    /// No answer was to be had; the text says why. Says nothing about the name.
    TempFail(String),
}

impl<T> Answer<T> {
    /// Keeps the records that `convert` makes something of.
    pub(crate) fn filter_map<U>(self, convert: impl FnMut(T) -> Option<U>) -> Answer<U> {
        match self {
            Answer::Found(records) => Answer::from_records(records.into_iter().filter_map(convert)),
            Answer::NoRecords => Answer::NoRecords,
            Answer::NoDomain => Answer::NoDomain,
            Answer::TempFail(reason) => Answer::TempFail(reason),
        }
    }

    /// These records of a name that exists.
    pub(crate) fn from_records(records: impl IntoIterator<Item = T>) -> Answer<T> {
        let records: Vec<T> = records.into_iter().collect();
        match records.is_empty() {
            true => Answer::NoRecords,
            false => Answer::Found(records),
        }
    }
}

/// An answer, and what a validating resolver says of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Validated<T> {
    /// What the DNS says.
    pub answer: T,
    /// The resolver validated it, and each alias on the way (the AD bit, RFC 4035 section 3.2.3). That there are no records can be
    /// secure too; a failure never is. It is worth as much as the path to the resolver.
    pub secure: bool,
    /// Where the aliases end, if the name is one: lower case, without final dot.
    pub expanded: Option<String>,
}

impl<T> Validated<T> {
    pub(crate) fn insecure(answer: T) -> Validated<T> {
        Validated {
            answer,
            secure: false,
            expanded: None,
        }
    }

    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Validated<U> {
        Validated {
            answer: convert(self.answer),
            secure: self.secure,
            expanded: self.expanded,
        }
    }
}

/// A TLSA record (RFC 6698 section 2.1), whether or not its numbers mean anything.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tlsa {
    /// What the data stands for: 2 a trust anchor, 3 the server's own certificate.
    pub usage: u8,
    /// 0: the whole certificate; 1: its public key.
    pub selector: u8,
    /// 0: as it is; 1: its SHA-256; 2: its SHA-512.
    pub matching: u8,
    /// What the certificate is compared with.
    pub data: Vec<u8>,
}

/// The types that are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Type {
    Txt,
    A,
    Aaaa,
    Ptr,
    Mx,
    Cname,
    Tlsa,
}

/// One record of any of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordValue {
    Text(Vec<u8>),
    Address(IpAddr),
    Name(String),
    Mx(MxHost),
    Tlsa(Tlsa),
}

/// Whether the resolver is asked to say what it validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Dnssec {
    Ignored,
    Asked,
}

/// The labels of an address in the order of the reverse tree, without a zone: `1.2.0.192`, or 32 nibbles (RFC 5782 section 2).
pub fn reversed(address: IpAddr) -> String {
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

/// Where the PTR records of an address are.
pub(crate) fn reverse_name(address: IpAddr) -> String {
    let address = address.to_canonical();
    let zone = if address.is_ipv4() { "in-addr" } else { "ip6" };
    format!("{}.{zone}.arpa", reversed(address))
}

impl Resolver {
    /// The TXT records of a complete name, the strings of each one joined.
    pub async fn txt(&self, name: &str) -> Answer<Vec<u8>> {
        let answer = self.plain(name, Type::Txt).await;
        answer.filter_map(|data| match data {
            RecordValue::Text(text) => Some(text),
            _ => None,
        })
    }

    /// The A records of a complete name; the hosts file has no say.
    pub async fn ipv4(&self, name: &str) -> Answer<Ipv4Addr> {
        let answer = self.plain(name, Type::A).await;
        answer.filter_map(|data| match data {
            RecordValue::Address(IpAddr::V4(address)) => Some(address),
            _ => None,
        })
    }

    /// The AAAA records of a complete name; the hosts file has no say.
    pub async fn ipv6(&self, name: &str) -> Answer<Ipv6Addr> {
        let answer = self.plain(name, Type::Aaaa).await;
        answer.filter_map(|data| match data {
            RecordValue::Address(IpAddr::V6(address)) => Some(address),
            _ => None,
        })
    }

    /// The names that the reverse tree has for an address: lower case, without final dot.
    pub async fn ptr(&self, address: IpAddr) -> Answer<String> {
        let answer = self.plain(&reverse_name(address), Type::Ptr).await;
        answer.filter_map(|data| match data {
            RecordValue::Name(name) => Some(name),
            _ => None,
        })
    }

    /// The MX records of a complete name, all of them and in any order. The host of a null MX is empty.
    pub async fn mx_records(&self, name: &str) -> Answer<MxHost> {
        let answer = self.plain(name, Type::Mx).await;
        answer.filter_map(|data| match data {
            RecordValue::Mx(host) => Some(host),
            _ => None,
        })
    }

    async fn plain(&self, name: &str, kind: Type) -> Answer<RecordValue> {
        self.records(name, kind, Dnssec::Ignored).await.answer
    }

    pub(crate) async fn records(
        &self,
        name: &str,
        kind: Type,
        dnssec: Dnssec,
    ) -> Validated<Answer<RecordValue>> {
        match &self.source {
            Source::Network(network) => {
                let lookup = current_network(network).lookup();
                lookup.published(name, kind, dnssec).await
            }
            Source::Scripted(script) => script.records(name, kind),
        }
    }
}
