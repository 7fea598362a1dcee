//! Cached lookups of fully qualified names, with CNAME following and dual-stack addresses.
//!
//! Responses are cached in hickory's `ResponseCache`. CNAMEs are followed here, because hickory's
//! `Resolver` reports a CNAME loop as "no records", which would bounce mail instead of deferring
//! it.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_resolver::ResponseCache;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{DnsResponse, Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use parking_lot::Mutex;

use crate::error::LookupError;
use crate::records::DnssecMode;
use crate::servers::NameServerList;
use crate::{interleave_ip_families, name, record_cache};

/// Maximum length of a CNAME chain.
pub(crate) const CNAME_CHAIN_MAX: usize = 8;
/// How long to wait for AAAA records once the A records have arrived. Some zones never answer AAAA
/// queries.
pub(crate) const IPV6_EXTRA_WAIT: Duration = Duration::from_millis(300);
/// How long to skip AAAA queries for a name after one failed or was slow.
const AAAA_QUERY_BACKOFF: Duration = Duration::from_secs(300);
/// Maximum number of names for which AAAA queries are skipped after a failure. Lookups of further
/// names wait for the AAAA response every time.
const IPV6_BACKOFF_NAMES_MAX: usize = 10_000;

/// Why a lookup returned no records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LookupMiss {
    /// The name exists but has no records of this type.
    Records,
    /// The name does not exist.
    Name,
    /// The lookup failed.
    Failed(LookupError),
}

/// A set of name servers with their response caches.
#[derive(Debug)]
pub(crate) struct CachingDnsClient {
    pub(crate) servers: NameServerList,
    cache: Option<ResponseCache>,
    pub(crate) record_cache: record_cache::RecordCache,
    /// Names whose AAAA queries go unanswered, with the end of their backoff.
    ipv6_backoffs: Mutex<HashMap<Name, Instant>>,
}

/// What a response contains for the queried name.
pub(crate) enum ResponseContent {
    Records(Vec<Record>),
    /// The name is a CNAME, and the response has no records for its target.
    Alias(Name),
    Nothing(LookupMiss),
}

impl CachingDnsClient {
    pub(crate) fn new(servers: NameServerList, cache: Option<ResponseCache>) -> CachingDnsClient {
        CachingDnsClient {
            servers,
            cache,
            record_cache: record_cache::RecordCache::default(),
            ipv6_backoffs: Mutex::default(),
        }
    }

    /// Returns the records of `name`, following CNAMEs. The list is never empty.
    pub(crate) async fn records(
        &self,
        name: &Name,
        kind: RecordType,
    ) -> Result<Vec<Record>, LookupMiss> {
        let mut query = Query::query(name.clone(), kind);
        for _ in 0..CNAME_CHAIN_MAX {
            match interpret_response(&self.query_cached(&query).await?, &query) {
                ResponseContent::Records(records) => return Ok(records),
                ResponseContent::Alias(target) => query.name = target,
                ResponseContent::Nothing(missing) => return Err(missing),
            }
        }
        let name = Some(name.to_string());
        Err(LookupMiss::Failed(LookupError::AliasLoop { name }))
    }

    async fn query_cached(&self, query: &Query) -> Result<Message, LookupMiss> {
        let known = self
            .cache
            .as_ref()
            .and_then(|cache| cache.get(query, Instant::now()));
        let answer = match known {
            Some(known) => known,
            None => {
                let answer = self.servers.query(query, DnssecMode::Ignored).await;
                let answer = answer.map_err(LookupMiss::Failed)?;
                let answer = DnsResponse::from_message(answer).map_err(NetError::from);
                let answer =
                    answer.and_then(|answer| Ok(DnsError::from_response(answer)?.into_message()));
                if let Some(cache) = &self.cache {
                    cache.insert(query.clone(), answer.clone(), Instant::now());
                }
                answer
            }
        };
        answer.map_err(|error| classify_lookup_error(&error))
    }

    /// Returns the addresses of a fully qualified name, alternating between IPv4 and IPv6. The list
    /// is never empty.
    pub(crate) async fn addresses(self: &Arc<Self>, host: &str) -> Result<Vec<IpAddr>, LookupMiss> {
        if name::is_localhost(host) {
            return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
        }
        let Some(name) = name::parse(host) else {
            return Err(LookupMiss::Name);
        };
        // Run the AAAA lookup in a separate task, so that a late response still reaches the cache.
        let v6 = (!self.is_in_ipv6_backoff(&name)).then(|| {
            let (lookup, name) = (self.clone(), name.clone());
            tokio::spawn(async move { lookup.ipv6_addresses(&name).await })
        });
        let v4 = self.addresses_of_type(&name, RecordType::A).await;
        let v6 = match v6 {
            None if v4.is_ok() => Err(LookupMiss::Records),
            None => self.ipv6_addresses(&name).await,
            Some(mut task) => {
                // Without IPv4 addresses, wait for the AAAA query's own timeout.
                let limit = if v4.is_ok() {
                    IPV6_EXTRA_WAIT
                } else {
                    Duration::MAX
                };
                match tokio::time::timeout(limit, &mut task).await {
                    Ok(Ok(found)) => found,
                    Ok(Err(_)) => Err(LookupMiss::Failed(LookupError::Aborted)),
                    Err(_) => {
                        self.start_ipv6_backoff(&name);
                        Err(LookupMiss::Records)
                    }
                }
            }
        };
        merge_ipv4_and_ipv6(v4, v6)
    }

