//! Builds this node's response to `postroad why`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1;
use resource::{Catalog, SmartHost, SourceAddress};
use tls_policy::TlsRequirement;

use crate::clock::now;
use crate::limits::{ClusterLimitState, LimitRules, Provider, TenantProviderFlow};
use crate::live_config::LiveConfig;
use crate::route::dispatch::NextHopDispatcher;
use crate::route::lookup::MxSiteResolver;
use crate::route::next_hop::NextHopQueue;
use crate::route::next_hops::NextHopRegistry;
use crate::route::resolve::RouteKey;
use crate::route::site::{MxHostSet, MxHostSetCache};

/// Timeout for the MX and TLS policy lookup for `postroad why`. Shorter than the time that the
/// queue waits for this node's response.
const MX_LOOKUP_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum total bytes of destination names in one `postroad why` response.
/// `SCANNED_PAUSED_LANES_MAX` limits how many paused queue lanes are scanned per tenant and
/// provider.
const DESTINATION_BYTES_MAX: usize = 1 << 20;
const SCANNED_PAUSED_LANES_MAX: usize = 100_000;

/// The node components needed to answer `postroad why`, which explains what delays a destination's
/// mail.
pub(super) struct DelayExplanationContext {
    pub(super) configured: Arc<LiveConfig>,
    pub(super) limits: Arc<ClusterLimitState>,
    pub(super) next_hops: Arc<NextHopRegistry>,
    pub(super) sites: Arc<MxHostSetCache>,
    pub(super) lookup: Arc<MxSiteResolver>,
    pub(super) dispatcher: Arc<NextHopDispatcher>,
}

pub(super) async fn explain_delay(
    node: DelayExplanationContext,
    question: v1::WhyQuestion,
) -> v1::NodeExplanation {
    let request = question.request.unwrap_or_default();
    if request.names {
        let catalog = node.configured.catalog.borrow().clone();
        return v1::NodeExplanation {
            id: question.id,
            node: node.configured.config.name.clone(),
            names: catalog.map(|catalog| list_catalog_names(&catalog, &request.tenant)),
            ..Default::default()
        };
    }
    if !may_send_queried_mail(&node, &request) {
        return v1::NodeExplanation {
            id: question.id,
            node: node.configured.config.name.clone(),
            ..Default::default()
        };
    }
    let via = route_for_request(&node, &request).await;
    let explanation = match node.dispatcher.sources_for(&via) {
        Some(sources) => explain_sources(&node, &request, &via, &sources),
        None => explain_route(&node, &request, via, None),
    };
    v1::NodeExplanation {
        id: question.id,
        ..explanation
    }
}

/// Returns whether this node's pool can get the queried mail. The routes, addresses and limits of
/// other pools do not explain its delay.
fn may_send_queried_mail(node: &DelayExplanationContext, request: &v1::WhyRequest) -> bool {
    node.configured
        .catalog
        .borrow()
        .as_ref()
        .is_none_or(|catalog| {
            let (pool, _) = catalog.pool_name_and_limits();
            (catalog.pool_assignments()).may_send(pool, &request.tenant, &request.class)
        })
}

/// Explains each source address, and adds up their activity. Mail takes the address that is least
/// constrained, so that address's constraint is the route's.
fn explain_sources(
    node: &DelayExplanationContext,
    request: &v1::WhyRequest,
    via: &RouteKey,
    sources: &[Arc<SourceAddress>],
) -> v1::NodeExplanation {
    let mail = (&*request.destination, &*request.tenant, &*request.class);
    // The explanation without a source address has the provider's name and limits, and any pause
    // that applies to all addresses.
    let mut all = explain_route(node, request, via.clone(), None);
    for source in sources {
        let one = explain_route(node, request, via.clone(), Some(source.address));
        let next_hop = node.next_hops.get_with_source(via, Some(source));
        let obstacle = node.dispatcher.source_obstacle(&next_hop, mail, now());
        all.sources.push(v1::SourceExplanation {
            address: source.address.to_string(),
            hostname: node.configured.ehlo_host(Some(source)).to_string(),
            binding: obstacle.or(one.binding),
            connections: one.connections,
        });
        all.connections += one.connections;
        all.in_hand += one.in_hand;
        all.accepted += one.accepted;
        if one.destinations.len() > all.destinations.len() {
            (all.destinations, all.more_destinations) = (one.destinations, one.more_destinations);
        }
    }
    let ends_sooner = |one: &v1::Constraint| Reverse((one.left_ms == 0, one.left_ms));
    let loosest = all.sources.iter().max_by_key(|source| {
        let binding = source.binding.as_ref();
        (
            binding.is_none(),
            binding.map(|one| (one.kind, ends_sooner(one))),
        )
    });
    let of_sources = loosest.and_then(|source| {
        let binding = source.binding.clone()?;
        Some(v1::Constraint {
            text: format!("{}: {}", source.address, binding.text),
            ..binding
        })
    });
    all.binding = all.binding.take().or(of_sources);
    all
}

