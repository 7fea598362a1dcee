//! Tests the placement controller's decisions and how nodes act on placement orders.

#![expect(
    clippy::disallowed_methods,
    reason = "an Instant comes from nowhere else"
)]

use queue::control::peer_id;

use super::*;

fn sample_group_order(version: u64, voters: &[u64], settled: bool) -> GroupPlacementOrder {
    GroupPlacementOrder {
        group: 7,
        placement: GroupPlacement {
            version,
            voters: voters.iter().copied().collect(),
            ..GroupPlacement::default()
        },
        settled,
        initial_voters: Vec::new(),
    }
}

fn hosted_replica(peer: u64, made_at: u64) -> Option<HostedReplica> {
    Some(HostedReplica {
        peer,
        created_at_version: made_at,
        leaving: false,
    })
}

#[test]
fn silence_is_measured_from_controller_start() {
    let began = Instant::now();
    let mut controller = PlacementController::new(began);
    let later = |seconds| began + Duration::from_secs(seconds);
    assert_eq!(controller.time_since_last_report(3, later(20)), None);
    assert_eq!(
        controller.node_silence_duration(3, later(20)),
        Duration::from_secs(20)
    );
    controller.record_node_report(3, Box::default(), later(21));
    assert_eq!(
        controller.node_silence_duration(3, later(25)),
        Duration::from_secs(4)
    );
}

#[test]
fn replica_is_destroyed_only_by_newer_stable_placement() {
    let (first, second) = (peer_id(4, 0), peer_id(4, 1));
    let others = [peer_id(1, 0), peer_id(2, 0), peer_id(3, 0)];
    let with = [peer_id(1, 0), peer_id(2, 0), first];
    let none = BTreeSet::new();
    let created = decide_replica_change(4, &sample_group_order(6, &with, false), None, &none);
    assert_eq!(created, Some(ReplicaChange::Create(first)));
    let old = decide_replica_change(
        4,
        &sample_group_order(5, &others, true),
        hosted_replica(first, 6),
        &none,
    );
    assert_eq!(old, None, "from before it was placed here");
    let unsettled = decide_replica_change(
        4,
        &sample_group_order(7, &others, false),
        hosted_replica(first, 6),
        &none,
    );
    assert_eq!(unsettled, None, "it may still have to vote");
    let settled = decide_replica_change(
        4,
        &sample_group_order(7, &others, true),
        hosted_replica(first, 6),
        &none,
    );
    assert_eq!(settled, Some(ReplicaChange::Destroy(first)));
    let gone = [log_group(7, first)].into();
    let late = decide_replica_change(4, &sample_group_order(6, &with, false), None, &gone);
    assert_eq!(late, None, "it does not rise again");
    let again = [peer_id(1, 0), peer_id(2, 0), second];
    let back = sample_group_order(8, &again, false);
    assert_eq!(
        decide_replica_change(4, &back, None, &gone),
        Some(ReplicaChange::Create(second))
    );
    let before_it_went = decide_replica_change(4, &back, hosted_replica(first, 6), &none);
    assert_eq!(before_it_went, Some(ReplicaChange::Destroy(first)));
}

/// Returns a cluster of five nodes holding four shards and the control group, with three replicas
/// each, plus a newly added sixth node.
fn six_node_cluster() -> ControlState {
    let mut state = ControlState::default();
    let cluster = queue::control::ClusterParams {
        id: [7; 16],
        shards: 4,
        replication_factor: 3,
    };
    state.apply(&ControlCommand::CreateCluster {
        cluster,
        initial_nodes: (1..=5).collect(),
    });
    let address = |node: u64| format!("10.0.0.{node}:7101").into();
    state.apply(&ControlCommand::AddNode {
        node: 6,
        peer_address: address(6),
        client_address: "".into(),
        zone: "".into(),
    });
    for node in 1..=6 {
        let row = NodeRow {
            incarnation: [node as u8; 16],
            peer_address: address(node),
            client_address: "".into(),
            zone: "".into(),
            machine: "m".into(),
        };
        state.apply(&ControlCommand::AnnounceNode { node, row });
    }
    state
}

/// Builds a node's report in which it leads its assigned groups, with members that match the
/// placement.
fn matching_node_report(state: &ControlState, node: u64) -> Box<v1::SteerReport> {
    let led = state.groups.iter().filter(|(_, p)| p.leader == node);
    let replicas = led.map(|(id, placement)| v1::ReplicaReport {
        group: *id,
        leads: true,
        term: 1,
        members: Some(v1::MembersRow {
            voters: placement.voters.iter().copied().collect(),
            ..Default::default()
        }),
        ..Default::default()
    });
    Box::new(v1::SteerReport {
        replicas: replicas.collect(),
        ..Default::default()
    })
}

