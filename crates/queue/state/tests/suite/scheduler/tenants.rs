//! Tests that one tenant's backlog does not delay others, even after a leader change, and the cost
//! of finding their rows.

use queue::LeaseSessionId;
use queue::scheduler::{Credit, HEADS_PER_LANE_MAX, Limits, SURVEY_EVERY_MS, WINDOW_ITEMS};

use super::leader::{AMPLE, Leader, lane};

const WINDOW: usize = WINDOW_ITEMS as usize;

/// Lanes overflow with little mail.
const SHORT_LANES: Limits = Limits {
    per_lane: 40,
    per_shard: 100_000,
};

fn started(limits: Limits) -> (Leader, LeaseSessionId) {
    let mut leader = Leader::new(limits);
    let session = leader.open("node", &[]);
    leader.load();
    (leader, session)
}

fn campaign(leader: &mut Leader, tenant: &str, domain: &str, messages: usize) {
    let to = lane(tenant, domain);
    for _ in 0..messages {
        leader.append_to(&to);
    }
}

fn fail_over(leader: &mut Leader, session: LeaseSessionId) {
    leader.fail_over();
    leader.scheduler.connect(session, Vec::new());
    leader.load();
}

#[test]
fn a_single_message_passes_another_tenants_campaign() {
    let (mut leader, session) = started(Limits::default());
    campaign(&mut leader, "news", "big.example", 3_000);
    assert_eq!(leader.pick(session, 100).len(), WINDOW);
    let (news, shop) = (lane("news", "big.example"), lane("shop", "big.example"));
    let now = leader.now();
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &news, now, AMPLE)
    );
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &shop, now, AMPLE)
    );
    let single = leader.append_to(&shop);
    assert_eq!(leader.pick(session, 100), [single]);
}

#[test]
fn express_grant_does_not_take_scarce_credit_from_waiting_lane() {
    let (mut leader, session) = started(Limits::default());
    campaign(&mut leader, "news", "big.example", 5);
    let (shop, now) = (lane("shop", "big.example"), leader.now());
    let scarce = Credit { items: 1, ..AMPLE };
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &shop, now, scarce)
    );
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &shop, now, AMPLE)
    );
    leader.pick(session, 5);
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &shop, now, scarce)
    );
}

