//! Tests that lost events are always reported as a gap, and that another replica can fill the gap.

use std::fs;
use std::sync::mpsc;

use tempfile::{TempDir, tempdir};

use super::*;
use crate::RetentionLimits;
use crate::inbox::EVENT_BUFFER_BYTES_MAX;

/// Creates a store in a temporary directory with the events of log entries `first..=last`.
fn store_with_events(log: &TestEventLog, first: u64, last: u64) -> (TempDir, HistoryStore) {
    let directory = tempdir().unwrap();
    let store = HistoryStore::open(directory.path()).unwrap();
    log.append_to_store(&store, first, last);
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    (directory, store)
}

fn reopen_store(store: HistoryStore, directory: &TempDir) -> HistoryStore {
    drop(store);
    HistoryStore::open(directory.path()).unwrap()
}

fn fill_gaps_from_peer(peer: &HistoryStore, store: &HistoryStore) {
    for gap in store.missing_log_ranges(0) {
        let mut next = Some(*gap.start());
        while let Some(first) = next {
            let export = peer.export_events(0, first..=*gap.end() + 10).unwrap();
            assert!(store.import_events(1, &export.bytes).is_err());
            store.import_events(0, &export.bytes).unwrap();
            assert_eq!(store.import_events(0, &export.bytes).unwrap(), 0);
            next = export.next_index;
        }
    }
    assert_eq!(store.missing_log_ranges(0), []);
}

#[test]
fn events_lost_to_corruption_are_restored_from_a_peer() {
    let log = TestEventLog::new(1, 0, 4_000);
    let (_directory, peer) = store_with_events(&log, 1, log.last);
    let mut gaps = 0;
    for seed in 0..12 {
        println!("seed {seed}");
        let rng = &mut StdRng::seed_from_u64(seed);
        let (directory, store) = store_with_events(&log, 1, log.last - 1);
        drop(store);
        for path in files_with_suffix(directory.path(), "") {
            let mut bytes = fs::read(&path).unwrap();
            let from = [0, bytes.len().saturating_sub(99)][rng.random_range(0..2)];
            corrupt_bytes(rng, &mut bytes, from);
            match rng.random_range(0..6) {
                0 => fs::remove_file(path).unwrap(),
                1..4 => fs::write(path, bytes).unwrap(),
                _ => {}
            }
        }
        let store = HistoryStore::open(directory.path()).unwrap();
        log.append_to_store(&store, log.last, log.last);
        assert!(store.sync(STORE_SYNC_TIMEOUT));
        gaps += log.assert_matches_store(&store).len();
        fill_gaps_from_peer(&peer, &store);
        assert_eq!(
            log.assert_matches_store(&reopen_store(store, &directory)),
            []
        );
    }
    assert!(gaps > 0);
}

#[test]
fn flipped_bit_loses_at_most_one_block() {
    let log = TestEventLog::new(2, 0, 2_000);
    let (directory, store) = store_with_events(&log, 1, log.last);
    for in_block in [false, true] {
        let path = files_with_suffix(directory.path(), "segment1").remove(0);
        let mut bytes = fs::read(&path).unwrap();
        let at = if in_block { 99 } else { bytes.len() - 20 };
        bytes[at] ^= 1;
        fs::write(path, bytes).unwrap();
        assert_eq!(
            log.assert_matches_store(&store).len(),
            usize::from(in_block)
        );
    }
    assert!((1..1_100).contains(&store.statistics().lost_to_damage));
}

#[test]
fn a_crash_within_a_merge_counts_nothing_twice() {
    let log = TestEventLog::new(3, 0, 12_000);
    let (early, store) = store_with_events(&log, 1, 3_500);
    drop(store);
    let (directory, store) = store_with_events(&log, 1, log.last);
    drop(store);
    let merged = files_with_suffix(directory.path(), "segment1").len();
    for path in files_with_suffix(early.path(), "segment1") {
        fs::copy(&path, directory.path().join(path.file_name().unwrap())).unwrap();
    }
    assert!(files_with_suffix(directory.path(), "segment1").len() > merged);
    assert_eq!(
        log.assert_matches_store(&HistoryStore::open(directory.path()).unwrap()),
        []
    );
    assert_eq!(
        files_with_suffix(directory.path(), "segment1").len(),
        merged
    );
}

#[test]
fn failed_writes_become_a_gap_and_the_store_recovers() {
    let log = TestEventLog::new(4, 0, 5_000);
    let (directory, store) = store_with_events(&log, 1, 2_000);
    // The store writes every new file under the name `temporary` first, so a directory with that
    // name makes those writes fail.
    let obstacle = directory.path().join("temporary");
    fs::create_dir(&obstacle).unwrap();
    let store = reopen_store(store, &directory);
    log.append_to_store(&store, 2_001, 4_000);
    assert!(!store.sync(STORE_SYNC_TIMEOUT));
    fs::remove_dir(obstacle).unwrap();
    log.append_to_store(&store, 4_001, log.last);
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    let statistics = store.statistics();
    assert_eq!(
        statistics.events + statistics.lost_to_write_errors,
        log.events.len() as u64
    );
    let store = reopen_store(store, &directory);
    let gaps = log.assert_matches_store(&store);
    assert_eq!(gaps.len(), 1);
    assert_eq!(
        store
            .compute_report(&[0], &ReportQuery::default())
            .unwrap()
            .gaps,
        gaps
    );
    let nobody = EventFilter {
        recipient: Some("nobody@a.example".into()),
        ..EventFilter::default()
    };
    assert_eq!(store.find_events(&[0], &nobody, 9).unwrap(), gaps);
}

