//! Allocates connection slots (permission to keep one connection open) evenly among the sites (next
//! hops on delivery nodes) that need them, and rotates them when there are fewer slots than sites.
//!
//! **Invariant:** a reclaimed slot still counts against its limit until the node has acknowledged
//! the response that reclaimed it and reports the connection closed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::site::Site;
use crate::LONG_PAUSE_THRESHOLD;
use crate::limit::{CONNECTION_IDLE_MAX, LimitStates};

/// How long a site (one next hop on one node) keeps a scarce connection slot while another site
/// waits. A new connection takes up to a second, so shorter turns would waste much of the time.
const TIME_SLICE: Duration = Duration::from_secs(5);
/// How long a site keeps a scarce connection slot while more urgent mail, or a tenant without any
/// connection, is waiting. Used instead of `TIME_SLICE`.
const SHORT_TIME_SLICE: Duration = Duration::from_millis(100);

/// Reclaims connection slots that are unused, belong to a paused limit, or exceed a lowered limit.
pub(super) fn trim_slots(sites: &mut [&mut Site], keys: &mut LimitStates, now: Instant) {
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
                .saturating_sub(key.connection_slots());
            kept = if key.pause_left(now) > LONG_PAUSE_THRESHOLD {
                0
            } else {
                kept.min(site.granted_slots.saturating_sub(excess))
            };
        }
        if kept < site.granted_slots {
            site.set_granted(kept, keys, now);
        }
    }
}

/// Grants free connection slots, and reclaims slots for sites (next hops on nodes) that are still
/// waiting. Returns the indices of waiting sites that have no slot.
pub(super) fn allocate(
    sites: &mut [&mut Site],
    keys: &mut LimitStates,
    now: Instant,
) -> Vec<usize> {
    let needy = (0..sites.len()).filter(|at| sites[*at].needs_slot(keys, now));
    let mut needy: Vec<usize> = needy.collect();
    if needy.is_empty() {
        return needy;
    }
    needy.sort_by_key(|at| (sites[*at].granted_slots, sites[*at].slots_changed_at));
    let urgent = urgent_sites(sites, &needy, keys, now);
    needy.sort_by_key(|at| !urgent.contains(at));
    let mut waiting = Vec::new();
    while !needy.is_empty() {
        needy.retain(|at| {
            let site = &mut *sites[*at];
            if let Some(full) = narrowest_full_limit(site, keys) {
                waiting.push((*at, full));
                return false;
            }
            site.set_granted(site.granted_slots + 1, keys, now);
            site.granted_slots < site.demand.wanted
        });
    }
    reclaim(sites, &waiting, &urgent, keys, now);
    let waiting = waiting.into_iter().map(|(at, _)| at);
    waiting.filter(|at| sites[*at].granted_slots == 0).collect()
}

/// Returns the key of the site's narrowest limit that has no free connection slot. Releasing a slot
/// of that limit also frees one of the wider, pool-wide limit.
fn narrowest_full_limit(site: &Site, keys: &LimitStates) -> Option<Arc<str>> {
    let all = site
        .connection_limit_keys
        .iter()
        .filter_map(|name| Some((name, keys.get(name)?)));
    let full = all.filter(|(_, key)| key.load.charged_slots >= key.connection_slots());
    let narrowest = full.min_by_key(|(_, key)| (key.limit.is_wide, key.connection_slots()));
    narrowest.map(|(name, _)| name.clone())
}

/// Returns the indices of sites without a connection slot that have mail for a tenant or priority
/// that no site with a slot serves. Picks one site per tenant.
fn urgent_sites(
    sites: &[&mut Site],
    needy: &[usize],
    keys: &LimitStates,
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
        for flow in site.due_flows(keys, now) {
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

/// Reclaims one connection slot for each waiting site that has a better claim than a current
/// holder, unless a connection is already closing to free one.
fn reclaim(
    sites: &mut [&mut Site],
    waiting: &[(usize, Arc<str>)],
    urgent: &HashSet<usize>,
    keys: &mut LimitStates,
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
        if key.load.granted_slots + *promised < key.connection_slots() {
            *promised += 1;
            continue;
        }
        if exhausted.contains(&**name) {
            continue;
        }
        let turn = match (urgent.contains(at), sites[*at].granted_slots) {
            (true, 0) => Some(SHORT_TIME_SLICE),
            (false, 0) if now >= sites[*at].slots_changed_at + TIME_SLICE => Some(TIME_SLICE),
            _ => None,
        };
        let holders = holders.get(name).map_or(&[][..], Vec::as_slice);
        match victim(sites, holders, sites[*at].granted_slots, turn, now) {
            Some(victim) => {
                let site = &mut *sites[victim];
                site.set_granted(site.granted_slots - 1, keys, now);
                *promised += 1;
            }
            // No slot can be reclaimed on this limit. Skip it for the remaining waiting sites,
            // which have no better claim.
            None => drop(exhausted.insert(name)),
        }
    }
}

/// Picks the site that must give a connection slot to a site holding `held_slots` slots. Prefers a
/// site with unneeded slots, then one with at least two more slots, then the one whose time slice
/// `turn` ended first.
fn victim(
    sites: &[&mut Site],
    holders: &[usize],
    held_slots: u32,
    turn: Option<Duration>,
    now: Instant,
) -> Option<usize> {
    let claim = |site: &Site| {
        let class = if site.granted_slots > site.demand.wanted {
            0
        } else if site.granted_slots >= held_slots + 2 {
            1
        } else {
            // Give a site that has not yet received a message permit more time, because closing its
            // connection unused would waste it.
            let is_waiting =
                !site.has_received_permit && site.demand.flows.iter().all(|flow| flow.metered);
            let turn = turn.map(|turn| {
                if is_waiting && turn == TIME_SLICE {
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