fn explain_route(
    node: &DelayExplanationContext,
    request: &v1::WhyRequest,
    via: RouteKey,
    source: Option<IpAddr>,
) -> v1::NodeExplanation {
    let (rules, provider, now) = (
        node.limits.rules(),
        node.limits.provider_for_source(&via, source),
        now(),
    );
    let mut next_hops = node.next_hops.all();
    next_hops.retain(|next_hop| next_hop.provider.provider_key == provider.provider_key);
    // Two entries for one smart host have the same provider, but each has its own limits and mail.
    let has_other_entry = !via.is_by_mx() && next_hops.iter().any(|one| one.route != via);
    next_hops.retain(|next_hop| !has_other_entry || next_hop.route == via);
    let own = next_hops.iter().filter(|next_hop| next_hop.route == via);
    // Ignore outages of the provider's other sets of MX hosts, since they do not delay this mail.
    let is_shared = |one: &v1::Constraint| one.kind() > v1::ConstraintKind::HostsDown;
    let shared = next_hops
        .iter()
        .filter_map(|one| one.limiting_constraint(now).filter(is_shared));
    let held = own
        .filter_map(|next_hop| {
            next_hop
                .limiting_constraint(now)
                .or_else(|| next_hop.still_connecting_constraint(now))
        })
        .chain(shared);
    let mail = (&*request.destination, &*request.tenant, &*request.class);
    let all_providers = node.limits.catch_all_provider();
    let wide = all_providers.flows().into_iter().filter(|flow| {
        flow_matches_tenant_and_class(flow, mail) && flow.has_paused_lane_for(mail.0)
    });
    let wide = wide
        .filter_map(|flow| rules.route_independent_pause((mail.0, &flow.tenant, &flow.class), now));
    let binding = applicable_pause(&rules, &provider, mail, now)
        .into_iter()
        .chain(wide)
        .chain(held);
    let mut limits = rules.clone().effective_limits(&via, &provider).limits;
    limits.extend(rules.tenant_limit(&request.tenant).cloned());
    for limit in &mut limits {
        limit.key = pacing::provider_name_from_key(&limit.key).to_owned();
    }
    let flows = provider.flows();
    let parked = if has_other_entry { &[] } else { &flows[..] };
    let (destinations, more_destinations) =
        list_provider_destinations(&node.sites, &via, parked, &next_hops);
    v1::NodeExplanation {
        node: node.configured.config.name.clone(),
        provider: provider.name().to_owned(),
        hosts: describe_hosts(&via),
        limits,
        binding: binding.min_by_key(|constraint| constraint.kind),
        connections: next_hops
            .iter()
            .map(|next_hop| next_hop.open_connections())
            .sum(),
        in_hand: flows.iter().map(|flow| flow.leased_items() as u32).sum(),
        accepted: provider.recently_accepted_count(now),
        destinations,
        more_destinations,
        ..Default::default()
    }
}

fn list_catalog_names(catalog: &Catalog, tenant: &str) -> v1::KnownNames {
    let names = catalog.declared_names();
    let providers = catalog.rate_limit_settings().providers();
    let sources = catalog
        .source_addresses()
        .into_iter()
        .flat_map(|all| all.iter());
    v1::KnownNames {
        source_addresses: sources.map(|one| one.address.to_string()).collect(),
        tenants: Vec::from_iter(names.tenants),
        classes: Vec::from_iter(names.classes),
        providers: providers.map(|one| one.name.to_string()).collect(),
        first_hosts: Vec::from_iter(names.primary_hosts),
        standby_hosts: Vec::from_iter(names.standby_hosts),
        uses_mx: catalog.outbound_uses_mx(Some(tenant).filter(|name| !name.is_empty())),
    }
}

/// Returns the manual or provider-requested pause that applies to mail with the given destination,
/// tenant and class. An empty tenant or class matches any tenant or class that has waiting mail.
pub(super) fn applicable_pause(
    rules: &LimitRules,
    provider: &Provider,
    (destination, tenant, class): (&str, &str, &str),
    now: Instant,
) -> Option<v1::Constraint> {
    let of_flows = || {
        let flows = provider.flows();
        let flows = flows.iter().filter(|flow| flow.has_paused_lanes());
        let mut flows =
            flows.filter(|flow| flow_matches_tenant_and_class(flow, (destination, tenant, class)));
        flows.find_map(|flow| {
            rules.blocking_pause(provider, (destination, &flow.tenant, &flow.class), now)
        })
    };
    (rules.blocking_pause(provider, (destination, tenant, class), now))
        .or_else(|| rules.provider_requested_pause(provider, tenant, Duration::ZERO, now))
        .or_else(of_flows)
}

