//! Resolves a domain to its site (MX hosts and TLS policy) before a next-hop queue is chosen. A
//! lookup needs no connection or rate-limit slot.

use std::sync::Arc;

use dns::{MxAnswer, MxHost, Resolver};
use resource::MtaSts;
use tokio::sync::Semaphore;

use crate::limits::Limits;
use crate::live_config::LiveConfig;
use crate::route::resolve;
use crate::route::site::Site;
use crate::route::sts::Policies;
use crate::route::tls_requirements;

/// Maximum concurrent lookups. Each uses a socket.
const MAX_CONCURRENT_LOOKUPS: usize = 500;

/// Resolves domains to their MX hosts and TLS requirements.
pub(crate) struct Lookup {
    configured: Arc<LiveConfig>,
    resolver: Resolver,
    policies: Arc<Policies>,
    limits: Arc<Limits>,
    permits: Semaphore,
}

impl Lookup {
    pub(crate) fn new(
        configured: Arc<LiveConfig>,
        resolver: Resolver,
        policies: Arc<Policies>,
        limits: Arc<Limits>,
    ) -> Lookup {
        Lookup {
            configured,
            resolver,
            policies,
            limits,
            permits: Semaphore::new(MAX_CONCURRENT_LOOKUPS),
        }
    }

    /// Returns a domain's MX hosts and TLS requirements, or `None` if DNS yields no host.
    pub(crate) async fn resolve_site(&self, domain: &str) -> Option<Site> {
        let settings = self.configured.settings();
        let permit = self.permits.acquire().await;
        let (answer, is_secure) = resolve::mx(&self.resolver, domain, settings.dane).await;
        let hosts = match answer {
            MxAnswer::Hosts(hosts) => hosts,
            // The implicit MX (RFC 5321 section 5.1).
            MxAnswer::NoMx => vec![MxHost {
                preference: 0,
                host: domain.to_owned(),
            }],
            MxAnswer::Null | MxAnswer::NoDomain | MxAnswer::TempFail(_) => return None,
        };
        let mut site = Site::new(hosts, &self.limits.rules().pacing);
        let port = self.configured.config.smtp_port;
        let published = match is_secure {
            true => tls_requirements::published(&self.resolver, domain, &site.hosts, port).await,
            false => Vec::new(),
        };
        // Policy fetches have their own permits, so that a slow policy host does not block MX
        // lookups.
        drop(permit);
        let policy = match settings.mta_sts {
            MtaSts::Enabled => self.policies.policy_for(domain).await,
            MtaSts::Disabled => None,
        };
        let policy =
            policy.map(|policy| tls_requirements::apply_sts_exceptions(policy, domain, &settings));
        site.demands = tls_requirements::decide(&site.hosts, published, policy.as_deref());
        Some(site)
    }
}
