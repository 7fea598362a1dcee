//! Tests of a log that advances while a snapshot is in flight.

use super::*;

/// A snapshot reflects the durably applied state, which may be behind all other replicas.
/// Truncating past it would make the receiver need another snapshot.
#[test]
fn truncation_waits_for_snapshot_behind_other_replicas() {
    let mut room = room(0);
    room.tick(12);
    room.dropping_inbound = Some(2);
    for ticket in 0..10 {
        room.handle(0, Input::Propose(vec![proposal(ticket, 10)]));
    }
    let truncate = |room: &mut TestCluster, upto: u64| {
        let over_budget = true;
        room.handle(0, Input::Truncate { upto, over_budget });
        room.groups[0].status().first
    };
    assert_eq!(truncate(&mut room, 5), 6);
    room.dropping_inbound = None;
    let mut makes = 0;
    let mut sent = None;
    for _ in 0..40 {
        room.tick(1);
        let ours = |event: &mut (usize, Action)| matches!(event.1, Action::Snapshot(_));
        let asked: Vec<_> = room.events.extract_if(.., ours).collect();
        for (k, action) in asked {
            match action {
                Action::Snapshot(SnapshotAction::Make { to }) => {
                    makes += 1;
                    let made = Some(SnapshotMeta {
                        id: 7,
                        index: 5,
                        term: room.groups[k].term(),
                        members: members(&[1, 2, 3]),
                        body_bytes: 0,
                    });
                    room.handle(k, Input::Snapshot(SnapshotInput::Made { to, made }));
                    assert_eq!(truncate(&mut room, 11), 6, "it is offered");
                }
                Action::Snapshot(send @ SnapshotAction::Send { .. }) => sent = Some((k, send)),
                _ => {}
            }
        }
    }
    let (k, send) = sent.expect("it is sent");
    assert_eq!(truncate(&mut room, 11), 6, "it is on its way");
    room.run_snapshot_action(k, send, &mut || TransferOutcome::Arrives);
    for _ in 0..20 {
        room.tick(1);
        room.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert_eq!(makes, 1);
    assert_eq!(room.groups[2].status().applied, 11, "it needs no other one");
    assert_eq!(truncate(&mut room, 11), 12);
}

#[test]
fn idle_group_promotes_learner_after_late_snapshot_report() {
    let groups = (1..=4).map(|peer| group(config(peer, &[1, 2, 3]), 1 << 20));
    let mut room = TestCluster::new(groups.collect());
    room.dead = Some(3);
    room.tick(12);
    room.handle(0, Input::Propose(vec![proposal(0, 10)]));
    room.tick(4);
    let (upto, over_budget) = (room.groups[0].status().applied, false);
    room.handle(0, Input::Truncate { upto, over_budget });
    room.dead = None;
    let plan = Plan {
        version: 1,
        voters: [1, 2, 4].into(),
        leader: 1,
    };
    room.handle(0, Input::Plan(plan));
    let mut sent = 0;
    for _ in 0..400 {
        room.tick(1);
        let is_send = |event: &mut (usize, Action)| {
            matches!(event.1, Action::Snapshot(SnapshotAction::Send { .. }))
        };
        let send = room.events.extract_if(.., is_send).next();
        if let Some((k, Action::Snapshot(SnapshotAction::Send { to, id, message }))) = send {
            room.handle(3, Input::Snapshot(SnapshotInput::Staged(*message)));
            room.run_snapshot_actions(|| TransferOutcome::Arrives);
            room.tick(4);
            let staged = true;
            room.handle(k, Input::Snapshot(SnapshotInput::Sent { to, id, staged }));
            sent += 1;
        }
        room.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert_eq!(sent, 1);
    assert!(room.groups[0].members().voters.contains(&4));
}
