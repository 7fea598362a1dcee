//! Tests of flush durability, crashes and torn journals.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use queue::*;
use wal::RecordLocation;

use super::model::{apply_entry_to_group, sample_envelope};
use super::{TestStore, dump_rows};
use crate::state::{MetadataStore, StoreConfig, StoreError, journal};

pub(super) fn append_entry(m: u8) -> LogEntry {
    let expires = Timestamp(1_000_000);
    let append = AppendCommand {
        facts: sample_envelope(m, 0, 0),
        expires,
        delay_notice_at: None,
        express_grants: vec![],
        due: None,
    };
    LogEntry {
        time: Timestamp(1),
        command: Command::Append(Box::new(append)),
    }
}

pub(super) fn drop_item_entry(m: u8) -> LogEntry {
    let items = vec![ItemId {
        message: sample_envelope(m, 0, 0).message,
        number: 0,
    }];
    let admin = AdminItemsCommand {
        action: AdminAction::Drop,
        items,
        actor: "eve".into(),
        reason: "test".into(),
        wall_time: None,
    };
    LogEntry {
        time: Timestamp(2),
        command: Command::Admin(admin),
    }
}

#[test]
fn a_crash_returns_to_the_last_flush() {
    let mut test_store = TestStore::new(1);
    apply_entry_to_group(&mut test_store.groups[0], 1, &append_entry(1));
    test_store.groups[0].set_conf_state(Bytes::from_static(b"voters"));
    test_store.groups[0].set_control_state(Bytes::from(vec![7; 9000]));
    test_store.flush();
    let durable = dump_rows(&mut test_store.groups[0]);
    assert_eq!(test_store.store().durable_applied_index(1), 1);

    apply_entry_to_group(&mut test_store.groups[0], 2, &append_entry(2));
    assert_ne!(dump_rows(&mut test_store.groups[0]), durable);
    test_store.crash_and_reopen();
    assert_eq!(test_store.groups[0].applied(), (1, 1));
    assert_eq!(test_store.store().durable_applied_index(1), 1);
    assert_eq!(dump_rows(&mut test_store.groups[0]), durable);
    assert_eq!(&test_store.groups[0].conf_state()[..], b"voters");
    assert_eq!(test_store.groups[0].control_state(), vec![7; 9000]);
}

#[test]
fn a_shorter_blob_replaces_a_longer_one() {
    let mut test_store = TestStore::new(1);
    for blob in [vec![1; 9000], vec![2; 10], vec![]] {
        test_store.groups[0].set_control_state(blob.clone().into());
        test_store.flush();
        test_store.crash_and_reopen();
        assert_eq!(test_store.groups[0].control_state(), blob);
    }
}

#[test]
fn mail_settled_before_flush_writes_only_finished_rows() {
    let mut test_store = TestStore::new(1);
    apply_entry_to_group(&mut test_store.groups[0], 1, &append_entry(0));
    // Keep one message queued, so the tables are not empty and deletions might need tombstones.
    test_store.flush();
    for m in 1..50_u8 {
        apply_entry_to_group(
            &mut test_store.groups[0],
            u64::from(m) * 2,
            &append_entry(m),
        );
        apply_entry_to_group(
            &mut test_store.groups[0],
            u64::from(m) * 2 + 1,
            &drop_item_entry(m),
        );
    }
    let rows = test_store.flush();
    // Expect one deduplication row (table `finished`) per message, plus a few rows for destination
    // counts, per-group values and changed segments.
    assert!((49..49 + 25).contains(&rows), "{rows} rows");
}

#[test]
fn segments_are_released_when_the_flush_is_durable_and_not_before() {
    let mut test_store = TestStore::new(2);
    apply_entry_to_group(&mut test_store.groups[0], 1, &append_entry(1));
    apply_entry_to_group(&mut test_store.groups[1], 1, &append_entry(1));
    assert!(test_store.store().live_data_by_segment().is_empty());
    test_store.flush();
    let live = test_store.store().live_data_by_segment();
    assert_eq!((live[&0].bytes, live[&0].count), (200, 2));

    apply_entry_to_group(&mut test_store.groups[0], 2, &drop_item_entry(1));
    apply_entry_to_group(&mut test_store.groups[1], 2, &drop_item_entry(1));
    assert_eq!(test_store.store().live_data_by_segment(), live);
    test_store.crash_and_reopen();
    assert_eq!(test_store.store().live_data_by_segment(), live);
    apply_entry_to_group(&mut test_store.groups[0], 2, &drop_item_entry(1));
    apply_entry_to_group(&mut test_store.groups[1], 2, &drop_item_entry(1));
    test_store.flush();
    assert!(test_store.store().live_data_by_segment().is_empty());
    assert_eq!(test_store.groups[0].locate_body(1), None);
}

