//! Grants message permits, deciding which message starts next across all nodes: by tenant weight,
//! then priority, then age.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use proto::v1;

use super::site::Site;
use crate::fair::AGING_INTERVAL;
use crate::key::LimitStates;
use crate::turns::FairScheduler;

/// Permit scheduling state that is not tied to a single limit.
#[derive(Debug, Default)]
pub(super) struct PermitScheduler {
    /// Fair scheduling between tenants waiting on different limits.
    turns: FairScheduler,
    granted: u32,
}

/// One tenant's flows waiting on one limit, best first. Each flow is a site index and an index into
/// that site's flows.
struct TenantQueue {
    key: Option<Arc<str>>,
    tenant: String,
    flows: VecDeque<(usize, usize)>,
    /// The tenant's virtual-time lead over the other queues on this limit, and its lead across all
    /// limits.
    lead: (u64, u64),
}

/// Grants all permits that are due. Returns when the next one is due, if that depends only on time.
pub(super) fn allocate(
    sites: &mut [&mut Site],
    keys: &mut LimitStates,
    order: &mut PermitScheduler,
    now: Instant,
) -> Option<Instant> {
    let mut lines = lines(sites, keys, order);
    let mut next: Option<Instant> = None;
    // Limits that have capacity now but are reserved for a higher-ranked message whose other limits
    // are due shortly.
    let mut reserved: HashSet<String> = HashSet::new();
    while !lines.is_empty() {
        update_leads(&mut lines, keys, order);
        lines.sort_by_key(|line| Reverse(line.lead));
        // A grant never makes another flow due, so flows that are not due are dropped from this
        // run.
        while let Some(line) = lines.last_mut() {
            let Some((at, place)) = line.flows.pop_front() else {
                lines.pop();
                continue;
            };
            let (site, flow) = (&*sites[at], &sites[at].demand.flows[place]);
            if !needs_permit(site, flow) || site.keys_of(flow).any(|name| reserved.contains(name)) {
                continue;
            }
            let Some(due) = due(site, flow, keys, now) else {
                continue;
            };
            if due > now {
                next = Some(next.map_or(due, |next| next.min(due)));
                let should_reserve = |name: &&str| {
                    let key = keys.get(*name);
                    key.is_some_and(|key| key.due(now) == Some(now) && due <= now + key.interval())
                };
                reserved.extend(site.keys_of(flow).filter(should_reserve).map(str::to_owned));
                continue;
            }
            if let Some(key) = line.key.as_ref().and_then(|name| keys.get_mut(name)) {
                key.turns.charge(&flow.tenant, flow.weight);
            }
            order.turns.charge(&flow.tenant, flow.weight);
            order.granted = order.granted.wrapping_add(1);
            grant(sites[at], place, keys, now);
            line.flows.push_back((at, place));
            break;
        }
    }
    next
}

fn needs_permit(site: &Site, flow: &v1::FlowDemand) -> bool {
    flow.metered && flow.waiting > site.outstanding_of(flow) && site.free_connections() > 0
}

fn lines(sites: &[&mut Site], keys: &LimitStates, order: &PermitScheduler) -> Vec<TenantQueue> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    let is_by_age = order.granted % AGING_INTERVAL == AGING_INTERVAL - 1;
    for (at, site) in sites.iter().enumerate().filter(|(_, site)| site.is_live) {
        let flows = site.demand.flows.iter().enumerate();
        for (place, flow) in flows.filter(|(_, flow)| needs_permit(site, flow)) {
            // Tenants are scheduled fairly on the limit with the lowest rate.
            let interval = |name: &&Arc<str>| keys.get(*name).map(|key| key.interval());
            let key = site.keys.iter().max_by_key(interval);
            let priority = if is_by_age { 0 } else { flow.priority };
            // A site whose slot is being reclaimed goes first, so it can send one message before
            // closing.
            let rank = (Reverse(priority), site.granted > 0, flow.arrived_ms);
            all.entry((key, &flow.tenant))
                .or_default()
                .push((rank, (at, place)));
        }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    all.iter_mut().for_each(|(_, flows)| flows.sort());
    // Among queues with equal leads, the last one goes first.
    all.sort_by_key(|(_, flows)| Reverse(flows[0].0));
    let lines = all.into_iter().map(|((key, tenant), flows)| TenantQueue {
        key: key.cloned(),
        tenant: tenant.clone(),
        flows: flows.into_iter().map(|(_, flow)| flow).collect(),
        lead: (0, 0),
    });
    lines.collect()
}

/// Computes each queue's lead relative to the lowest lead on the same limit. Raw leads on different
/// limits are not comparable.
fn update_leads(lines: &mut [TenantQueue], keys: &LimitStates, order: &PermitScheduler) {
    let mut lowest: HashMap<Option<Arc<str>>, u64> = HashMap::new();
    for line in lines.iter_mut() {
        let key = line.key.as_ref().and_then(|name| keys.get(name));
        let lead = key.map_or(0, |key| key.turns.lead(&line.tenant));
        line.lead = (lead, order.turns.lead(&line.tenant));
        let lowest = lowest.entry(line.key.clone()).or_insert(lead);
        *lowest = lead.min(*lowest);
    }
    for line in lines {
        line.lead.0 -= lowest[&line.key];
    }
}

/// Returns when all limits allow the flow's next message, or `None` if that must wait for a node's
/// report.
fn due(
    site: &Site,
    flow: &v1::FlowDemand,
    keys: &mut LimitStates,
    now: Instant,
) -> Option<Instant> {
    if let Some(key) = flow.limit.as_ref().and_then(|own| keys.get_mut(&*own.key)) {
        let most = key.limit.connections;
        if most > 0 && key.load.outstanding + key.load.running >= most {
            key.slots_blocked_at = Some(now);
            return None;
        }
    }
    let mut latest = Some(now);
    for name in site.keys_of(flow) {
        let Some(key) = keys.get_mut(name) else {
            continue;
        };
        let due = key.due(now);
        if due != Some(now) {
            key.rate_blocked_at = Some(now);
        }
        latest = latest.zip(due).map(|(one, other)| one.max(other));
    }
    latest
}

fn grant(site: &mut Site, place: usize, keys: &mut LimitStates, now: Instant) {
    let flow = &site.demand.flows[place];
    for name in site.keys_of(flow) {
        if let Some(key) = keys.get_mut(name) {
            let interval = key.interval();
            key.meter.record_grant(interval, now);
            key.load.outstanding += 1;
        }
    }
    let tenant = flow.tenant.clone();
    site.is_served = true;
    *site.outstanding.entry(tenant.clone()).or_default() += 1;
    match site
        .unsent_permits
        .iter_mut()
        .find(|one| one.tenant == tenant)
    {
        Some(permits) => permits.count += 1,
        None => site.unsent_permits.push(v1::Permits { tenant, count: 1 }),
    }
}
