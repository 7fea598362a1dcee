//! Grants message permits (permission to start one message under the rate limits). Picks the next
//! message across all nodes by tenant weight, then priority, then age.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use proto::v1;

use super::next_hop::NodeNextHopState;
use crate::fair::OLDEST_FIRST_EVERY_N_MESSAGES;
use crate::limit::LimitStateByKey;
use crate::scheduler::FairScheduler;

/// State for scheduling message permits fairly that is not tied to a single limit.
#[derive(Debug, Default)]
pub(super) struct PermitScheduler {
    /// Fair scheduling between tenants waiting on different limits.
    fair_scheduler: FairScheduler,
    granted: u32,
}

/// One tenant's waiting mail under one rate limit, highest rank first. Each entry of `flows` is a
/// pair of indices: that of a site (one next hop on one delivery node), and that of the tenant's
/// demand within the site.
struct TenantQueue {
    key: Option<Arc<str>>,
    tenant: String,
    flows: VecDeque<(usize, usize)>,
    /// How far the tenant is ahead of its fair share, in virtual time: first on this limit, then
    /// across all limits. The queue with the lowest lead goes next.
    lead: (u64, u64),
}

/// Grants all message permits that the rate limits allow now. Returns when the next permit is due,
/// if that depends only on time.
pub(super) fn grant_message_permits(
    sites: &mut [&mut NodeNextHopState],
    keys: &mut LimitStateByKey,
    order: &mut PermitScheduler,
    now: Instant,
) -> Option<Instant> {
    let mut lines = build_tenant_queues(sites, keys, order);
    let mut next: Option<Instant> = None;
    // Limits that have capacity now but are reserved for a higher-ranked message whose other limits
    // are due shortly.
    let mut reserved: HashSet<String> = HashSet::new();
    while !lines.is_empty() {
        update_fair_share_leads(&mut lines, keys, order);
        lines.sort_by_key(|queue| Reverse(queue.lead));
        // Serve the queue with the lowest lead. Granting a permit never unblocks other mail, so
        // entries that cannot send now are dropped for the rest of this run.
        while let Some(queue) = lines.last_mut() {
            let Some((at, flow_index)) = queue.flows.pop_front() else {
                lines.pop();
                continue;
            };
            let (site, flow) = (&*sites[at], &sites[at].demand.flows[flow_index]);
            if !needs_message_permit(site, flow)
                || site
                    .limit_keys_for(flow)
                    .any(|name| reserved.contains(name))
            {
                continue;
            }
            let Some(due) = permit_due_at(site, flow, keys, now) else {
                continue;
            };
            if due > now {
                next = Some(next.map_or(due, |next| next.min(due)));
                let should_reserve = |name: &&str| {
                    let key = keys.get(*name);
                    key.is_some_and(|key| {
                        key.next_message_at(now) == Some(now) && due <= now + key.message_interval()
                    })
                };
                reserved.extend(
                    site.limit_keys_for(flow)
                        .filter(should_reserve)
                        .map(str::to_owned),
                );
                continue;
            }
            if let Some(key) = queue.key.as_ref().and_then(|name| keys.get_mut(name)) {
                key.scheduler.charge_one_message(&flow.tenant, flow.weight);
            }
            order
                .fair_scheduler
                .charge_one_message(&flow.tenant, flow.weight);
            order.granted = order.granted.wrapping_add(1);
            grant_one_message_permit(sites[at], flow_index, keys, now);
            queue.flows.push_back((at, flow_index));
            break;
        }
    }
    next
}

fn needs_message_permit(site: &NodeNextHopState, flow: &v1::FlowDemand) -> bool {
    flow.metered
        && flow.waiting > site.outstanding_permits_for(flow)
        && site.unreserved_idle_connections() > 0
}

