//! Tests that log entries are evicted from the cache before it is full.

use super::*;

fn propose(cluster: &mut TestCluster, tickets: std::ops::Range<u64>) {
    for ticket in tickets {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 100)]));
    }
}

#[test]
fn applied_entries_leave_the_cache_unless_a_follower_lacks_them() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    propose(&mut cluster, 0..100);
    for group in &cluster.groups {
        assert!(group.cached_entry(50).is_none() && group.entry_location(50).is_some());
        assert!(group.cached_entry(90).is_some(), "the newest stay");
    }

    cluster.dropping_inbound = Some(2);
    propose(&mut cluster, 100..200);
    assert!(cluster.groups[0].cached_entry(110).is_some());
    assert!(cluster.groups[1].cached_entry(110).is_none());
}
