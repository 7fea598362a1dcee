//! Tests that followers behind the truncated log catch up by snapshot, despite transfer failures.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
mod behind;

/// Simulated outcome of the next snapshot transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TransferOutcome {
    Arrives,
    /// The stream breaks, or the receiver rejects the snapshot.
    Fails,
    /// The snapshot is stored and reported as sent, but the receiver crashes before passing it to
    /// Raft.
    ReceiverCrashes,
    /// The sending node is too busy to create the snapshot.
    DriverBusy,
}

/// Creates a three-replica cluster that stops waiting for a follower after `silent_ticks`.
fn three_node_cluster(silent_ticks: u64) -> TestCluster {
    let group_of = |peer| {
        let mut config = config(peer, &[1, 2, 3]);
        config.limits.silent_ticks = silent_ticks;
        group(config, 1 << 20)
    };
    TestCluster::new((1..=3).map(group_of).collect())
}

impl TestCluster {
    /// Performs the pending snapshot actions and returns their count.
    fn run_snapshot_actions(&mut self, mut outcome: impl FnMut() -> TransferOutcome) -> usize {
        let is_ours =
            |event: &mut (usize, GroupAction)| matches!(event.1, GroupAction::Snapshot(_));
        let asked: Vec<_> = self.events.extract_if(.., is_ours).collect();
        let count = asked.len();
        for (k, action) in asked {
            if let GroupAction::Snapshot(action) = action {
                self.run_snapshot_action(k, action, &mut outcome);
            }
        }
        count
    }

    fn run_snapshot_action(
        &mut self,
        k: usize,
        action: SnapshotAction,
        outcome: &mut impl FnMut() -> TransferOutcome,
    ) {
        match action {
            SnapshotAction::Make { to } => {
                let status = self.groups[k].status();
                let log = self.groups[k].raw_node.store();
                let made = (outcome() != TransferOutcome::DriverBusy).then(|| SnapshotMeta {
                    id: status.applied * 100 + to,
                    index: status.applied,
                    term: log.term_of(status.applied).expect("it is applied"),
                    members: status.members,
                    body_bytes: 0,
                });
                let input = SnapshotInput::Made { to, snapshot: made };
                self.handle_and_run(k, GroupInput::Snapshot(input));
            }
            SnapshotAction::Send { to, id, message } => {
                let outcome = outcome();
                let receiver = to as usize - 1;
                if outcome == TransferOutcome::Arrives && self.dropping_inbound != Some(receiver) {
                    let input = SnapshotInput::Staged(*message);
                    self.handle_and_run(receiver, GroupInput::Snapshot(input));
                }
                let staged =
                    outcome != TransferOutcome::Fails && self.dropping_inbound != Some(receiver);
                let input = SnapshotInput::Sent { to, id, staged };
                self.handle_and_run(k, GroupInput::Snapshot(input));
            }
            SnapshotAction::Install(made) => {
                let index = made.index;
                self.handle_and_run(k, GroupInput::Snapshot(SnapshotInput::Installed { index }));
            }
            SnapshotAction::Drop { .. } | SnapshotAction::Discard { .. } => {}
        }
    }

    /// Commits ten entries without peer 3, then truncates them.
    fn truncate_past_third_peer(&mut self) {
        self.dropping_inbound = Some(2);
        for ticket in 0..10 {
            self.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 10)]));
        }
        let (upto, over_budget) = (self.groups[0].status().applied, true);
        self.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
        let status = self.groups[0].status();
        assert_eq!(status.first, upto + 1, "the log keeps nothing");
        self.dropping_inbound = None;
    }
}

#[test]
fn follower_behind_truncation_catches_up_by_snapshot() {
    let mut cluster = three_node_cluster(0);
    cluster.dropping_inbound = Some(2);
    cluster.tick(12);
    cluster.truncate_past_third_peer();
    let seen = |cluster: &TestCluster| cluster.groups[0].status().peers[1].clone();
    cluster.tick(4);
    assert!(seen(&cluster).needs_snapshot);
    let mut carried = 0;
    for _ in 0..40 {
        cluster.tick(1);
        carried += cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert_eq!(carried, 3, "made, sent, installed; once each");
    assert_eq!(cluster.groups[2].status().applied, 11);
    assert_eq!(cluster.groups[2].last_truncated_index_and_term().0, 11);
    cluster.groups[0].config.limits.silent_ticks = 100;
    let (upto, over_budget) = (11, false);
    cluster.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
    let peer = seen(&cluster);
    assert!(!peer.needs_snapshot && peer.matched == 11, "{peer:?}");
    // Cut off the other follower and check that the restored one replicates normally.
    cluster.dropping_inbound = Some(1);
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(50, 10)]));
    cluster.tick(4);
    assert!(cluster.is_proposal_committed(50));
    assert_eq!(cluster.groups[2].status().applied, 12);
}