fn build_tenant_queues(
    sites: &[&mut NodeNextHopState],
    keys: &LimitStateByKey,
    order: &PermitScheduler,
) -> Vec<TenantQueue> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    let is_by_age =
        order.granted % OLDEST_FIRST_EVERY_N_MESSAGES == OLDEST_FIRST_EVERY_N_MESSAGES - 1;
    for (at, site) in sites.iter().enumerate().filter(|(_, site)| site.is_live) {
        let flows = site.demand.flows.iter().enumerate();
        for (flow_index, flow) in flows.filter(|(_, flow)| needs_message_permit(site, flow)) {
            // Queue the tenant's mail under its limit with the lowest rate, because that is where
            // tenants compete and must be scheduled fairly.
            let interval = |name: &&Arc<str>| keys.get(*name).map(|key| key.message_interval());
            let key = site.limit_keys.iter().max_by_key(interval);
            let priority = if is_by_age { 0 } else { flow.priority };
            // A next hop whose last connection slot is being reclaimed goes first, so that the node
            // can send one message before the connection closes.
            let rank = (Reverse(priority), site.granted_slots > 0, flow.arrived_ms);
            all.entry((key, &flow.tenant))
                .or_default()
                .push((rank, (at, flow_index)));
        }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    all.iter_mut().for_each(|(_, flows)| flows.sort());
    // Sort the best-ranked queue last, because among queues that are equally far ahead of their
    // fair share, the last one is served first.
    all.sort_by_key(|(_, flows)| Reverse(flows[0].0));
    let lines = all.into_iter().map(|((key, tenant), flows)| TenantQueue {
        key: key.cloned(),
        tenant: tenant.clone(),
        flows: flows.into_iter().map(|(_, flow)| flow).collect(),
        lead: (0, 0),
    });
    lines.collect()
}

/// Computes how far each tenant queue is ahead of its fair share, relative to the least-served
/// queue on the same limit. Raw values on different limits are not comparable.
fn update_fair_share_leads(
    lines: &mut [TenantQueue],
    keys: &LimitStateByKey,
    order: &PermitScheduler,
) {
    let mut lowest: HashMap<Option<Arc<str>>, u64> = HashMap::new();
    for queue in lines.iter_mut() {
        let key = queue.key.as_ref().and_then(|name| keys.get(name));
        let lead = key.map_or(0, |key| key.scheduler.virtual_time_ahead(&queue.tenant));
        queue.lead = (lead, order.fair_scheduler.virtual_time_ahead(&queue.tenant));
        let lowest = lowest.entry(queue.key.clone()).or_insert(lead);
        *lowest = lead.min(*lowest);
    }
    for queue in lines {
        queue.lead.0 -= lowest[&queue.key];
    }
}

/// Returns when all limits allow the next message of `flow` (one tenant's mail for one next hop on
/// one node), or `None` if that depends on a future report from a node.
fn permit_due_at(
    site: &NodeNextHopState,
    flow: &v1::FlowDemand,
    keys: &mut LimitStateByKey,
    now: Instant,
) -> Option<Instant> {
    if let Some(key) = flow.limit.as_ref().and_then(|own| keys.get_mut(&*own.key)) {
        let most = key.limit.connections;
        if most > 0 && key.load.outstanding_permits + key.load.running >= most {
            key.slots_blocked_at = Some(now);
            return None;
        }
    }
    let mut latest = Some(now);
    for name in site.limit_keys_for(flow) {
        let Some(key) = keys.get_mut(name) else {
            continue;
        };
        let due = key.next_message_at(now);
        if due != Some(now) {
            key.rate_blocked_at = Some(now);
        }
        latest = latest.zip(due).map(|(one, other)| one.max(other));
    }
    latest
}

fn grant_one_message_permit(
    site: &mut NodeNextHopState,
    flow_index: usize,
    keys: &mut LimitStateByKey,
    now: Instant,
) {
    let flow = &site.demand.flows[flow_index];
    for name in site.limit_keys_for(flow) {
        if let Some(key) = keys.get_mut(name) {
            let interval = key.message_interval();
            key.meter.record_permit_granted(interval, now);
            key.load.outstanding_permits += 1;
        }
    }
    let tenant = flow.tenant.clone();
    site.has_received_permit = true;
    *site.outstanding_permits.entry(tenant.clone()).or_default() += 1;
    match site
        .unsent_permits
        .iter_mut()
        .find(|one| one.tenant == tenant)
    {
        Some(permits) => permits.count += 1,
        None => site.unsent_permits.push(v1::Permits { tenant, count: 1 }),
    }
}
