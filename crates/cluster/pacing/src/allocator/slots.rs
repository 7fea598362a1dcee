//! Allocates connection slots evenly among the sites that need them, and rotates them when there
//! are fewer slots than sites.
//!
//! **Invariant:** a reclaimed slot stays charged until its node has seen that answer and reports
//! the connection closed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::site::Site;
use crate::LONG_PAUSE;
use crate::key::{CONNECTION_IDLE_MAX, LimitStates};

/// How long a site keeps a scarce slot while another one waits. A new connection takes up to a
/// second, so shorter turns would waste much.
const TIME_SLICE: Duration = Duration::from_secs(5);
/// Replaces `TIME_SLICE` while more urgent mail, or a tenant without any connection, is waiting.
const SHORT_TIME_SLICE: Duration = Duration::from_millis(100);

/// Reclaims slots that are unused, paused or above a lowered limit.
pub(super) fn trim(sites: &mut [&mut Site], keys: &mut LimitStates, now: Instant) {
    sites.sort_by_key(|site| std::cmp::Reverse(site.granted));
    for site in sites.iter_mut().filter(|site| site.is_live) {
        let mut kept = site.granted.min(site.demand.wanted.max(site.demand.open));
        for key in site.slot_keys.iter().filter_map(|name| keys.get(name)) {
            let excess = (key.load.granted - key.load.absent).saturating_sub(key.slots());
            kept = match key.pause_left(now) > LONG_PAUSE {
                true => 0,
                false => kept.min(site.granted.saturating_sub(excess)),
            };
        }
        if kept < site.granted {
            site.set_granted(kept, keys, now);
        }
    }
}

/// Grants free slots and reclaims slots for sites still waiting. Returns the indices of waiting
/// sites that have no slot.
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
    needy.sort_by_key(|at| (sites[*at].granted, sites[*at].slots_changed_at));
    let urgent = urgent(sites, &needy, keys, now);
    needy.sort_by_key(|at| !urgent.contains(at));
    let mut waiting = Vec::new();
    while !needy.is_empty() {
        needy.retain(|at| {
            let site = &mut *sites[*at];
            if let Some(full) = full_key(site, keys) {
                waiting.push((*at, full));
                return false;
            }
            site.set_granted(site.granted + 1, keys, now);
            site.granted < site.demand.wanted
        });
    }
    reclaim(sites, &waiting, &urgent, keys, now);
    let waiting = waiting.into_iter().map(|(at, _)| at);
    waiting.filter(|at| sites[*at].granted == 0).collect()
}

/// Returns the narrowest limit with no free slot. Releasing one of its slots also frees one of the
/// pool's.
fn full_key(site: &Site, keys: &LimitStates) -> Option<Arc<str>> {
    let all = site
        .slot_keys
        .iter()
        .filter_map(|name| Some((name, keys.get(name)?)));
    let full = all.filter(|(_, key)| key.load.charged >= key.slots());
    let narrowest = full.min_by_key(|(_, key)| (key.limit.is_wide, key.slots()));
    narrowest.map(|(name, _)| name.clone())
}

/// Returns the slotless sites that have mail for a tenant or priority not served by any site with a
/// slot. One site per tenant.
fn urgent(
    sites: &[&mut Site],
    needy: &[usize],
    keys: &LimitStates,
    now: Instant,
) -> HashSet<usize> {
    let mut served: HashMap<(&str, &str), i32> = HashMap::new();
    let holders = (0..sites.len()).filter(|at| sites[*at].granted > 0 && sites[*at].is_live);
    let others = needy.iter().copied().filter(|at| sites[*at].granted == 0);
    let mut urgent = HashSet::new();
    for at in holders.chain(others) {
        let site = &*sites[at];
        for flow in site.due_flows(keys, now) {
            for name in &site.slot_keys {
                let best = served.entry((name, &flow.tenant)).or_insert(i32::MIN);
                if flow.priority > *best {
                    *best = flow.priority;
                    urgent.extend((site.granted == 0).then_some(at));
                }
            }
        }
    }
    urgent
}

/// Reclaims one slot for each waiting site with a better claim than a current holder, unless a slot
/// is already closing.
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
            .slot_keys
            .iter()
            .filter(|_| site.granted > 0 && site.is_live)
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
        if key.load.granted + *promised < key.slots() {
            *promised += 1;
            continue;
        }
        if exhausted.contains(&**name) {
            continue;
        }
        let turn = match (urgent.contains(at), sites[*at].granted) {
            (true, 0) => Some(SHORT_TIME_SLICE),
            (false, 0) if now >= sites[*at].slots_changed_at + TIME_SLICE => Some(TIME_SLICE),
            _ => None,
        };
        let holders = holders.get(name).map_or(&[][..], Vec::as_slice);
        match victim(sites, holders, sites[*at].granted, turn, now) {
            Some(victim) => {
                let site = &mut *sites[victim];
                site.set_granted(site.granted - 1, keys, now);
                *promised += 1;
            }
            // Later sites in the list have no better claim.
            None => drop(exhausted.insert(name)),
        }
    }
}

/// Picks the site that must give a slot to a site holding `held_slots` slots. Prefers a site with
/// unneeded slots, then one with at least two more, then the one whose `turn` ended first.
fn victim(
    sites: &[&mut Site],
    holders: &[usize],
    held_slots: u32,
    turn: Option<Duration>,
    now: Instant,
) -> Option<usize> {
    let claim = |site: &Site| {
        let class = if site.granted > site.demand.wanted {
            0
        } else if site.granted >= held_slots + 2 {
            1
        } else {
            // Closing a connection before its first permit would waste it.
            let is_waiting = !site.is_served && site.demand.flows.iter().all(|flow| flow.metered);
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
            std::cmp::Reverse(site.granted),
            site.slots_changed_at,
        ))
    };
    let holders = holders.iter().filter(|at| sites[**at].granted > 0);
    let claims = holders.filter_map(|at| Some((claim(sites[*at])?, *at)));
    claims.min().map(|(_, at)| at)
}