    async fn addresses_of_type(
        &self,
        name: &Name,
        kind: RecordType,
    ) -> Result<Vec<IpAddr>, LookupMiss> {
        let records = self.records(name, kind).await?;
        let address = |record: &Record| match &record.data {
            RData::A(a) => Some(IpAddr::V4(a.0)),
            RData::AAAA(a) => Some(IpAddr::V6(a.0)),
            _ => None,
        };
        Ok(records.iter().filter_map(address).collect())
    }

    async fn ipv6_addresses(&self, name: &Name) -> Result<Vec<IpAddr>, LookupMiss> {
        let found = self.addresses_of_type(name, RecordType::AAAA).await;
        match &found {
            Err(LookupMiss::Failed(_)) => self.start_ipv6_backoff(name),
            _ => {
                self.ipv6_backoffs.lock().remove(name);
            }
        }
        found
    }

    fn is_in_ipv6_backoff(&self, name: &Name) -> bool {
        self.ipv6_backoffs
            .lock()
            .get(name)
            .is_some_and(|until| *until > Instant::now())
    }

    fn start_ipv6_backoff(&self, name: &Name) {
        let (mut backoffs, now) = (self.ipv6_backoffs.lock(), Instant::now());
        if backoffs.len() >= IPV6_BACKOFF_NAMES_MAX {
            backoffs.retain(|_, until| *until > now);
        }
        if backoffs.len() < IPV6_BACKOFF_NAMES_MAX {
            backoffs.insert(name.clone(), now + AAAA_QUERY_BACKOFF);
        }
    }
}

/// Classifies an error. Only NXDOMAIN or an empty NOERROR response proves absence; anything else is
/// a failed lookup.
fn classify_lookup_error(error: &NetError) -> LookupMiss {
    match error {
        NetError::Dns(DnsError::NoRecordsFound(none))
            if none.response_code == ResponseCode::NXDomain =>
        {
            LookupMiss::Name
        }
        NetError::Dns(DnsError::NoRecordsFound(none))
            if none.response_code == ResponseCode::NoError =>
        {
            LookupMiss::Records
        }
        other => LookupMiss::Failed(LookupError::Uncacheable(other.to_string())),
    }
}

pub(crate) fn interpret_response(answer: &Message, query: &Query) -> ResponseContent {
    let mut owner = query.name();
    for _ in 0..CNAME_CHAIN_MAX {
        let own = answer.answers.iter().filter(|record| record.name == *owner);
        let wanted = own
            .clone()
            .filter(|record| record.record_type() == query.query_type());
        let wanted: Vec<Record> = wanted.cloned().collect();
        if !wanted.is_empty() {
            return ResponseContent::Records(wanted);
        }
        let target = own.clone().find_map(|record| match &record.data {
            RData::CNAME(target) => Some(&target.0),
            _ => None,
        });
        match target {
            Some(target) => owner = target,
            None => break,
        }
    }
    match answer.metadata.response_code {
        ResponseCode::NXDomain => ResponseContent::Nothing(LookupMiss::Name),
        _ if owner == query.name() => ResponseContent::Nothing(LookupMiss::Records),
        _ => ResponseContent::Alias(owner.clone()),
    }
}

/// Merges the A and AAAA results. One family's failure does not hide the other's addresses. Without
/// addresses, a failure takes precedence over absence.
fn merge_ipv4_and_ipv6(
    v4: Result<Vec<IpAddr>, LookupMiss>,
    v6: Result<Vec<IpAddr>, LookupMiss>,
) -> Result<Vec<IpAddr>, LookupMiss> {
    match (v4, v6) {
        (Ok(v4), v6) => Ok(interleave_ip_families(v4, v6.unwrap_or_default())),
        (Err(_), Ok(v6)) => Ok(v6),
        (Err(LookupMiss::Failed(failure)), _) | (_, Err(LookupMiss::Failed(failure))) => {
            Err(LookupMiss::Failed(failure))
        }
        (Err(LookupMiss::Name), Err(LookupMiss::Name)) => Err(LookupMiss::Name),
        _ => Err(LookupMiss::Records),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_prefers_addresses_then_failure_then_absence() {
        let ip: IpAddr = "192.0.2.1".parse().expect("an address");
        let broken = || Err(LookupMiss::Failed(LookupError::Aborted));
        assert_eq!(merge_ipv4_and_ipv6(Ok(vec![ip]), broken()), Ok(vec![ip]));
        assert_eq!(merge_ipv4_and_ipv6(broken(), Ok(vec![ip])), Ok(vec![ip]));
        assert_eq!(
            merge_ipv4_and_ipv6(Err(LookupMiss::Records), broken()),
            broken()
        );
        assert_eq!(
            merge_ipv4_and_ipv6(broken(), Err(LookupMiss::Name)),
            broken()
        );
        assert_eq!(
            merge_ipv4_and_ipv6(Err(LookupMiss::Name), Err(LookupMiss::Name)),
            Err(LookupMiss::Name)
        );
        assert_eq!(
            merge_ipv4_and_ipv6(Err(LookupMiss::Records), Err(LookupMiss::Name)),
            Err(LookupMiss::Records)
        );
    }
}
