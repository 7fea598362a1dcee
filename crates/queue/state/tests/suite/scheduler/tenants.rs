//! Tests that one tenant's backlog does not delay others, even after a leader change, and the cost
//! of finding their rows.

use queue::LeaseSessionId;
use queue::scheduler::{
    CACHED_ITEMS_PER_LANE_MAX, DEFAULT_UNSETTLED_ITEMS_PER_LANE, DeliveryCapacity, ItemCacheLimits,
    SKIPPED_RANGE_READ_INTERVAL_MS,
};

use super::leader::{AMPLE_CREDIT, TestLeader, lane_key};

const MAX_LEASED_PER_DESTINATION: usize = DEFAULT_UNSETTLED_ITEMS_PER_LANE as usize;

/// Scheduler limits under which a small backlog already exceeds a lane's in-memory capacity.
const SMALL_LANE_CACHE_LIMITS: ItemCacheLimits = ItemCacheLimits {
    per_lane: 40,
    per_shard: 100_000,
};

fn leader_with_session(limits: ItemCacheLimits) -> (TestLeader, LeaseSessionId) {
    let mut leader = TestLeader::new(limits);
    let session = leader.open_session("node", &[]);
    leader.load_scheduler();
    (leader, session)
}

fn append_messages(leader: &mut TestLeader, tenant: &str, domain: &str, messages: usize) {
    let to = lane_key(tenant, domain);
    for _ in 0..messages {
        leader.append_to_lane(&to);
    }
}

fn fail_over(leader: &mut TestLeader, session: LeaseSessionId) {
    leader.fail_over();
    leader
        .scheduler
        .connect_session(session, Default::default());
    leader.load_scheduler();
}

#[test]
fn single_message_overtakes_another_tenants_backlog() {
    let (mut leader, session) = leader_with_session(ItemCacheLimits::default());
    append_messages(&mut leader, "news", "big.example", 3_000);
    assert_eq!(
        leader.pick_items(session, 100).len(),
        MAX_LEASED_PER_DESTINATION
    );
    let (news, shop) = (
        lane_key("news", "big.example"),
        lane_key("shop", "big.example"),
    );
    let now = leader.now();
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &news, now, AMPLE_CREDIT)
    );
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &shop, now, AMPLE_CREDIT)
    );
    let single = leader.append_to_lane(&shop);
    assert_eq!(leader.pick_items(session, 100), [single]);
}

#[test]
fn express_grant_does_not_take_scarce_credit_from_waiting_lane() {
    let (mut leader, session) = leader_with_session(ItemCacheLimits::default());
    append_messages(&mut leader, "news", "big.example", 5);
    let (shop, now) = (lane_key("shop", "big.example"), leader.now());
    let scarce = DeliveryCapacity {
        items: 1,
        ..AMPLE_CREDIT
    };
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &shop, now, scarce)
    );
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &shop, now, AMPLE_CREDIT)
    );
    leader.pick_items(session, 5);
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &shop, now, scarce)
    );
}

