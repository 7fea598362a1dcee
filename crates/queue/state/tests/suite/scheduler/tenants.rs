//! Tests that one tenant's backlog does not delay others, even after a leader change, and the cost
//! of finding their rows.

use queue::LeaseSessionId;
use queue::scheduler::{
    CACHED_ITEMS_PER_LANE_MAX, CacheLimits, Credit, SURVEY_INTERVAL_MS, WINDOW_ITEMS,
};

use super::leader::{AMPLE_CREDIT, Leader, lane};

const WINDOW: usize = WINDOW_ITEMS as usize;

/// Scheduler limits under which a small backlog already exceeds a lane's in-memory capacity.
const SHORT_LANES: CacheLimits = CacheLimits {
    per_lane: 40,
    per_shard: 100_000,
};

fn leader_with_session(limits: CacheLimits) -> (Leader, LeaseSessionId) {
    let mut leader = Leader::new(limits);
    let session = leader.open_session("node", &[]);
    leader.load();
    (leader, session)
}

fn append_campaign(leader: &mut Leader, tenant: &str, domain: &str, messages: usize) {
    let to = lane(tenant, domain);
    for _ in 0..messages {
        leader.append_to_lane(&to);
    }
}

fn fail_over(leader: &mut Leader, session: LeaseSessionId) {
    leader.fail_over();
    leader.scheduler.connect(session, Vec::new());
    leader.load();
}

#[test]
fn single_message_overtakes_another_tenants_backlog() {
    let (mut leader, session) = leader_with_session(CacheLimits::default());
    append_campaign(&mut leader, "news", "big.example", 3_000);
    assert_eq!(leader.pick(session, 100).len(), WINDOW);
    let (news, shop) = (lane("news", "big.example"), lane("shop", "big.example"));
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
    assert_eq!(leader.pick(session, 100), [single]);
}

#[test]
fn express_grant_does_not_take_scarce_credit_from_waiting_lane() {
    let (mut leader, session) = leader_with_session(CacheLimits::default());
    append_campaign(&mut leader, "news", "big.example", 5);
    let (shop, now) = (lane("shop", "big.example"), leader.now());
    let scarce = Credit {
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
    leader.pick(session, 5);
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &shop, now, scarce)
    );
}

