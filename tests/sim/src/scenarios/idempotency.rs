//! Scenarios for idempotency keys: races, chunked uploads, full disks and expiry.

use bytes::Bytes;
use leader::AppendOperation;
use leader::LeaderResponse::{self, Duplicate};
use message::Ulid;
use proto::v1::AppendOutcome::{self, Created, KeyConflict};
use queue::version::NEWEST;
use queue::{Idempotency, IdempotencyKey, MessageEnvelope, Rows};

use super::shard::{ShardFixture, result_for_reply_code, sample_envelope, sample_message_bytes};

const HOUR_SECONDS: u64 = 3600;

fn with_key(key: u8, digest: u8) -> MessageEnvelope {
    let mut facts = sample_envelope(1, 1);
    facts.options.idempotency = Some(Idempotency {
        key: IdempotencyKey([key; 32]),
        request_digest: [digest; 32],
    });
    facts
}

fn new_id(shard: &ShardFixture, number: u128) -> Ulid {
    Ulid::from_parts(shard.wall_ms(), number << 16)
}

/// Gives the leader an append under `message`, without applying what it proposes.
fn submit(shard: &mut ShardFixture, message: Ulid, facts: MessageEnvelope, disk_full: bool) {
    let body = match facts.chunks {
        0 => sample_message_bytes(),
        _ => Bytes::new(),
    };
    let facts = Box::new(MessageEnvelope { message, ..facts });
    let what = AppendOperation::Message { facts, body };
    shard.with_leader(|leader, cx| leader.handle_append_request(what, 1, disk_full, cx));
}

/// Applies all proposals and takes the answers.
fn answers(shard: &mut ShardFixture) -> Vec<LeaderResponse> {
    shard.advance_seconds(0);
    shard.out.answers.drain(..).map(|(_, it)| it).collect()
}

fn outcome(outcome: AppendOutcome) -> LeaderResponse {
    LeaderResponse::Append(outcome, String::new())
}

/// Of three requests with one key that are in flight together, the first is queued, its repetition
/// learns its ID, and a different request is refused.
pub fn racing_requests_with_one_key_queue_one_message() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    for (number, digest) in [(1, 1), (2, 1), (3, 2)] {
        let id = new_id(&shard, number);
        submit(&mut shard, id, with_key(1, digest), false);
    }
    assert_eq!(
        shard.out.answers,
        [],
        "answered before anything is committed"
    );
    let first = new_id(&shard, 1);
    let expected = [outcome(Created), Duplicate(first), outcome(KeyConflict)];
    assert_eq!(answers(&mut shard), expected);
    assert_eq!(shard.rows.shard_state().messages, 1);
}

/// A key is remembered for a day after its message was delivered, also on full disks. Then it
/// starts another day with the next message.
pub fn a_key_is_remembered_for_a_day() {
    let first = with_key(1, 1).message;
    let mut shard = ShardFixture::with_leased_message(with_key(1, 1));
    shard.settle_item(0, &result_for_reply_code(250));
    assert!(!shard.has_message(first), "the message is delivered");
    shard.out.answers.clear();
    let mut repeat_after = |seconds, disk_full| {
        shard.skip_seconds(seconds);
        let id = new_id(&shard, 1);
        submit(&mut shard, id, with_key(1, 1), disk_full);
        (id, answers(&mut shard))
    };
    assert_eq!(repeat_after(1, true).1, [Duplicate(first)], "on full disks");
    assert_eq!(
        repeat_after(24 * HOUR_SECONDS - 60, false).1,
        [Duplicate(first)],
        "within a day"
    );
    let (second, answer) = repeat_after(120, false);
    assert_eq!(answer, [outcome(Created)], "after a day");
    assert_eq!(
        repeat_after(HOUR_SECONDS, false).1,
        [Duplicate(second)],
        "on the second day"
    );
}

/// An idle shard removes more expired keys than its few other entries would.
pub fn expired_keys_leave_an_idle_shard() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    for key in 1..=250 {
        let id = new_id(&shard, key.into());
        submit(&mut shard, id, with_key(key, 1), false);
    }
    shard.advance_seconds(0);
    assert_eq!(shard.rows.idempotency_keys().range(None, 999).len(), 250);
    shard.skip_seconds(24 * HOUR_SECONDS);
    shard.advance_seconds(3);
    assert_eq!(
        shard.rows.idempotency_keys().range(None, 999).len(),
        0,
        "keys left"
    );
    assert_eq!(shard.rows.idempotency_expiries().range(None, 1), []);
    assert_eq!(shard.rows.shard_state().next_key_expiry, None);
}

/// The chunks of a repeated upload are freed, whether `apply` or the leader finds its key. Its
/// answer can still be asked for again.
pub fn a_repeated_upload_is_freed() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    let ids = [1, 2, 3].map(|number| new_id(&shard, number));
    for message in ids {
        let (seq, data) = (0, sample_message_bytes());
        let what = AppendOperation::Chunk { message, seq, data };
        shard.with_leader(|leader, cx| leader.handle_append_request(what, 1, false, cx));
        assert_eq!(answers(&mut shard), [outcome(AppendOutcome::ChunkStored)]);
    }
    let chunked = MessageEnvelope {
        chunks: 1,
        ..with_key(1, 1)
    };
    submit(&mut shard, ids[0], chunked.clone(), false);
    submit(&mut shard, ids[1], chunked.clone(), false);
    assert_eq!(answers(&mut shard), [outcome(Created), Duplicate(ids[0])]);
    for _ in 0..2 {
        submit(&mut shard, ids[2], chunked.clone(), false);
        assert_eq!(answers(&mut shard), [Duplicate(ids[0])]);
    }
    assert_eq!(shard.rows.shard_state().upload_bytes, 0, "bytes of uploads");
}
