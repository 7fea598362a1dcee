//! Tests the limits on how much of a delivery node's flow-control credit one destination and one
//! tenant may use.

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

#[test]
fn a_tenant_with_many_stalled_hosts_leaves_the_spare_credit_to_others() {
    let capacity = |items, for_items: u64| DeliveryCapacity {
        items,
        bytes: for_items * CREDIT_BYTES_PER_ITEM,
    };
    // Either the items or the bytes run out.
    for (all, spare) in [
        (capacity(100, 9_000), capacity(40, 0)),
        (capacity(9_000, 100), capacity(0, 40)),
    ] {
        let mut leader = TestLeader::new(ItemCacheLimits::default());
        let session = leader.open_session("node", &[]);
        leader.load_scheduler();
        let pick = |leader: &mut TestLeader, held: usize| {
            let left = DeliveryCapacity {
                items: all.items - held,
                bytes: all.bytes - held as u64 * CREDIT_BYTES_PER_ITEM,
            };
            let (now, size) = (leader.now(), |_| CREDIT_BYTES_PER_ITEM);
            (leader.scheduler).pick_items_keeping_spare(now, session, left, spare, size)
        };
        for n in 0..200 {
            leader.append_to_lane(&lane_key("noisy", &format!("silent{n}.example")));
        }
        assert_eq!(pick(&mut leader, 0).len(), 60);
        assert_eq!(pick(&mut leader, 60), []);
        let quiet = [(); 2].map(|()| leader.append_to_lane(&lane_key("quiet", "a.example")));
        assert_eq!(pick(&mut leader, 60), quiet);
        // The tenant that was passed over goes on when credit returns.
        assert_eq!(pick(&mut leader, 55).len(), 5);
    }
}
