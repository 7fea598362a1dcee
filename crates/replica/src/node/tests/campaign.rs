//! A driver may let ticks wait while no election is near.

use super::*;

#[test]
fn a_follower_says_that_it_may_campaign_before_it_does_and_not_while_it_hears_its_leader() {
    let mut room = Room::of_three();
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
