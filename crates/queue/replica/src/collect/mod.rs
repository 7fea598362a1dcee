//! Log garbage collection: copies live bodies out of mostly dead segments and frees those segments.
//!
//! A log segment becomes dead once all its mail is delivered, which usually takes seconds. Mail
//! that stays queued for hours or days must not pin its segment, so its bodies are copied to
//! segments of the next generation, which hold only old data. Raft truncation is only logical and
//! does not wait for queued mail.
//!
//! # Crash-safe ordering
//! 1. A segment can be a source once it is sealed and its entries are durably applied and truncated
//!    in every group.
//! 2. Its live bodies are verified and copied to the open segment of the next generation, which is
//!    then fsynced (its name was fsynced before the first write). The target is pinned, because
//!    nothing refers to it yet.
//! 3. The state thread, which applies the groups' entries, updates the rows
//!    (`GroupState::relocate_body`). Rows deleted in the meantime stay deleted, so a concurrent
//!    settle is not undone.
//! 4. The rows are flushed and fsynced. Only then is the target unpinned and the source, now dead
//!    according to the *durable* state, released. (cockroach#114191: files were removed before the
//!    removal of their references was durable.)
//!
//! After a crash at any point, each live body is in a segment that the durable state refers to.
//! Unreferenced copies are garbage, freed at the next startup or collected with their segment.
//!
//! # Full disk
//! One spare segment is reserved for the collector (`log::unreserved_permit_count`), and each job
//! takes at most one and frees one. Copying continues while mail is rejected, and skips the minimum
//! segment age.
//!
//! # Corruption
//! An unreadable body stays in place, keeps its segment alive and is reported once an hour
//! ([`CorruptBody`]). Other segments are still collected (BookKeeper#4596: one corrupt file stopped
//! collection permanently).

mod copy;
mod engine;
mod plan;
mod read;
mod scrub;
#[cfg(test)]
mod tests;
mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;

use wal::RecordLocation;

use crate::state::SegmentLiveData;

pub use crate::state::BodyLocationIndex;
pub use copy::{GarbageCollectionError, accepted_body_digest, read_verified_body};
pub use engine::{CollectorStats, GcStepOutcome, LogGarbageCollector, LogSpaceUsage};
pub use plan::{DISK_PRESSURE_PERCENT, GcPlanner, RETENTION_REASONS, SegmentToCollect};
pub use read::{BodyReadError, BodyReader};
pub use scrub::Scrubber;
pub use throttle::ByteThrottle;

/// A message body that log garbage collection has durably copied. The metadata row pointing to
/// `from` must be updated to `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyMove {
    /// Log group ID of the replica that stores the message body.
    pub replica: u32,
    /// Raft index of the entry.
    pub index: u64,
    /// Original location of the data.
    pub from: RecordLocation,
    /// Location of the copy.
    pub to: RecordLocation,
}

/// The message bodies that one step of log garbage collection has moved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BodyMoveBatch {
    /// Sequence number of this batch. [`LogGarbageCollector::on_state_flushed`] receives the number
    /// of the last batch included in a state flush.
    pub number: u64,
    /// The row updates to apply.
    pub moves: Vec<BodyMove>,
    /// ID of the pin that keeps the target segments from being recycled until these moves are
    /// durable. Released with [`wal::Segments::unpin`].
    pub pin: u64,
}

/// An event sent to the collector thread.
pub enum GcThreadEvent {
    /// A flush of the state is durable.
    Durable {
        /// Sequence number of the last batch of body moves included in the flush.
        moves: u64,
        /// Live data per segment as of the flush.
        live: BTreeMap<u64, SegmentLiveData>,
    },
    /// Stops the garbage collector thread.
    Stop,
}

/// A live body that this replica cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptBody {
    /// Log group ID of the replica that stores the corrupt body.
    pub replica: u32,
    /// Raft index of the log entry that holds the corrupt body.
    pub index: u64,
    /// Expected location of the body.
    pub location: RecordLocation,
    /// Description of the error.
    pub reason: String,
}

/// Callback for corrupt bodies. May be called from any thread and must not block.
pub type CorruptBodyCallback = Arc<dyn Fn(&CorruptBody) + Send + Sync>;

/// Garbage collector settings.
#[derive(Clone, Debug)]
pub struct LogGcConfig {
    /// A log segment is garbage collected when its percentage of live data is below this value.
    /// `None` means 25 below 60% disk usage, 50 from there, and 75 above 80%.
    pub live_threshold_percent: Option<u8>,
    /// Minimum time in milliseconds between sealing and collecting a segment. Most of its mail is
    /// delivered by then.
    pub min_age_ms: u64,
    /// Maximum copy rate in bytes per second, unless under disk pressure.
    pub bytes_per_second: u64,
    /// Maximum bytes of message bodies copied per garbage collection step. Each step does one
    /// fsync.
    pub step_bytes: usize,
}

impl LogGcConfig {
    /// Default minimum age of a log segment before it is collected, in milliseconds. Most
    /// deliverable mail leaves the queue within a minute.
    pub const MIN_AGE_MS: u64 = 60_000;
    /// Default copy rate in bytes per second: a third of a slow disk's write bandwidth, so that
    /// mail has priority. Not enforced above 80% disk usage.
    pub const DEFAULT_BYTES_PER_SECOND: u64 = 32 << 20;
    /// Default number of bytes copied per step. Disks reach full bandwidth at 1 to 4 MiB per flush.
    pub const DEFAULT_BYTES_PER_STEP: usize = 2 << 20;
}

impl Default for LogGcConfig {
    fn default() -> LogGcConfig {
        LogGcConfig {
            live_threshold_percent: None,
            min_age_ms: LogGcConfig::MIN_AGE_MS,
            bytes_per_second: LogGcConfig::DEFAULT_BYTES_PER_SECOND,
            step_bytes: LogGcConfig::DEFAULT_BYTES_PER_STEP,
        }
    }
}
