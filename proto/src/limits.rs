//! Size limits of requests, which both clients and replicas enforce.

use std::time::Duration;

/// Maximum encoded bytes of upserts and deletes in one config Put request, so that the request fits
/// in one Raft log entry.
pub const PUT_OCTETS_MAX: usize = 192 << 10;
/// Maximum upserts and deletes in one config Put request. Applying it stalls mail on all of the
/// node's shards for a millisecond or two.
pub const PUT_DOCUMENTS_MAX: usize = 1_000;
/// Maximum key size of a key-value record, in bytes. A key and value together fit in one row of the
/// metadata store.
pub const RECORD_KEY_MAX: usize = 768;
/// Maximum value size of a key-value record, in bytes. A key (see [`RECORD_KEY_MAX`]) and value
/// together fit in one row of the metadata store.
pub const RECORD_VALUE_MAX: usize = 3_000;
/// The state machine version that introduced key-value records.
pub const RECORDS_MIN_STATE_MACHINE_VERSION: u32 = 5;
/// Maximum record writes per Records call, and also the maximum number of events. Mail waits while
/// they are applied.
pub const RECORD_WRITES_MAX: usize = 1_000;
/// Maximum total bytes of keys and values in one write of key-value records, so that they fit in
/// one Raft log entry with framing.
pub const RECORD_WRITE_BYTES_MAX: usize = 192 * 1024;
/// Maximum gRPC message size, in bytes. Fits a batch with 1 MiB of bodies plus envelopes, or a
/// single 1 MiB body.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum bytes of a recorded subject. Every event repeats it, and mail clients show less.
pub const SUBJECT_BYTES_MAX: usize = 256;
/// How far ahead a message may be scheduled. It is Resend's limit, and above SendGrid's 72 hours.
pub const SCHEDULE_AHEAD_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long the queue remembers an idempotency key. It covers a client that retries the next day.
/// Changing this requires a new state machine version.
pub const IDEMPOTENCY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);
