//! Checks query results against a naive computation, across splits, replays and crashes.

use std::fs;

use events::{DomainPartition, ReportTable};
use tempfile::{TempDir, tempdir};

use super::*;
use crate::{Error, REPORT_ROWS_MAX, RetentionLimits};

/// Copies the files of a running store to a new directory, in the state that `kill -9` would leave
/// them.
fn copy_files_as_after_crash(directory: &Path) -> TempDir {
    loop {
        let (image, listed) = (tempdir().unwrap(), files_with_suffix(directory, ""));
        let copied = listed
            .iter()
            .all(|path| fs::copy(path, image.path().join(path.file_name().unwrap())).is_ok());
        if copied && listed == files_with_suffix(directory, "") {
            return image;
        }
    }
}

fn assert_random_queries_match_model(
    rng: &mut StdRng,
    store: &HistoryStore,
    logs: &[TestEventLog],
) {
    let mut all: Vec<Event> = logs.iter().flat_map(|log| log.events.clone()).collect();
    all.sort_by_key(|event| (event.time_ms, event.id));
    for _ in 0..25 {
        let like = &all[rng.random_range(0..all.len())];
        let mut some = |text: &str| rng.random_bool(0.25).then(|| text.to_owned());
        let filter = EventFilter {
            message_id: some(&events::trim_angle_brackets(&like.message_id).to_ascii_uppercase()),
            recipient: some(&format!(" <{}>", like.recipient.to_ascii_lowercase()))
                .or(some("@a.EXAMPLE")),
            sender: some(&format!("<{}>", like.sender)).or(some("@blog.example")),
            tenant: some(&like.tenant),
            classes: some("bulk").into_iter().collect(),
            tag: some("receipt"),
            message: rng.random_bool(0.2).then_some(like.message),
            kinds: [like.kind, EventKind::Held][..rng.random_range(0..3)].to_vec(),
            since_ms: [0, like.time_ms][rng.random_range(0..2)],
            until_ms: [0, like.time_ms + 9 * HOUR_MS][rng.random_range(0..2)],
        };
        let (shard, limit) = (like.id.shard, rng.random_range(1..300));
        let mut matching: Vec<Event> = all
            .iter()
            .filter(|event| filter.matches(event))
            .cloned()
            .collect();
        assert!(
            store.find_events(&[0, 1], &filter, limit).unwrap()
                == matching[matching.len().saturating_sub(limit)..],
            "{filter:?}"
        );
        matching.retain(|event| event.id.shard == shard);
        assert!(
            read_all_events(store, shard, &filter, limit) == matching,
            "{filter:?}"
        );

        let page = store
            .read(
                store.cursor_at_time(shard, like.time_ms).unwrap(),
                &EventFilter::default(),
                1,
            )
            .unwrap();
        assert_eq!(
            page.events[0].id,
            EventId {
                number: 0,
                ..like.id
            }
        );

        let query = ReportQuery {
            group_by: ReportDimension::ALL
                .into_iter()
                .filter(|_| rng.random_bool(0.4))
                .collect(),
            tenant: filter.tenant,
            domain: rng.random_bool(0.2).then(|| "a.example".into()),
            class: filter.classes.first().cloned(),
            tag: filter.tag,
            since_ms: filter.since_ms,
            until_ms: filter.until_ms,
            top: rng.random_range(0..3) * 2,
        };
        assert_report_matches_events(store, &[0, 1], &all, &query);
        let mut merged = ReportTable::default();
        for part in DomainPartition::default().split().unwrap() {
            for shard in [0, 1] {
                let table = store
                    .compute_report_partition(
                        &[shard],
                        &ReportQuery {
                            top: 0,
                            ..query.clone()
                        },
                        part,
                    )
                    .unwrap();
                merged.merge(ReportTable::from_bytes(&table.to_bytes()).unwrap());
            }
        }
        merged.sort_and_keep_top_rows(query.top);
        let whole = store.compute_report(&[0, 1], &query).unwrap();
        assert!(
            merged.rows == whole.rows && merged.total == whole.total,
            "{query:?}"
        );
    }
}

