//! Queries every authoritative server of a zone, to check that a record has propagated to all of
//! them.
//!
//! A missing or non-authoritative response implies nothing about the record and yields
//! [`TxtAnswer::TempFail`].

use std::net::{IpAddr, SocketAddr};

use hickory_resolver::proto::op::{Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use tokio::task::JoinSet;

use crate::address::DNS_PORT;
use crate::error::LookupError;
use crate::exchange::Question;
use crate::lookup::LookupMiss;
use crate::network::NetworkResolver;
use crate::records::DnssecMode;
use crate::{AddressAnswer, Error, MxAnswer, load_system_settings, name as names};

/// Maximum number of authoritative servers queried per zone. The root zone has 13, and no zone
/// needs more.
const SERVERS_PER_ZONE_MAX: usize = 13;
/// Maximum number of IP addresses tried for each authoritative name server.
const ADDRESSES_PER_SERVER_MAX: usize = 4;
/// Maximum length of a CNAME chain.
const CNAME_CHAIN_MAX: u8 = 8;

/// The result of a TXT lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxtAnswer {
    /// The records exist.
    Found {
        /// The text of each record, with its strings concatenated (RFC 6376 section 3.6.2.2).
        texts: Vec<String>,
        /// Time to live, seconds.
        ttl: u32,
    },
    /// The name has no TXT record, or does not exist.
    Missing,
    /// The lookup failed for the given reason. Implies nothing about the records.
    TempFail(String),
}

/// The result of asking whether a name is an alias.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CnameAnswer {
    /// The name has a CNAME with this target, in lower case and without a trailing dot.
    Found(String),
    /// The name has no CNAME, or does not exist.
    Missing,
    /// The lookup failed. Implies nothing about the record.
    TempFail,
}

impl CnameAnswer {
    fn found(target: &Name) -> CnameAnswer {
        CnameAnswer::Found(
            target
                .to_lowercase()
                .to_ascii()
                .trim_end_matches('.')
                .into(),
        )
    }
}

/// Queries authoritative name servers directly, without caching.
#[derive(Debug)]
pub struct AuthoritativeResolver {
    network: NetworkResolver,
    port: u16,
    is_address_allowed: fn(IpAddr) -> bool,
}

impl AuthoritativeResolver {
    /// Uses the resolvers of `/etc/resolv.conf` to find authoritative servers.
    pub fn from_system_config() -> AuthoritativeResolver {
        AuthoritativeResolver {
            network: NetworkResolver::from_system(load_system_settings(), false),
            port: DNS_PORT,
            is_address_allowed: |_| true,
        }
    }

    /// Uses these resolvers to find authoritative servers.
    ///
    /// # Errors
    /// Fails if `servers` is empty.
    pub fn with_name_servers(servers: &[SocketAddr]) -> Result<AuthoritativeResolver, Error> {
        if servers.is_empty() {
            return Err(Error::NoServer);
        }
        Ok(AuthoritativeResolver {
            network: NetworkResolver::with_name_servers(
                load_system_settings(),
                servers,
                false,
                None,
            ),
            port: DNS_PORT,
            is_address_allowed: |_| true,
        })
    }

    /// Overrides the port of authoritative servers, for tests.
    pub fn with_server_port(mut self, port: u16) -> AuthoritativeResolver {
        self.port = port;
        self
    }

    /// Restricts queries to authoritative servers to the addresses that `is_address_allowed`
    /// accepts, because a zone's owner chooses those addresses. Queries to the recursive resolvers
    /// are not restricted.
    pub fn with_address_filter(
        mut self,
        is_address_allowed: fn(IpAddr) -> bool,
    ) -> AuthoritativeResolver {
        self.is_address_allowed = is_address_allowed;
        self
    }

    /// Looks up the TXT records of `name` (A-labels, no trailing dot) through the resolvers, whose
    /// answer may be stale by up to its TTL.
    pub async fn txt_by_resolver(&self, name: &str) -> TxtAnswer {
        self.network.txt(name).await
    }

