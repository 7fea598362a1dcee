//! Tests a deposed leader that does not know it yet, and whose rows lack entries that others have
//! seen.

use queue::{LeaseSessionId, LeaseToken, SettleItem};

use super::*;

/// Answering from stale rows would leave a delivered message in the queue, to be delivered again.
#[test]
fn settle_of_unknown_grant_goes_through_the_log() {
    let mut world = LeaderHarness::new();
    let item = ItemId {
        message: Ulid::from_parts(WALL, 1 << 8),
        number: 0,
    };
    let settle = SettleItem {
        item,
        token: LeaseToken(50),
        session: LeaseSessionId(40),
        release: false,
        results: Vec::new(),
        retry: None,
        give_up: false,
        reports: Vec::new(),
    };
    let request = world.request();
    world.turn(|leader, cx| leader.decide_settle(settle, request, cx));
    assert_eq!(world.answer(request), None);
    let commands = world.run();
    assert!(
        matches!(&commands[..], [Command::Settle(_)]),
        "{commands:?}"
    );
    let over = Answer::Settle(v1::SettleOutcome::AlreadyTerminal, String::new());
    assert_eq!(world.answer(request), Some(over));
}

#[test]
fn a_later_lease_session_or_grant_is_neither_ended_nor_revoked() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    for (session, token) in [(50, 2), (session, 51)] {
        world.take_events();
        world.send_lease_request(reattach(session, item, token));
        let heard = world.take_events();
        assert!(matches!(&heard[..], [What::NotLeader(_)]), "{heard:?}");
    }
    world.send_lease_request(Request::Keepalive(v1::Keepalive {
        shard: 0,
        session: 50,
        sequence: 1,
    }));
    assert!(world.take_events().is_empty());
}
