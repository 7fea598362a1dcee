//! The DNS over the network: what is asked of whom, in the words of this crate's answers.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use hickory_resolver::config::ResolverOpts;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{ResponseCache, TtlConfig};

use crate::lookup::{Lookup, LookupMiss};
use crate::servers::{ATTEMPTS, FailureKind, Servers, TIMEOUT};
use crate::system::{Settings, SystemSettings};
use crate::{AddressAnswer, MxAnswer, TxtAnswer, name};

/// An answer is kept at least this long, whatever its time to live: a zone with TTL 0 would else be asked for every item.
pub const POSITIVE_TTL_MIN: Duration = Duration::from_secs(5);
/// An answer is kept at most this long: a moved mail host is found within the hour.
pub const POSITIVE_TTL_MAX: Duration = Duration::from_secs(3600);
/// "No such name" is kept at least this long, so that a dead domain's mail does not ask at every item.
pub const NEGATIVE_TTL_MIN: Duration = Duration::from_secs(5);
/// "No such name" is kept at most this long: mail bounces on it, and a new domain must not wait.
pub const NEGATIVE_TTL_MAX: Duration = Duration::from_secs(300);
/// Answers in the cache: MX and both address families of about ten thousand domains.
pub const CACHE_ENTRIES_MAX: u64 = 32 * 1024;

/// Name servers that are asked about the world, and what this system knows of its surroundings.
#[derive(Debug)]
pub(crate) struct Network {
    system: Arc<SystemSettings>,
    /// They are those of the system, and change with it.
    follows_system: bool,
    cached: bool,
    current: RwLock<(Arc<Settings>, Arc<Lookup>)>,
    /// Who knows the names of these surroundings, where others are asked about the world.
    local: Option<Arc<Network>>,
}

impl Network {
    /// Asks the name servers of the system.
    pub(crate) fn from_system(system: Arc<SystemSettings>, cached: bool) -> Network {
        let settings = system.settings();
        let lookup = Arc::new(lookup_from_settings(&settings, cached));
        Network {
            system,
            follows_system: true,
            cached,
            current: RwLock::new((settings, lookup)),
            local: None,
        }
    }

    /// Asks these, and those of `local` for declared hosts that these do not know.
    pub(crate) fn with_name_servers(
        system: Arc<SystemSettings>,
        servers: &[SocketAddr],
        cached: bool,
        local: Option<Arc<Network>>,
    ) -> Network {
        let lookup = Lookup::new(Servers::new(servers, TIMEOUT, ATTEMPTS), cached.then(cache));
        let settings = system.settings();
        Network {
            system,
            follows_system: false,
            cached,
            current: RwLock::new((settings, Arc::new(lookup))),
            local,
        }
    }

    pub(crate) fn system(&self) -> Arc<SystemSettings> {
        self.system.clone()
    }

    pub(crate) fn lookup(&self) -> Arc<Lookup> {
        let settings = self.system.settings();
        {
            let now = self.current.read().unwrap_or_else(PoisonError::into_inner);
            if !self.follows_system || Arc::ptr_eq(&now.0, &settings) {
                return now.1.clone();
            }
        }
        // With a cache of its own: another network may say other things.
        let lookup = Arc::new(lookup_from_settings(&settings, self.cached));
        tracing::info!(servers = %lookup.servers, "the system's resolver settings changed");
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = (settings, lookup.clone());
        lookup
    }

    pub(crate) async fn mx(&self, domain: &str) -> MxAnswer {
        match self.records_of(domain, RecordType::MX).await {
            Ok(records) => {
                MxAnswer::from_records(records.iter().filter_map(|record| match &record.data {
                    RData::MX(mx) => Some((mx.preference, mx.exchange.to_ascii())),
                    _ => None,
                }))
            }
            Err(LookupMiss::Records) => MxAnswer::NoMx,
            // Some servers say that of every question but the one for addresses.
            Err(LookupMiss::Name) => match self.lookup().addresses(domain).await {
                Ok(_) => MxAnswer::NoMx,
                Err(LookupMiss::Failed(failure)) => {
                    MxAnswer::TempFail(format!("addresses of {domain}: {failure}"))
                }
                Err(LookupMiss::Records | LookupMiss::Name) => MxAnswer::NoDomain,
            },
            Err(LookupMiss::Failed(failure)) => {
                MxAnswer::TempFail(format!("MX of {domain}: {failure}"))
            }
        }
    }

