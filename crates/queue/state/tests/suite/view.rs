//! Tests the read-only queries: filters, pagination and finished messages.

use queue::view::{
    ItemFilter, ItemStateKind, LIST_SCAN_ROWS_MAX, MessageDetails, list_items, message_details,
    summary,
};
use queue::*;

use crate::common::{
    START_MS, TestShard, append, destination, sample_envelope, sample_recipient_result, ulid,
};

fn shard_with_messages(messages: u128) -> TestShard {
    let mut world = TestShard::new();
    for n in 0..messages {
        let domain = if n % 2 == 0 {
            "even.example"
        } else {
            "odd.example"
        };
        let facts = sample_envelope(ulid(START_MS, n), &[(domain, 1), ("both.example", 2)]);
        world.apply(Command::Append(Box::new(append(
            facts,
            Timestamp(u64::MAX),
        ))));
    }
    world
}

fn list_all_pages(world: &mut TestShard, filter: &ItemFilter, limit: usize) -> Vec<ItemId> {
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        let page = list_items(&mut world.rows, filter, after, limit);
        assert!(page.items.len() <= limit);
        found.extend(page.items.iter().map(|listed| listed.id));
        match page.next {
            Some(next) => after = Some(next),
            None => return found,
        }
    }
}

#[test]
fn paginated_list_returns_all_items() {
    let mut world = shard_with_messages(700);
    let whole = list_all_pages(&mut world, &ItemFilter::default(), 1_000);
    assert_eq!(whole.len(), 1_400);
    for limit in [1, 7, 256, 257] {
        assert_eq!(
            list_all_pages(&mut world, &ItemFilter::default(), limit),
            whole
        );
    }
}

#[test]
fn filters_select_matching_items() {
    let mut world = shard_with_messages(10);
    let to = |domain| ItemFilter {
        destination: Some(destination(domain)),
        ..ItemFilter::default()
    };
    assert_eq!(list_all_pages(&mut world, &to("odd.example"), 3).len(), 5);
    assert_eq!(list_all_pages(&mut world, &to("none.example"), 3).len(), 0);
    let third = ItemFilter {
        message: Some(ulid(START_MS, 3)),
        ..ItemFilter::default()
    };
    assert_eq!(list_all_pages(&mut world, &third, 1).len(), 2);
    let sender = |text: &str| ItemFilter {
        sender: Some(text.into()),
        ..ItemFilter::default()
    };
    assert_eq!(
        list_all_pages(&mut world, &sender("SENDER@example.com"), 9).len(),
        20
    );
    assert_eq!(
        list_all_pages(&mut world, &sender("ender@example.com"), 9).len(),
        0
    );
    let recipient = ItemFilter {
        recipient: Some("r11@both.example".into()),
        ..ItemFilter::default()
    };
    assert_eq!(list_all_pages(&mut world, &recipient, 4).len(), 10);
    let items = vec![ItemId {
        message: ulid(START_MS, 4),
        number: 1,
    }];
    let hold = AdminItemsCommand {
        action: AdminAction::Hold,
        items: items.clone(),
        actor: "eve".into(),
        reason: "".into(),
        wall_time: None,
    };
    world.apply(Command::Admin(hold));
    let held = ItemFilter {
        state: Some(ItemStateKind::Held),
        ..ItemFilter::default()
    };
    assert_eq!(list_all_pages(&mut world, &held, 1), items);
}

