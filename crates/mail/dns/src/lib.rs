//! The project's DNS resolver: MX, address and other lookups, a cache with bounded TTLs, and a
//! scripted test double.
//!
//! Routing decisions are made in `delivery::route`, not here. A failed lookup (SERVFAIL, REFUSED,
//! timeout, validation failure) is always [`MxAnswer::TempFail`] or [`AddressAnswer::TempFail`],
//! never "no such domain", because the former defers mail and the latter bounces it.
//!
//! Lookups of a single record type return an [`Answer`], with the same distinction. For DANE,
//! [`DnssecAnswer`] reports whether the name servers, which must validate DNSSEC themselves, found
//! the answer secure.
//!
//! [`AuthoritativeResolver`] queries a zone's authoritative servers directly, to check that a
//! record is published everywhere.
//!
//! hickory provides the UDP and TCP clients, the routing cache and the parsers for `resolv.conf`
//! and the hosts file. Each module that does more itself says what hickory lacks.
//!
//! The main types are [`Resolver`], [`MxAnswer`] and, in tests, [`ScriptedDns`].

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

pub use address::parse_name_server_address;
pub use answer::{AddressAnswer, MxAnswer, MxHost, interleave_ip_families, order_by_preference};
pub use authority::{AuthoritativeResolver, CnameAnswer, TxtAnswer};
pub use dane::HostTlsaAnswer;
pub use error::{Error, ParseServerError, ResolveHostError};
pub use network::{
    CACHE_ENTRIES_MAX, NEGATIVE_TTL_MAX, NEGATIVE_TTL_MIN, POSITIVE_TTL_MAX, POSITIVE_TTL_MIN,
};
pub use records::{Answer, DnssecAnswer, Tlsa, reversed_ip_labels};
pub use scripted::ScriptedDns;

/// A caching DNS resolver. Cheap to clone; all clones share one cache.
#[derive(Clone, Debug)]
pub struct Resolver {
    source: ResolverBackend,
}

#[derive(Clone, Debug)]
enum ResolverBackend {
    Network(Arc<RwLock<Arc<network::NetworkResolver>>>),
    Scripted(Arc<ScriptedDns>),
}

impl ResolverBackend {
    fn from_network(network: network::NetworkResolver) -> ResolverBackend {
        ResolverBackend::Network(Arc::new(RwLock::new(Arc::new(network))))
    }
}

fn current_network(
    network: &RwLock<Arc<network::NetworkResolver>>,
) -> Arc<network::NetworkResolver> {
    let network = network.read();
    network.clone()
}

/// Loads this machine's resolver settings.
fn load_system_settings() -> Arc<system::SystemSettingsWatcher> {
    let (resolv_conf, hosts) = (Path::new("/etc/resolv.conf"), Path::new("/etc/hosts"));
    Arc::new(system::SystemSettingsWatcher::new(resolv_conf, hosts))
}

impl Resolver {
    /// Creates a resolver that uses the name servers of `/etc/resolv.conf` and follows changes to
    /// that file.
    pub fn from_system_config() -> Resolver {
        let network = network::NetworkResolver::from_system(load_system_settings(), true);
        Resolver {
            source: ResolverBackend::from_network(network),
        }
    }

    /// Creates a resolver that reads the given files instead of those in `/etc`, for tests.
    pub fn with_config_files(resolv_conf: &Path, hosts: &Path) -> Resolver {
        let system = Arc::new(system::SystemSettingsWatcher::new(resolv_conf, hosts));
        Resolver {
            source: ResolverBackend::from_network(network::NetworkResolver::from_system(
                system, true,
            )),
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
        let network = network::NetworkResolver::with_name_servers(
            load_system_settings(),
            servers,
            true,
            None,
        );
        Ok(Resolver {
            source: ResolverBackend::from_network(network),
        })
    }

    /// Switches this resolver and its clones to `servers`. The system's servers remain a fallback
    /// for configured hosts only. An empty list restores the system's servers. Has no effect on a
    /// scripted resolver.
    pub fn use_name_servers(&self, servers: &[SocketAddr]) {
        let ResolverBackend::Network(network) = &self.source else {
            return;
        };
        let system = current_network(network).system_settings();
        let local = network::NetworkResolver::from_system(system.clone(), true);
        let new = if servers.is_empty() {
            local
        } else {
            network::NetworkResolver::with_name_servers(
                system,
                servers,
                true,
                Some(Arc::new(local)),
            )
        };
        *network.write() = Arc::new(new);
    }

    /// Creates a resolver that answers from a script, without network access. Pass an `Arc` to
    /// change the answers later.
    pub fn scripted(script: impl Into<Arc<ScriptedDns>>) -> Resolver {
        Resolver {
            source: ResolverBackend::Scripted(script.into()),
        }
    }

    /// Looks up the mail hosts of `domain`, given as A-labels without a trailing dot (RFC 5321
    /// section 5.1).
    pub async fn mx(&self, domain: &str) -> MxAnswer {
        match &self.source {
            ResolverBackend::Network(network) => current_network(network).mx(domain).await,
            ResolverBackend::Scripted(script) => script.mx(domain),
        }
    }

    /// Looks up the addresses of the fully qualified `host`, alternating between IPv4 and IPv6.
    pub async fn addresses(&self, host: &str) -> AddressAnswer {
        match &self.source {
            ResolverBackend::Network(network) => current_network(network).addresses(host).await,
            ResolverBackend::Scripted(script) => script.addresses(host),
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
            ResolverBackend::Network(network) => {
                current_network(network).resolve_configured_host(host).await
            }
            ResolverBackend::Scripted(script) => match script.addresses(host) {
                AddressAnswer::Found(found) => Ok(found),
                AddressAnswer::TempFail(reason) => Err(ResolveHostError::ScriptedFailure(reason)),
                AddressAnswer::NoAddress | AddressAnswer::NoDomain => {
                    Err(ResolveHostError::NotScripted(host.to_owned()))
                }
            },
        }
    }
}
