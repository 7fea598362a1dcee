//! Allocates connection slots (permission to keep one connection open) evenly among the sites (next
//! hops on delivery nodes) that need them, and rotates them when there are fewer slots than sites.
//!
//! **Invariant:** a reclaimed slot still counts against its limit until the node has acknowledged
//! the response that reclaimed it and reports the connection closed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::next_hop::NodeNextHopState;
use crate::LONG_PAUSE_THRESHOLD;
use crate::limit::{CONNECTION_IDLE_MAX, LimitStateByKey};

/// How long a site (one next hop on one node) keeps a scarce connection slot while another site
/// waits. A new connection takes up to a second, so shorter turns would waste much of the time.
const CONNECTION_SLOT_TIME_SLICE: Duration = Duration::from_secs(5);
/// How long a delivery node keeps a scarce connection slot (permission for one connection to a next
/// hop) while more urgent mail, or a tenant without any connection, waits for it. Used instead of
/// `CONNECTION_SLOT_TIME_SLICE`.
const SHORT_TIME_SLICE: Duration = Duration::from_millis(100);

/// Reclaims connection slots that are unused, belong to a paused limit, or exceed a lowered limit.
pub(super) fn revoke_excess_connection_slots(
    sites: &mut [&mut NodeNextHopState],
    keys: &mut LimitStateByKey,
    now: Instant,
) {
    sites.sort_by_key(|site| std::cmp::Reverse(site.granted_slots));
    for site in sites.iter_mut().filter(|site| site.is_live) {
        let mut kept = site
            .granted_slots
            .min(site.demand.wanted.max(site.demand.open));
        for key in site
            .connection_limit_keys
            .iter()
            .filter_map(|name| keys.get(name))
        {
            let excess = (key.load.granted_slots - key.load.silent_node_slots)
                .saturating_sub(key.max_connections());
            kept = if key.remaining_pause(now) > LONG_PAUSE_THRESHOLD {
                0
            } else {
                kept.min(site.granted_slots.saturating_sub(excess))
            };
        }
        if kept < site.granted_slots {
            site.set_granted_connections(kept, keys, now);
        }
    }
}

/// Grants free connection slots, and reclaims slots for sites (next hops on nodes) that are still
/// waiting. Returns the indices of waiting sites that have no slot.
pub(super) fn allocate_connection_slots(
    sites: &mut [&mut NodeNextHopState],
    keys: &mut LimitStateByKey,
    now: Instant,
) -> Vec<usize> {
    let needy = (0..sites.len()).filter(|at| sites[*at].needs_connection_slot(keys, now));
    let mut needy: Vec<usize> = needy.collect();
    if needy.is_empty() {
        return needy;
    }
    needy.sort_by_key(|at| (sites[*at].granted_slots, sites[*at].slots_changed_at));
    let urgent = find_urgent_next_hops(sites, &needy, keys, now);
    needy.sort_by_key(|at| !urgent.contains(at));
    let mut waiting = Vec::new();
    while !needy.is_empty() {
        needy.retain(|at| {
            let site = &mut *sites[*at];
            if let Some(full) = narrowest_full_limit(site, keys) {
                waiting.push((*at, full));
                return false;
            }
            site.set_granted_connections(site.granted_slots + 1, keys, now);
            site.granted_slots < site.demand.wanted
        });
    }
    preempt_connection_slots(sites, &waiting, &urgent, keys, now);
    let waiting = waiting.into_iter().map(|(at, _)| at);
    waiting.filter(|at| sites[*at].granted_slots == 0).collect()
}

/// Returns the key of the narrowest exhausted connection limit that applies to `site` (one next hop
/// on one delivery node). Closing a connection under that limit also frees one under the wider,
/// pool-wide limit.
fn narrowest_full_limit(site: &NodeNextHopState, keys: &LimitStateByKey) -> Option<Arc<str>> {
    let all = site
        .connection_limit_keys
        .iter()
        .filter_map(|name| Some((name, keys.get(name)?)));
    let full = all.filter(|(_, key)| key.load.charged_slots >= key.max_connections());
    let narrowest = full.min_by_key(|(_, key)| (key.limit.is_wide, key.max_connections()));
    narrowest.map(|(name, _)| name.clone())
}

