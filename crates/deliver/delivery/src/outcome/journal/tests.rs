//! Tests replaying journals that are intact, truncated, corrupt or zero-filled.

use super::*;
use proptest::prelude::*;

fn sample_settle_request(number: u32, text: &str) -> v1::SettleRequest {
    let item = ItemId {
        message: Ulid::from_bytes([7; 16]),
        number,
    };
    let result = v1::RecipientResult {
        text: text.into(),
        ..Default::default()
    };
    v1::SettleRequest {
        item: Some(item.to_wire()),
        token: 9,
        results: vec![result],
        ..Default::default()
    }
}

fn sample_item_id(number: u32) -> ItemId {
    ItemId {
        message: Ulid::from_bytes([7; 16]),
        number,
    }
}

#[test]
fn replay_returns_only_unsettled_items() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut journal, replay) = Journal::open(dir.path()).expect("opens");
    assert_eq!(replay, RecoveredResults::default());
    for number in 0..3 {
        journal
            .record_final_dot(&sample_settle_request(number, "lost"))
            .expect("written");
    }
    journal
        .record_results(&sample_settle_request(1, "250"))
        .expect("written");
    journal
        .record_results(&sample_settle_request(2, "250"))
        .expect("written");
    journal.remove_item(sample_item_id(2)).expect("noted");
    journal.flush().expect("written");
    let kept = [0, 1, 2].map(|number| journal.stored_results(sample_item_id(number)));
    let lost = Some(sample_settle_request(0, "lost"));
    assert_eq!(kept, [lost, Some(sample_settle_request(1, "250")), None]);
    assert!(matches!(Journal::open(dir.path()), Err(Error::Locked(_))));
    drop(journal);
    let (_, replay) = Journal::open(dir.path()).expect("opens");
    assert_eq!(
        replay,
        RecoveredResults {
            results: vec![sample_settle_request(1, "250")],
            past_dot: vec![sample_settle_request(0, "lost")]
        }
    );
}

#[test]
fn another_file_is_not_overwritten() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(
        dir.path().join("journal"),
        b"someone's notes, and long enough",
    )
    .expect("written");
    assert!(matches!(
        Journal::open(dir.path()),
        Err(Error::UnknownFormat(_))
    ));
}

#[test]
fn zero_filled_file_is_treated_as_empty() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("journal");
    std::fs::write(&path, [0u8; 5000]).expect("written");
    let (mut journal, replay) = Journal::open(dir.path()).expect("opens");
    assert_eq!(replay, RecoveredResults::default());
    journal
        .record_final_dot(&sample_settle_request(1, "lost"))
        .expect("written");
    drop(journal);
    let (journal, replay) = Journal::open(dir.path()).expect("opens");
    assert_eq!(replay.past_dot, [sample_settle_request(1, "lost")]);
    drop(journal);
    // A file that is not entirely zeros is rejected.
    let mut others = [0u8; 5000];
    others[4999] = 1;
    std::fs::write(&path, others).expect("written");
    assert!(matches!(
        Journal::open(dir.path()),
        Err(Error::UnknownFormat(_))
    ));
}

#[test]
fn leftover_compaction_file_is_overwritten() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut journal, _) = Journal::open(dir.path()).expect("opens");
    journal
        .record_final_dot(&sample_settle_request(1, "lost"))
        .expect("written");
    drop(journal);
    std::fs::write(dir.path().join("journal.new"), [7u8; 5000]).expect("written");
    for number in 2..4 {
        let (mut journal, _) = Journal::open(dir.path()).expect("opens");
        journal
            .record_final_dot(&sample_settle_request(number, "lost"))
            .expect("written");
    }
    let (_, replay) = Journal::open(dir.path()).expect("opens");
    assert_eq!(replay.past_dot.len(), 3);
}

#[test]
fn compaction_bounds_file_size() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut journal, _) = Journal::open(dir.path()).expect("opens");
    journal
        .record_final_dot(&sample_settle_request(u32::MAX, "stays"))
        .expect("written");
    for number in 0..40_000 {
        journal
            .record_results(&sample_settle_request(number, &"x".repeat(300)))
            .expect("written");
        journal.remove_item(sample_item_id(number)).expect("noted");
    }
    assert!(journal.length < 2 * COMPACT_BYTES_MIN, "{}", journal.length);
    drop(journal);
    let (_, replay) = Journal::open(dir.path()).expect("opens");
    assert_eq!(replay.past_dot, [sample_settle_request(u32::MAX, "stays")]);
}

/// One journal operation.
#[derive(Clone, Debug)]
enum JournalOp {
    RecordFinalDot(u32),
    RecordResults(u32),
    Settled(u32),
}

fn any_journal_ops() -> impl Strategy<Value = Vec<JournalOp>> {
    let step = (0..3u8, 0..5u32).prop_map(|(kind, number)| match kind {
        0 => JournalOp::RecordFinalDot(number),
        1 => JournalOp::RecordResults(number),
        _ => JournalOp::Settled(number),
    });
    prop::collection::vec(step, 0..30)
}

proptest! {
    /// A crash mid-write can truncate the file anywhere. Replay must yield the state after some
    /// number of complete steps.
    #[test]
    fn truncated_journal_replays_a_valid_prefix(steps in any_journal_ops(), cut in 0.0..=1.0f64) {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut journal, _) = Journal::open(dir.path()).expect("opens");
        let mut states = vec![journal.live.clone()];
        for step in &steps {
            match step {
                JournalOp::RecordFinalDot(n) => journal.record_final_dot(&sample_settle_request(*n, "lost")),
                JournalOp::RecordResults(n) => journal.record_results(&sample_settle_request(*n, "250")),
                JournalOp::Settled(n) => journal.remove_item(sample_item_id(*n)),
            }.and_then(|()| journal.flush()).expect("written");
            states.push(journal.live.clone());
        }
        drop(journal);
        let path = dir.path().join("journal");
        let whole = std::fs::read(&path).expect("read");
        let keep = (whole.len() as f64 * cut) as usize;
        std::fs::write(&path, &whole[..keep]).expect("cut");
        let (journal, _) = Journal::open(dir.path()).expect("a cut file opens");
        prop_assert!(states.contains(&journal.live));
        if keep == whole.len() {
            prop_assert_eq!(&journal.live, states.last().expect("at least the first"));
        }
    }

    /// The CRC detects a flipped bit, and replay stops there.
    #[test]
    fn replay_stops_at_corrupt_record(count in 1u32..10, at in 0.0..1.0f64, bit in 0..8u8) {
        let mut bytes = Vec::new();
        for number in 0..count {
            let mut payload = vec![RECORD_TYPE_RESULTS];
            sample_settle_request(number, "250").encode_raw(&mut payload);
            encode_record(&payload, &mut bytes);
        }
        let at = (bytes.len() as f64 * at) as usize;
        bytes[at] ^= 1 << bit;
        let live = read(&bytes);
        prop_assert!(live.len() < count as usize);
        prop_assert!(
            (0..live.len() as u32).all(|number| live.contains_key(&sample_item_id(number)))
        );
    }
}
