//! Size limits of requests, which both clients and replicas enforce.

/// Maximum encoded bytes of upserts and deletes in one Put, so that the request fits in one log
/// entry.
pub const PUT_OCTETS_MAX: usize = 192 << 10;
/// Maximum upserts and deletes in one Put. Applying the entry stalls mail on all of the node's
/// shards for a millisecond or two.
pub const PUT_DOCUMENTS_MAX: usize = 1_000;
/// Maximum key size in bytes. A key and value together fit in one row of the metadata store.
pub const RECORD_KEY_MAX: usize = 768;
/// Maximum value size in bytes. See [`RECORD_KEY_MAX`].
pub const RECORD_VALUE_MAX: usize = 3_000;
/// The version of the state machine that introduced records.
pub const RECORDS_SINCE: u32 = 5;
/// Maximum writes per call, and also maximum events. Mail waits while they are applied.
pub const RECORD_WRITES_MAX: usize = 1_000;
/// Maximum total bytes of keys and values per call, so that they fit in one log entry with framing.
pub const RECORD_WRITE_BYTES_MAX: usize = 192 * 1024;
/// Maximum gRPC message size, in bytes. Fits a frame with 1 MiB of bodies plus envelopes, or a
/// single 1 MiB body.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