#[test]
fn relocate_requires_current_location() {
    let mut test_store = TestStore::new(1);
    apply_entry_to_group(&mut test_store.groups[0], 1, &append_entry(1));
    test_store.flush();
    let from = test_store.groups[0].locate_body(1).unwrap();
    let to = RecordLocation { segment: 9, ..from };
    assert!(
        !test_store.groups[0].relocate_body(1, to, from),
        "it was never there"
    );
    assert!(test_store.groups[0].relocate_body(1, from, to));
    test_store.flush();
    test_store.crash_and_reopen();
    assert_eq!(test_store.groups[0].locate_body(1), Some(to));
    assert_eq!(
        test_store
            .store()
            .live_data_by_segment()
            .keys()
            .collect::<Vec<_>>(),
        [&9]
    );
}

#[test]
fn one_flush_at_a_time() {
    let mut test_store = TestStore::new(1);
    apply_entry_to_group(&mut test_store.groups[0], 1, &append_entry(1));
    let first = test_store.prepare_flush().unwrap();
    apply_entry_to_group(&mut test_store.groups[0], 2, &append_entry(2));
    assert!(test_store.prepare_flush().is_none());
    test_store.run_flush(first);
    assert_eq!(test_store.store().durable_applied_index(1), 1);
    test_store.flush();
    assert_eq!(test_store.store().durable_applied_index(1), 2);
    assert!(
        test_store.prepare_flush().is_none(),
        "nothing changed since"
    );
}

#[test]
fn a_second_process_is_refused() {
    let test_store = TestStore::new(1);
    let second = MetadataStore::open(test_store.dir.path(), StoreConfig::default());
    assert!(matches!(second, Err(StoreError::InUse(_))));
}

/// Returns a closed store with two flushes, its rows after the first flush, and the path and
/// content of its active journal.
fn closed_store_with_two_flushes() -> (TestStore, Vec<String>, PathBuf, Vec<u8>) {
    let mut test_store = TestStore::new(1);
    apply_entry_to_group(&mut test_store.groups[0], 1, &append_entry(1));
    test_store.flush();
    let first = dump_rows(&mut test_store.groups[0]);
    apply_entry_to_group(&mut test_store.groups[0], 2, &append_entry(2));
    test_store.flush();
    test_store.groups.clear();
    test_store.store = None;
    let meta = test_store.dir.path().join("meta");
    let journals = fs::read_dir(meta)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let journal = journals
        .filter(|path| path.extension().is_some_and(|e| e == "jnl"))
        .max()
        .unwrap();
    let bytes = fs::read(&journal).unwrap();
    (test_store, first, journal, bytes)
}

/// Returns the offset of the `nth` occurrence of `needle` in the journal.
fn find_nth(bytes: &[u8], needle: &[u8], nth: usize) -> usize {
    bytes
        .windows(needle.len())
        .enumerate()
        .filter(|(_, w)| *w == needle)
        .map(|(at, _)| at)
        .nth(nth)
        .unwrap()
}

#[test]
fn a_torn_last_batch_is_cut_off() {
    let (mut test_store, first, journal, mut bytes) = closed_store_with_two_flushes();
    // Corrupt the second message's digest. It lies inside a value, so the batch still parses.
    let at = find_nth(&bytes, &[2; 16], 0);
    bytes[at..at + 16].fill(0);
    fs::write(&journal, &bytes).unwrap();
    test_store.open(1);
    assert_eq!(test_store.groups[0].applied(), (1, 1));
    assert_eq!(dump_rows(&mut test_store.groups[0]), first);
    apply_entry_to_group(&mut test_store.groups[0], 2, &append_entry(2));
    test_store.flush();
    test_store.crash_and_reopen();
    assert_eq!(test_store.groups[0].applied(), (2, 1));
}

#[test]
fn corruption_before_last_batch_is_reported_as_data_loss() {
    let (test_store, _, journal, mut bytes) = closed_store_with_two_flushes();
    let at = find_nth(&bytes, &[1; 16], 0);
    bytes[at..at + 16].fill(0);
    fs::write(&journal, &bytes).unwrap();
    let error = MetadataStore::open(test_store.dir.path(), StoreConfig::default())
        .err()
        .unwrap();
    assert!(matches!(error, StoreError::Lost { .. }), "{error}");
    assert!(error.to_string().contains("and a new node ID"), "{error}");
    assert_eq!(
        fs::read(&journal).unwrap(),
        bytes,
        "nothing was thrown away"
    );
}

