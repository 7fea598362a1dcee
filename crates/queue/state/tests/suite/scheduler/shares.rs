//! Tests the limit on how much of a delivery node's flow-control credit (in bytes) all tenants
//! together may use for one destination.

use std::collections::BTreeSet;

use queue::LeaseSessionId;
use queue::scheduler::{DeliveryCapacity, ItemCacheLimits};

use super::leader::{CREDIT_BYTES_PER_ITEM, TestLeader, lane_key};

const TENANT_COUNT: usize = 16;

/// Returns the flow-control credit left after `held` items are leased, out of a total that fits one
/// item per tenant.
fn remaining_credit(held: usize) -> DeliveryCapacity {
    let bytes = (TENANT_COUNT - held) as u64 * CREDIT_BYTES_PER_ITEM;
    DeliveryCapacity { items: 100, bytes }
}

/// Queues five items per tenant for one host and leases as many as the byte credit allows. Returns
/// the leader, the lease session and the number of leased items.
fn leader_with_stalled_host() -> (TestLeader, LeaseSessionId, usize) {
    let mut leader = TestLeader::new(ItemCacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load_scheduler();
    for n in 0..TENANT_COUNT * 5 {
        leader.append_to_lane(&lane_key(
            &format!("t{}", n % TENANT_COUNT),
            "silent.example",
        ));
    }
    let held = leader
        .pick_within_credit(session, remaining_credit(0))
        .len();
    leader.commit_oldest_grant();
    (leader, session, held)
}

#[test]
fn many_tenants_on_a_stalled_host_leave_credit_for_others() {
    let (mut leader, session, held) = leader_with_stalled_host();
    assert_eq!(held, TENANT_COUNT / 2 + 1);
    let (late, now) = (lane_key("late", "silent.example"), leader.now());
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &late, now, remaining_credit(held))
    );
    let other = leader.append_to_lane(&lane_key("t0", "other.example"));
    assert_eq!(
        leader.pick_within_credit(session, remaining_credit(held)),
        [other]
    );
    // Once the node holds no items, it has room again for mail to the stalled host.
    assert!(
        !leader
            .pick_within_credit(session, remaining_credit(0))
            .is_empty()
    );
}

#[test]
fn tenants_share_a_slow_hosts_byte_credit_round_robin() {
    let (mut leader, session, held) = leader_with_stalled_host();
    let mut served = BTreeSet::new();
    for _ in 0..TENANT_COUNT {
        let grant = leader.current_leases()[0];
        leader.settle(grant, None);
        let picked = leader.pick_within_credit(session, remaining_credit(held - 1));
        assert_eq!(picked.len(), 1);
        served.extend(leader.lane_of(picked[0]));
        leader.commit_oldest_grant();
    }
    assert_eq!(served.len(), TENANT_COUNT);
}
