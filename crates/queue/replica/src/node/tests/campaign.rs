//! Tests that the caller of a Raft group can defer ticks while no election is imminent.

use super::*;

#[test]
fn may_campaign_is_true_only_shortly_before_election() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    for _ in 0..30 {
        cluster.tick(1);
        assert!(!cluster.groups.iter().any(|g| g.may_campaign_within(4)));
    }
    cluster.crashed = cluster.leader_index();
    let mut warned = 0;
    while cluster.groups[1].role() == Role::Follower {
        warned += usize::from(cluster.groups[1].may_campaign_within(4));
        cluster.groups[1].handle(GroupInput::Tick);
        cluster.groups[1].drain_actions();
    }
    assert!(warned >= 4, "{warned} ticks before");
}