fn flow_matches_tenant_and_class(
    flow: &TenantProviderFlow,
    (_, tenant, class): (&str, &str, &str),
) -> bool {
    ["", &flow.tenant].contains(&tenant) && ["", &flow.class].contains(&class)
}

/// Returns the route that the queried mail would take.
async fn route_for_request(node: &DelayExplanationContext, request: &v1::WhyRequest) -> RouteKey {
    let sender = Some(&*request.sender_domain).filter(|domain| !domain.is_empty());
    let via = (node.configured).route_for(&request.destination, u64::MAX, &request.tenant, sender);
    // Without a sender domain, find the tenant's own smart host from recent mail.
    if sender.is_none() && node.limits.rules().is_routed_by_sender(&request.tenant) {
        let is_own = |host: &SmartHost| host.owner.as_deref() == Some(&*request.tenant);
        let own = (node.next_hops).matching_routes(|via| via.smart_hosts().iter().any(is_own));
        if let Some(next_hop) = own
            .iter()
            .find(|one| one.recently_had_mail_for(&request.destination))
        {
            return next_hop.route.clone();
        }
    }
    let RouteKey::Mx(domain) = &via else {
        return via;
    };
    if crate::route::parse_address_literal(domain).is_some() {
        return via;
    }
    let site = match tokio::time::timeout(
        MX_LOOKUP_TIMEOUT,
        node.lookup.resolve_mx_and_tls_policy(domain, ""),
    )
    .await
    {
        Ok(site) => site.map(Arc::new),
        Err(_) => node.sites.get_even_if_stale(domain),
    };
    site.map_or(via, RouteKey::Site)
}

/// Lists a route's hosts, each with its TLS policy requirement.
fn describe_hosts(via: &RouteKey) -> Vec<String> {
    let mut hosts = via.host_names();
    if let RouteKey::Site(site) = via {
        let each = hosts.iter_mut().zip(&site.tls_requirements);
        for (host, demand) in each.filter(|(_, demand)| **demand != TlsRequirement::Nothing) {
            *host = format!("{host} [{demand}]");
        }
    }
    hosts
}

/// Returns the provider's destinations known to this node, and whether the list was truncated.
fn list_provider_destinations(
    sites: &MxHostSetCache,
    via: &RouteKey,
    flows: &[Arc<TenantProviderFlow>],
    next_hops: &[Arc<NextHopQueue>],
) -> (Vec<String>, bool) {
    let mut all: BTreeSet<Arc<str>> = next_hops
        .iter()
        .flat_map(|one| one.recent_destinations())
        .collect();
    if let RouteKey::Site(own) = via {
        let is_same_provider = |site: &MxHostSet| {
            site.hosts == own.hosts || own.provider.is_some() && site.provider == own.provider
        };
        all.extend(sites.destinations_matching(is_same_provider));
    }
    all.extend(
        flows
            .iter()
            .flat_map(|flow| flow.paused_destinations(SCANNED_PAUSED_LANES_MAX)),
    );
    let mut bytes = 0;
    let fitting = all.iter().take_while(|destination| {
        bytes += destination.len() + 3;
        bytes <= DESTINATION_BYTES_MAX
    });
    let fitting: Vec<String> = fitting.map(ToString::to_string).collect();
    let is_cut = fitting.len() < all.len();
    (fitting, is_cut)
}

#[cfg(test)]
mod tests {
    use dns::MxHost;

    use super::*;

    #[test]
    fn hosts_are_listed_with_tls_requirements() {
        let host = |host: &str| MxHost {
            preference: 0,
            host: host.into(),
        };
        let all = ["a.test", "b.test", "c.test"].map(host).into();
        let site = MxHostSet {
            tls_requirements: vec![
                TlsRequirement::Certificate,
                TlsRequirement::Nothing,
                TlsRequirement::Unknown,
            ],
            ..MxHostSet::new(all, &Default::default())
        };
        let expected = [
            "a.test [MTA-STS enforce]",
            "b.test",
            "c.test [DANE: TLSA lookup failed]",
        ];
        assert_eq!(describe_hosts(&RouteKey::Site(Arc::new(site))), expected);
    }
}
