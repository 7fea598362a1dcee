//! Property tests for the planner: termination, spread, balance, minimal moves and no
//! under-replication.

use proptest::prelude::*;

use super::*;

fn node(zone: &str) -> PlacementNode {
    PlacementNode {
        zone: zone.into(),
        machine: "".into(),
        can_host: true,
        accepts_replicas: true,
        can_lead: true,
    }
}

fn max_minus_min_count(counts: &BTreeMap<u64, usize>, of: impl Fn(u64) -> bool) -> usize {
    let counts: Vec<usize> = counts
        .iter()
        .filter(|(id, _)| of(**id))
        .map(|(_, n)| *n)
        .collect();
    match (counts.iter().max(), counts.iter().min()) {
        (Some(max), Some(min)) => max - min,
        _ => 0,
    }
}

fn leader_counts(map: &PlacementMap, leaders: &BTreeMap<u32, u64>) -> BTreeMap<u64, usize> {
    let mut led: BTreeMap<u64, usize> = map.nodes.keys().map(|id| (*id, 0)).collect();
    for leader in leaders.values() {
        *led.entry(*leader).or_default() += 1;
    }
    led
}

/// Generates an initial placement, then adds nodes with zones and marks some for removal.
fn placement_strategy() -> impl Strategy<Value = PlacementMap> {
    let factor = prop_oneof![Just(1_usize), Just(3), Just(5)];
    let zones = prop_oneof![Just(1_usize), 1..5_usize];
    (
        factor,
        0..6_usize,
        0..4_usize,
        0..4_usize,
        1..40_u32,
        zones,
        any::<u64>(),
    )
        .prop_map(|(factor, more, come, go, groups, zones, pick)| {
            let first = factor + more;
            let ids: Vec<u64> = (1..=first as u64).collect();
            let mut map = initial_placement_map(&ids, groups, factor);
            for id in 1..=(first + come) as u64 {
                let zone = format!("z{}", (id ^ (pick >> 8)) % zones as u64);
                map.nodes
                    .insert(id, node(if zones == 1 { "" } else { &zone }));
            }
            let room = (first + come - factor).min(go);
            for k in 0..room as u64 {
                let id = 1 + (pick % 97 + k) % (first + come) as u64;
                map.nodes.entry(id).and_modify(|node| node.can_host = false);
            }
            map
        })
}

fn min_replica_moves_between(before: &PlacementMap, after: &PlacementMap) -> usize {
    let (before, after) = (before.replica_counts(), after.replica_counts());
    let more = |(id, n): (&u64, &usize)| n.saturating_sub(before.get(id).copied().unwrap_or(0));
    after.iter().map(more).sum()
}