    /// Looks up the MX records of `name` through the resolvers.
    pub async fn mx_by_resolver(&self, name: &str) -> MxAnswer {
        self.network.mx(name).await
    }

    /// Looks up the CNAME of `name` through the resolvers, without following it.
    pub async fn cname_by_resolver(&self, name: &str) -> CnameAnswer {
        let Some(name) = names::parse(name) else {
            return CnameAnswer::Missing;
        };
        match self.network.records(&name, RecordType::CNAME).await {
            Ok(records) => match records.first().map(|record| &record.data) {
                Some(RData::CNAME(target)) => CnameAnswer::found(&target.0),
                _ => CnameAnswer::TempFail,
            },
            Err(LookupMiss::Records | LookupMiss::Name) => CnameAnswer::Missing,
            Err(LookupMiss::Failed(_)) => CnameAnswer::TempFail,
        }
    }

    /// Returns the CNAME that any authoritative server has for `name`, without following it. It is
    /// missing only if every server says so.
    pub async fn cname_from_any_server(&self, name: &str) -> CnameAnswer {
        let Some(name) = names::parse(name) else {
            return CnameAnswer::Missing;
        };
        let Ok(servers) = self.find_zone_name_servers(&name).await else {
            return CnameAnswer::TempFail;
        };
        let mut answer = CnameAnswer::Missing;
        for (_, response) in self
            .query_all_servers(servers, &name, RecordType::CNAME)
            .await
        {
            match response {
                ServerAnswer::Alias(target) => return CnameAnswer::found(&target),
                ServerAnswer::Answer(TxtAnswer::Missing) => {}
                ServerAnswer::Answer(_) => answer = CnameAnswer::TempFail,
            }
        }
        answer
    }

    /// Returns each authoritative server's name and its TXT answer for `name`. Never empty: if the
    /// servers cannot be determined, that failure is the only entry.
    pub async fn txt_from_each_server(&self, name: &str) -> Vec<(String, TxtAnswer)> {
        match names::parse(name) {
            Some(name) => {
                self.txt_following_cnames(&name, &mut { CNAME_CHAIN_MAX })
                    .await
            }
            None => vec![(name.to_owned(), TxtAnswer::Missing)],
        }
    }

    /// Queries each authoritative server for the TXT records of `name`, following CNAMEs. `aliases`
    /// is the number of CNAMEs that may still be followed. All branches share that budget, because
    /// each server may return a different target.
    async fn txt_following_cnames(
        &self,
        name: &Name,
        aliases: &mut u8,
    ) -> Vec<(String, TxtAnswer)> {
        let servers = match self.find_zone_name_servers(name).await {
            Ok(servers) => servers,
            Err(error) => return vec![(name.to_string(), TxtAnswer::TempFail(error.to_string()))],
        };
        let mut answers = Vec::new();
        let mut targets: Vec<Name> = Vec::new();
        for (server, response) in self.query_all_servers(servers, name, RecordType::TXT).await {
            match response {
                ServerAnswer::Answer(answer) => answers.push((server, answer)),
                ServerAnswer::Alias(target) if !targets.contains(&target) => targets.push(target),
                ServerAnswer::Alias(_) => {}
            }
        }
        for target in targets {
            if *aliases == 0 {
                let reason = format!("too many CNAMEs to follow (limit: {CNAME_CHAIN_MAX})");
                answers.push((target.to_string(), TxtAnswer::TempFail(reason)));
                continue;
            }
            *aliases -= 1;
            answers.extend(Box::pin(self.txt_following_cnames(&target, aliases)).await);
        }
        answers
    }