#[test]
fn round_robin_is_per_tenant_not_per_lane() {
    let (mut leader, session) = leader_with_session(CacheLimits::default());
    for n in 0..500 {
        append_campaign(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    append_campaign(&mut leader, "shop", "big.example", 3);
    // In each round one lane of `news` is emptied and a new lane of `shop` reuses its memory slot.
    // The tenants must still alternate.
    for n in 0..10 {
        let lanes = leader.deliver(session, 2);
        let tenants: Vec<&str> = lanes.iter().map(|lane| &*lane.tenant).collect();
        assert_eq!(tenants, ["news", "shop"]);
        append_campaign(&mut leader, "shop", &format!("s{n}.example"), 1);
    }
}

#[test]
fn a_lane_does_not_inherit_the_turn_of_another_tenants_lane() {
    let (mut leader, slow) = leader_with_session(CacheLimits::default());
    let fast = leader.open_session("fast", &[]);
    for n in 0..50 {
        append_campaign(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    // Let the fast node empty the last lane while that lane is still in the slow node's round-robin
    // order.
    let (last, until) = (lane("news", "d49.example"), leader.now().plus(1_000));
    for n in 0..49 {
        let other = lane("news", &format!("d{n}.example"));
        leader.scheduler.park(fast, &other, until, "".into());
    }
    assert_eq!(leader.deliver(fast, 9), [last]);
    let single = leader.append_to_lane(&lane("shop", "big.example"));
    assert_eq!(leader.pick(slow, 2)[1], single);
}

#[test]
fn tenant_filling_memory_does_not_block_other_tenants() {
    let (mut leader, session) = leader_with_session(CacheLimits {
        per_lane: 10,
        per_shard: 200,
    });
    for n in 0..400 {
        append_campaign(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    leader.load();
    assert!(leader.scheduler.cached_item_count() < 225);
    let single = leader.append_to_lane(&lane("shop", "big.example"));
    assert!(leader.pick(session, 2).contains(&single));
    leader.commit();
    let rest: usize = (0..20).map(|_| leader.deliver(session, 50).len()).sum();
    assert_eq!(rest, 399);
}

#[test]
fn survey_finds_single_message_behind_campaign_after_failover() {
    let (mut leader, session) = leader_with_session(CacheLimits::default());
    append_campaign(&mut leader, "news", "big.example", 9_000);
    let shop = lane("shop", "big.example");
    let single = leader.append_to_lane(&shop);
    let elsewhere = leader.append_to_lane(&lane("news", "small.example"));
    fail_over(&mut leader, session);
    // The initial load must not read the whole backlog, and the background scan must let the leader
    // sleep between steps.
    assert!(
        leader.lookups < 2 * CACHED_ITEMS_PER_LANE_MAX,
        "{}",
        leader.lookups
    );
    let picked = leader.pick(session, 100);
    assert!(picked.contains(&elsewhere) && !picked.contains(&single));
    let began = leader.now();
    assert!(!leader.scheduler.wants_load());
    assert_eq!(
        leader.scheduler.next_wake(),
        Some(began.plus(SURVEY_INTERVAL_MS))
    );
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &shop, began, AMPLE_CREDIT)
    );

    leader.finish_survey();
    let took = leader.now().0 - began.0;
    assert!((350..=450).contains(&took), "8,000 rows in {took} ms");
    assert_eq!(leader.pick(session, 100), [single]);
    assert_eq!(leader.lookups, 9_002, "each row once");
}

#[test]
fn a_long_survey_does_not_delay_that_of_another_destination() {
    let (mut leader, session) = leader_with_session(SHORT_LANES);
    append_campaign(&mut leader, "news", "a-dead.example", 5_000);
    append_campaign(&mut leader, "news", "big.example", 200);
    let single = leader.append_to_lane(&lane("shop", "big.example"));
    fail_over(&mut leader, session);
    for _ in 0..2 {
        leader.shard.now += SURVEY_INTERVAL_MS;
        leader.load();
    }
    assert!(leader.pick(session, 100).contains(&single));
    assert!(leader.scheduler.next_survey().is_some());
}

#[test]
fn two_campaigns_progress_equally_across_failover() {
    let (mut leader, session) = leader_with_session(SHORT_LANES);
    for tenant in ["news", "shop"] {
        for _ in 0..3 {
            append_campaign(&mut leader, tenant, "big.example", 200);
            leader.shard.now += 25_000;
        }
    }
    for round in 0..60 {
        if round == 20 {
            fail_over(&mut leader, session);
            leader.finish_survey();
        }
        let lanes = leader.deliver(session, 20);
        let news = lanes.iter().filter(|lane| &*lane.tenant == "news").count();
        assert_eq!((news, lanes.len()), (10, 20), "round {round}");
    }
    assert_eq!(leader.scheduler.cached_item_count(), 0);
}

#[test]
fn the_only_backlog_of_a_destination_is_read_without_lookups() {
    let (mut leader, session) = leader_with_session(SHORT_LANES);
    let (single, mut delivered) = (lane("shop", "big.example"), 0);
    append_campaign(&mut leader, "news", "big.example", 1_000);
    for _ in 0..60 {
        leader.append_to_lane(&single);
        delivered += leader.deliver(session, 100).len();
    }
    assert_eq!((delivered, leader.lookups), (1_060, 0));
}

#[test]
fn interleaved_tenants_share_row_lookups() {
    const TENANTS: usize = 20;
    const EACH: usize = 200;
    let (mut leader, session) = leader_with_session(SHORT_LANES);
    for n in 0..TENANTS * EACH {
        append_campaign(&mut leader, &format!("t{}", n % TENANTS), "big.example", 1);
    }
    let delivered: usize = (0..90).map(|_| leader.deliver(session, 50).len()).sum();
    assert_eq!(delivered, TENANTS * EACH);
    assert!(leader.lookups < 2 * delivered, "{}", leader.lookups);
}
