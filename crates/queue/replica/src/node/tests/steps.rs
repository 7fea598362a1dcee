//! Membership change tests: each step, and a leader crash between any two steps.

use super::super::tests::{TestCluster, config, group};
use super::super::*;
use super::*;

fn members(voters: &[u64], learners: &[u64], outgoing: &[u64]) -> Membership {
    Membership {
        voters: voters.to_vec(),
        learners: learners.to_vec(),
        voters_outgoing: outgoing.to_vec(),
        ..Membership::default()
    }
}

fn plan(voters: &[u64]) -> MembershipPlan {
    MembershipPlan {
        version: 1,
        voters: voters.iter().copied().collect(),
        leader: 0,
    }
}

fn next_step_with_healthy_peers(
    own: u64,
    members: &Membership,
    plan: &MembershipPlan,
) -> Option<MembershipStep> {
    let peers = PeerHealthView {
        own,
        ready: &|_| true,
        alive: &|_| true,
    };
    next_membership_step(members, Some(plan), &peers)
}

#[test]
fn replica_moves_via_learner_and_joint_consensus() {
    let wanted = plan(&[1, 2, 4]);
    let ask = |members: &Membership| next_step_with_healthy_peers(1, members, &wanted);
    assert_eq!(
        ask(&members(&[1, 2, 3], &[], &[])),
        Some(MembershipStep::AddLearner(4))
    );
    let swap = MembershipStep::Swap {
        promote: vec![4],
        demote: vec![3],
    };
    assert_eq!(ask(&members(&[1, 2, 3], &[4], &[])), Some(swap));
    let joint = members(&[1, 2, 4], &[], &[1, 2, 3]);
    assert_eq!(ask(&joint), Some(MembershipStep::LeaveJoint));
    assert_eq!(
        ask(&members(&[1, 2, 4], &[3], &[])),
        Some(MembershipStep::Drop(3))
    );
    assert_eq!(ask(&members(&[1, 2, 4], &[], &[])), None);
}

#[test]
fn outgoing_leader_transfers_instead_of_removing_itself() {
    let wanted = plan(&[2, 3, 4]);
    let ask = |own, members: &Membership| next_step_with_healthy_peers(own, members, &wanted);
    assert_eq!(
        ask(1, &members(&[1, 2, 3], &[], &[])),
        Some(MembershipStep::AddLearner(4))
    );
    assert_eq!(
        ask(1, &members(&[1, 2, 3], &[4], &[])),
        Some(MembershipStep::Lead(2))
    );
    // The outgoing replica also transfers leadership if it is elected during a joint configuration
    // that another leader started.
    assert_eq!(
        ask(1, &members(&[2, 3, 4], &[], &[1, 2, 3])),
        Some(MembershipStep::Lead(2))
    );
}

/// Two replicas move at once and the only remaining one loses its disk. The outgoing leader must
/// not wait for it forever.
#[test]
fn outgoing_leader_does_not_wait_for_lost_successor() {
    let wanted = plan(&[2, 5, 7]);
    let ask = |own, members: &Membership| {
        let peers = PeerHealthView {
            own,
            ready: &|_| true,
            alive: &|peer| peer != 2,
        };
        next_membership_step(members, Some(&wanted), &peers)
    };
    let swap = |promote: &[u64], demote: &[u64]| {
        let (promote, demote) = (promote.to_vec(), demote.to_vec());
        Some(MembershipStep::Swap { promote, demote })
    };
    let now = members(&[1, 2, 3], &[5, 7], &[]);
    assert_eq!(ask(3, &now), swap(&[5, 7], &[]));
    let all = members(&[1, 2, 3, 5, 7], &[], &[]);
    assert_eq!(ask(3, &all), Some(MembershipStep::Lead(5)));
    assert_eq!(ask(5, &all), swap(&[], &[1, 3]));
    // With no live successor and no learner to promote, the leader must wait.
    let peers = PeerHealthView {
        own: 1,
        ready: &|_| true,
        alive: &|peer| peer == 1,
    };
    let last = members(&[1, 2], &[], &[]);
    assert_eq!(next_membership_step(&last, Some(&plan(&[2])), &peers), None);
}

#[test]
fn single_replica_group_can_move() {
    let wanted = plan(&[2]);
    let swap = |promote: &[u64], demote: &[u64]| {
        let (promote, demote) = (promote.to_vec(), demote.to_vec());
        Some(MembershipStep::Swap { promote, demote })
    };
    assert_eq!(
        next_step_with_healthy_peers(1, &members(&[1], &[2], &[]), &wanted),
        swap(&[2], &[])
    );
    assert_eq!(
        next_step_with_healthy_peers(1, &members(&[1, 2], &[], &[]), &wanted),
        Some(MembershipStep::Lead(2))
    );
    assert_eq!(
        next_step_with_healthy_peers(2, &members(&[1, 2], &[], &[]), &wanted),
        swap(&[], &[1])
    );
}

#[test]
fn swap_requires_ready_learner_and_live_majority() {
    let now = members(&[1, 2, 3], &[4], &[]);
    let ask = |ready: bool, alive: &dyn Fn(u64) -> bool| {
        let ready = move |_| ready;
        let peers = PeerHealthView {
            own: 1,
            ready: &ready,
            alive,
        };
        next_membership_step(&now, Some(&plan(&[1, 3, 4])), &peers)
    };
    assert_eq!(ask(false, &|_| true), None);
    assert!(
        ask(true, &|peer| peer != 2).is_some(),
        "2 is the one that is lost"
    );
    assert_eq!(ask(true, &|peer| peer == 1 || peer == 2), None);
}

