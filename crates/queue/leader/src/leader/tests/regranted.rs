//! Tests an item that is leased again to the session that held it before.

use queue::{ItemDeliveryReport, LeaseSessionId};

use super::*;

/// A node reattaches and lists an old lease token, because its delivery result was never
/// acknowledged and the stream broke before it received the new lease. Unless the item is resent,
/// it would stay leased until its deadline.
#[test]
fn item_listed_under_old_token_is_resent() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    let former = harness.lease_token(item).expect("the express lane");
    let settle = ItemDeliveryReport {
        item,
        token: former,
        session: LeaseSessionId(session),
        release: true,
        results: Vec::new(),
        retry_at: None,
        give_up: false,
        reports: Vec::new(),
        forward: None,
    };
    let request = harness.next_request_id();
    harness.with_context(|leader, cx| leader.handle_delivery_result(settle, request, cx));
    harness.run_and_apply();
    harness.run_and_apply();
    let token = harness.lease_token(item).expect("it is due at once");
    assert!(token > former);

    let mut resent_tokens = |token: queue::LeaseToken| {
        harness.take_events();
        harness.send_lease_request(reattach_request(session, item, token.0));
        let events = harness.take_events().into_iter();
        let handouts = events.filter_map(|what| match what {
            What::Handout(handout) => Some(handout.token),
            _ => None,
        });
        handouts.collect::<Vec<_>>()
    };
    assert_eq!(resent_tokens(former), [token.0]);
    assert!(resent_tokens(token).is_empty(), "it has that one");
}
