//! Records in the store: across flushes, crashes and snapshots, in digests, and in pages.

use std::ops::Range;

use bytes::Bytes;
use queue::{Command, LogEntry, MemoryRows, RecordBatch, RecordWrite, Rows, ShardState, Timestamp};

use super::model::apply_entry_to_group;
use super::{TestStore, dump_rows};
use crate::state::{RecordScan, codec, digest};

fn key(number: u32) -> Bytes {
    format!("s/{number:04}").into()
}

/// Returns a log entry at `time` that writes the numbered records, or deletes them if `value` is
/// `None`. Even-numbered records expire at 1000 plus their number.
fn record_writes_entry(time: u64, numbers: Range<u32>, value: Option<&'static str>) -> LogEntry {
    let write = |number: u32| RecordWrite {
        key: key(number),
        value: value.map(Bytes::from),
        expected: None,
        expires: number
            .is_multiple_of(2)
            .then_some(Timestamp(1_000 + u64::from(number))),
    };
    let batch = RecordBatch {
        writes: numbers.map(write).collect(),
        events: Vec::new(),
    };
    LogEntry {
        time: Timestamp(time),
        command: Command::Records(batch),
    }
}

fn prepare_record_scan(
    test_store: &TestStore,
    prefix: &str,
    after: &[u8],
    limit: usize,
) -> RecordScan {
    test_store
        .store()
        .scan_records(&test_store.groups[0], prefix.as_bytes(), after, limit)
}

#[test]
fn records_and_their_expiry_survive_crashes_and_snapshots() {
    let (mut test_store, mut memory) = (TestStore::new(1), MemoryRows::default());
    let log = [
        record_writes_entry(1, 0..30, Some("a")),
        record_writes_entry(2, 5..10, None),
        record_writes_entry(1_015, 20..40, Some("")),
    ];
    for (index, facts) in (1..).zip(&log) {
        queue::apply(&mut memory, index, facts);
        apply_entry_to_group(&mut test_store.groups[0], index, facts);
        test_store.flush();
        test_store.crash_and_reopen();
        assert_eq!(dump_rows(&mut test_store.groups[0]), dump_rows(&mut memory));
    }

    let receiver = TestStore::new(1);
    let export = test_store
        .store()
        .export_snapshot(1)
        .unwrap()
        .expect("it has rows");
    let mut import = receiver.store().snapshot_importer().begin(1).unwrap();
    export
        .for_each_row(|table, key, value| import.add_row(table, key, value))
        .unwrap();
    receiver
        .store()
        .finish_import(import.replace_group_rows(export.applied).unwrap());
    let mut copy = receiver.store().load_group_state(1).unwrap();
    assert_eq!(digest(&mut copy, &[], 100), digest(&mut memory, &[], 100));
    apply_entry_to_group(&mut copy, 4, &record_writes_entry(2_000, 0..0, None));
    let page = receiver
        .store()
        .scan_records(&copy, b"", b"", 0)
        .read()
        .unwrap();
    assert_eq!(
        (page.rows.len(), copy.shard_state().records),
        (17, 17),
        "the odd ones but 5, 7 and 9"
    );
}

#[test]
fn a_digest_covers_records_and_their_expiry() {
    let [a, b] = ["a", "b"].map(|value| {
        let mut rows = MemoryRows::default();
        queue::apply(&mut rows, 1, &record_writes_entry(1, 0..4, Some(value)));
        digest(&mut rows, &[], 100)
    });
    assert_eq!(a.rows, 6);
    assert_ne!(a.digest, b.digest);
}

/// A shard without records must keep the version 4 encoding of its state row. Older releases
/// include the row in digests and reject extra bytes.
#[test]
fn a_shard_without_records_has_the_row_of_version_4() {
    let state = ShardState {
        version: 4,
        ..ShardState::default()
    };
    let expected: [&[u8]; 3] = [&[1], &[0; 25], &[4]];
    assert_eq!(codec::encode(&state), expected.concat());
}

#[test]
fn pages_merge_all_layers_and_do_not_see_later_entries() {
    let mut test_store = TestStore::new(1);
    apply_entry_to_group(
        &mut test_store.groups[0],
        1,
        &record_writes_entry(1, 0..3_000, Some("stored")),
    );
    test_store.flush();
    apply_entry_to_group(
        &mut test_store.groups[0],
        2,
        &record_writes_entry(1, 200..1_700, None),
    );
    let flush = test_store.prepare_flush().unwrap();
    apply_entry_to_group(
        &mut test_store.groups[0],
        3,
        &record_writes_entry(1, 100..300, Some("new")),
    );
    apply_entry_to_group(
        &mut test_store.groups[0],
        4,
        &record_writes_entry(1, 1_900..3_100, Some("new")),
    );
    let all = test_store.groups[0].records().range(None, usize::MAX);
    for (prefix, limit) in [("", 0), ("s/", 333), ("s/1", 50), ("s/0007", 1), ("r", 0)] {
        let (mut found, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(after) = next {
            let page = prepare_record_scan(&test_store, prefix, &after, limit)
                .read()
                .unwrap();
            found.extend(page.rows);
            next = page.next;
        }
        let mut wanted = all.clone();
        wanted.retain(|(key, _)| key.starts_with(prefix.as_bytes()));
        assert_eq!(found, wanted, "{prefix:?} in pages of {limit}");
    }
    assert!(
        prepare_record_scan(&test_store, "s/", b"t", 0)
            .read()
            .unwrap()
            .rows
            .is_empty()
    );

    let early = prepare_record_scan(&test_store, "s/", b"", 50);
    test_store.run_flush(flush);
    apply_entry_to_group(
        &mut test_store.groups[0],
        5,
        &record_writes_entry(1, 0..50, None),
    );
    test_store.flush();
    assert_eq!(early.read().unwrap().rows[..], all[..50]);
}