proptest! {
    #[test]
    fn converges_to_full_replication_on_remaining_nodes(map in placement_strategy()) {
        let (end, _) = map.converged_placement();
        prop_assert_eq!(end.next_placement_change(&BTreeSet::new()), None);
        for group in end.groups.values() {
            prop_assert_eq!(group.voters.len(), map.replication_factor);
            prop_assert!(group.voters.iter().all(|voter| end.nodes[voter].can_host));
        }
    }

    #[test]
    fn no_step_leaves_a_group_with_fewer_copies(map in placement_strategy()) {
        let mut map = map;
        while let Some((id, change)) = map.next_placement_change(&BTreeSet::new()) {
            let before = map.groups[&id].voters.len();
            map.apply(id, change);
            prop_assert!(map.groups[&id].voters.len() >= before.min(map.replication_factor));
            prop_assert!(map.groups[&id].voters.len() <= before.max(map.replication_factor));
        }
    }

    #[test]
    fn busy_groups_are_skipped_and_planning_terminates(
        map in placement_strategy(), seed in any::<u64>()
    ) {
        let (mut map, mut turn, mut idle) = (map, seed, 0);
        for _ in 0..10_000 {
            turn = turn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let busy: BTreeSet<u32> = map.groups.keys().copied()
                .filter(|id| turn >> (id % 60) & 1 == 1).collect();
            match map.next_placement_change(&busy) {
                Some((id, change)) => {
                    prop_assert!(!busy.contains(&id));
                    map.apply(id, change);
                    idle = 0;
                }
                None => idle += 1,
            }
            if idle > 200 { break; }
        }
        prop_assert!(idle > 200, "it never ends");
    }

    #[test]
    fn replicas_spread_evenly_across_zones(map in placement_strategy()) {
        let (end, _) = map.converged_placement();
        for group in end.groups.values() {
            for old in &group.voters {
                for (new, node) in end
                    .nodes
                    .iter()
                    .filter(|(id, n)| n.can_host && !group.voters.contains(id))
                {
                    prop_assert!(
                        end.count_colocated_after_move(group, *new, *old)
                            >= end.count_colocated_replicas(group, *old),
                        "{} in {} instead of {} would spread better", new, node.zone, old
                    );
                }
            }
        }
        for zone in end.nodes.values().map(|node| node.zone.clone()).collect::<BTreeSet<_>>() {
            let of = |id: u64| end.nodes[&id].can_host && end.nodes[&id].zone == zone;
            prop_assert!(max_minus_min_count(&end.replica_counts(), of) <= 1);
        }
    }

    #[test]
    fn replicas_use_distinct_machines_if_possible(
        map in placement_strategy(), machines in 1..9_u64, one_each in any::<bool>()
    ) {
        let mut map = map;
        for (id, node) in &mut map.nodes {
            let machine = if one_each { *id } else { id % machines };
            // Each machine is in exactly one zone.
            (node.machine, node.zone) = (
                format!("m{machine}").into(),
                format!("z{}", machine % 3).into(),
            );
        }
        let (end, _) = map.converged_placement();
        prop_assert_eq!(end.next_placement_change(&BTreeSet::new()), None);
        let machines_of = |ids: &mut dyn Iterator<Item = u64>| {
            ids.map(|id| end.nodes[&id].machine.clone())
                .collect::<BTreeSet<_>>()
                .len()
        };
        let there = machines_of(
            &mut end
                .nodes
                .iter()
                .filter(|(_, node)| node.can_host)
                .map(|(id, _)| *id),
        );
        for group in end.groups.values() {
            prop_assert_eq!(group.voters.len(), end.replication_factor);
            let used = machines_of(&mut group.voters.iter().copied());
            prop_assert_eq!(used, there.min(end.replication_factor), "{:?}", group);
        }
    }

    #[test]
    fn without_zones_placement_is_balanced_with_minimal_moves(map in placement_strategy()) {
        let mut map = map;
        map.nodes.values_mut().for_each(|node| node.zone = "".into());
        let (mut end, steps) = map.converged_placement();
        let of = |id: u64| map.nodes[&id].can_host;
        prop_assert!(max_minus_min_count(&end.replica_counts(), of) <= 1);
        let go = |id: &u64| !map.nodes[id].can_host;
        let forced = map
            .groups
            .values()
            .flat_map(|group| &group.voters)
            .filter(|id| go(id))
            .count();
        let least = min_replica_moves_between(&map, &end);
        // A replica that must move may only fit on a fuller node, which then needs one extra move.
        prop_assert!(
            (least..=least + forced).contains(&steps),
            "{} steps, {} are needed",
            steps,
            least
        );
        let leaders = end.preferred_leaders();
        prop_assert_eq!(leaders.len(), end.groups.len());
        prop_assert!(
            max_minus_min_count(&leader_counts(&end, &leaders), of) <= 1,
            "{:?}",
            leader_counts(&end, &leaders)
        );
        for (id, leader) in &leaders {
            prop_assert!(end.groups[id].voters.contains(leader));
            end.groups.get_mut(id).unwrap().leader = *leader;
        }
        prop_assert_eq!(end.preferred_leaders(), leaders, "what is even stays");
    }

    #[test]
    fn ineligible_node_leads_only_as_last_resort(map in placement_strategy(), rests in 1..12_u64) {
        let (mut end, _) = map.converged_placement();
        end.nodes.entry(rests).and_modify(|node| node.can_lead = false);
        for (id, leader) in end.preferred_leaders() {
            let others = end.groups[&id]
                .voters
                .iter()
                .any(|v| *v != rests && end.nodes[v].can_lead);
            prop_assert!(leader != rests || !others || !end.nodes.contains_key(&rests));
        }
    }
}