/// Feeds in reports from the `responsive` nodes for `seconds`, then returns the proposed voters by
/// group.
fn run_and_collect_moves(
    controller: &mut PlacementController,
    state: &ControlState,
    responsive: &[u64],
    since: Instant,
    seconds: u64,
) -> BTreeMap<u32, BTreeSet<u64>> {
    let mut commands = Vec::new();
    for half in 0..=2 * seconds {
        let now = since + Duration::from_millis(500 * half);
        for node in responsive {
            controller.record_node_report(*node, matching_node_report(state, *node), now);
        }
        controller.update_stable_groups(state, now);
        commands = controller.next_commands(state, &|_| false, now, 0);
    }
    let places = commands
        .into_iter()
        .filter_map(|(_, command)| match command {
            ControlCommand::Place { group, voters, .. } => Some((group, voters)),
            _ => None,
        });
    places.collect()
}

/// If the emptiest node is down, groups must not wait for it, or a leaving node could never leave.
#[test]
fn unresponsive_node_is_skipped_when_draining_another() {
    let mut state = six_node_cluster();
    state.apply(&ControlCommand::RemoveNode { node: 5 });
    let since = Instant::now();
    let mut controller = PlacementController::new(since);
    let moved = run_and_collect_moves(&mut controller, &state, &[1, 2, 3, 4, 5], since, 4);
    assert!(!moved.is_empty());
    for (group, voters) in &moved {
        assert!(!voters.contains(&6), "group {group}: {voters:?}");
        assert_eq!(voters.len(), 3);
    }
}

#[test]
fn node_with_full_disk_gets_no_replicas() {
    let state = six_node_cluster();
    let since = Instant::now();
    let mut controller = PlacementController::new(since);
    let full = |controller: &mut PlacementController, at| {
        let mut report = matching_node_report(&state, 6);
        report.full = true;
        controller.record_node_report(6, report, at);
    };
    full(&mut controller, since);
    for half in 0..8 {
        let now = since + Duration::from_millis(500 * half);
        for node in 1..=5 {
            controller.record_node_report(node, matching_node_report(&state, node), now);
        }
        full(&mut controller, now);
        controller.update_stable_groups(&state, now);
        for (what, command) in controller.next_commands(&state, &|_| false, now, 0) {
            let ControlCommand::Place { voters, .. } = &command else {
                continue;
            };
            assert!(!voters.contains(&6), "{what:?}: {command:?}");
        }
    }
}

/// Groups with no leader or a dead target must not block other repairs.
#[test]
fn move_to_dead_target_is_reverted_without_blocking_others() {
    let mut state = six_node_cluster();
    let since = Instant::now();
    let mut controller = PlacementController::new(since);
    let all = [1, 2, 3, 4, 5, 6];
    for (group, voters) in run_and_collect_moves(&mut controller, &state, &all, since, 4) {
        let seen = &state.groups[&group];
        let (version, leader) = (seen.version, seen.leader);
        state.apply(&ControlCommand::Place {
            group,
            version,
            voters,
            leader,
            settled: true,
        });
    }
    let on_six = |state: &ControlState| {
        let groups = state.groups.iter();
        let on = groups.filter(|(_, placement)| placement.peer_on_node(6).is_some());
        on.map(|(id, _)| *id).collect::<Vec<_>>()
    };
    let under_way = on_six(&state);
    assert!(!under_way.is_empty(), "the new node is given some");
    // The new node dies before it has a replica. The leaders keep reporting the former members.
    let former = self::six_node_cluster();
    let later = since + Duration::from_secs(5);
    let mut reverted = BTreeSet::new();
    for half in 0..=2 * 70 {
        let now = later + Duration::from_millis(500 * half);
        for node in 1..=5 {
            controller.record_node_report(node, matching_node_report(&former, node), now);
        }
        controller.update_stable_groups(&state, now);
        for (_, command) in controller.next_commands(&state, &|_| false, now, 0) {
            if let ControlCommand::Place { group, voters, .. } = command {
                assert!(!voters.contains(&6) || !under_way.contains(&group));
                reverted.insert(group);
            }
        }
    }
    assert!(
        under_way.iter().all(|group| reverted.contains(group)),
        "{reverted:?} of {under_way:?}"
    );
}
