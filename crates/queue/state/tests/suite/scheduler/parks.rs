//! Tests parking, which pauses one scheduler lane for one delivery node: what it blocks and when it
//! ends.

use queue::scheduler::{CacheLimits, PARKED_LANES_MAX};
use queue::{Command, LaneKey, LeaseSessionId};

use super::leader::{AMPLE_CREDIT, Leader, lane};

const PARK_MS: u64 = 5_000;

/// Returns a leader, its only lease session, and an empty lane (scheduling queue) that is paused
/// for that session.
fn leader_with_parked_lane() -> (Leader, LeaseSessionId, LaneKey) {
    let mut leader = Leader::new(CacheLimits::default());
    let session = leader.open_session("node", &[]);
    leader.load();
    let (news, until) = (lane("news", "big.example"), leader.now().plus(PARK_MS));
    leader.scheduler.park(session, &news, until, "full".into());
    (leader, session, news)
}

#[test]
fn parking_blocks_one_lane_for_one_node_until_expiry() {
    let (mut leader, session, news) = leader_with_parked_lane();
    let now = leader.now();
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &news, now, AMPLE_CREDIT)
    );
    let items = [1, 2].map(|_| leader.append_to_lane(&news));
    let bulk = LaneKey {
        class: "bulk".into(),
        ..news.clone()
    };
    for other in [bulk, lane("shop", "big.example"), lane("news", "a.example")] {
        assert!(
            leader
                .scheduler
                .can_grant_on_append(session, &other, now, AMPLE_CREDIT)
        );
        let item = leader.append_to_lane(&other);
        assert_eq!(leader.pick(session, 9), [item]);
    }
    assert!(!leader.scheduler.is_unreached_by_all(&news.destination));
    let second = leader.open_session("second", &[]);
    assert_eq!(leader.pick(second, 1), items[..1]);
    assert_eq!(leader.scheduler.next_wake(), Some(now.plus(PARK_MS)));
    leader.shard.now += PARK_MS;
    assert_eq!(leader.pick(session, 9), items[1..]);
}

#[test]
fn parking_ends_on_unpark_end_busy_or_reconnect() {
    let ends: [fn(&mut Leader, LeaseSessionId, &LaneKey); 3] = [
        |leader, session, lane| leader.scheduler.unpark(session, lane),
        |leader, _, lane| leader.scheduler.end_busy(&lane.destination),
        |leader, session, _| {
            leader.scheduler.disconnect(session);
            leader.scheduler.connect(session, Vec::new());
        },
    ];
    for end in ends {
        let (mut leader, session, news) = leader_with_parked_lane();
        let item = leader.append_to_lane(&news);
        assert_eq!(leader.pick(session, 9), []);
        end(&mut leader, session, &news);
        assert_eq!(leader.pick(session, 9), [item]);
        assert!(leader.scheduler.next_wake() > Some(leader.now().plus(PARK_MS)));
    }
}

#[test]
fn ended_session_leaves_no_parks() {
    let (mut leader, session, _) = leader_with_parked_lane();
    let retry = leader.now();
    leader.apply(Command::ExpireSession { session, retry });
    assert!(leader.scheduler.next_wake() > Some(retry.plus(PARK_MS)));
}

#[test]
fn a_lane_is_paused_when_no_node_takes_it() {
    let (mut leader, _, news) = leader_with_parked_lane();
    let until = leader.now().plus(PARK_MS);
    let pause = Some((until, "full".into()));
    assert_eq!(leader.scheduler.lane_pause(&news), pause);
    assert_eq!(
        leader.scheduler.lane_pause(&lane("shop", "big.example")),
        None
    );
    let second = leader.open_session("second", &[]);
    assert_eq!(leader.scheduler.lane_pause(&news), None);
    leader
        .scheduler
        .busy(second, &news.destination, until.plus(1));
    assert_eq!(leader.scheduler.lane_pause(&news), pause);
}

#[test]
fn parked_lanes_are_bounded_and_expire_on_time() {
    let (mut leader, session, news) = leader_with_parked_lane();
    let now = leader.now();
    let numbered = |n: usize| lane("news", &format!("d{n}.example"));
    for n in 1..=PARKED_LANES_MAX {
        let until = now.plus(n as u64 % PARK_MS + 1);
        leader
            .scheduler
            .park(session, &numbered(n), until, "".into());
    }
    let (last, beyond) = (numbered(PARKED_LANES_MAX - 1), numbered(PARKED_LANES_MAX));
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &last, now, AMPLE_CREDIT)
    );
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &beyond, now, AMPLE_CREDIT)
    );
    // A lane that is already parked can have its pause extended, even though the limit on parked
    // lanes is reached.
    let renewed = now.plus(2 * PARK_MS);
    leader.scheduler.park(session, &news, renewed, "".into());
    for ms in 1..=PARK_MS {
        leader.scheduler.advance(now.plus(ms));
    }
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &last, now, AMPLE_CREDIT)
    );
    assert_eq!(leader.scheduler.next_wake(), Some(renewed));
}
