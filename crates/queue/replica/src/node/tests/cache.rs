//! Entries leave the cache before its budget is used up.

use super::*;

fn propose(room: &mut TestCluster, tickets: std::ops::Range<u64>) {
    for ticket in tickets {
        room.handle(0, Input::Propose(vec![proposal(ticket, 100)]));
    }
}

#[test]
fn applied_entries_leave_the_cache_unless_a_follower_lacks_them() {
    let mut room = TestCluster::of_three();
    room.tick(12);
    propose(&mut room, 0..100);
    for group in &room.groups {
        assert!(group.cached(50).is_none() && group.location(50).is_some());
        assert!(group.cached(90).is_some(), "the newest stay");
    }

    room.dropping_inbound = Some(2);
    propose(&mut room, 100..200);
    assert!(room.groups[0].cached(110).is_some());
    assert!(room.groups[1].cached(110).is_none());
}