#[test]
fn round_robin_is_per_tenant_not_per_lane() {
    let (mut leader, session) = leader_with_session(ItemCacheLimits::default());
    for n in 0..500 {
        append_messages(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    append_messages(&mut leader, "shop", "big.example", 3);
    // In each round one lane of `news` is emptied and a new lane of `shop` reuses its memory slot.
    // The tenants must still alternate.
    for n in 0..10 {
        let lanes = leader.run_delivery_round(session, 2);
        let tenants: Vec<&str> = lanes.iter().map(|lane| &*lane.tenant).collect();
        assert_eq!(tenants, ["news", "shop"]);
        append_messages(&mut leader, "shop", &format!("s{n}.example"), 1);
    }
}

#[test]
fn a_lane_does_not_inherit_the_turn_of_another_tenants_lane() {
    let (mut leader, slow) = leader_with_session(ItemCacheLimits::default());
    let fast = leader.open_session("fast", &[]);
    for n in 0..50 {
        append_messages(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    // Let the fast node empty the last lane while that lane is still in the slow node's round-robin
    // order.
    let (last, until) = (lane_key("news", "d49.example"), leader.now().plus_ms(1_000));
    for n in 0..49 {
        let other = lane_key("news", &format!("d{n}.example"));
        leader.scheduler.pause_lane(fast, &other, until, "".into());
    }
    assert_eq!(leader.run_delivery_round(fast, 9), [last]);
    let single = leader.append_to_lane(&lane_key("shop", "big.example"));
    assert_eq!(leader.pick_items(slow, 2)[1], single);
}

#[test]
fn tenant_filling_memory_does_not_block_other_tenants() {
    let (mut leader, session) = leader_with_session(ItemCacheLimits {
        per_lane: 10,
        per_shard: 200,
    });
    for n in 0..400 {
        append_messages(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    leader.load_scheduler();
    assert!(leader.scheduler.cached_item_count() < 225);
    let single = leader.append_to_lane(&lane_key("shop", "big.example"));
    assert!(leader.pick_items(session, 2).contains(&single));
    leader.commit_oldest_grant();
    let rest: usize = (0..20)
        .map(|_| leader.run_delivery_round(session, 50).len())
        .sum();
    assert_eq!(rest, 399);
}

#[test]
fn scan_finds_message_behind_bulk_mail_after_failover() {
    let (mut leader, session) = leader_with_session(ItemCacheLimits::default());
    append_messages(&mut leader, "news", "big.example", 9_000);
    let shop = lane_key("shop", "big.example");
    let single = leader.append_to_lane(&shop);
    let elsewhere = leader.append_to_lane(&lane_key("news", "small.example"));
    fail_over(&mut leader, session);
    // The initial load must not read the whole backlog, and the background scan must let the leader
    // sleep between steps.
    assert!(
        leader.lookups < 2 * CACHED_ITEMS_PER_LANE_MAX,
        "{}",
        leader.lookups
    );
    let picked = leader.pick_items(session, 100);
    assert!(picked.contains(&elsewhere) && !picked.contains(&single));
    let began = leader.now();
    assert!(!leader.scheduler.has_items_to_load());
    assert_eq!(
        leader.scheduler.next_wakeup_time(),
        Some(began.plus_ms(SKIPPED_RANGE_READ_INTERVAL_MS))
    );
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &shop, began, AMPLE_CREDIT)
    );

    leader.finish_background_scan();
    let took = leader.now().0 - began.0;
    assert!((350..=450).contains(&took), "8,000 rows in {took} ms");
    assert_eq!(leader.pick_items(session, 100), [single]);
    assert_eq!(leader.lookups, 9_002, "each row once");
}

#[test]
fn long_backlog_scan_does_not_delay_other_destinations() {
    let (mut leader, session) = leader_with_session(SMALL_LANE_CACHE_LIMITS);
    append_messages(&mut leader, "news", "a-dead.example", 5_000);
    append_messages(&mut leader, "news", "big.example", 200);
    let single = leader.append_to_lane(&lane_key("shop", "big.example"));
    fail_over(&mut leader, session);
    for _ in 0..2 {
        leader.shard.now += SKIPPED_RANGE_READ_INTERVAL_MS;
        leader.load_scheduler();
    }
    assert!(leader.pick_items(session, 100).contains(&single));
    assert!(leader.scheduler.next_skipped_range_read_time().is_some());
}

#[test]
fn two_campaigns_progress_equally_across_failover() {
    let (mut leader, session) = leader_with_session(SMALL_LANE_CACHE_LIMITS);
    for tenant in ["news", "shop"] {
        for _ in 0..3 {
            append_messages(&mut leader, tenant, "big.example", 200);
            leader.shard.now += 25_000;
        }
    }
    for round in 0..60 {
        if round == 20 {
            fail_over(&mut leader, session);
            leader.finish_background_scan();
        }
        let lanes = leader.run_delivery_round(session, 20);
        let news = lanes.iter().filter(|lane| &*lane.tenant == "news").count();
        assert_eq!((news, lanes.len()), (10, 20), "round {round}");
    }
    assert_eq!(leader.scheduler.cached_item_count(), 0);
}

#[test]
fn the_only_backlog_of_a_destination_is_read_without_lookups() {
    let (mut leader, session) = leader_with_session(SMALL_LANE_CACHE_LIMITS);
    let (single, mut delivered) = (lane_key("shop", "big.example"), 0);
    append_messages(&mut leader, "news", "big.example", 1_000);
    for _ in 0..60 {
        leader.append_to_lane(&single);
        delivered += leader.run_delivery_round(session, 100).len();
    }
    assert_eq!((delivered, leader.lookups), (1_060, 0));
}

#[test]
fn interleaved_tenants_share_row_lookups() {
    const TENANT_COUNT: usize = 20;
    const MESSAGES_PER_TENANT: usize = 200;
    let (mut leader, session) = leader_with_session(SMALL_LANE_CACHE_LIMITS);
    for n in 0..TENANT_COUNT * MESSAGES_PER_TENANT {
        append_messages(
            &mut leader,
            &format!("t{}", n % TENANT_COUNT),
            "big.example",
            1,
        );
    }
    let delivered: usize = (0..90)
        .map(|_| leader.run_delivery_round(session, 50).len())
        .sum();
    assert_eq!(delivered, TENANT_COUNT * MESSAGES_PER_TENANT);
    assert!(leader.lookups < 2 * delivered, "{}", leader.lookups);
}