#[test]
fn failed_snapshot_transfer_is_retried() {
    for seed in 1..200_u64 {
        let mut cluster = three_node_cluster(0);
        cluster.tick(12);
        cluster.truncate_past_third_peer();
        let mut random = seed;
        let mut draw = move |below: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(seed);
            (random >> 33) % below
        };
        let bad_until = 200;
        let mut ticks = 0;
        while cluster.groups[2].status().applied < 11 {
            assert!(ticks < 3_000, "seed {seed}: paused for ever");
            ticks += 1;
            cluster.tick(1);
            let luck = ticks > bad_until;
            cluster.run_snapshot_actions(|| match draw(4) {
                _ if luck => TransferOutcome::Arrives,
                0 => TransferOutcome::Fails,
                1 => TransferOutcome::ReceiverCrashes,
                2 => TransferOutcome::DriverBusy,
                _ => TransferOutcome::Arrives,
            });
            if !luck && draw(40) == 0 {
                cluster.dropping_inbound = [None, Some(2)][draw(2) as usize];
            } else if luck {
                cluster.dropping_inbound = None;
            }
        }
    }
}

/// Runs the cluster until peer 3 starts installing a snapshot.
fn run_until_installing(cluster: &mut TestCluster) -> SnapshotMeta {
    cluster.tick(12);
    cluster.truncate_past_third_peer();
    for _ in 0..40 {
        cluster.tick(1);
        let install = |event: &mut (usize, GroupAction)| {
            matches!(event.1, GroupAction::Snapshot(SnapshotAction::Install(_)))
        };
        let install = cluster.events.extract_if(.., install).next();
        if let Some((2, GroupAction::Snapshot(SnapshotAction::Install(made)))) = install {
            return made;
        }
        cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    panic!("no snapshot is installed");
}

#[test]
fn no_writes_acks_or_campaigns_during_install() {
    let mut cluster = three_node_cluster(0);
    let made = run_until_installing(&mut cluster);
    let matched = |cluster: &TestCluster| cluster.groups[0].status().peers[1].matched;
    assert!(
        matched(&cluster) < made.index,
        "nothing is acknowledged yet"
    );
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(60, 10)]));
    // Even with no messages, a replica installing a snapshot neither campaigns nor reports a hung
    // disk.
    for _ in 0..1_000 {
        cluster.groups[2].handle(GroupInput::Tick);
        let actions = cluster.groups[2].drain_actions();
        let quiet = |action: &GroupAction| {
            !matches!(action, GroupAction::Write(_) | GroupAction::Abort { .. })
        };
        assert!(actions.iter().all(quiet), "{actions:?}");
        assert_eq!(cluster.groups[2].role(), Role::Follower);
    }
    let mut now = Message {
        from: 1,
        to: 3,
        term: cluster.groups[2].term(),
        ..Message::default()
    };
    now.set_msg_type(MessageType::MsgTimeoutNow);
    cluster.handle_and_run(2, GroupInput::Step(now));
    assert_eq!(cluster.groups[2].role(), Role::Follower);
    // After installation, the first write resets the log to the snapshot, and later writes append
    // the entries.
    let index = made.index;
    cluster.groups[2].handle(GroupInput::Snapshot(SnapshotInput::Installed { index }));
    let writes: Vec<_> = cluster.groups[2]
        .drain_actions()
        .into_iter()
        .filter_map(|action| match action {
            GroupAction::Write(task) => Some(task),
            _ => None,
        })
        .collect();
    assert_eq!(writes[0].reset, Some((made.index, made.term)));
    assert!(writes[1..].iter().all(|task| task.reset.is_none()));
    for task in writes {
        cluster.perform_action(2, GroupAction::Write(task));
    }
    cluster.tick(10);
    assert_eq!(cluster.groups[2].status().applied, 12);
    assert_eq!(matched(&cluster), 12);
}