    /// Returns the name servers of the zone that contains `name`, from the closest enclosing name
    /// with NS records.
    async fn find_zone_name_servers(&self, name: &Name) -> Result<Vec<Name>, ZoneError> {
        let mut apex = name.clone();
        while !apex.is_root() {
            match self.network.records(&apex, RecordType::NS).await {
                Ok(records) => {
                    let own = records.iter().filter(|record| record.name == apex);
                    let servers: Vec<Name> = own
                        .filter_map(|record| match &record.data {
                            RData::NS(server) => Some(server.0.clone()),
                            _ => None,
                        })
                        .take(SERVERS_PER_ZONE_MAX)
                        .collect();
                    // A response without NS records for `apex` itself means that `apex` is a CNAME,
                    // so continue with its parent.
                    if !servers.is_empty() {
                        return Ok(servers);
                    }
                }
                Err(LookupMiss::Records | LookupMiss::Name) => {}
                Err(LookupMiss::Failed(error)) => {
                    return Err(ZoneError::Lookup(apex.to_string(), error));
                }
            }
            apex = apex.base_name();
        }
        Err(ZoneError::NoServers(name.to_string()))
    }

    /// Queries all servers concurrently.
    async fn query_all_servers(
        &self,
        servers: Vec<Name>,
        name: &Name,
        kind: RecordType,
    ) -> Vec<(String, ServerAnswer)> {
        let mut tasks = JoinSet::new();
        let mut responses: Vec<(String, ServerAnswer)> = Vec::new();
        for server in servers {
            let host = server.to_ascii().trim_end_matches('.').to_owned();
            let none = |reason: String| ServerAnswer::Answer(TxtAnswer::TempFail(reason));
            let mut addresses = match self.network.addresses(&host).await {
                AddressAnswer::Found(addresses) => addresses,
                AddressAnswer::NoAddress | AddressAnswer::NoDomain => {
                    responses.push((
                        host,
                        none("the DNS server's hostname has no IP address".into()),
                    ));
                    continue;
                }
                AddressAnswer::TempFail(reason) => {
                    responses.push((host, none(reason)));
                    continue;
                }
            };
            addresses.retain(|address| (self.is_address_allowed)(*address));
            if addresses.is_empty() {
                responses.push((
                    host,
                    none(
                        "the DNS server was not queried because Postroad is not allowed to \
                     connect to any of its IP addresses"
                            .into(),
                    ),
                ));
                continue;
            }
            let (name, port) = (name.clone(), self.port);
            let question = Question {
                query: Query::query(name.clone(), kind),
                recursive: false,
                dnssec: DnssecMode::Ignored,
            };
            tasks.spawn(async move {
                let mut reason = String::new();
                for address in addresses.into_iter().take(ADDRESSES_PER_SERVER_MAX) {
                    let server = SocketAddr::new(address, port);
                    match question.query_authoritative(server).await {
                        Ok(message) => match interpret_response(&message, &name) {
                            ServerAnswer::Answer(TxtAnswer::TempFail(text)) => reason = text,
                            responses => return (host, responses),
                        },
                        Err(error) => reason = format!("{address} {error}"),
                    }
                }
                (host, none(reason))
            });
        }
        while let Some(one) = tasks.join_next().await {
            // A panicked task is a bug; its server is omitted from the result.
            responses.extend(one.ok());
        }
        responses.sort_by(|a, b| a.0.cmp(&b.0));
        responses
    }
}

/// Why the name servers of a name's zone are unknown.
#[derive(Debug, thiserror::Error)]
enum ZoneError {
    #[error("NS lookup for {0} failed: {1}")]
    Lookup(String, LookupError),
    #[error("no authoritative DNS servers found for {0}")]
    NoServers(String),
}

/// One authoritative server's response.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ServerAnswer {
    Answer(TxtAnswer),
    /// The name is a CNAME, and the response has no records for its target.
    Alias(Name),
}

