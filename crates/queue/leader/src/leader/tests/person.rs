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
        let id = self.request();
        self.turn(|leader, cx| leader.act(id, &request, cx));
        self.apply();
        match self.answer(id) {
            Some(Answer::Act(response)) => response,
            other => panic!("{other:?}"),
        }
    }
}

/// A retry must also cover mail that is already due but waiting for a destination pause to end.
#[test]
fn a_retry_ends_the_pause_of_a_destination_and_counts_all_that_waits() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let destination = message::Destination::from_canonical("example.net");
    let now = world.now;
    let busy = queue::LeaseSessionId(session);
    world.leader.busy(busy, &destination, 600_000, now);
    let items: Vec<ItemId> = (1..=3).map(|number| world.append(number)).collect();
    world.run();
    let is_handout = |what: &What| matches!(what, What::Handout(_));
    assert!(!world.take_events().iter().any(is_handout));

    let answer = world.act(AdminAction::Retry, &items, "");
    assert_eq!((answer.done, answer.marked, answer.missing), (3, 0, 0));
    world.run();
    let events = world.take_events();
    // The node ends its own pause before it gets the first item.
    let What::TryNow(first) = &events[0] else {
        panic!("{events:?}")
    };
    assert_eq!(first.destinations, ["example.net"]);
    assert_eq!(events.iter().filter(|what| is_handout(what)).count(), 3);

    let answer = world.act(AdminAction::Retry, &items, "");
    assert_eq!((answer.done, answer.marked, answer.missing), (0, 3, 0));
}

/// An unreachable host may be retried immediately, but not one that has just deferred.
#[test]
fn retry_of_leased_mail_respects_a_deferral() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let items = [world.append(1), world.append(2)];
    world.run();
    let handouts = world.handed_out();
    assert_eq!(handouts.len(), 2);
    world.act(AdminAction::Retry, &items, "");
    world.fail_with(session, handouts[0], 0);
    world.fail_with(session, handouts[1], 421);
    let again: Vec<ItemId> = world
        .handed_out()
        .into_iter()
        .map(|(item, _)| item)
        .collect();
    assert_eq!(again, [handouts[0].0]);
}

#[test]
fn dropped_lease_is_withdrawn_again_after_reattach() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    world.append(1);
    world.run();
    let (item, queue::LeaseToken(token)) = world.handed_out()[0];
    let withdraw = What::Withdraw(v1::Withdraw {
        item: Some(item_ref(item)),
        token,
    });
    world.act(AdminAction::Retry, &[item], "");
    assert!(!world.take_events().contains(&withdraw));

    let answer = world.act(AdminAction::Drop, &[item], "");
    assert_eq!(answer.marked_items, [item_ref(item)]);
    assert!(world.take_events().contains(&withdraw));
    world.send_lease_request(reattach(session, item, token));
    assert!(world.take_events().contains(&withdraw));
}

#[test]
fn held_item_records_actor_or_reason() {
    let mut world = LeaderHarness::new();
    let items = [world.append(1), world.append(2)];
    world.act(AdminAction::Hold, &items[..1], "");
    world.act(AdminAction::Hold, &items[1..], &"why ".repeat(400));
    let reason = |world: &mut LeaderHarness, item| match world
        .rows
        .items()
        .get(item)
        .map(|i| i.state.clone())
    {
        Some(ItemState::Held { reason }) => reason.to_string(),
        other => panic!("{other:?}"),
    };
    assert_eq!(reason(&mut world, &items[0]), "held by eve");
    let long = reason(&mut world, &items[1]);
    assert!(long.starts_with("why why "), "{long}");
    assert!(long.len() <= queue::RESULT_TEXT_MAX, "a row stays small");
}

/// Mail that waited for one of this relay's passwords is retried once the node has it. Held items
/// stay held.
#[test]
fn node_retry_request_makes_waiting_items_due() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let items = [world.append(1), world.append(2)];
    world.run();
    for handout in world.handed_out() {
        world.fail_with(session, handout, 0);
    }
    assert!(world.handed_out().is_empty(), "they wait for their retry");
    world.act(AdminAction::Hold, &items[..1], "");
    let retry = v1::RetryItems {
        shard: 0,
        items: items.iter().map(|item| item_ref(*item)).collect(),
    };
    world.send_lease_request(Request::Retry(retry));
    world.apply();
    world.run();
    let again = world.handed_out().into_iter().map(|(item, _)| item);
    assert_eq!(again.collect::<Vec<_>>(), [items[1]]);
}

/// The settle uses a different stream than the retry request, and is batched at the leader.
#[test]
fn a_delivery_nodes_retry_holds_before_and_after_the_settle_arrives() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let items = [world.append(1), world.append(2)];
    world.run();
    let handouts = world.handed_out();
    world.begin_to_fail_with(session, handouts[0], 0);
    world.send_lease_request(Request::Retry(v1::RetryItems {
        shard: 0,
        items: items.iter().map(|item| item_ref(*item)).collect(),
    }));
    world.fail_with(session, handouts[1], 0);
    world.run();
    let again = world.handed_out().into_iter().map(|(item, _)| item);
    assert_eq!(
        again.collect::<std::collections::BTreeSet<_>>(),
        items.into()
    );
}
