//! Tests that a driver can defer ticks while no election is imminent.

use super::*;

#[test]
fn may_campaign_is_true_only_shortly_before_election() {
    let mut room = TestCluster::of_three();
    room.tick(12);
    for _ in 0..30 {
        room.tick(1);
        assert!(!room.groups.iter().any(|g| g.may_campaign_within(4)));
    }
    room.dead = room.leader();
    let mut warned = 0;
    while room.groups[1].role() == Role::Follower {
        warned += usize::from(room.groups[1].may_campaign_within(4));
        room.groups[1].handle(Input::Tick);
        room.groups[1].drain();
    }
    assert!(warned >= 4, "{warned} ticks before");
}