#[test]
fn filters_match_null_sender_and_ignore_case() {
    let mut world = TestShard::new();
    let mut appended = |n, return_path: &str, recipients: &[&str]| {
        let mut facts = sample_envelope(ulid(START_MS, n), &[("a.example", 1)]);
        facts.return_path = return_path.into();
        facts.items[0].recipients = recipients.iter().map(|r| (*r).into()).collect();
        let append = append(facts, Timestamp(u64::MAX));
        world.apply(Command::Append(Box::new(append)));
    };
    appended(1, "", &["Grüße@a.example"]);
    let many: Vec<String> = (0..20).map(|n| format!("r{n}@a.example")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    appended(2, "sender@example.com", &many);
    let mut found = |filter| list_items(&mut world.rows, &filter, None, 9).items;
    let null = ItemFilter {
        sender: Some("<>".into()),
        ..ItemFilter::default()
    };
    assert_eq!(found(null)[0].id.message, ulid(START_MS, 1));
    let recipient = |text: &str| ItemFilter {
        recipient: Some(text.into()),
        ..ItemFilter::default()
    };
    assert_eq!(
        found(recipient("GRÜSSE@a.example")).len(),
        0,
        "ß has no other case"
    );
    assert_eq!(found(recipient("GRÜßE@A.example")).len(), 1);
    // The matched recipient is shown first, even if it is late in the list.
    let listed = &found(recipient("R17@a.example"))[0].recipients;
    assert_eq!(
        (&*listed[0], &*listed[1]),
        ("r17@a.example", "r0@a.example")
    );
}

#[test]
fn delivered_recipients_are_not_listed() {
    let mut world = TestShard::new();
    let facts = sample_envelope(ulid(START_MS, 1), &[("a.example", 3)]);
    world.apply(Command::Append(Box::new(append(
        facts,
        Timestamp(u64::MAX),
    ))));
    let id = ItemId {
        message: ulid(START_MS, 1),
        number: 0,
    };
    for result in [
        sample_recipient_result(0, DeliveryVerdict::Delivered),
        sample_recipient_result(1, DeliveryVerdict::Deferred),
    ] {
        let key = RecipientId {
            item: id,
            number: result.recipient,
        };
        let row = world.rows.recipients().get(&key).unwrap();
        let row = Recipient {
            result: Some(result),
            ..(*row).clone()
        };
        world.rows.recipients().put(key, row);
    }
    let item = world.rows.items().get(&id).unwrap();
    let item = Item {
        recipients_left: 2,
        reason: "said 550, to somebody else".into(),
        ..(*item).clone()
    };
    world.rows.items().put(id, item);
    let listed = list_items(&mut world.rows, &ItemFilter::default(), None, 9).items;
    let open: Vec<&str> = listed[0].recipients.iter().map(|r| &**r).collect();
    assert_eq!(open, ["r01@a.example", "r02@a.example"]);
    let last = listed[0].last_deferral.as_ref();
    assert_eq!(last.map(|last| last.code), Some(451));
    let recipient_filter = |recipient: &str| ItemFilter {
        recipient: Some(recipient.into()),
        ..ItemFilter::default()
    };
    assert_eq!(
        list_all_pages(&mut world, &recipient_filter("r00@a.example"), 9),
        []
    );
    assert_eq!(
        list_all_pages(&mut world, &recipient_filter("r02@a.example"), 9),
        [id]
    );
}

#[test]
fn filters_by_arrival_and_expiry_time() {
    let mut world = TestShard::new();
    let (arrived, expires) = (START_MS, START_MS + 9);
    let mut facts = sample_envelope(ulid(START_MS, 1), &[("a.example", 1)]);
    facts.arrived = Timestamp(arrived);
    let append = append(facts, Timestamp(expires));
    world.apply(Command::Append(Box::new(append)));
    let mut found = |arrived, expires| {
        let filter = ItemFilter {
            arrived_until: Some(Timestamp(arrived)),
            expires_until: Some(Timestamp(expires)),
            ..ItemFilter::default()
        };
        list_items(&mut world.rows, &filter, None, 9).items.len()
    };
    assert_eq!(found(arrived, expires), 1);
    assert_eq!(found(arrived - 1, expires), 0);
    assert_eq!(found(arrived, expires - 1), 0);
    // Message IDs increase with time, so the scan stops at IDs much newer than `arrived_until`.
    assert_eq!(found(arrived - 3_600_000, expires), 0);
}

#[test]
fn list_scans_a_bounded_number_of_rows() {
    let mut world = shard_with_messages(LIST_SCAN_ROWS_MAX as u128 / 2 + 10);
    let none = ItemFilter {
        destination: Some(destination("none.example")),
        ..ItemFilter::default()
    };
    let page = list_items(&mut world.rows, &none, None, 1_000);
    assert!(page.items.is_empty() && page.next.is_some());
    let short = list_items(&mut world.rows, &none, None, 10);
    assert!(short.next.is_some() && short.next < page.next);
    assert_eq!(list_items(&mut world.rows, &none, page.next, 10).next, None);
}

#[test]
fn summary_has_counts_and_is_paginated() {
    let mut world = shard_with_messages(10);
    let first = summary(&mut world.rows, None, 2);
    assert_eq!((first.shard.messages, first.shard.waiting), (10, 20));
    assert_eq!(
        first
            .destinations
            .iter()
            .map(|(_, counts)| counts.waiting)
            .collect::<Vec<_>>(),
        [10, 5]
    );
    let second = summary(&mut world.rows, first.next.as_ref(), 2);
    assert_eq!((second.destinations.len(), second.next), (1, None));
}

#[test]
fn show_finds_queued_and_recently_finished_messages() {
    let mut world = shard_with_messages(2);
    let id = ulid(START_MS, 1);
    match message_details(&mut world.rows, id) {
        MessageDetails::Live {
            items, recipients, ..
        } => assert_eq!((items.len(), recipients.len()), (2, 3)),
        other => panic!("{other:?}"),
    }
    let items = vec![
        ItemId {
            message: id,
            number: 0,
        },
        ItemId {
            message: id,
            number: 1,
        },
    ];
    let drop = AdminItemsCommand {
        action: AdminAction::Drop,
        items,
        actor: "eve".into(),
        reason: "".into(),
        wall_time: None,
    };
    world.apply(Command::Admin(drop));
    match message_details(&mut world.rows, id) {
        MessageDetails::Finished(row) => assert_eq!(row.outcome, MessageOutcome::Dropped),
        other => panic!("{other:?}"),
    }
    assert_eq!(
        message_details(&mut world.rows, ulid(START_MS, 99)),
        MessageDetails::Unknown
    );
}

#[test]
fn a_search_by_recipient_scans_fewer_items_if_they_have_many() {
    let mut world = TestShard::new();
    for n in 0..4 {
        let facts = sample_envelope(ulid(START_MS, n), &[("a.example", 100)]);
        world.apply(Command::Append(Box::new(append(
            facts,
            Timestamp(u64::MAX),
        ))));
    }
    let filter = ItemFilter {
        recipient: Some("nobody@a.example".into()),
        ..ItemFilter::default()
    };
    let page = queue::view::scan_items(&mut world.rows, &filter, None, 10, 50);
    assert_eq!(page.next.unwrap().message, ulid(START_MS, 1));
}
