//! Tests admin actions on items.

use proto::v1::AdminAction;

use super::*;

impl LeaderHarness {
    fn apply_admin_action(
        &mut self,
        action: AdminAction,
        items: &[ItemId],
        reason: &str,
    ) -> v1::ActResponse {
        let request = v1::ActRequest {
            shard: 0,
            action: action.into(),
            items: items.iter().map(|item| item_id_to_wire(*item)).collect(),
            actor: "eve".into(),
            reason: reason.into(),
        };
        let id = self.next_request_id();
        self.with_context(|leader, cx| leader.propose_admin_action(id, &request, cx));
        self.apply_proposals();
        match self.take_response(id) {
            Some(LeaderResponse::Act(response)) => response,
            other => panic!("{other:?}"),
        }
    }
}

/// An admin retry must also cover mail that is already due but waiting for a destination pause to
/// end.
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
    let items: Vec<ItemId> = (1..=3)
        .map(|number| harness.append_test_message(number))
        .collect();
    harness.run_and_apply();
    let is_handout = |what: &What| matches!(what, What::Handout(_));
    assert!(!harness.take_events().iter().any(is_handout));

    let answer = harness.apply_admin_action(AdminAction::Retry, &items, "");
    assert_eq!((answer.done, answer.marked, answer.missing), (3, 0, 0));
    harness.run_and_apply();
    let events = harness.take_events();
    // The first event must tell the delivery node to clear its own backoff, before it receives any
    // item.
    let What::TryNow(first) = &events[0] else {
        panic!("{events:?}")
    };
    assert_eq!(first.destinations, ["example.net"]);
    assert_eq!(events.iter().filter(|what| is_handout(what)).count(), 3);

    let answer = harness.apply_admin_action(AdminAction::Retry, &items, "");
    assert_eq!((answer.done, answer.marked, answer.missing), (0, 3, 0));
}

/// When an admin retries leased mail, an unreachable host may be tried again immediately, but not a
/// host that has just deferred the mail.
#[test]
fn retry_of_leased_mail_respects_a_deferral() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let items = [
        harness.append_test_message(1),
        harness.append_test_message(2),
    ];
    harness.run_and_apply();
    let handouts = harness.take_leased_items();
    assert_eq!(handouts.len(), 2);
    harness.apply_admin_action(AdminAction::Retry, &items, "");
    harness.defer_with_code(session, handouts[0], 0);
    harness.defer_with_code(session, handouts[1], 421);
    let again: Vec<ItemId> = harness
        .take_leased_items()
        .into_iter()
        .map(|(item, _)| item)
        .collect();
    assert_eq!(again, [handouts[0].0]);
}

#[test]
fn dropped_lease_is_withdrawn_again_after_reattach() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    harness.append_test_message(1);
    harness.run_and_apply();
    let (item, queue::LeaseToken(token)) = harness.take_leased_items()[0];
    let withdraw = What::Withdraw(v1::Withdraw {
        item: Some(item_id_to_wire(item)),
        token,
    });
    harness.apply_admin_action(AdminAction::Retry, &[item], "");
    assert!(!harness.take_events().contains(&withdraw));

    let answer = harness.apply_admin_action(AdminAction::Drop, &[item], "");
    assert_eq!(answer.marked_items, [item_id_to_wire(item)]);
    assert!(harness.take_events().contains(&withdraw));
    harness.send_lease_request(reattach_request(session, item, token));
    assert!(harness.take_events().contains(&withdraw));
}

#[test]
fn held_item_records_actor_or_reason() {
    let mut harness = LeaderHarness::new();
    let items = [
        harness.append_test_message(1),
        harness.append_test_message(2),
    ];
    harness.apply_admin_action(AdminAction::Hold, &items[..1], "");
    harness.apply_admin_action(AdminAction::Hold, &items[1..], &"why ".repeat(400));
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

/// Mail that was deferred because the delivery node lacked a smart host password is retried when
/// the node requests it. Held items stay held.
#[test]
fn node_retry_request_makes_waiting_items_due() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let items = [
        harness.append_test_message(1),
        harness.append_test_message(2),
    ];
    harness.run_and_apply();
    for handout in harness.take_leased_items() {
        harness.defer_with_code(session, handout, 0);
    }
    assert!(
        harness.take_leased_items().is_empty(),
        "they wait for their retry"
    );
    harness.apply_admin_action(AdminAction::Hold, &items[..1], "");
    let retry = v1::RetryItems {
        shard: 0,
        items: items.iter().map(|item| item_id_to_wire(*item)).collect(),
    };
    harness.send_lease_request(Request::Retry(retry));
    harness.apply_proposals();
    harness.run_and_apply();
    let again = harness
        .take_leased_items()
        .into_iter()
        .map(|(item, _)| item);
    assert_eq!(again.collect::<Vec<_>>(), [items[1]]);
}

/// The delivery result travels on a different stream than the retry request and is batched at the
/// leader, so the retry must work in either order.
#[test]
fn node_retry_request_works_before_or_after_result() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let items = [
        harness.append_test_message(1),
        harness.append_test_message(2),
    ];
    harness.run_and_apply();
    let handouts = harness.take_leased_items();
    harness.submit_deferral(session, handouts[0], 0);
    harness.send_lease_request(Request::Retry(v1::RetryItems {
        shard: 0,
        items: items.iter().map(|item| item_id_to_wire(*item)).collect(),
    }));
    harness.defer_with_code(session, handouts[1], 0);
    harness.run_and_apply();
    let again = harness
        .take_leased_items()
        .into_iter()
        .map(|(item, _)| item);
    assert_eq!(
        again.collect::<std::collections::BTreeSet<_>>(),
        items.into()
    );
}
