//! One resolver for the whole project: MX, addresses and other records, a cache with bounded times to live, and a scripted double.
//!
//! What is deliberately absent: routing. This crate says what the DNS says; what mail makes of it stands in
//! `delivery::route`. A failure to get an answer (SERVFAIL, REFUSED, a timeout, a validation failure) is always
//! [`MxAnswer::TempFail`] or [`AddressAnswer::TempFail`], never "there is no such domain": mail is bounced on the
//! latter and only deferred on the former.
//!
//! Records of one type come as an [`Answer`], which tells the same cases apart. For DANE an answer is [`Validated`]: it says
//! whether the name servers, which must validate DNSSEC themselves, found it secure.
//!
//! [`AuthoritativeResolver`] asks the servers of a zone themselves, for who must know whether a record is published everywhere.
//!
//! The types to know are [`Resolver`], [`MxAnswer`] and, in tests, [`Scripted`].

mod address;
mod answer;
mod authority;
mod dane;
mod exchange;
mod lookup;
mod name;
mod network;
mod published;
mod records;
mod resolv_conf;
mod scripted;
mod servers;
mod system;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

pub use address::parse_server;
pub use answer::{AddressAnswer, MxAnswer, MxHost, interleave, order_by_preference};
pub use authority::{AuthoritativeResolver, TxtAnswer};
pub use dane::HostTlsa;
pub use network::{
    CACHE_ENTRIES_MAX, NEGATIVE_TTL_MAX, NEGATIVE_TTL_MIN, POSITIVE_TTL_MAX, POSITIVE_TTL_MIN,
};
pub use records::{Answer, Tlsa, Validated, reversed};
pub use scripted::Scripted;

/// Why a resolver could not be made. Lookups have no errors of their own: a failure is one of the answers.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An empty list of name servers.
    #[error("no name server is given; write the IP address of one")]
    NoServer,
}

/// Answers the questions of mail to the DNS. Cheap to clone; all clones share one cache.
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
    let network = network.read().unwrap_or_else(PoisonError::into_inner);
    network.clone()
}

/// The settings of this machine.
fn system_settings() -> Arc<system::SystemSettings> {
    let (resolv_conf, hosts) = (Path::new("/etc/resolv.conf"), Path::new("/etc/hosts"));
    Arc::new(system::SystemSettings::new(resolv_conf, hosts))
}

impl Resolver {
    /// Asks the name servers of `/etc/resolv.conf`, and others when that file changes.
    pub fn system() -> Resolver {
        let network = network::Network::from_system(system_settings(), true);
        Resolver {
            source: Source::from_network(network),
        }
    }

    /// The same with other files than those in `/etc`: in tests.
    pub fn with_files(resolv_conf: &Path, hosts: &Path) -> Resolver {
        let system = Arc::new(system::SystemSettings::new(resolv_conf, hosts));
        Resolver {
            source: Source::from_network(network::Network::from_system(system, true)),
        }
    }

    /// Asks these name servers and no others, over UDP and, for long answers, TCP.
    ///
    /// # Errors
    /// When there is none.
    pub fn with_name_servers(servers: &[SocketAddr]) -> Result<Resolver, Error> {
        if servers.is_empty() {
            return Err(Error::NoServer);
        }
        let network = network::Network::with_name_servers(system_settings(), servers, true, None);
        Ok(Resolver {
            source: Source::from_network(network),
        })
    }

    /// From now on this resolver and all its clones ask these name servers, and those of the system only for declared hosts that
    /// these do not know; none: those of the system. Nothing for a script.
    pub fn use_name_servers(&self, servers: &[SocketAddr]) {
        let Source::Network(network) = &self.source else {
            return;
        };
        let system = current_network(network).system();
        let local = network::Network::from_system(system.clone(), true);
        let new = match servers.is_empty() {
            true => local,
            false => {
                network::Network::with_name_servers(system, servers, true, Some(Arc::new(local)))
            }
        };
        *network.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
    }

    /// Answers from a script and sends no packet. Give an `Arc` to change the answers later.
    pub fn scripted(script: impl Into<Arc<Scripted>>) -> Resolver {
        Resolver {
            source: Source::Scripted(script.into()),
        }
    }

    /// Who takes the mail of `domain` (an A-label without final dot; RFC 5321 section 5.1).
    pub async fn mx(&self, domain: &str) -> MxAnswer {
        match &self.source {
            Source::Network(network) => current_network(network).mx(domain).await,
            Source::Scripted(script) => script.mx(domain),
        }
    }

    /// The addresses of `host`, which is a complete name, IPv4 and IPv6 in turn.
    pub async fn addresses(&self, host: &str) -> AddressAnswer {
        match &self.source {
            Source::Network(network) => current_network(network).addresses(host).await,
            Source::Scripted(script) => script.addresses(host),
        }
    }

    /// The addresses of a host that somebody declared, IPv4 and IPv6 in turn. It is found as this system finds hosts: in
    /// `/etc/hosts`, by the search list and `ndots` of `/etc/resolv.conf`; with a final dot as it stands.
    ///
    /// # Errors
    /// The text says where it was looked for and what came of it.
    pub async fn resolve_configured_host(&self, host: &str) -> Result<Vec<IpAddr>, String> {
        match &self.source {
            Source::Network(network) => {
                current_network(network).resolve_configured_host(host).await
            }
            Source::Scripted(script) => match script.addresses(host) {
                AddressAnswer::Found(found) => Ok(found),
                AddressAnswer::TempFail(reason) => Err(reason),
                AddressAnswer::NoAddress | AddressAnswer::NoDomain => {
                    Err(format!("no address of the declared server {host}"))
                }
            },
        }
    }
}
