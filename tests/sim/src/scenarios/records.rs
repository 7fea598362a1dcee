//! Scenarios for key-value records: version gating, full disks and expiry.

use bytes::Bytes;
use leader::LeaderResponse;
use proto::v1::WriteRecordsOutcome::{self, Applied, Full, OldFormat};
use queue::version::{KEY_VALUE_RECORDS_VERSION, NEWEST};
use queue::{RECORDS_PER_SHARD_MAX, RecordBatch, RecordWrite, Rows};

use super::shard::ShardFixture;

fn put_request(key: &'static str) -> RecordWrite {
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
        ..put_request(key)
    }
}

fn write_record(
    shard: &mut ShardFixture,
    write: RecordWrite,
    disk_full: bool,
) -> WriteRecordsOutcome {
    let batch = RecordBatch {
        writes: vec![write],
        events: Vec::new(),
    };
    shard.with_leader(|leader, cx| leader.write_records(batch, 1, disk_full, cx));
    shard.advance_seconds(0);
    match shard.out.answers.pop() {
        Some((_, LeaderResponse::Records(response))) => response.outcome(),
        other => panic!("the write is answered with {other:?}"),
    }
}

/// Checks that record writes are rejected until state machine version 5 is active.
pub fn records_wait_for_their_version() {
    for (in_force, outcome) in [
        (KEY_VALUE_RECORDS_VERSION - 1, OldFormat),
        (KEY_VALUE_RECORDS_VERSION, Applied),
    ] {
        let mut shard = ShardFixture::new(in_force, NEWEST);
        assert_eq!(
            write_record(&mut shard, put_request("a"), false),
            outcome,
            "under version {in_force}"
        );
    }
}

/// On full disks records can be replaced and deleted, but not added.
pub fn a_full_disk_refuses_only_new_records() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    assert_eq!(write_record(&mut shard, put_request("a"), false), Applied);
    let outcomes = [put_request("b"), put_request("a"), delete("a")]
        .map(|one| write_record(&mut shard, one, true));
    assert_eq!(outcomes, [Full, Applied, Applied], "on a full disk");
}

/// Checks that a shard at its record limit accepts a new record only after another one is deleted.
pub fn a_shard_holds_a_limited_number_of_records() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    let mut state = shard.rows.shard_state();
    state.records = RECORDS_PER_SHARD_MAX - 1;
    shard.rows.set_shard_state(state);
    let writes = [
        put_request("a"),
        put_request("b"),
        put_request("a"),
        delete("a"),
        put_request("b"),
    ];
    let outcomes = writes.map(|one| write_record(&mut shard, one, false));
    assert_eq!(
        outcomes,
        [Applied, Full, Applied, Applied, Applied],
        "at the limit"
    );
}

/// Checks that an idle shard removes each record at the expiry time set by the record's last write.
pub fn records_expire_without_writes() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    let start = shard.rows.shard_state().time;
    for (key, ms) in [("a", 10_000), ("b", 10_000), ("b", 20_000)] {
        let expiring = RecordWrite {
            expires: Some(start.plus_ms(ms)),
            ..put_request(key)
        };
        assert_eq!(write_record(&mut shard, expiring, false), Applied);
    }
    for (seconds, left) in [(5, 2), (10, 1), (10, 0)] {
        shard.advance_seconds(seconds);
        assert_eq!(
            shard.rows.records().range(None, 9).len(),
            left,
            "records left"
        );
    }
}