/// Returns a closed store with three flushes, the path and content of its active journal, and the
/// offset at which each flush ends.
fn closed_store_with_three_flushes() -> (TestStore, PathBuf, Vec<u8>, [usize; 3]) {
    let mut test_store = TestStore::new(1);
    let journal = || {
        let entries = fs::read_dir(test_store.dir.path().join("meta")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        let mut journals = paths.filter(|path| path.extension().is_some_and(|e| e == "jnl"));
        journals.next().unwrap()
    };
    let journal = journal();
    let ends = [1, 2, 3].map(|n| {
        apply_entry_to_group(&mut test_store.groups[0], n, &append_entry(n as u8));
        test_store.flush();
        let bytes = fs::read(&journal).unwrap();
        1 + bytes.iter().rposition(|octet| *octet != 0).unwrap()
    });
    test_store.groups.clear();
    test_store.store = None;
    let bytes = fs::read(&journal).unwrap();
    (test_store, journal, bytes, ends)
}

/// Byte range of the sequence number within a batch.
const SEQUENCE_NUMBER_RANGE: std::ops::Range<usize> = 5..13;
const FIRST_ITEM_BYTE_RANGE: std::ops::Range<usize> = 13..13 + 21 + 5;

#[test]
fn flipped_byte_in_earlier_flush_is_detected() {
    let (_bench, _, bytes, [first, second, third]) = closed_store_with_three_flushes();
    let written = &bytes[..third];
    assert_eq!(journal::check_journal(written, true, &mut 0), Ok(()));
    let starts = journal::batch_offsets(written);
    assert!(starts.ends_with(&[first, second]), "{starts:?}");
    for at in 0..second {
        let own = at - starts.iter().rfind(|start| **start <= at).unwrap();
        for bit in [0x01, 0x80] {
            let mut damaged = written.to_vec();
            damaged[at] ^= bit;
            let found = journal::check_journal(&damaged, true, &mut 0);
            let sealed = journal::check_journal(&damaged, false, &mut 0);
            // No checksum covers the sequence number; only out-of-order values are detected.
            if SEQUENCE_NUMBER_RANGE.contains(&own) {
                continue;
            }
            assert!(sealed.is_err(), "octet {at} of a journal that was sealed");
            // A miss is allowed if the flipped byte is in the first item of the second flush. The
            // batch then no longer looks like a flush and, with only one flush after it, could be
            // an unsynced write.
            let may_be_torn = at >= first && FIRST_ITEM_BYTE_RANGE.contains(&own);
            assert!(found.is_err() || may_be_torn, "octet {at} of {second}");
        }
    }
    // In the last batch, corruption cannot be told from a torn write.
    for at in second..third {
        let mut damaged = written.to_vec();
        damaged[at] ^= 0x01;
        let whole = SEQUENCE_NUMBER_RANGE.contains(&(at - second));
        let sealed = journal::check_journal(&damaged, false, &mut 0);
        assert!(
            sealed.is_err() || whole,
            "octet {at} of a journal that was sealed"
        );
        let active = journal::check_journal(&damaged, true, &mut 0);
        assert!(active.is_ok() || whole, "octet {at}: {active:?}");
    }
}

/// A journal batch with a repeated sequence number must be detected, because fjall could skip it as
/// already written to its tables.
#[test]
fn repeated_sequence_number_is_detected() {
    let (_bench, _, mut bytes, [first, second, third]) = closed_store_with_three_flushes();
    bytes.truncate(third);
    let number = first + SEQUENCE_NUMBER_RANGE.start..first + SEQUENCE_NUMBER_RANGE.end;
    bytes.copy_within(number, second + SEQUENCE_NUMBER_RANGE.start);
    for active in [true, false] {
        let found = journal::check_journal(&bytes, active, &mut 0);
        assert!(
            found
                .as_ref()
                .is_err_and(|why| why.to_string().contains("sequence number")),
            "{found:?}"
        );
    }
}

#[test]
fn corrupt_journal_fails_open_and_is_not_modified() {
    let (test_store, journal, bytes, [first, ..]) = closed_store_with_three_flushes();
    // Corrupt each of these in turn: the batch's tag and count, the first item's kind, compression
    // and lengths, the checksum and the trailer.
    for at in [0, 1, 14, 15, 24, 30, first - 10, first - 1] {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x55;
        fs::write(&journal, &damaged).unwrap();
        let opened = MetadataStore::open(test_store.dir.path(), StoreConfig::default());
        let error = opened
            .err()
            .unwrap_or_else(|| panic!("octet {at} is not missed"));
        assert!(matches!(error, StoreError::Lost { .. }), "{at}: {error}");
        assert!(
            fs::read(&journal).unwrap() == damaged,
            "octet {at}: changed"
        );
    }
}

#[test]
fn sparse_journal_does_not_inflate_disk_usage() {
    let test_store = TestStore::new(1);
    let took = test_store.store().disk_bytes().unwrap();
    assert!(took < 4 << 20, "{took} octets");
}
