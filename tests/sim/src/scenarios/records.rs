//! Scenarios for key-value records: version gating, full disks and expiry.

use bytes::Bytes;
use leader::Answer;
use proto::v1::WriteRecordsOutcome::{self, Applied, Full, OldFormat};
use queue::version::{NEWEST, RECORDS};
use queue::{RECORDS_MAX, RecordBatch, RecordWrite, Rows};

use super::shard::Shard;

fn put(key: &'static str) -> RecordWrite {
    RecordWrite {
        key: key.into(),
        value: Some(Bytes::new()),
        expected: None,
        expires: None,
    }
}

fn delete(key: &'static str) -> RecordWrite {
    RecordWrite {
        value: None,
        ..put(key)
    }
}

fn write(shard: &mut Shard, write: RecordWrite, disk_full: bool) -> WriteRecordsOutcome {
    let batch = RecordBatch {
        writes: vec![write],
        events: Vec::new(),
    };
    shard.with_leader(|leader, cx| leader.write_records(batch, 1, disk_full, cx));
    shard.advance(0);
    match shard.out.answers.pop() {
        Some((_, Answer::Records(response))) => response.outcome(),
        other => panic!("the write is answered with {other:?}"),
    }
}

/// Checks that record writes are rejected until state machine version 5 is active.
pub fn records_wait_for_their_version() {
    for (in_force, outcome) in [(RECORDS - 1, OldFormat), (RECORDS, Applied)] {
        let mut shard = Shard::new(in_force, NEWEST);
        assert_eq!(
            write(&mut shard, put("a"), false),
            outcome,
            "under version {in_force}"
        );
    }
}

/// On full disks records can be replaced and deleted, but not added.
pub fn a_full_disk_refuses_only_new_records() {
    let mut shard = Shard::new(NEWEST, NEWEST);
    assert_eq!(write(&mut shard, put("a"), false), Applied);
    let outcomes = [put("b"), put("a"), delete("a")].map(|one| write(&mut shard, one, true));
    assert_eq!(outcomes, [Full, Applied, Applied], "on a full disk");
}

/// Checks that a shard at its record limit accepts a new record only after another one is deleted.
pub fn a_shard_holds_a_limited_number_of_records() {
    let mut shard = Shard::new(NEWEST, NEWEST);
    let mut state = shard.rows.shard();
    state.records = RECORDS_MAX - 1;
    shard.rows.set_shard(state);
    let writes = [put("a"), put("b"), put("a"), delete("a"), put("b")];
    let outcomes = writes.map(|one| write(&mut shard, one, false));
    assert_eq!(
        outcomes,
        [Applied, Full, Applied, Applied, Applied],
        "at the limit"
    );
}

/// Checks that an idle shard removes each record at the expiry time set by the record's last write.
pub fn records_expire_without_writes() {
    let mut shard = Shard::new(NEWEST, NEWEST);
    let start = shard.rows.shard().time;
    for (key, ms) in [("a", 10_000), ("b", 10_000), ("b", 20_000)] {
        let expiring = RecordWrite {
            expires: Some(start.plus(ms)),
            ..put(key)
        };
        assert_eq!(write(&mut shard, expiring, false), Applied);
    }
    for (seconds, left) in [(5, 2), (10, 1), (10, 0)] {
        shard.advance(seconds);
        assert_eq!(
            shard.rows.records().range(None, 9).len(),
            left,
            "records left"
        );
    }
}
