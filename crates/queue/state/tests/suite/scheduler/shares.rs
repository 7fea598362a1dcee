//! Tests the share of a node's byte credit that all tenants together may hold for one destination.

use std::collections::BTreeSet;

use queue::LeaseSessionId;
use queue::scheduler::{Credit, Limits};

use super::leader::{Leader, SIZE, lane};

const TENANTS: usize = 16;

/// Returns the remainder, after `held` items, of a credit that fits one item per tenant.
fn left(held: usize) -> Credit {
    let bytes = (TENANTS - held) as u64 * SIZE;
    Credit { items: 100, bytes }
}

/// Each tenant has five items for one host, and the node holds as many of them as it gets.
fn stalled() -> (Leader, LeaseSessionId, usize) {
    let mut leader = Leader::new(Limits::default());
    let session = leader.open("node", &[]);
    leader.load();
    for n in 0..TENANTS * 5 {
        leader.append_to(&lane(&format!("t{}", n % TENANTS), "silent.example"));
    }
    let held = leader.pick_within(session, left(0)).len();
    leader.commit();
    (leader, session, held)
}

#[test]
fn many_tenants_on_a_stalled_host_leave_credit_for_others() {
    let (mut leader, session, held) = stalled();
    assert_eq!(held, TENANTS / 2 + 1);
    let (late, now) = (lane("late", "silent.example"), leader.now());
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &late, now, left(held))
    );
    let other = leader.append_to(&lane("t0", "other.example"));
    assert_eq!(leader.pick_within(session, left(held)), [other]);
    // More credit unblocks the blocked lanes, including those that hold nothing.
    assert!(!leader.pick_within(session, left(0)).is_empty());
}

#[test]
fn tenants_share_a_slow_hosts_byte_credit_round_robin() {
    let (mut leader, session, held) = stalled();
    let mut served = BTreeSet::new();
    for _ in 0..TENANTS {
        let grant = leader.leased()[0];
        leader.settle(grant, None);
        let picked = leader.pick_within(session, left(held - 1));
        assert_eq!(picked.len(), 1);
        served.extend(leader.lane_of(picked[0]));
        leader.commit();
    }
    assert_eq!(served.len(), TENANTS);
}
