//! Tests of a log that advances while a snapshot is in flight.

use super::*;

/// A snapshot in transfer may be older than the applied index of every other replica. The leader
/// must keep the log entries after it, or the receiver would need another snapshot.
#[test]
fn truncation_waits_for_snapshot_behind_other_replicas() {
    let mut cluster = three_node_cluster(0);
    cluster.tick(12);
    cluster.dropping_inbound = Some(2);
    for ticket in 0..10 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 10)]));
    }
    let truncate = |cluster: &mut TestCluster, upto: u64| {
        let over_budget = true;
        cluster.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
        cluster.groups[0].status().first
    };
    assert_eq!(truncate(&mut cluster, 5), 6);
    cluster.dropping_inbound = None;
    let mut makes = 0;
    let mut sent = None;
    for _ in 0..40 {
        cluster.tick(1);
        let ours = |event: &mut (usize, GroupAction)| matches!(event.1, GroupAction::Snapshot(_));
        let asked: Vec<_> = cluster.events.extract_if(.., ours).collect();
        for (k, action) in asked {
            match action {
                GroupAction::Snapshot(SnapshotAction::Make { to }) => {
                    makes += 1;
                    let made = Some(SnapshotMeta {
                        id: 7,
                        index: 5,
                        term: cluster.groups[k].term(),
                        members: members(&[1, 2, 3]),
                        body_bytes: 0,
                    });
                    cluster.handle_and_run(
                        k,
                        GroupInput::Snapshot(SnapshotInput::Made { to, snapshot: made }),
                    );
                    assert_eq!(truncate(&mut cluster, 11), 6, "it is offered");
                }
                GroupAction::Snapshot(send @ SnapshotAction::Send { .. }) => sent = Some((k, send)),
                _ => {}
            }
        }
    }
    let (k, send) = sent.expect("it is sent");
    assert_eq!(truncate(&mut cluster, 11), 6, "it is on its way");
    cluster.run_snapshot_action(k, send, &mut || TransferOutcome::Arrives);
    for _ in 0..20 {
        cluster.tick(1);
        cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert_eq!(makes, 1);
    assert_eq!(
        cluster.groups[2].status().applied,
        11,
        "it needs no other one"
    );
    assert_eq!(truncate(&mut cluster, 11), 12);
}

#[test]
fn idle_group_promotes_learner_after_late_snapshot_report() {
    let groups = (1..=4).map(|peer| group(config(peer, &[1, 2, 3]), 1 << 20));
    let mut cluster = TestCluster::new(groups.collect());
    cluster.crashed = Some(3);
    cluster.tick(12);
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(0, 10)]));
    cluster.tick(4);
    let (upto, over_budget) = (cluster.groups[0].status().applied, false);
    cluster.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
    cluster.crashed = None;
    let plan = MembershipPlan {
        version: 1,
        voters: [1, 2, 4].into(),
        leader: 1,
    };
    cluster.handle_and_run(0, GroupInput::Plan(plan));
    let mut sent = 0;
    for _ in 0..400 {
        cluster.tick(1);
        let is_send = |event: &mut (usize, GroupAction)| {
            matches!(event.1, GroupAction::Snapshot(SnapshotAction::Send { .. }))
        };
        let send = cluster.events.extract_if(.., is_send).next();
        if let Some((k, GroupAction::Snapshot(SnapshotAction::Send { to, id, message }))) = send {
            cluster.handle_and_run(3, GroupInput::Snapshot(SnapshotInput::Staged(*message)));
            cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
            cluster.tick(4);
            let staged = true;
            cluster.handle_and_run(
                k,
                GroupInput::Snapshot(SnapshotInput::Sent { to, id, staged }),
            );
            sent += 1;
        }
        cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert_eq!(sent, 1);
    assert!(cluster.groups[0].members().voters.contains(&4));
}