/// Returns the indices of the sites (next hops on delivery nodes) that may not connect yet and have
/// mail for a tenant or priority that no connected site serves. Picks one site per tenant.
fn find_urgent_next_hops(
    sites: &[&mut NodeNextHopState],
    needy: &[usize],
    keys: &LimitStateByKey,
    now: Instant,
) -> HashSet<usize> {
    let mut served: HashMap<(&str, &str), i32> = HashMap::new();
    let holders = (0..sites.len()).filter(|at| sites[*at].granted_slots > 0 && sites[*at].is_live);
    let others = needy
        .iter()
        .copied()
        .filter(|at| sites[*at].granted_slots == 0);
    let mut urgent = HashSet::new();
    for at in holders.chain(others) {
        let site = &*sites[at];
        for flow in site.tenant_demands_due_soon(keys, now) {
            for name in &site.connection_limit_keys {
                let best = served.entry((name, &flow.tenant)).or_insert(i32::MIN);
                if flow.priority > *best {
                    *best = flow.priority;
                    urgent.extend((site.granted_slots == 0).then_some(at));
                }
            }
        }
    }
    urgent
}

/// Takes a connection slot from a current holder for each waiting site (one next hop on one
/// delivery node) that has a better claim, unless a connection is already closing to free one.
fn preempt_connection_slots(
    sites: &mut [&mut NodeNextHopState],
    waiting: &[(usize, Arc<str>)],
    urgent: &HashSet<usize>,
    keys: &mut LimitStateByKey,
    now: Instant,
) {
    let mut promised: HashMap<&str, u32> = HashMap::new();
    let mut exhausted: HashSet<&str> = HashSet::new();
    let mut holders: HashMap<Arc<str>, Vec<usize>> = HashMap::new();
    for (at, site) in sites.iter().enumerate() {
        for name in site
            .connection_limit_keys
            .iter()
            .filter(|_| site.granted_slots > 0 && site.is_live)
        {
            holders.entry(name.clone()).or_default().push(at);
        }
    }
    for (at, name) in waiting {
        let Some(key) = keys.get_mut(name) else {
            continue;
        };
        key.slots_blocked_at = Some(now);
        let promised = promised.entry(name).or_default();
        if key.load.granted_slots + *promised < key.max_connections() {
            *promised += 1;
            continue;
        }
        if exhausted.contains(&**name) {
            continue;
        }
        let turn = match (urgent.contains(at), sites[*at].granted_slots) {
            (true, 0) => Some(SHORT_TIME_SLICE),
            (false, 0) if now >= sites[*at].slots_changed_at + CONNECTION_SLOT_TIME_SLICE => {
                Some(CONNECTION_SLOT_TIME_SLICE)
            }
            _ => None,
        };
        let holders = holders.get(name).map_or(&[][..], Vec::as_slice);
        match pick_preemption_victim(sites, holders, sites[*at].granted_slots, turn, now) {
            Some(victim) => {
                let site = &mut *sites[victim];
                site.set_granted_connections(site.granted_slots - 1, keys, now);
                *promised += 1;
            }
            // No connection slot can be reclaimed under this limit. Skip the limit for the
            // remaining waiting next hops, which have no better claim.
            None => drop(exhausted.insert(name)),
        }
    }
}

/// Picks the site (one next hop on one delivery node) that must give up a connection slot to a
/// waiting site that holds `held_slots` slots. Prefers a site with unneeded slots, then one with at
/// least two more slots, then the one whose time slice `turn` ended first.
fn pick_preemption_victim(
    sites: &[&mut NodeNextHopState],
    holders: &[usize],
    held_slots: u32,
    turn: Option<Duration>,
    now: Instant,
) -> Option<usize> {
    let claim = |site: &NodeNextHopState| {
        let class = if site.granted_slots > site.demand.wanted {
            0
        } else if site.granted_slots >= held_slots + 2 {
            1
        } else {
            // Extend the time slice of a connection that has not yet been allowed to send a
            // message, because closing it unused would waste it.
            let is_waiting =
                !site.has_received_permit && site.demand.flows.iter().all(|flow| flow.metered);
            let turn = turn.map(|turn| {
                if is_waiting && turn == CONNECTION_SLOT_TIME_SLICE {
                    CONNECTION_IDLE_MAX
                } else {
                    turn
                }
            });
            turn.filter(|turn| now >= site.slots_changed_at + *turn)
                .map(|_| 2)?
        };
        Some((
            class,
            std::cmp::Reverse(site.granted_slots),
            site.slots_changed_at,
        ))
    };
    let holders = holders.iter().filter(|at| sites[**at].granted_slots > 0);
    let claims = holders.filter_map(|at| Some((claim(sites[*at])?, *at)));
    claims.min().map(|(_, at)| at)
}