#[test]
fn crashes_and_replays_lose_nothing_and_count_nothing_twice() {
    for seed in 0..4 {
        println!("seed {seed}");
        let rng = &mut StdRng::seed_from_u64(seed);
        let logs = [0, 1].map(|shard| TestEventLog::new(seed, shard, 4_000));
        let (mut directory, mut synced) = (tempdir().unwrap(), 0);
        while synced < 4_000 {
            let store = HistoryStore::open(directory.path()).unwrap();
            if rng.random() {
                // A small size limit forces small segment files, many merges and frequent journal
                // rewrites.
                store.set_retention(RetentionLimits {
                    days: 30,
                    max_bytes: 6 << 20,
                });
            }
            let first = synced + 1 - rng.random_range(0..=synced.min(200));
            synced = (synced + rng.random_range(1..900)).min(4_000);
            logs.iter()
                .for_each(|log| log.append_to_store(&store, first, synced));
            assert!(store.sync(STORE_SYNC_TIMEOUT));
            let durable = fs::read(directory.path().join("journal1")).unwrap();
            logs.iter().for_each(|log| {
                log.append_to_store(&store, synced + 1, log.last.min(synced + 150))
            });
            store.cursor_at_time(0, 0).unwrap();

            let image = copy_files_as_after_crash(directory.path());
            let mut journal = fs::read(image.path().join("journal1")).unwrap();
            if journal.starts_with(&durable) {
                // Simulate a power failure by corrupting the part of the journal that was not
                // synced.
                corrupt_bytes(rng, &mut journal, durable.len());
                fs::write(image.path().join("journal1"), journal).unwrap();
            }
            drop(store);
            directory = image;
        }
        let store = HistoryStore::open(directory.path()).unwrap();
        logs.iter()
            .for_each(|log| assert_eq!(log.assert_matches_store(&store), []));
        assert_random_queries_match_model(rng, &store, &logs);
    }
}

#[test]
fn top_domains_are_exact_beyond_the_row_limit() {
    let directory = tempdir().unwrap();
    let store = HistoryStore::open(directory.path()).unwrap();
    let domains = REPORT_ROWS_MAX as u64 + 1;
    for index in 1..=domains + 3 {
        let recipient = format!("a@{}", index % domains).into();
        store.append(
            0,
            index..=index,
            vec![Event {
                id: EventId {
                    index,
                    ..EventId::default()
                },
                recipient,
                ..Event::default()
            }],
        );
    }
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    let query = |top| ReportQuery {
        group_by: vec![ReportDimension::Domain],
        top,
        ..ReportQuery::default()
    };
    assert!(matches!(
        store.compute_report(&[0], &query(0)),
        Err(Error::TooManyRows)
    ));
    let table = store.compute_report(&[0], &query(3)).unwrap();
    let rows: Vec<_> = table
        .rows
        .iter()
        .map(|(key, counts)| (&*key[0], counts.total_events()))
        .collect();
    assert_eq!(rows, [("1", 2), ("2", 2), ("3", 2)]);
    assert_eq!(table.total.total_events(), domains + 3);
}

#[test]
fn listener_is_notified_of_new_events() {
    let (directory, log) = (tempdir().unwrap(), TestEventLog::new(0, 5, 20));
    let store = HistoryStore::open(directory.path()).unwrap();
    log.append_to_store(&store, 1, 13);
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    let end = store.cursor_at_time(5, u64::MAX).unwrap();
    let (sender, notifications) = std::sync::mpsc::channel();
    store.add_event_listener(move |shard| _ = sender.send(shard));
    log.append_to_store(&store, 14, 20);
    assert_eq!(notifications.recv_timeout(STORE_SYNC_TIMEOUT), Ok(5));
    assert_eq!(
        store.read(end, &EventFilter::default(), 99).unwrap().events,
        log.events_in_log_range(14, 20)
    );
}
