//! Resolves a domain to its MX hosts and TLS policy before a next-hop queue is chosen. Lookups do
//! not count against connection or rate limits.

use std::sync::Arc;

use dns::{MxAnswer, MxHost, Resolver};
use resource::MtaSts;
use turns::Turns;

use crate::limits::ClusterLimitState;
use crate::live_config::LiveConfig;
use crate::route::resolve;
use crate::route::site::MxHostSet;
use crate::route::sts::MtaStsPolicyManager;
use crate::route::tls_requirements;

/// Maximum concurrent lookups. Each uses a socket.
const MAX_CONCURRENT_LOOKUPS: usize = 500;
/// Further lookups for tenants that have few, so that silent name servers delay no other tenant.
const SPARE_LOOKUPS: usize = 64;

/// Resolves domains to their MX hosts and TLS requirements.
pub(crate) struct MxSiteResolver {
    configured: Arc<LiveConfig>,
    resolver: Resolver,
    policies: Arc<MtaStsPolicyManager>,
    limits: Arc<ClusterLimitState>,
    permits: Turns,
}

impl MxSiteResolver {
    pub(crate) fn new(
        configured: Arc<LiveConfig>,
        resolver: Resolver,
        policies: Arc<MtaStsPolicyManager>,
        limits: Arc<ClusterLimitState>,
    ) -> MxSiteResolver {
        MxSiteResolver {
            configured,
            resolver,
            policies,
            limits,
            permits: Turns::new(MAX_CONCURRENT_LOOKUPS, SPARE_LOOKUPS),
        }
    }

    /// Returns a domain's MX hosts and TLS requirements, or `None` if DNS yields no host. The lookups
    /// count against the share of `tenant`.
    pub(crate) async fn resolve_mx_and_tls_policy(
        &self,
        domain: &str,
        tenant: &str,
    ) -> Option<MxHostSet> {
        let settings = self.configured.settings();
        let permit = self.permits.take(tenant).await;
        let (answer, is_secure) = resolve::lookup_mx(&self.resolver, domain, settings.dane).await;
        let hosts = match answer {
            MxAnswer::Hosts(hosts) => hosts,
            // The implicit MX (RFC 5321 section 5.1).
            MxAnswer::NoMx => vec![MxHost {
                preference: 0,
                host: domain.to_owned(),
            }],
            MxAnswer::Null | MxAnswer::NoDomain | MxAnswer::TempFail(_) => return None,
        };
        let mut site = MxHostSet::new(hosts, &self.limits.rules().pacing);
        let port = self.configured.config.smtp_port;
        let published = if is_secure {
            tls_requirements::lookup_tlsa(&self.resolver, domain, &site.hosts, port).await
        } else {
            Vec::new()
        };
        // Policy fetches have their own permits, so that a slow policy host does not block MX
        // lookups.
        drop(permit);
        let policy = match settings.mta_sts {
            MtaSts::Enabled => self.policies.policy_for(domain, tenant).await,
            MtaSts::Disabled => None,
        };
        let policy =
            policy.map(|policy| tls_requirements::apply_sts_exceptions(policy, domain, &settings));
        site.tls_requirements =
            tls_requirements::requirements_for_hosts(&site.hosts, published, policy.as_deref());
        Some(site)
    }
}
