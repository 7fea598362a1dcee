//! Scheduler tests: a property test over all operations (`property`) and named scenarios.

mod counted;
mod leader;
mod ops;
mod parks;
mod property;
mod shares;
mod sweep;
mod tenants;

use std::collections::BTreeSet;

use leader::{ITEM_BYTES, Leader, lane};
use message::Ulid;
use queue::ItemId;
use queue::scheduler::{
    BYTE_SHARE_DIVISOR, CACHED_ITEMS_PER_LANE_MAX, CacheLimits, Credit, WINDOW_ITEMS,
};

use crate::common::{START_MS, destination, ulid};

#[test]
fn large_backlog_neither_fills_memory_nor_delays_others() {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    for _ in 0..5_000 {
        leader.append("big.example", "default", 0);
    }
    let small: BTreeSet<ItemId> = (0..50)
        .map(|n| leader.append(&format!("s{n}.example"), "default", 0))
        .collect();
    leader.load();
    assert!(leader.scheduler.cached_item_count() <= CACHED_ITEMS_PER_LANE_MAX + small.len());
    // One round-robin pass serves every destination.
    let picked: BTreeSet<ItemId> = leader.pick(session, small.len() + 1).into_iter().collect();
    assert!(small.is_subset(&picked));
    // All mail for the large destination is eventually sent, one window at a time.
    let mut delivered = 0;
    for _ in 0..1_000 {
        leader.commit();
        let leased = leader.leased();
        assert!(leased.len() <= WINDOW_ITEMS as usize + small.len());
        delivered += leased.len();
        leased
            .into_iter()
            .for_each(|grant| leader.settle(grant, None));
        leader.load();
        leader.pick(session, 100);
    }
    assert_eq!(delivered, 5_050);
    assert_eq!(leader.scheduler.cached_item_count(), 0);
}

/// Large mail for an unresponsive host, in every shard, must not use up a node's byte credit.
#[test]
fn unresponsive_host_leaves_byte_credit_for_others() {
    const TOTAL: u64 = ITEM_BYTES * 20;
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load();
    for _ in 0..15 {
        leader.append("silent.example", "default", 0);
    }
    let credit = |held: usize| Credit {
        items: 100,
        bytes: TOTAL - held as u64 * ITEM_BYTES,
    };
    let mut held = leader.pick_within(session, credit(0)).len();
    assert!(
        held as u64 * ITEM_BYTES <= TOTAL / BYTE_SHARE_DIVISOR,
        "{held} held"
    );
    assert!(held > 1);
    assert_eq!(leader.pick_within(session, credit(held)), []);
    // Other destinations proceed. Their returned credit does not raise the unresponsive host's
    // share.
    for _ in 0..50 {
        let other = leader.append("other.example", "default", 0);
        assert_eq!(leader.pick_within(session, credit(held)), [other]);
        while !leader.proposed.is_empty() {
            leader.commit();
        }
        let grant = leader.leased().into_iter().find(|g| g.0 == other).unwrap();
        leader.settle(grant, None);
    }
    // Once the host responds, its mail is sent too.
    for _ in 0..100 {
        let Some(grant) = leader.leased().pop() else {
            break;
        };
        leader.settle(grant, None);
        held = held - 1 + leader.pick_within(session, credit(held - 1)).len();
        leader.commit();
    }
    assert_eq!((held, leader.scheduler.cached_item_count()), (0, 0));
}

/// A host that holds its share of a node's byte credit gets no lease within an Append, even if it
/// has no backlog.
#[test]
fn express_grants_respect_the_byte_share() {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load();
    let (to, now) = (lane("default", "silent.example"), leader.now());
    let credit = |bytes| Credit { items: 100, bytes };
    let scheduler = &mut leader.scheduler;
    let mut left = ITEM_BYTES * 20;
    for held in 0..5 {
        assert!(
            scheduler.can_grant_on_append(session, &to, now, credit(left)),
            "{held}"
        );
        let item = ItemId {
            message: ulid(START_MS, held + 1),
            number: 0,
        };
        scheduler.reserve(session, item, to.clone(), ITEM_BYTES);
        left -= ITEM_BYTES;
    }
    assert!(!scheduler.can_grant_on_append(session, &to, now, credit(left)));
    for other in [
        lane("default", "other.example"),
        lane("shop", "silent.example"),
    ] {
        assert!(scheduler.can_grant_on_append(session, &other, now, credit(left)));
    }
    assert!(scheduler.can_grant_on_append(session, &to, now, credit(ITEM_BYTES * 20)));
}