#[test]
fn three_nodes_become_six_by_the_fewest_moves() {
    let mut map = initial_placement_map(&[1, 2, 3], 17, 3);
    map.nodes.extend((4..=6).map(|id| (id, node(""))));
    let (end, steps) = map.converged_placement();
    // There are 51 replicas for six nodes, so each gets 8 or 9. The fewest moves leave 9 on each
    // original node.
    assert_eq!(steps, 24);
    assert_eq!(max_minus_min_count(&end.replica_counts(), |_| true), 1);
    assert_eq!(
        max_minus_min_count(&leader_counts(&end, &end.preferred_leaders()), |_| true),
        1
    );
}

/// With four nodes on three machines, no group may have replicas on both nodes that share a
/// machine.
#[test]
fn colocated_nodes_share_no_group_if_avoidable() {
    let mut map = initial_placement_map(&[1, 2, 3, 4], 16, 3);
    for (id, machine) in [(1, "a"), (2, "a"), (3, "b"), (4, "c")] {
        map.nodes
            .entry(id)
            .and_modify(|node| node.machine = machine.into());
    }
    let together = |map: &PlacementMap| {
        map.groups
            .values()
            .filter(|group| group.voters.is_superset(&[1, 2].into()))
            .count()
    };
    assert!(together(&map) > 0);
    let (end, _) = map.converged_placement();
    assert_eq!(together(&end), 0);
}

#[test]
fn leaving_node_keeps_replicas_without_a_target() {
    let mut map = initial_placement_map(&[1, 2, 3], 5, 3);
    map.nodes.entry(2).and_modify(|node| node.can_host = false);
    assert_eq!(map.next_placement_change(&BTreeSet::new()), None);
}

/// A node that died before getting any replica is the emptiest, but must not become the target of
/// every move.
#[test]
fn unavailable_node_keeps_replicas_but_gets_no_new_ones() {
    let mut map = initial_placement_map(&[1, 2, 3, 4, 5], 6, 3);
    map.nodes.insert(6, node(""));
    map.nodes
        .entry(6)
        .and_modify(|node| node.accepts_replicas = false);
    map.nodes.entry(5).and_modify(|node| node.can_host = false);
    let (end, _) = map.converged_placement();
    assert_eq!((end.replica_counts()[&5], end.replica_counts()[&6]), (0, 0));
    assert!(end.groups.values().all(|group| group.voters.len() == 3));
    let mut back = end.clone();
    back.nodes
        .entry(6)
        .and_modify(|node| node.accepts_replicas = true);
    let (mut even, _) = back.converged_placement();
    assert!(max_minus_min_count(&even.replica_counts(), |id| id != 5) <= 1);
    even.nodes
        .entry(6)
        .and_modify(|node| node.accepts_replicas = false);
    assert_eq!(even.next_placement_change(&BTreeSet::new()), None);
}

#[test]
fn initial_three_node_map_has_round_robin_leaders() {
    let map = initial_placement_map(&[1, 2, 3], 5, 3);
    assert!(map.groups.values().all(|group| group.voters.len() == 3));
    assert_eq!(
        max_minus_min_count(&leader_counts(&map, &map.preferred_leaders()), |_| true),
        1
    );
    assert_eq!(
        map.preferred_leaders().into_values().collect::<Vec<_>>(),
        [1, 2, 3, 1, 2]
    );
}

#[test]
fn replication_factor_can_grow_and_shrink() {
    let mut map = initial_placement_map(&[1, 2, 3, 4, 5], 4, 3);
    map.replication_factor = 5;
    let (mut five, steps) = map.converged_placement();
    assert_eq!(steps, 8);
    five.replication_factor = 1;
    let (one, _) = five.converged_placement();
    assert!(one.groups.values().all(|group| group.voters.len() == 1));
    assert!(max_minus_min_count(&one.replica_counts(), |_| true) <= 1);
}

/// When reducing the replication factor, the remaining replicas must not be on the dead node.
#[test]
fn surplus_replicas_leave_unavailable_nodes_first() {
    for dead in 1..=5 {
        let mut map = initial_placement_map(&[1, 2, 3, 4, 5], 4, 5);
        map.nodes
            .entry(dead)
            .and_modify(|node| node.accepts_replicas = false);
        for factor in [3, 1] {
            map.replication_factor = factor;
            (map, _) = map.converged_placement();
            let on_dead = |group: &PlannedGroup| group.voters.contains(&dead);
            assert!(!map.groups.values().any(on_dead), "{dead}: {map:?}");
        }
    }
}