/// Interprets a response. Only authoritative responses count.
fn interpret_response(message: &Message, name: &Name) -> ServerAnswer {
    let none = |reason: String| ServerAnswer::Answer(TxtAnswer::TempFail(reason));
    match message.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => {}
        other => return none(format!("the DNS server returned {other}")),
    }
    if !message.metadata.authoritative {
        return none(
            "the DNS server is listed in the zone's NS records but is not authoritative (lame \
             delegation)"
                .into(),
        );
    }
    let mut owner = name.clone();
    for _ in 0..CNAME_CHAIN_MAX {
        let of_owner = message.answers.iter().filter(|record| record.name == owner);
        let mut texts = Vec::new();
        let mut alias = None;
        let mut ttl = u32::MAX;
        for record in of_owner {
            match &record.data {
                RData::TXT(txt) => {
                    texts.push(String::from_utf8_lossy(&txt.txt_data.concat()).into_owned());
                    ttl = ttl.min(record.ttl);
                }
                RData::CNAME(target) => alias = Some(target.0.clone()),
                _ => {}
            }
        }
        match alias {
            _ if !texts.is_empty() => return ServerAnswer::Answer(TxtAnswer::Found { texts, ttl }),
            Some(target) => owner = target,
            None if owner == *name => return ServerAnswer::Answer(TxtAnswer::Missing),
            None => return ServerAnswer::Alias(owner),
        }
    }
    none(format!("CNAME loop at {name}"))
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::{MessageType, OpCode};
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::{CNAME, TXT};

    use super::*;

    fn parse_name(text: &str) -> Name {
        Name::from_ascii(text).expect("a name")
    }

    fn response_message(code: ResponseCode, authoritative: bool, records: Vec<Record>) -> Message {
        let mut message = Message::new(1, MessageType::Response, OpCode::Query);
        message.metadata.response_code = code;
        message.metadata.authoritative = authoritative;
        message.add_answers(records);
        message
    }

    fn txt(owner: &str, ttl: u32, parts: &[&str]) -> Record {
        let parts = parts.iter().map(|part| (*part).to_owned()).collect();
        Record::from_rdata(parse_name(owner), ttl, RData::TXT(TXT::new(parts)))
    }

    fn cname_record(owner: &str, target: &str) -> Record {
        Record::from_rdata(
            parse_name(owner),
            60,
            RData::CNAME(CNAME(parse_name(target))),
        )
    }

    #[test]
    fn only_authoritative_response_proves_absence() {
        let query_name = parse_name("s.test.");
        for (code, authoritative) in [
            (ResponseCode::ServFail, true),
            (ResponseCode::Refused, true),
            (ResponseCode::NoError, false),
            (ResponseCode::NXDomain, false),
        ] {
            let interpreted = interpret_response(
                &response_message(code, authoritative, Vec::new()),
                &query_name,
            );
            assert!(
                matches!(interpreted, ServerAnswer::Answer(TxtAnswer::TempFail(_))),
                "{code}, {authoritative}: {interpreted:?}"
            );
        }
        for code in [ResponseCode::NoError, ResponseCode::NXDomain] {
            let interpreted =
                interpret_response(&response_message(code, true, Vec::new()), &query_name);
            assert_eq!(interpreted, ServerAnswer::Answer(TxtAnswer::Missing));
        }
    }

    #[test]
    fn joins_txt_strings_and_follows_cnames() {
        let query_name = parse_name("s.test.");
        let records = vec![
            cname_record("s.test.", "t.test."),
            txt("t.test.", 300, &["v=DK", "IM1"]),
            txt("t.test.", 60, &["other"]),
            txt("u.test.", 1, &["a stranger's"]),
        ];
        assert_eq!(
            interpret_response(
                &response_message(ResponseCode::NoError, true, records),
                &query_name
            ),
            ServerAnswer::Answer(TxtAnswer::Found {
                texts: vec!["v=DKIM1".into(), "other".into()],
                ttl: 60
            })
        );
        let records = vec![cname_record("s.test.", "t.example.")];
        assert_eq!(
            interpret_response(
                &response_message(ResponseCode::NoError, true, records),
                &query_name
            ),
            ServerAnswer::Alias(parse_name("t.example."))
        );
        let circle = vec![
            cname_record("s.test.", "t.test."),
            cname_record("t.test.", "s.test."),
        ];
        let interpreted = interpret_response(
            &response_message(ResponseCode::NoError, true, circle),
            &query_name,
        );
        assert!(
            matches!(interpreted, ServerAnswer::Answer(TxtAnswer::TempFail(_))),
            "{interpreted:?}"
        );
    }
}