/// Creates a cluster of peers 1 to `count`. The first three are the initial voters.
fn cluster_with_peers(count: u64) -> TestCluster {
    TestCluster::new(
        (1..=count)
            .map(|peer| group(config(peer, &[1, 2, 3]), 1 << 20))
            .collect(),
    )
}

fn send_plan_to_all(cluster: &mut TestCluster, plan: &MembershipPlan) {
    for k in 0..cluster.groups.len() {
        cluster.handle_and_run(k, GroupInput::Plan(plan.clone()));
    }
}

fn has_converged(cluster: &TestCluster, voters: &[u64]) -> bool {
    let leader = cluster.leader_index().map(|k| &cluster.groups[k]);
    leader.is_some_and(|leader| {
        let mut now = leader.members().clone();
        now.voters.sort_unstable();
        now == members(voters, &[], &[])
    })
}

#[test]
fn replacing_all_replicas_keeps_committed_entries() {
    let mut cluster = cluster_with_peers(6);
    cluster.tick(12);
    cluster.handle_and_run(
        0,
        GroupInput::Propose(vec![super::super::tests::proposal(7, 10)]),
    );
    for (version, voters) in [(1, [2, 3, 4]), (2, [3, 4, 5]), (3, [4, 5, 6])] {
        let plan = MembershipPlan {
            version,
            ..plan(&voters)
        };
        send_plan_to_all(&mut cluster, &plan);
        cluster.tick(150);
        assert!(
            has_converged(&cluster, &voters),
            "{version}: {:?}",
            cluster.leader_index().map(|k| cluster.groups[k].members())
        );
    }
    let leader = cluster.leader_index().expect("somebody leads");
    assert!(leader >= 3, "one of the new ones leads");
    assert!(cluster.is_proposal_committed(7));
    assert!(
        cluster.groups[5].status().applied >= 2,
        "the new ones have it"
    );
}

#[test]
fn older_plan_is_ignored() {
    let mut cluster = cluster_with_peers(4);
    cluster.tick(12);
    let newer = MembershipPlan {
        version: 2,
        ..plan(&[1, 2, 4])
    };
    send_plan_to_all(&mut cluster, &newer);
    send_plan_to_all(&mut cluster, &plan(&[1, 2, 3]));
    cluster.tick(120);
    assert!(has_converged(&cluster, &[1, 2, 4]));
}

/// A partitioned control group leader may report a replica as removed while its shard leader has
/// added it back. Destroying it could leave committed entries on a single disk.
#[test]
fn only_current_members_are_needed() {
    let mut cluster = cluster_with_peers(4);
    cluster.tick(12);
    let there = MembershipPlan {
        version: 2,
        ..plan(&[1, 2, 4])
    };
    send_plan_to_all(&mut cluster, &there);
    cluster.tick(150);
    assert!(has_converged(&cluster, &[1, 2, 4]));
    let needed = |cluster: &TestCluster| -> Vec<bool> {
        cluster
            .groups
            .iter()
            .map(RaftGroup::is_leader_or_hears_from_one)
            .collect()
    };
    assert_eq!(needed(&cluster), [true, true, false, true]);
    let back = MembershipPlan {
        version: 3,
        ..plan(&[1, 2, 3])
    };
    send_plan_to_all(&mut cluster, &back);
    cluster.tick(150);
    assert!(has_converged(&cluster, &[1, 2, 3]));
    assert_eq!(needed(&cluster), [true, true, true, false]);
}

/// A group must not get stuck in a joint configuration when its leader crashes during the change
/// (etcd#12136, redpanda#6798).
#[test]
fn new_leader_completes_interrupted_membership_change() {
    for died_after in 0..120 {
        let mut cluster = cluster_with_peers(4);
        cluster.tick(12);
        send_plan_to_all(&mut cluster, &plan(&[1, 2, 4]));
        cluster.tick(died_after);
        let Some(leader) = cluster.leader_index() else {
            continue;
        };
        // Crash the leader, so that it neither sends nor receives messages.
        cluster.crashed = Some(leader);
        cluster.tick(200);
        let living = (0..4).filter(|k| *k != leader);
        let leads = living
            .clone()
            .find(|k| cluster.groups[*k].role() == Role::Leader);
        let leads =
            leads.unwrap_or_else(|| panic!("nobody leads when {leader} died after {died_after}"));
        let now = cluster.groups[leads].members().clone();
        assert!(now.voters_outgoing.is_empty(), "{died_after}: {now:?}");
        assert!(
            now.voters.contains(&4) && !now.voters.contains(&3),
            "{died_after}: {now:?}"
        );
    }
}

#[test]
fn preferred_leader_takes_over_after_delay() {
    let mut cluster = cluster_with_peers(3);
    cluster.tick(12);
    assert_eq!(cluster.leader_index(), Some(0));
    let preferred = MembershipPlan {
        leader: 3,
        ..plan(&[1, 2, 3])
    };
    send_plan_to_all(&mut cluster, &preferred);
    cluster.tick(50);
    assert_eq!(cluster.leader_index(), Some(0), "not at once");
    cluster.tick(80);
    assert_eq!(cluster.leader_index(), Some(2));
    cluster.handle_and_run(
        2,
        GroupInput::PeerFull {
            peer: 3,
            full: true,
        },
    );
    cluster.tick(60);
    assert_ne!(
        cluster.leader_index(),
        Some(2),
        "a full disk does not lead while others can"
    );
    cluster.tick(300);
    assert_ne!(cluster.leader_index(), Some(2));
}