#[test]
fn a_snapshot_that_comes_too_late_is_discarded() {
    let mut cluster = three_node_cluster(0);
    cluster.tick(12);
    cluster.truncate_past_third_peer();
    let mut late = None;
    for _ in 0..60 {
        cluster.tick(1);
        let send = |event: &mut (usize, GroupAction)| {
            matches!(event.1, GroupAction::Snapshot(SnapshotAction::Send { .. }))
        };
        let sent = cluster.events.extract_if(.., send).next();
        if let Some((k, GroupAction::Snapshot(action))) = sent {
            if let SnapshotAction::Send { message, .. } = &action {
                late = Some(message.clone());
            }
            cluster.run_snapshot_action(k, action, &mut || TransferOutcome::Arrives);
        }
        cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert_eq!(cluster.groups[2].status().applied, 11);
    let message = *late.expect("one was sent");
    cluster.handle_and_run(2, GroupInput::Snapshot(SnapshotInput::Staged(message)));
    let discarded = |event: &(usize, GroupAction)| {
        matches!(
            event,
            (2, GroupAction::Snapshot(SnapshotAction::Discard { .. }))
        )
    };
    assert!(cluster.events.iter().any(discarded));
    assert_eq!(cluster.groups[2].status().applied, 11);
}

#[test]
fn unstaged_snapshot_message_is_ignored() {
    let mut cluster = three_node_cluster(0);
    cluster.tick(12);
    let mut message = Message {
        from: 1,
        to: 2,
        term: cluster.groups[0].term(),
        ..Message::default()
    };
    message.set_msg_type(MessageType::MsgSnapshot);
    let made = SnapshotMeta {
        id: 1,
        index: 500,
        term: cluster.groups[0].term(),
        members: members(&[1, 2, 3]),
        body_bytes: 0,
    };
    let manifest = crate::wire::snapshot::manifest(&made);
    message.set_snapshot(crate::wire::snapshot::to_raft(&manifest));
    cluster.handle_and_run(1, GroupInput::Step(message));
    assert_eq!(cluster.groups[1].status().last, 1);
}

#[test]
fn inflight_snapshot_holds_truncation_and_throttles_mail() {
    let mut cluster = three_node_cluster(0);
    cluster.tick(12);
    cluster.truncate_past_third_peer();
    let mut sent = None;
    while sent.is_none() {
        cluster.tick(1);
        let send = |event: &mut (usize, GroupAction)| {
            matches!(event.1, GroupAction::Snapshot(SnapshotAction::Send { .. }))
        };
        sent = cluster.events.extract_if(.., send).next();
        if sent.is_none() {
            cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
        }
    }
    // With the log over its disk budget and no snapshot progress, check that new mail is rejected
    // as busy but an urgent proposal (a delivery result) is accepted.
    let truncate = |cluster: &mut TestCluster| {
        let (upto, over_budget) = (cluster.groups[0].status().applied, true);
        cluster.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
    };
    truncate(&mut cluster);
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(70, 10)]));
    let busy = |event: &(usize, GroupAction)| {
        matches!(
            event.1,
            GroupAction::Refused {
                ticket: 70,
                reason: ProposalRejection::Busy
            }
        )
    };
    assert!(cluster.events.iter().any(busy));
    let urgent = Proposal {
        urgent: true,
        ..proposal(71, 10)
    };
    cluster.handle_and_run(0, GroupInput::Propose(vec![urgent]));
    assert!(cluster.is_proposal_committed(71));
    let sent_bytes = 1000;
    cluster.handle_and_run(
        0,
        GroupInput::Snapshot(SnapshotInput::Progress { bytes: sent_bytes }),
    );
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(72, 10)]));
    assert!(
        cluster.is_proposal_committed(72),
        "half of what left may come"
    );
    truncate(&mut cluster);
    assert_eq!(
        cluster.groups[0].status().first,
        12,
        "what follows the snapshot is kept until it has arrived"
    );
    let Some((k, GroupAction::Snapshot(send))) = sent else {
        panic!("it was sent");
    };
    cluster.run_snapshot_action(k, send, &mut || TransferOutcome::Arrives);
    for _ in 0..20 {
        cluster.tick(1);
        cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert_eq!(cluster.groups[2].status().applied, 13);
    truncate(&mut cluster);
    assert_eq!(cluster.groups[0].status().first, 14);
}

