//! Tests admin actions on items.

use proto::v1::AdminAction;

use super::*;

impl LeaderHarness {
    fn act(&mut self, action: AdminAction, items: &[ItemId], reason: &str) -> v1::ActResponse {
        let request = v1::ActRequest {
            shard: 0,
            action: action.into(),
            items: items.iter().map(|item| item_ref(*item)).collect(),
            actor: "eve".into(),
            reason: reason.into(),
        };
        let id = self.next_request_id();
        self.with_context(|leader, cx| leader.act(id, &request, cx));
        self.apply();
        match self.take_response(id) {
            Some(Answer::Act(response)) => response,
            other => panic!("{other:?}"),
        }
    }
}

/// A retry must also cover mail that is already due but waiting for a destination pause to end.
#[test]
fn admin_retry_ends_destination_pause_for_waiting_items() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let destination = message::Destination::from_canonical("example.net");
    let now = harness.now;
    let busy = queue::LeaseSessionId(session);
    harness
        .leader
        .pause_destination(busy, &destination, 600_000, now);
    let items: Vec<ItemId> = (1..=3).map(|number| harness.append(number)).collect();
    harness.run();
    let is_handout = |what: &What| matches!(what, What::Handout(_));
    assert!(!harness.take_events().iter().any(is_handout));

    let answer = harness.act(AdminAction::Retry, &items, "");
    assert_eq!((answer.done, answer.marked, answer.missing), (3, 0, 0));
    harness.run();
    let events = harness.take_events();
    // The first event must tell the delivery node to clear its own backoff, before it receives any
    // item.
    let What::TryNow(first) = &events[0] else {
        panic!("{events:?}")
    };
    assert_eq!(first.destinations, ["example.net"]);
    assert_eq!(events.iter().filter(|what| is_handout(what)).count(), 3);

    let answer = harness.act(AdminAction::Retry, &items, "");
    assert_eq!((answer.done, answer.marked, answer.missing), (0, 3, 0));
}

/// An unreachable host may be retried immediately, but not one that has just deferred.
#[test]
fn retry_of_leased_mail_respects_a_deferral() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let items = [harness.append(1), harness.append(2)];
    harness.run();
    let handouts = harness.take_handouts();
    assert_eq!(handouts.len(), 2);
    harness.act(AdminAction::Retry, &items, "");
    harness.defer_with_code(session, handouts[0], 0);
    harness.defer_with_code(session, handouts[1], 421);
    let again: Vec<ItemId> = harness
        .take_handouts()
        .into_iter()
        .map(|(item, _)| item)
        .collect();
    assert_eq!(again, [handouts[0].0]);
}

#[test]
fn dropped_lease_is_withdrawn_again_after_reattach() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    harness.append(1);
    harness.run();
    let (item, queue::LeaseToken(token)) = harness.take_handouts()[0];
    let withdraw = What::Withdraw(v1::Withdraw {
        item: Some(item_ref(item)),
        token,
    });
    harness.act(AdminAction::Retry, &[item], "");
    assert!(!harness.take_events().contains(&withdraw));

    let answer = harness.act(AdminAction::Drop, &[item], "");
    assert_eq!(answer.marked_items, [item_ref(item)]);
    assert!(harness.take_events().contains(&withdraw));
    harness.send_lease_request(reattach(session, item, token));
    assert!(harness.take_events().contains(&withdraw));
}

#[test]
fn held_item_records_actor_or_reason() {
    let mut harness = LeaderHarness::new();
    let items = [harness.append(1), harness.append(2)];
    harness.act(AdminAction::Hold, &items[..1], "");
    harness.act(AdminAction::Hold, &items[1..], &"why ".repeat(400));
    let reason = |harness: &mut LeaderHarness, item| match harness
        .rows
        .items()
        .get(item)
        .map(|i| i.state.clone())
    {
        Some(ItemState::Held { reason }) => reason.to_string(),
        other => panic!("{other:?}"),
    };
    assert_eq!(reason(&mut harness, &items[0]), "held by eve");
    let long = reason(&mut harness, &items[1]);
    assert!(long.starts_with("why why "), "{long}");
    assert!(long.len() <= queue::RESULT_TEXT_MAX, "a row stays small");
}

/// Mail that waited for one of this relay's passwords is retried once the node has it. Held items
/// stay held.
#[test]
fn node_retry_request_makes_waiting_items_due() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let items = [harness.append(1), harness.append(2)];
    harness.run();
    for handout in harness.take_handouts() {
        harness.defer_with_code(session, handout, 0);
    }
    assert!(
        harness.take_handouts().is_empty(),
        "they wait for their retry"
    );
    harness.act(AdminAction::Hold, &items[..1], "");
    let retry = v1::RetryItems {
        shard: 0,
        items: items.iter().map(|item| item_ref(*item)).collect(),
    };
    harness.send_lease_request(Request::Retry(retry));
    harness.apply();
    harness.run();
    let again = harness.take_handouts().into_iter().map(|(item, _)| item);
    assert_eq!(again.collect::<Vec<_>>(), [items[1]]);
}

/// The delivery result travels on a different stream than the retry request and is batched at the
/// leader, so the retry must work in either order.
#[test]
fn node_retry_applies_before_or_after_the_settle() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let items = [harness.append(1), harness.append(2)];
    harness.run();
    let handouts = harness.take_handouts();
    harness.submit_deferral(session, handouts[0], 0);
    harness.send_lease_request(Request::Retry(v1::RetryItems {
        shard: 0,
        items: items.iter().map(|item| item_ref(*item)).collect(),
    }));
    harness.defer_with_code(session, handouts[1], 0);
    harness.run();
    let again = harness.take_handouts().into_iter().map(|(item, _)| item);
    assert_eq!(
        again.collect::<std::collections::BTreeSet<_>>(),
        items.into()
    );
}
