//! DNS lookups for DANE (RFC 7672 section 2). Relies on a validating resolver; DNSSEC is not
//! validated here.

use std::net::IpAddr;
use std::pin::pin;

use crate::lookup::IPV6_EXTRA_WAIT;
use crate::records::{DnssecMode, QueryType, RecordValue};
use crate::{
    AddressAnswer, Answer, DnssecAnswer, MxAnswer, Resolver, ResolverBackend, Tlsa,
    current_network, interleave_ip_families, name,
};

/// The result of looking up a host's TLSA records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostTlsaAnswer {
    /// There are TLSA records, and they are validated.
    Secure {
        /// The TLSA base domain, used for SNI and as the primary name to match in the certificate.
        base: String,
        /// The records. Never empty, but possibly all unusable.
        records: Vec<Tlsa>,
    },
    /// DNSSEC proves that there are no TLSA records.
    Absent,
    /// The addresses of the host or its TLSA records are not signed: DANE does not apply.
    Insecure,
    /// The lookup or validation failed, so no mail may go to this host (RFC 7672 section 2.1.2).
    TempFail(String),
}

impl Resolver {
    /// Like [`Resolver::mx`], with the DNSSEC status.
    pub async fn validated_mx(&self, domain: &str) -> DnssecAnswer<MxAnswer> {
        let found = self.records(domain, QueryType::Mx, DnssecMode::Asked).await;
        if found.answer == Answer::NoDomain {
            // On NXDOMAIN, also look up the domain's addresses: some name servers return NXDOMAIN
            // for every record type except A and AAAA.
            match self.validated_dns_addresses(domain).await.answer {
                AddressAnswer::Found(_) => return found.map(|_| MxAnswer::NoMx),
                AddressAnswer::TempFail(reason) => {
                    return DnssecAnswer::insecure(MxAnswer::TempFail(reason));
                }
                AddressAnswer::NoAddress | AddressAnswer::NoDomain => {}
            }
        }
        found.map(|answer| match answer {
            Answer::Found(records) => {
                MxAnswer::from_records(records.into_iter().filter_map(|data| match data {
                    RecordValue::Mx(mx) => Some((mx.preference, mx.host)),
                    _ => None,
                }))
            }
            Answer::NoRecords => MxAnswer::NoMx,
            Answer::NoDomain => MxAnswer::NoDomain,
            Answer::TempFail(reason) => MxAnswer::TempFail(reason),
        })
    }

    /// Like [`Resolver::addresses`], with the DNSSEC status. Entries from the hosts file are never
    /// secure.
    pub async fn validated_addresses(&self, host: &str) -> DnssecAnswer<AddressAnswer> {
        if let ResolverBackend::Network(network) = &self.source {
            let settings = current_network(network).system_settings().settings();
            if name::is_localhost(host) || settings.hosts.addresses(host).is_some() {
                return DnssecAnswer::insecure(self.addresses(host).await);
            }
        }
        self.validated_dns_addresses(host).await
    }

    async fn validated_dns_addresses(&self, host: &str) -> DnssecAnswer<AddressAnswer> {
        let mut v4 = pin!(self.records(host, QueryType::A, DnssecMode::Asked));
        let mut v6 = pin!(self.records(host, QueryType::Aaaa, DnssecMode::Asked));
        let (v4, v6) = tokio::select! {
            v4 = &mut v4 => {
                let v6 = match v4.answer {
                    Answer::Found(_) => tokio::time::timeout(IPV6_EXTRA_WAIT, v6).await.ok(),
                    _ => Some(v6.await),
                };
                (v4, v6.unwrap_or(DnssecAnswer::insecure(Answer::NoRecords)))
            }
            v6 = &mut v6 => (v4.await, v6),
        };
        merge_ipv4_and_ipv6(v4, v6)
    }

    /// Looks up the TLSA records at a name such as `_25._tcp.mx.example`, with their DNSSEC status.
    pub async fn tlsa(&self, name: &str) -> DnssecAnswer<Answer<Tlsa>> {
        let found = self.records(name, QueryType::Tlsa, DnssecMode::Asked).await;
        found.map(|answer| {
            answer.filter_map(|data| match data {
                RecordValue::Tlsa(record) => Some(record),
                _ => None,
            })
        })
    }