#[test]
fn a_tenant_with_many_lanes_has_one_turn() {
    let (mut leader, session) = started(Limits::default());
    for n in 0..500 {
        campaign(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    campaign(&mut leader, "shop", "big.example", 3);
    // Each time a lane of the first tenant ends, and another one of the second takes its slot.
    for n in 0..10 {
        let lanes = leader.deliver(session, 2);
        let tenants: Vec<&str> = lanes.iter().map(|lane| &*lane.tenant).collect();
        assert_eq!(tenants, ["news", "shop"]);
        campaign(&mut leader, "shop", &format!("s{n}.example"), 1);
    }
}

#[test]
fn a_lane_does_not_inherit_the_turn_of_another_tenants_lane() {
    let (mut leader, slow) = started(Limits::default());
    let fast = leader.open("fast", &[]);
    for n in 0..50 {
        campaign(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    // The last of these lanes ends while it is in the slow node's ring.
    let (last, until) = (lane("news", "d49.example"), leader.now().plus(1_000));
    for n in 0..49 {
        let other = lane("news", &format!("d{n}.example"));
        leader.scheduler.park(fast, &other, until, "".into());
    }
    assert_eq!(leader.deliver(fast, 9), [last]);
    let single = leader.append_to(&lane("shop", "big.example"));
    assert_eq!(leader.pick(slow, 2)[1], single);
}

#[test]
fn a_tenant_that_fills_memory_does_not_keep_new_mail_of_another_out() {
    let (mut leader, session) = started(Limits {
        per_lane: 10,
        per_shard: 200,
    });
    for n in 0..400 {
        campaign(&mut leader, "news", &format!("d{n}.example"), 1);
    }
    leader.load();
    assert!(leader.scheduler.heads() < 225);
    let single = leader.append_to(&lane("shop", "big.example"));
    assert!(leader.pick(session, 2).contains(&single));
    leader.commit();
    let rest: usize = (0..20).map(|_| leader.deliver(session, 50).len()).sum();
    assert_eq!(rest, 399);
}

#[test]
fn survey_finds_single_message_behind_campaign_after_failover() {
    let (mut leader, session) = started(Limits::default());
    campaign(&mut leader, "news", "big.example", 9_000);
    let shop = lane("shop", "big.example");
    let single = leader.append_to(&shop);
    let elsewhere = leader.append_to(&lane("news", "small.example"));
    fail_over(&mut leader, session);
    // The scan did not read the campaign to its end, and the survey does not keep the leader awake.
    assert!(
        leader.lookups < 2 * HEADS_PER_LANE_MAX,
        "{}",
        leader.lookups
    );
    let picked = leader.pick(session, 100);
    assert!(picked.contains(&elsewhere) && !picked.contains(&single));
    let began = leader.now();
    assert!(!leader.scheduler.wants_load());
    assert_eq!(
        leader.scheduler.next_wake(),
        Some(began.plus(SURVEY_EVERY_MS))
    );
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &shop, began, AMPLE)
    );

    leader.survey();
    let took = leader.now().0 - began.0;
    assert!((350..=450).contains(&took), "8,000 rows in {took} ms");
    assert_eq!(leader.pick(session, 100), [single]);
    assert_eq!(leader.lookups, 9_002, "each row once");
}

#[test]
fn a_long_survey_does_not_delay_that_of_another_destination() {
    let (mut leader, session) = started(SHORT_LANES);
    campaign(&mut leader, "news", "a-dead.example", 5_000);
    campaign(&mut leader, "news", "big.example", 200);
    let single = leader.append_to(&lane("shop", "big.example"));
    fail_over(&mut leader, session);
    for _ in 0..2 {
        leader.world.now += SURVEY_EVERY_MS;
        leader.load();
    }
    assert!(leader.pick(session, 100).contains(&single));
    assert!(leader.scheduler.next_survey().is_some());
}

#[test]
fn two_campaigns_progress_equally_across_failover() {
    let (mut leader, session) = started(SHORT_LANES);
    for tenant in ["news", "shop"] {
        for _ in 0..3 {
            campaign(&mut leader, tenant, "big.example", 200);
            leader.world.now += 25_000;
        }
    }
    for round in 0..60 {
        if round == 20 {
            fail_over(&mut leader, session);
            leader.survey();
        }
        let lanes = leader.deliver(session, 20);
        let news = lanes.iter().filter(|lane| &*lane.tenant == "news").count();
        assert_eq!((news, lanes.len()), (10, 20), "round {round}");
    }
    assert_eq!(leader.scheduler.heads(), 0);
}

#[test]
fn the_only_backlog_of_a_destination_is_read_without_lookups() {
    let (mut leader, session) = started(SHORT_LANES);
    let (single, mut delivered) = (lane("shop", "big.example"), 0);
    campaign(&mut leader, "news", "big.example", 1_000);
    for _ in 0..60 {
        leader.append_to(&single);
        delivered += leader.deliver(session, 100).len();
    }
    assert_eq!((delivered, leader.lookups), (1_060, 0));
}

#[test]
fn tenants_whose_rows_are_mixed_share_the_reading() {
    const TENANTS: usize = 20;
    const EACH: usize = 200;
    let (mut leader, session) = started(SHORT_LANES);
    for n in 0..TENANTS * EACH {
        campaign(&mut leader, &format!("t{}", n % TENANTS), "big.example", 1);
    }
    let delivered: usize = (0..90).map(|_| leader.deliver(session, 50).len()).sum();
    assert_eq!(delivered, TENANTS * EACH);
    assert!(leader.lookups < 2 * delivered, "{}", leader.lookups);
}
