//! Tests what parking a lane blocks and what unparks it.

use queue::scheduler::{Limits, PARKS_MAX};
use queue::{Command, LaneKey, LeaseSessionId};

use super::leader::{AMPLE, Leader, lane};

const PARK_MS: u64 = 5_000;

/// A lane that is parked for the only node, before an item of it waits.
fn parked() -> (Leader, LeaseSessionId, LaneKey) {
    let mut leader = Leader::new(Limits::default());
    let session = leader.open("node", &[]);
    leader.load();
    let (news, until) = (lane("news", "big.example"), leader.now().plus(PARK_MS));
    leader.scheduler.park(session, &news, until, "full".into());
    (leader, session, news)
}

#[test]
fn a_park_holds_for_one_lane_and_one_node_until_its_time() {
    let (mut leader, session, news) = parked();
    let now = leader.now();
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &news, now, AMPLE)
    );
    let items = [1, 2].map(|_| leader.append_to(&news));
    let bulk = LaneKey {
        class: "bulk".into(),
        ..news.clone()
    };
    for other in [bulk, lane("shop", "big.example"), lane("news", "a.example")] {
        assert!(
            leader
                .scheduler
                .can_grant_on_append(session, &other, now, AMPLE)
        );
        let item = leader.append_to(&other);
        assert_eq!(leader.pick(session, 9), [item]);
    }
    assert!(!leader.scheduler.is_unreached_by_all(&news.destination));
    let second = leader.open("second", &[]);
    assert_eq!(leader.pick(second, 1), items[..1]);
    assert_eq!(leader.scheduler.next_wake(), Some(now.plus(PARK_MS)));
    leader.world.now += PARK_MS;
    assert_eq!(leader.pick(session, 9), items[1..]);
}

#[test]
fn a_park_ends_with_a_wake_a_retry_or_the_stream() {
    let ends: [fn(&mut Leader, LeaseSessionId, &LaneKey); 3] = [
        |leader, session, lane| leader.scheduler.unpark(session, lane),
        |leader, _, lane| leader.scheduler.end_busy(&lane.destination),
        |leader, session, _| {
            leader.scheduler.disconnect(session);
            leader.scheduler.connect(session, Vec::new());
        },
    ];
    for end in ends {
        let (mut leader, session, news) = parked();
        let item = leader.append_to(&news);
        assert_eq!(leader.pick(session, 9), []);
        end(&mut leader, session, &news);
        assert_eq!(leader.pick(session, 9), [item]);
        assert!(leader.scheduler.next_wake() > Some(leader.now().plus(PARK_MS)));
    }
}

#[test]
fn ended_session_leaves_no_parks() {
    let (mut leader, session, _) = parked();
    let retry = leader.now();
    leader.apply(Command::ExpireSession { session, retry });
    assert!(leader.scheduler.next_wake() > Some(retry.plus(PARK_MS)));
}

#[test]
fn a_lane_is_paused_when_no_node_takes_it() {
    let (mut leader, _, news) = parked();
    let until = leader.now().plus(PARK_MS);
    let pause = Some((until, "full".into()));
    assert_eq!(leader.scheduler.lane_pause(&news), pause);
    assert_eq!(
        leader.scheduler.lane_pause(&lane("shop", "big.example")),
        None
    );
    let second = leader.open("second", &[]);
    assert_eq!(leader.scheduler.lane_pause(&news), None);
    leader
        .scheduler
        .busy(second, &news.destination, until.plus(1));
    assert_eq!(leader.scheduler.lane_pause(&news), pause);
}

#[test]
fn parks_are_bounded_and_all_end_at_their_times() {
    let (mut leader, session, news) = parked();
    let now = leader.now();
    let numbered = |n: usize| lane("news", &format!("d{n}.example"));
    for n in 1..=PARKS_MAX {
        let until = now.plus(n as u64 % PARK_MS + 1);
        leader
            .scheduler
            .park(session, &numbered(n), until, "".into());
    }
    let (last, beyond) = (numbered(PARKS_MAX - 1), numbered(PARKS_MAX));
    assert!(
        !leader
            .scheduler
            .can_grant_on_append(session, &last, now, AMPLE)
    );
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &beyond, now, AMPLE)
    );
    // An existing park can still be renewed.
    let renewed = now.plus(2 * PARK_MS);
    leader.scheduler.park(session, &news, renewed, "".into());
    for ms in 1..=PARK_MS {
        leader.scheduler.advance(now.plus(ms));
    }
    assert!(
        leader
            .scheduler
            .can_grant_on_append(session, &last, now, AMPLE)
    );
    assert_eq!(leader.scheduler.next_wake(), Some(renewed));
}