#[test]
fn a_stalled_writer_blocks_no_append() {
    let mut log = TestEventLog::new(5, 0, 400);
    let large: Arc<str> = "x".repeat(EVENT_BUFFER_BYTES_MAX / 500).into();
    log.events
        .iter_mut()
        .for_each(|event| event.node = large.clone());
    let directory = tempdir().unwrap();
    let store = HistoryStore::open(directory.path()).unwrap();
    let ((stall, stalled), (resume, resumed)) = (mpsc::channel(), mpsc::channel::<()>());
    store.add_event_listener(move |_| _ = (stall.send(()), resumed.recv()));
    log.append_to_store(&store, 1, 7);
    stalled.recv_timeout(STORE_SYNC_TIMEOUT).unwrap();
    log.append_to_store(&store, 8, log.last);
    assert!(!store.sync(Duration::from_millis(1)));
    drop(resume);
    assert!(store.sync(STORE_SYNC_TIMEOUT));
    let statistics = store.statistics();
    assert_eq!(
        statistics.events + statistics.lost_to_overflow,
        log.events.len() as u64
    );
    assert_eq!(
        log.assert_matches_store(&reopen_store(store, &directory))
            .len(),
        1
    );
}

#[test]
fn retention_uses_given_time_and_tolerates_future_events() {
    let mut log = TestEventLog::new(6, 0, 9_000);
    log.events[0].time_ms += 30 * DAY_MS;
    let (_directory, store) = store_with_events(&log, 1, log.last);
    let kept = |time_ms, days| {
        store.set_retention_time(time_ms);
        let size_bytes = u64::MAX;
        store.set_retention(RetentionLimits {
            days,
            max_bytes: size_bytes,
        });
        // Sync twice: expired events may be deleted only after the first sync returns, and the
        // second sync waits for that deletion.
        assert!(store.sync(STORE_SYNC_TIMEOUT) && store.sync(STORE_SYNC_TIMEOUT));
        store.statistics().events
    };
    let all = log.events.len() as u64;
    assert_eq!(kept(unix_ms() - 10 * DAY_MS, 1), all);
    assert!(kept(unix_ms() + 10 * DAY_MS, 2) < all);
}

#[test]
fn retention_removes_oldest_events_and_readers_see_a_gap() {
    let log = TestEventLog::new(6, 0, 9_000);
    for retention in [
        RetentionLimits {
            days: 2,
            max_bytes: u64::MAX,
        },
        RetentionLimits {
            days: 30,
            max_bytes: 1 << 20,
        },
    ] {
        let (directory, store) = store_with_events(&log, 1, log.last);
        store.set_retention(retention);
        assert!(store.sync(STORE_SYNC_TIMEOUT));
        let since_ms = unix_ms() - u64::from(retention.days) * DAY_MS;
        let table = store
            .compute_report(
                &[0],
                &ReportQuery {
                    since_ms,
                    ..ReportQuery::default()
                },
            )
            .unwrap();
        let covered = log
            .events
            .iter()
            .filter(|event| event.time_ms >= table.since_ms)
            .count();
        assert!(covered > 0 && table.total.total_events() == covered as u64);

        let store = reopen_store(store, &directory);
        let size_bytes: u64 = files_with_suffix(directory.path(), "")
            .iter()
            .map(|path| path.metadata().unwrap().len())
            .sum();
        assert!(size_bytes <= retention.max_bytes);
        assert_eq!(store.missing_log_ranges(0), []);
        let expired = log.assert_matches_store(&store);
        assert_eq!(expired.len(), 1);
        assert_eq!(expired[0].time_ms < since_ms, retention.days == 2);

        let (_directory, new_replica) = store_with_events(&log, 8_900, log.last);
        fill_gaps_from_peer(&store, &new_replica);
        assert_eq!(log.assert_matches_store(&new_replica), expired);
    }
}

#[test]
fn removing_a_shard_or_turning_history_off_leaves_nothing() {
    let log = TestEventLog::new(7, 0, 2_000);
    let ways: [fn(&HistoryStore); 2] = [
        |store| store.remove_shard(0),
        |store| {
            store.set_retention(RetentionLimits {
                days: 0,
                max_bytes: u64::MAX,
            })
        },
    ];
    for remove in ways {
        let (directory, store) = store_with_events(&log, 1, 1_900);
        log.append_to_store(&store, 1_901, log.last);
        remove(&store);
        let store = reopen_store(store, &directory);
        assert!(store.shard_numbers().is_empty());
        assert_eq!(store.statistics().disk_bytes, 0);
    }
}

#[test]
fn entries_skipped_by_snapshot_become_a_gap_immediately() {
    let log = TestEventLog::new(8, 0, 100);
    let (directory, store) = store_with_events(&log, 1, 40);
    store.skip_to_log_index(0, 100);
    store.skip_to_log_index(0, 20);
    let store = reopen_store(store, &directory);
    assert_eq!(store.missing_log_ranges(0), [41..=100]);
    assert_eq!(log.assert_matches_store(&store).len(), 1);
}