    /// Looks up the TLSA records for a TCP port of `host`, which may be an alias.
    pub async fn host_tlsa(&self, host: &str, port: u16) -> HostTlsaAnswer {
        let bases = match self.tlsa_base_domains(host).await {
            Answer::Found(bases) => bases,
            Answer::NoRecords | Answer::NoDomain => return HostTlsaAnswer::Insecure,
            Answer::TempFail(reason) => return HostTlsaAnswer::TempFail(reason),
        };
        let mut none = HostTlsaAnswer::Insecure;
        // RFC 7672 section 2.2.3: use the first base domain that has DNSSEC-validated TLSA records.
        // A CNAME at the TLSA name does not change the base domain.
        for base in bases {
            let found = self.tlsa(&format!("_{port}._tcp.{base}")).await;
            none = match (found.answer, found.secure) {
                (Answer::TempFail(reason), _) => return HostTlsaAnswer::TempFail(reason),
                (Answer::Found(records), true) => return HostTlsaAnswer::Secure { base, records },
                (_, true) => HostTlsaAnswer::Absent,
                (_, false) => HostTlsaAnswer::Insecure,
            };
        }
        none
    }

    /// Returns the candidate TLSA base domains (RFC 7672 section 2.2.2). Unsigned zones are
    /// skipped, because their servers often fail on TLSA queries.
    async fn tlsa_base_domains(&self, host: &str) -> Answer<String> {
        let own = host.trim_end_matches('.').to_ascii_lowercase();
        let addresses = self.validated_addresses(host).await;
        if let AddressAnswer::TempFail(reason) = addresses.answer {
            return Answer::TempFail(reason);
        }
        Answer::from_records(match (addresses.expanded, addresses.secure) {
            (None, true) => vec![own],
            (None, false) => Vec::new(),
            (Some(expanded), true) => vec![expanded, own],
            // The CNAME itself may be signed even if its target is not.
            (Some(_), false) => {
                let alias = self
                    .records(host, QueryType::Cname, DnssecMode::Asked)
                    .await;
                match (alias.answer, alias.secure) {
                    (Answer::TempFail(reason), _) => return Answer::TempFail(reason),
                    (_, true) => vec![own],
                    (_, false) => Vec::new(),
                }
            }
        })
    }
}

/// Merges the A and AAAA results. One family's failure neither hides the other's addresses nor
/// makes them insecure.
fn merge_ipv4_and_ipv6(
    v4: DnssecAnswer<Answer<RecordValue>>,
    v6: DnssecAnswer<Answer<RecordValue>>,
) -> DnssecAnswer<AddressAnswer> {
    let addresses = |family: &DnssecAnswer<Answer<RecordValue>>| -> Vec<IpAddr> {
        let Answer::Found(records) = &family.answer else {
            return Vec::new();
        };
        let address = |data: &RecordValue| match data {
            RecordValue::Address(address) => Some(*address),
            _ => None,
        };
        records.iter().filter_map(address).collect()
    };
    let (of_v4, of_v6) = (addresses(&v4), addresses(&v6));
    let (secure, expanded) = match (of_v4.is_empty(), of_v6.is_empty()) {
        (false, true) => (v4.secure, v4.expanded),
        (true, false) => (v6.secure, v6.expanded),
        _ => (v4.secure && v6.secure, v4.expanded),
    };
    let answer = match (v4.answer, v6.answer) {
        (Answer::Found(_), _) | (_, Answer::Found(_)) => {
            AddressAnswer::Found(interleave_ip_families(of_v4, of_v6))
        }
        (Answer::TempFail(reason), _) | (_, Answer::TempFail(reason)) => {
            AddressAnswer::TempFail(reason)
        }
        (Answer::NoDomain, Answer::NoDomain) => AddressAnswer::NoDomain,
        _ => AddressAnswer::NoAddress,
    };
    DnssecAnswer {
        answer,
        secure,
        expanded,
    }
}
