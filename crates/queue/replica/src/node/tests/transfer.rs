//! Tests of leadership transfer before shutdown.

use super::*;

/// Raft forgets who is active at each check of its quorum, and responses to heartbeats may come
/// some ticks later.
#[test]
fn a_leader_hands_over_at_any_tick_while_responses_are_late() {
    for ticks in 0..24 {
        let mut room = TestCluster::of_three();
        room.tick(12 + ticks);
        room.dropping_inbound = Some(0);
        room.tick(2);
        room.dropping_inbound = None;
        room.handle(0, Input::TransferLeader { to: None });
        assert_eq!(room.leader(), Some(1), "after {ticks} ticks");
    }
}
