//! Tests record batches: conditions, events and expiry. The simulator checks random batches against
//! a model.

use bytes::Bytes;
use events::{Event, EventKind};
use queue::RecordWriteOutcome::{Applied, Conflict};
use queue::{
    Command, Effect, LogEntry, MemoryRows, RECORDS_EXPIRED_MAX, RecordBatch, RecordChanges,
    RecordWrite, RecordWriteOutcome, Rows, Timestamp,
};

#[derive(Default)]
struct RecordTestShard {
    rows: MemoryRows,
    index: u64,
    events: Vec<Event>,
}

impl RecordTestShard {
    /// Applies a record batch with these writes and one complaint event.
    fn write(
        &mut self,
        time: u64,
        writes: Vec<RecordWrite>,
    ) -> (RecordWriteOutcome, RecordChanges) {
        let events = vec![Event {
            kind: EventKind::Complained,
            ..Event::default()
        }];
        let facts = LogEntry {
            time: Timestamp(time),
            command: Command::Records(RecordBatch { writes, events }),
        };
        self.index += 1;
        match queue::apply_with_events(&mut self.rows, 3, self.index, &facts, &mut self.events)
            .pop()
        {
            Some(Effect::Records { outcome, changes }) => (outcome, changes),
            other => panic!("{other:?}"),
        }
    }
}

/// Returns a write of an empty record that expires at time 100 and requires the revision
/// `expected`.
fn expiring_record_write(key: &str, expected: u64) -> RecordWrite {
    RecordWrite {
        key: key.to_owned().into(),
        value: Some(Bytes::new()),
        expected: Some(expected),
        expires: Some(Timestamp(100)),
    }
}

#[test]
fn a_conflict_leaves_neither_records_nor_events() {
    let mut shard = RecordTestShard::default();
    assert_eq!(
        shard.write(1, vec![expiring_record_write("a", 0)]).0,
        Applied(1)
    );
    assert_eq!(
        shard
            .write(
                2,
                vec![expiring_record_write("b", 0), expiring_record_write("a", 0)]
            )
            .0,
        Conflict
    );
    let (outcome, changes) = shard.write(
        3,
        vec![
            expiring_record_write("b", 0),
            expiring_record_write("a", 1),
            expiring_record_write("b", 0),
        ],
    );
    assert_eq!(
        (outcome, changes.added),
        (Applied(3), vec![Bytes::from("b")])
    );
    assert_eq!(shard.rows.shard_state().records, 2);
    let ids: Vec<String> = shard
        .events
        .iter()
        .map(|event| event.id.to_string())
        .collect();
    assert_eq!(ids, ["3-1-0", "3-3-0"]);
}

#[test]
fn expired_records_are_absent_at_once_and_removed_in_bounded_steps() {
    let mut shard = RecordTestShard::default();
    for part in ["a", "b", "c"] {
        let writes = (0..700).map(|n| expiring_record_write(&format!("{part}{n}"), 0));
        shard.write(1, writes.collect());
    }
    assert!(shard.write(99, Vec::new()).1.removed.is_empty());
    let again = RecordWrite {
        expires: None,
        ..expiring_record_write("c5", 0)
    };
    let (outcome, changes) = shard.write(100, vec![again]);
    assert_eq!(
        (outcome, changes.removed.len()),
        (Applied(5), RECORDS_EXPIRED_MAX)
    );
    for removed in [RECORDS_EXPIRED_MAX, 99] {
        assert!(
            shard
                .rows
                .shard_state()
                .may_have_expired_records(Timestamp(100))
        );
        assert_eq!(shard.write(100, Vec::new()).1.removed.len(), removed);
    }
    let state = shard.rows.shard_state();
    assert_eq!((state.records, state.next_record_expiry), (1, None));
    assert_eq!(shard.rows.records().range(None, 9).len(), 1);
}

#[test]
fn list_quota_blocks_only_that_tenants_growth() {
    let over = |shard: &mut RecordTestShard, writes: Vec<RecordWrite>| {
        let batch = RecordBatch {
            writes,
            events: Vec::new(),
        };
        // A quota of 600 bytes fits two of these records.
        batch.tenant_over_quota(&mut shard.rows, 600)
    };
    let add = |name: &str| expiring_record_write(&format!("suppression/{name}"), 0);
    let remove = || RecordWrite {
        value: None,
        ..expiring_record_write("suppression/shop/a", 1)
    };
    let shard = &mut RecordTestShard::default();
    shard.write(1, vec![add("shop/a"), add("shop/b")]);
    assert_eq!(over(shard, vec![add("shop/c")]).as_deref(), Some("shop"));
    assert_eq!(over(shard, vec![add("shop/a"), add("bank/a")]), None);
    let removed_twice = vec![remove(), remove(), add("shop/c"), add("shop/d")];
    assert!(over(shard, removed_twice).is_some());

    shard.write(2, vec![remove()]);
    assert_eq!(over(shard, vec![add("shop/c")]), None);
    shard.write(100, Vec::new());
    assert!(shard.rows.records().range(None, 9).is_empty());
}