#[test]
fn a_leader_that_steps_down_drops_its_snapshots() {
    let mut cluster = three_node_cluster(0);
    cluster.tick(12);
    cluster.truncate_past_third_peer();
    for _ in 0..20 {
        cluster.tick(1);
        let sent = |event: &(usize, GroupAction)| {
            matches!(event.1, GroupAction::Snapshot(SnapshotAction::Send { .. }))
        };
        if cluster.events.iter().any(sent) {
            break;
        }
        let making: BTreeMap<_, _> = cluster.groups[0]
            .status()
            .peers
            .iter()
            .map(|p| (p.peer, p.snapshot))
            .collect();
        assert_eq!(making[&3], None);
        cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert!(cluster.groups[0].status().peers[1].snapshot.is_some());
    cluster.handle_and_run(0, GroupInput::TransferLeader { to: Some(2) });
    cluster.tick(5);
    assert_ne!(cluster.leader_index(), Some(0));
    let dropped = |event: &(usize, GroupAction)| {
        matches!(
            event,
            (0, GroupAction::Snapshot(SnapshotAction::Drop { .. }))
        )
    };
    assert!(cluster.events.iter().any(dropped));
}

#[test]
fn new_replica_takes_membership_from_snapshot() {
    let mut groups: Vec<RaftGroup> = (1..=3)
        .map(|peer| group(config(peer, &[1, 2, 3]), 1 << 20))
        .collect();
    // The new replica starts with the group's initial membership.
    groups.push(group(config(4, &[1, 2, 3]), 1 << 20));
    let mut cluster = TestCluster::new(groups);
    cluster.crashed = Some(3);
    cluster.tick(12);
    for ticket in 0..10 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 10)]));
    }
    let (upto, over_budget) = (cluster.groups[0].status().applied, false);
    cluster.tick(4);
    cluster.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
    assert_eq!(
        cluster.groups[0].last_truncated_index_and_term().0,
        upto,
        "nothing is kept for it"
    );
    cluster.crashed = None;
    for k in 0..4 {
        let plan = MembershipPlan {
            version: 1,
            voters: [1, 2, 4].into(),
            leader: 1,
        };
        cluster.handle_and_run(k, GroupInput::Plan(plan));
    }
    let mut carried = 0;
    for _ in 0..400 {
        cluster.tick(1);
        carried += cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
    }
    assert!(carried >= 3, "made, sent, installed: {carried}");
    assert!(
        cluster.groups[3].last_truncated_index_and_term().0 > upto,
        "it began at a snapshot"
    );
    for k in [0, 1, 3] {
        let voters: BTreeSet<u64> = cluster.groups[k].members().voters.iter().copied().collect();
        assert_eq!(voters, BTreeSet::from([1, 2, 4]), "{k}");
    }
    // Cut off peer 2 and check that the new replica counts towards the quorum.
    cluster.dropping_inbound = Some(1);
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(50, 10)]));
    cluster.tick(4);
    assert!(cluster.is_proposal_committed(50));
}

#[test]
fn stop_or_follower_removal_drops_snapshots() {
    for leaves in [false, true] {
        let mut cluster = three_node_cluster(0);
        cluster.dropping_inbound = Some(2);
        cluster.tick(12);
        cluster.truncate_past_third_peer();
        let dropped = |cluster: &TestCluster| {
            let is = |event: &(usize, GroupAction)| {
                matches!(
                    event,
                    (0, GroupAction::Snapshot(SnapshotAction::Drop { .. }))
                )
            };
            cluster.events.iter().any(is)
        };
        let mut made = 0;
        for _ in 0..8 {
            cluster.tick(1);
            if made == 0 {
                made = cluster.run_snapshot_actions(|| TransferOutcome::Arrives);
            }
        }
        assert_eq!(made, 1, "made, and now on its way or offered");
        assert!(!dropped(&cluster));
        if leaves {
            let plan = MembershipPlan {
                version: 1,
                voters: [1, 2].into(),
                leader: 1,
            };
            cluster.handle_and_run(0, GroupInput::Plan(plan));
            cluster.tick(100);
            assert!(!cluster.groups[0].members().voters.contains(&3));
        } else {
            cluster.handle_and_run(0, GroupInput::Stop)
        }
        assert!(dropped(&cluster), "leaves: {leaves}");
    }
}

/// From the time a snapshot is fully received until its receiver has caught up, new mail is
/// throttled based on the snapshot's transfer rate, but not stopped.
#[test]
fn mail_is_slowed_until_the_receiver_has_matched_the_log() {
    let mut cluster = three_node_cluster(0);
    let made = run_until_installing(&mut cluster);
    let truncate = |cluster: &mut TestCluster| {
        let (upto, over_budget) = (cluster.groups[0].status().applied, true);
        cluster.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
    };
    // The follower responds, so it must not count as silent.
    cluster.groups[0].config.limits.silent_ticks = 1_000;
    truncate(&mut cluster);
    let busy = |cluster: &TestCluster| {
        let is = |event: &&(usize, GroupAction)| {
            matches!(
                event.1,
                GroupAction::Refused {
                    reason: ProposalRejection::Busy,
                    ..
                }
            )
        };
        cluster.events.iter().filter(is).count()
    };
    for ticket in 100..200 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 100_000)]));
        if busy(&cluster) > 0 {
            break;
        }
    }
    assert_eq!(
        busy(&cluster),
        1,
        "there is an end of what may come at once"
    );
    cluster.tick(1);
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(300, 10)]));
    assert_eq!(busy(&cluster), 1, "a little may come with each tick");
    // Once the follower has installed the snapshot and caught up, mail is no longer throttled.
    let index = made.index;
    cluster.handle_and_run(2, GroupInput::Snapshot(SnapshotInput::Installed { index }));
    cluster.tick(20);
    let last = cluster.groups[0].status();
    assert_eq!(last.peers[1].matched, last.last, "{last:?}");
    for ticket in 400..500 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 100_000)]));
    }
    assert_eq!(busy(&cluster), 1);
}