    /// Of a name that is complete.
    pub(crate) async fn addresses(&self, host: &str) -> AddressAnswer {
        if let Some(known) = self.system.settings().hosts.addresses(host) {
            return AddressAnswer::Found(known);
        }
        match self.lookup().addresses(host).await {
            Ok(found) => AddressAnswer::Found(found),
            Err(LookupMiss::Records) => AddressAnswer::NoAddress,
            Err(LookupMiss::Name) => AddressAnswer::NoDomain,
            Err(LookupMiss::Failed(failure)) => {
                AddressAnswer::TempFail(format!("addresses of {host}: {failure}"))
            }
        }
    }

    /// The addresses of a host that somebody declared, found as the system finds hosts: in the hosts file, by the search list, as it
    /// stands. The text says where it was looked for.
    pub(crate) async fn resolve_configured_host(&self, host: &str) -> Result<Vec<IpAddr>, String> {
        let settings = self.system.settings();
        if let Some(known) = settings.hosts.addresses(host) {
            return Ok(known);
        }
        let (mut unknown, mut failed) = (Vec::new(), Vec::new());
        for candidate in settings.conf.candidates(host) {
            // Domains to search come from the system, and its name servers know them.
            let networks = match (&self.local, candidate.searched) {
                (Some(local), true) => vec![&**local],
                (Some(local), false) => vec![self, &**local],
                (None, _) => vec![self],
            };
            let mut silent = false;
            for network in networks {
                let lookup = network.lookup();
                match lookup.addresses(&candidate.name).await {
                    Ok(found) => return Ok(found),
                    Err(LookupMiss::Failed(failure)) => {
                        silent = failure.kind == FailureKind::Silent;
                        failed.push(format!("{}: {failure}", candidate.name));
                    }
                    Err(LookupMiss::Records | LookupMiss::Name) => {
                        silent = false;
                        unknown.push(format!("{} ({})", candidate.name, lookup.servers));
                    }
                }
            }
            // A server that is away is so for the next name too, and would have known this one.
            if silent {
                break;
            }
        }
        let declared = format!("no address of the declared server {host}");
        Err(match failed.is_empty() {
            true => format!(
                "{declared}: nobody knows {}; correct its name, or add it to the DNS",
                unknown.join(", ")
            ),
            false => format!("{declared}: {}", failed.join(", ")),
        })
    }

    pub(crate) async fn txt(&self, name: &str) -> TxtAnswer {
        let records = match self.records_of(name, RecordType::TXT).await {
            Ok(records) => records,
            Err(LookupMiss::Records | LookupMiss::Name) => return TxtAnswer::Missing,
            Err(LookupMiss::Failed(failure)) => {
                return TxtAnswer::TempFail(format!("TXT of {name}: {failure}"));
            }
        };
        let (mut texts, mut ttl) = (Vec::new(), u32::MAX);
        for record in records {
            if let RData::TXT(txt) = &record.data {
                texts.push(String::from_utf8_lossy(&txt.txt_data.concat()).into_owned());
                ttl = ttl.min(record.ttl);
            }
        }
        TxtAnswer::Found { texts, ttl }
    }

    /// Of a name that is complete: example.com.cluster.local is another domain than example.com.
    async fn records_of(&self, text: &str, kind: RecordType) -> Result<Vec<Record>, LookupMiss> {
        let name = name::parse(text).ok_or(LookupMiss::Name)?;
        self.records(&name, kind).await
    }

    /// Of a name that is complete.
    pub(crate) async fn records(
        &self,
        name: &Name,
        kind: RecordType,
    ) -> Result<Vec<Record>, LookupMiss> {
        self.lookup().records(name, kind).await
    }
}

fn lookup_from_settings(settings: &Settings, cached: bool) -> Lookup {
    let conf = &settings.conf;
    let servers = Servers::new(&conf.servers, conf.timeout, conf.attempts);
    Lookup::new(servers, cached.then(cache))
}

fn cache() -> ResponseCache {
    let mut options = ResolverOpts::default();
    options.positive_min_ttl = Some(POSITIVE_TTL_MIN);
    options.positive_max_ttl = Some(POSITIVE_TTL_MAX);
    options.negative_min_ttl = Some(NEGATIVE_TTL_MIN);
    options.negative_max_ttl = Some(NEGATIVE_TTL_MAX);
    ResponseCache::new(CACHE_ENTRIES_MAX, TtlConfig::from_opts(&options))
}
