//! The project's DNS resolver: MX, address and other lookups, a cache with bounded TTLs, and a
//! scripted test double.
//!
//! Routing decisions are made in `delivery::route`, not here. A failed lookup (SERVFAIL, REFUSED,
//! timeout, validation failure) is always [`MxAnswer::TempFail`] or [`AddressAnswer::TempFail`],
//! never "no such domain", because the former defers mail and the latter bounces it.
//!
//! Lookups of a single record type return an [`Answer`], with the same distinction. For DANE,
//! [`Validated`] reports whether the name servers, which must validate DNSSEC themselves, found the
//! answer secure.
//!
//! [`AuthoritativeResolver`] queries a zone's authoritative servers directly, to check that a
//! record is published everywhere.
//!
//! hickory provides the UDP and TCP clients, the routing cache and the parsers for `resolv.conf`
//! and the hosts file. Each module that does more itself says what hickory lacks.
//!
//! The main types are [`Resolver`], [`MxAnswer`] and, in tests, [`Scripted`].

mod address;
mod answer;
mod authority;
mod dane;
mod error;
mod exchange;
mod lookup;
mod name;
mod network;
mod record_cache;
mod records;
mod resolv_conf;
mod scripted;
mod servers;
mod socket;
mod system;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use parking_lot::RwLock;

pub use address::parse_server;
pub use answer::{AddressAnswer, MxAnswer, MxHost, interleave, order_by_preference};
pub use authority::{AuthoritativeResolver, TxtAnswer};
pub use dane::HostTlsa;
pub use error::{Error, ParseServerError, ResolveHostError};
pub use network::{
    CACHE_ENTRIES_MAX, NEGATIVE_TTL_MAX, NEGATIVE_TTL_MIN, POSITIVE_TTL_MAX, POSITIVE_TTL_MIN,
};
pub use records::{Answer, Tlsa, Validated, reversed};
pub use scripted::Scripted;

/// A caching DNS resolver. Cheap to clone; all clones share one cache.
#[derive(Clone, Debug)]
pub struct Resolver {
    source: Source,
}

#[derive(Clone, Debug)]
enum Source {
    Network(Arc<RwLock<Arc<network::Network>>>),
    Scripted(Arc<Scripted>),
}

impl Source {
    fn from_network(network: network::Network) -> Source {
        Source::Network(Arc::new(RwLock::new(Arc::new(network))))
    }
}

fn current_network(network: &RwLock<Arc<network::Network>>) -> Arc<network::Network> {
    let network = network.read();
    network.clone()
}

/// Loads this machine's resolver settings.
fn system_settings() -> Arc<system::SystemSettings> {
    let (resolv_conf, hosts) = (Path::new("/etc/resolv.conf"), Path::new("/etc/hosts"));
    Arc::new(system::SystemSettings::new(resolv_conf, hosts))
}

impl Resolver {
    /// Creates a resolver that uses the name servers of `/etc/resolv.conf` and follows changes to
    /// that file.
    pub fn system() -> Resolver {
        let network = network::Network::from_system(system_settings(), true);
        Resolver {
            source: Source::from_network(network),
        }
    }

    /// Creates a resolver that reads the given files instead of those in `/etc`, for tests.
    pub fn with_files(resolv_conf: &Path, hosts: &Path) -> Resolver {
        let system = Arc::new(system::SystemSettings::new(resolv_conf, hosts));
        Resolver {
            source: Source::from_network(network::Network::from_system(system, true)),
        }
    }

    /// Creates a resolver that uses only these name servers, over UDP and, for long responses, TCP.
    ///
    /// # Errors
    /// Fails if `servers` is empty.
    pub fn with_name_servers(servers: &[SocketAddr]) -> Result<Resolver, Error> {
        if servers.is_empty() {
            return Err(Error::NoServer);
        }
        let network = network::Network::with_name_servers(system_settings(), servers, true, None);
        Ok(Resolver {
            source: Source::from_network(network),
        })
    }

    /// Switches this resolver and its clones to `servers`. The system's servers remain a fallback
    /// for configured hosts only. An empty list restores the system's servers. Has no effect on a
    /// scripted resolver.
    pub fn use_name_servers(&self, servers: &[SocketAddr]) {
        let Source::Network(network) = &self.source else {
            return;
        };
        let system = current_network(network).system();
        let local = network::Network::from_system(system.clone(), true);
        let new = if servers.is_empty() {
            local
        } else {
            network::Network::with_name_servers(system, servers, true, Some(Arc::new(local)))
        };
        *network.write() = Arc::new(new);
    }

    /// Creates a resolver that answers from a script, without network access. Pass an `Arc` to
    /// change the answers later.
    pub fn scripted(script: impl Into<Arc<Scripted>>) -> Resolver {
        Resolver {
            source: Source::Scripted(script.into()),
        }
    }

    /// Looks up the mail hosts of `domain`, given as A-labels without a trailing dot (RFC 5321
    /// section 5.1).
    pub async fn mx(&self, domain: &str) -> MxAnswer {
        match &self.source {
            Source::Network(network) => current_network(network).mx(domain).await,
            Source::Scripted(script) => script.mx(domain),
        }
    }

    /// Looks up the addresses of the fully qualified `host`, alternating between IPv4 and IPv6.
    pub async fn addresses(&self, host: &str) -> AddressAnswer {
        match &self.source {
            Source::Network(network) => current_network(network).addresses(host).await,
            Source::Scripted(script) => script.addresses(host),
        }
    }

    /// Resolves a configured host like the system resolver: through `/etc/hosts`, then the search
    /// list and `ndots` of `/etc/resolv.conf`. A trailing dot disables the search list. Addresses
    /// alternate between IPv4 and IPv6.
    ///
    /// # Errors
    /// Fails if no address is found. The error lists the names tried and their results.
    pub async fn resolve_configured_host(
        &self,
        host: &str,
    ) -> Result<Vec<IpAddr>, ResolveHostError> {
        match &self.source {
            Source::Network(network) => {
                current_network(network).resolve_configured_host(host).await
            }
            Source::Scripted(script) => match script.addresses(host) {
                AddressAnswer::Found(found) => Ok(found),
                AddressAnswer::TempFail(reason) => Err(ResolveHostError::ScriptedFailure(reason)),
                AddressAnswer::NoAddress | AddressAnswer::NoDomain => {
                    Err(ResolveHostError::NotScripted(host.to_owned()))
                }
            },
        }
    }
}