/// The leader abandoned an Append and the edge resent it. Both are applied, and only the second had
/// a grant.
#[test]
fn item_reserved_by_duplicate_append_stays_waiting() {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load();
    let message = ulid(START_MS, 1);
    let (item, to) = (ItemId { message, number: 0 }, lane("default", "a.example"));
    leader
        .scheduler
        .reserve(session, item, to.clone(), ITEM_BYTES);
    assert_eq!(leader.append_to_lane(&to), item);
    leader.appended -= 1;
    leader.append_to_lane(&to);
    assert_eq!(leader.pick(session, 9), [item]);
}

#[test]
fn high_priority_goes_first_without_starvation() {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load();
    let low = leader.append("a.example", "default", -5);
    for _ in 0..15 {
        leader.append("a.example", "default", 5);
    }
    let picked = leader.pick(session, 20);
    assert_ne!(picked[0], low);
    assert!(
        picked[..8].contains(&low),
        "the eighth takes the oldest of the least urgent"
    );
}

#[test]
fn busy_destination_is_skipped_until_pause_ends() {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load();
    let item = leader.append("a.example", "default", 0);
    let until = leader.now().plus(5_000);
    leader
        .scheduler
        .busy(session, &destination("a.example"), until);
    assert_eq!(leader.pick(session, 9), []);
    assert!(leader.scheduler.next_wake() <= Some(until));
    leader.shard.now += 5_000;
    assert_eq!(leader.pick(session, 9), [item]);
}

#[test]
fn a_deferred_item_is_picked_when_it_is_due_and_not_before() {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    let item = leader.append("a.example", "default", 0);
    leader.load();
    leader.pick(session, 1);
    leader.commit();
    let due = leader.now().plus(3_600_000);
    let grant = leader.leased()[0];
    leader.settle(grant, Some(due));
    // In an idle shard, only the scheduler's own wake-ups release the item.
    let mut wakes = 0;
    while leader.pick(session, 1).is_empty() {
        assert!(leader.shard.now < due.0, "due, and not picked");
        leader.load();
        let wake = leader.scheduler.next_wake().expect("it waits");
        leader.shard.now = leader.shard.now.max(wake.0);
        wakes += 1;
    }
    assert_eq!((leader.shard.now, leader.proposed[0].1[0]), (due.0, item));
    assert!(wakes < 70, "once a minute at most");
    assert_ne!(item.message, Ulid::nil());
}

/// A row's due time is never after its message's expiry, so only the leader knows when overdue mail
/// is next attempted.
#[test]
fn postponed_item_is_released_on_time_or_on_retry() {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    let items = [1, 2].map(|_| leader.append("a.example", "default", 0));
    leader.load();
    leader.pick(session, 2);
    leader.commit();
    let (now, until) = (leader.now(), leader.now().plus(60_000));
    for grant in leader.leased() {
        assert!(leader.scheduler.postpone(grant.0, until));
        leader.settle(grant, Some(now));
    }
    assert_eq!(leader.pick(session, 9), []);
    // Loading the row must not release the item either.
    leader.shard.now += 1_000;
    leader.load();
    assert_eq!(leader.pick(session, 9), []);
    leader.scheduler.cancel_postponement(items[1]);
    assert_eq!(leader.pick(session, 9), [items[1]]);
    assert!(leader.scheduler.next_wake() <= Some(until));
    leader.shard.now = until.0;
    assert_eq!(leader.pick(session, 9), [items[0]]);
}

#[test]
fn admin_retry_clears_busy_on_all_nodes() {
    let mut leader = Leader::new(CacheLimits::default());
    let nodes = ["one", "two"].map(|node| leader.open_session(node, &[]));
    leader.load();
    let items = [1, 2].map(|_| leader.append("a.example", "default", 0));
    let (to, until) = (destination("a.example"), leader.now().plus(600_000));
    leader.scheduler.busy(nodes[0], &to, until);
    assert!(!leader.scheduler.is_unreached_by_all(&to));
    assert_eq!(
        leader.scheduler.destination_pause(&to),
        None,
        "the other node may"
    );
    leader.scheduler.busy(nodes[1], &to, until.plus(1));
    assert!(leader.scheduler.is_unreached_by_all(&to));
    leader.scheduler.set_busy_reason(nodes[0], &to, "421 later");
    assert_eq!(
        leader.scheduler.destination_pause(&to),
        Some((until, "421 later".into()))
    );
    // One node reaches the host and gets a deferral.
    leader.scheduler.mark_reachable(nodes[1], &to);
    assert!(!leader.scheduler.is_unreached_by_all(&to));
    leader.scheduler.end_busy(&to);
    assert!(!leader.scheduler.is_unreached_by_all(&to));
    assert_eq!(leader.scheduler.destination_pause(&to), None);
    assert_eq!(leader.pick(nodes[0], 1), items[..1]);
    assert_eq!(leader.pick(nodes[1], 1), items[1..]);
}
