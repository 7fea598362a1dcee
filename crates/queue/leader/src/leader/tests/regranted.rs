//! Tests an item that is leased again to the session that held it before.

use queue::{LeaseSessionId, SettleItem};

use super::*;

/// A node reattaches and lists an old grant, because nobody answered its settle. It never received
/// the new grant: the stream broke. Without another handout the item would stay leased until its
/// deadline.
#[test]
fn item_listed_under_old_token_is_resent() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    let former = world.granted(item).expect("the express lane");
    let settle = SettleItem {
        item,
        token: former,
        session: LeaseSessionId(session),
        release: true,
        results: Vec::new(),
        retry: None,
        give_up: false,
        reports: Vec::new(),
    };
    let request = world.request();
    world.turn(|leader, cx| leader.decide_settle(settle, request, cx));
    world.run();
    world.run();
    let token = world.granted(item).expect("it is due at once");
    assert!(token > former);

    let mut given = |token: queue::LeaseToken| {
        world.take_events();
        world.send_lease_request(reattach(session, item, token.0));
        let events = world.take_events().into_iter();
        let handouts = events.filter_map(|what| match what {
            What::Handout(handout) => Some(handout.token),
            _ => None,
        });
        handouts.collect::<Vec<_>>()
    };
    assert_eq!(given(former), [token.0]);
    assert!(given(token).is_empty(), "it has that one");
}
