//! Small keyed records with revisions and expiry, since version 5. The state machine does not
//! interpret their values.
//!
//! An expired record counts as absent at once. Its row is removed by a later [`RecordBatch`], so
//! entries about mail do no work for records; the leader proposes an empty batch when rows are due.

use bytes::Bytes;
use events::Event;

use crate::{ShardState, Timestamp, version};

/// Maximum records per shard. Bounds snapshot time, while fitting several million-address lists in
/// one shard. Changing this requires a new state machine version.
pub const RECORDS_PER_SHARD_MAX: u64 = 10_000_000;

/// Maximum expired records removed per entry, the same as one entry can write. Changing this
/// requires a new state machine version.
pub const RECORDS_EXPIRED_MAX: usize = 1_000;

/// A small replicated key-value entry, such as a suppression or a webhook cursor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The stored value.
    pub value: Bytes,
    /// Raft index of the last write.
    pub revision: u64,
    /// Cluster time from which the record counts as absent.
    pub expires: Option<Timestamp>,
}

impl Record {
    /// Whether the record is unexpired at `now`.
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.expires.is_none_or(|at| now < at)
    }

    pub(super) fn expiry(&self) -> Option<RecordExpiry> {
        let revision = self.revision;
        self.expires.map(|at| RecordExpiry { at, revision })
    }
}

/// A position in the record expiry index. The revision lets the cleanup resume among many records
/// that expire at the same time, without reading past the tombstones of those already removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RecordExpiry {
    /// When the record expires.
    pub at: Timestamp,
    /// The record's revision.
    pub revision: u64,
}

/// Writes or deletes one record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordWrite {
    /// The record's key.
    pub key: Bytes,
    /// `None` deletes the record.
    pub value: Option<Bytes>,
    /// If set, the revision that the record must have for the write to succeed. 0 means that it
    /// must not exist.
    pub expected: Option<u64>,
    /// See [`Record::expires`]. A time in the past deletes the record.
    pub expires: Option<Timestamp>,
}

/// A set of key-value record writes that take effect together or not at all.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct RecordBatch {
    /// The writes. The last write to a key wins.
    pub writes: Vec<RecordWrite>,
    /// Late bounces, complaints and unsubscribes, which enter the history only if the writes take
    /// effect.
    pub events: Vec<Event>,
}

impl RecordBatch {
    /// Returns the lowest state machine version that can store the batch's events.
    pub fn min_version(&self) -> u32 {
        if self.events.iter().any(Event::needs_send_options_version) {
            version::SEND_OPTIONS_VERSION
        } else {
            version::KEY_VALUE_RECORDS_VERSION
        }
    }
}

/// The outcome of applying a batch of key-value record writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordWriteOutcome {
    /// The batch was applied at this revision.
    Applied(u64),
    /// A record did not have the expected revision.
    Conflict,
    /// The shard would have more than [`RECORDS_PER_SHARD_MAX`] records.
    Full,
}

/// The keys of the key-value records that one log entry created and removed. No key is in both
/// lists.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RecordChanges {
    /// Keys that had no row before.
    pub added: Vec<Bytes>,
    /// Keys that were deleted or had expired.
    pub removed: Vec<Bytes>,
}

impl ShardState {
    /// Whether there may be expired records to remove at `now`.
    pub fn may_have_expired_records(&self, now: Timestamp) -> bool {
        self.next_record_expiry.is_some_and(|next| next.at <= now)
    }
}
