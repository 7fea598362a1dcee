//! Tests the share of a node's byte credit that all tenants together may hold for one destination.

use std::collections::BTreeSet;

use queue::LeaseSessionId;
use queue::scheduler::{CacheLimits, Credit};

use super::leader::{ITEM_BYTES, Leader, lane};

const TENANTS: usize = 16;

/// Returns the remainder, after `held` items, of a credit that fits one item per tenant.
fn remaining_credit(held: usize) -> Credit {
    let bytes = (TENANTS - held) as u64 * ITEM_BYTES;
    Credit { items: 100, bytes }
}

/// Queues five items per tenant for one host and leases as many as the byte credit allows. Returns
/// the leader, the lease session and the number of leased items.
fn leader_with_stalled_host() -> (Leader, LeaseSessionId, usize) {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load();
    for n in 0..TENANTS * 5 {
        leader.append_to_lane(&lane(&format!("t{}", n % TENANTS), "silent.example"));
    }
    let held = leader.pick_within(session, remaining_credit(0)).len();
    leader.commit();
    (leader, session, held)
}

#[test]
fn many_tenants_on_a_stalled_host_leave_credit_for_others() {
    let (mut leader, session, held) = leader_with_stalled_host();
    assert_eq!(held, TENANTS / 2 + 1);
    let (late, now) = (lane("late", "silent.example"), leader.now());
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &late, now, remaining_credit(held))
    );
    let other = leader.append_to_lane(&lane("t0", "other.example"));
    assert_eq!(leader.pick_within(session, remaining_credit(held)), [other]);
    // With more byte credit, the blocked lanes can be picked again, including those with no leased
    // items.
    assert!(!leader.pick_within(session, remaining_credit(0)).is_empty());
}

#[test]
fn tenants_share_a_slow_hosts_byte_credit_round_robin() {
    let (mut leader, session, held) = leader_with_stalled_host();
    let mut served = BTreeSet::new();
    for _ in 0..TENANTS {
        let grant = leader.leased()[0];
        leader.settle(grant, None);
        let picked = leader.pick_within(session, remaining_credit(held - 1));
        assert_eq!(picked.len(), 1);
        served.extend(leader.lane_of(picked[0]));
        leader.commit();
    }
    assert_eq!(served.len(), TENANTS);
}
