//! Tests of leadership transfer before shutdown.

use super::*;

/// Raft clears its record of active peers at each quorum check, and heartbeat responses may arrive
/// several ticks later. A leadership transfer must work in between.
#[test]
fn leadership_transfer_works_despite_late_heartbeat_responses() {
    for ticks in 0..24 {
        let mut cluster = TestCluster::with_three_replicas();
        cluster.tick(12 + ticks);
        cluster.dropping_inbound = Some(0);
        cluster.tick(2);
        cluster.dropping_inbound = None;
        cluster.handle_and_run(0, GroupInput::TransferLeader { to: None });
        assert_eq!(cluster.leader_index(), Some(1), "after {ticks} ticks");
    }
}
