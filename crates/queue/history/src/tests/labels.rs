//! Tests the stored form of labels, and the limits on large labels and on many tags.

use events::OTHER_TAGS_KEY;
use events::varint::VarintReader;
use tempfile::{TempDir, tempdir};

use super::*;
use crate::format::extras::RowExtras;
use crate::{Error, REPORT_TAGS_PER_TENANT_MAX, SEARCH_LABEL_BYTES_MAX};

const LARGE_LABEL_BYTES: usize = message::labels::LABELS_BYTES_MAX;

fn open_store() -> (TempDir, HistoryStore) {
    let directory = tempdir().unwrap();
    let store = HistoryStore::open(directory.path()).unwrap();
    (directory, store)
}

/// Appends log entry `index`, which accepts one message.
fn append_message(
    store: &HistoryStore,
    index: u64,
    recipients: u32,
    tenant: &str,
    labels: EventLabels,
) {
    let labels = Arc::new(labels);
    let events = (0..recipients).map(|number| Event {
        id: EventId {
            shard: 0,
            index,
            number,
        },
        time_ms: index,
        message: Ulid::from_parts(index, 0),
        tenant: tenant.into(),
        labels: Some(labels.clone()),
        ..Event::default()
    });
    store.append(0, index..=index, events.collect());
}

fn large_labels(index: u64) -> EventLabels {
    let value = format!("{index:0LARGE_LABEL_BYTES$}");
    EventLabels::new([], [("k", &*value)], "")
}

#[test]
fn the_stored_form_of_extras_is_stable() {
    let event = Event {
        labels: Some(EventLabels::new(["a", "b"], [("k", "v")], "Hi").into()),
        send_at_ms: 5,
        original_sender: "s".into(),
        original_recipient: "r".into(),
        ..Event::default()
    };
    let (extras, mut bytes) = (RowExtras::new(&event), Vec::new());
    extras.write(None, &mut bytes);
    extras.write(Some(&extras), &mut bytes);
    assert_eq!(
        bytes,
        b"\x7f\x05\x04a\nb\n\x04k\nv\n\x02Hi\x01s\x01r\x00\x00"
    );
    let read = RowExtras::read(&mut VarintReader(&bytes), RowExtras::default());
    assert_eq!(read, Some(extras));
}

#[test]
fn a_rewritten_address_is_found_in_both_forms() {
    let (_directory, store) = open_store();
    let event = Event {
        id: EventId {
            index: 1,
            ..EventId::default()
        },
        time_ms: 1,
        sender: "ops@shop.example".into(),
        recipient: "ann@else.example".into(),
        original_sender: "root@host.example".into(),
        original_recipient: "Staff@shop.example".into(),
        ..Event::default()
    };
    store.append(0, 1..=1, vec![event]);
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    for (sender, recipient, expected) in [
        ("ops@shop.example", "ann@else.example", 1),
        ("root@host.example", "<staff@shop.example>", 1),
        ("staff@shop.example", "ann@else.example", 0),
        ("<>", "ann@else.example", 0),
        ("ops@shop.example", "@shop.example", 0),
    ] {
        let filter = EventFilter {
            sender: Some(sender.into()),
            recipient: Some(recipient.into()),
            ..EventFilter::default()
        };
        let found = store.find_events(&[0], &filter, 10).unwrap();
        assert_eq!(found.len(), expected, "{sender} to {recipient}");
    }
}

#[test]
fn recipients_share_their_messages_labels_on_disk_and_in_results() {
    let (_directory, store) = open_store();
    // With a copy for each recipient, these would overflow the buffer.
    (1..=4).for_each(|index| append_message(&store, index, 1_000, "shop", large_labels(index)));
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    assert!(store.statistics().disk_bytes < 1 << 20);
    let found = store
        .find_events(&[0], &EventFilter::default(), 4_000)
        .unwrap();
    let labels = |at: usize| found[at].labels.as_ref().unwrap();
    assert!(Arc::ptr_eq(labels(3_000), labels(3_999)));
    assert_eq!(**labels(3_000), large_labels(4));
}

#[test]
fn large_labels_shorten_pages_and_limit_searches() {
    let (_directory, store) = open_store();
    let count = SEARCH_LABEL_BYTES_MAX * 4 / 3 / LARGE_LABEL_BYTES;
    for index in 1..=count as u64 {
        append_message(&store, index, 1, "shop", large_labels(index));
        if index.is_multiple_of(1_000) {
            assert!(store.sync(STORE_SYNC_TIMEOUT));
        }
    }
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    let all = EventFilter::default();
    let page = store.read(EventId::default(), &all, count).unwrap();
    assert!((1..500).contains(&page.events.len()) && !page.at_end);
    assert_eq!(page.next.index, page.events.len() as u64);
    assert_eq!(store.find_events(&[0], &all, 100).unwrap().len(), 100);
    assert!(matches!(
        store.find_events(&[0], &all, count),
        Err(Error::TooManyLabels)
    ));
}

#[test]
fn unique_tags_hide_neither_frequent_tags_nor_another_tenants() {
    let (_directory, store) = open_store();
    let count = 3 * REPORT_TAGS_PER_TENANT_MAX as u64;
    append_message(
        &store,
        1,
        1,
        "bank",
        EventLabels::new(["statement"], [], ""),
    );
    for index in 2..=count + 1 {
        let order = format!("order={index}");
        append_message(
            &store,
            index,
            1,
            "shop",
            EventLabels::new(["receipt", &*order], [], ""),
        );
    }
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    let query = ReportQuery {
        group_by: vec![ReportDimension::Tag],
        ..ReportQuery::default()
    };
    let table = store.compute_report(&[0], &query).unwrap();
    let sum = |prefix: &str| -> u64 {
        let rows = table
            .rows
            .iter()
            .filter(|(key, _)| key[0].starts_with(prefix));
        rows.map(|(_, counts)| counts.total_events()).sum()
    };
    assert!(table.rows.len() <= REPORT_TAGS_PER_TENANT_MAX + 2);
    assert_eq!((sum("receipt"), sum("statement")), (count, 1));
    assert_eq!(sum("order=") + sum(OTHER_TAGS_KEY), count);
    assert_eq!(table.total.total_events(), count + 1);
}
