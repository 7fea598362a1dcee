//! Public argument, result and error types of the history store.

use std::io;

use events::{Event, EventId};

/// Maximum rows a report holds in memory, at about 700 bytes each.
pub const REPORT_ROWS_MAX: usize = 200_000;

/// Maximum bytes of tags and metadata in the result of a search. It fits 2,000 messages with the
/// largest labels.
pub const SEARCH_LABEL_BYTES_MAX: usize = 34 << 20;

/// Maximum tags of one tenant that a report counts at a time. Applications use tens of tags, unless
/// they put an ID into one.
pub const REPORT_TAGS_PER_TENANT_MAX: usize = 2_000;

/// Limits on how much event history is kept. The oldest events are deleted when either limit is
/// reached. For the size limit, those of the tenants that use the most go first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetentionLimits {
    /// Maximum age in days. 0 disables the history and deletes it.
    pub days: u32,
    /// Maximum bytes on disk across all shards.
    pub max_bytes: u64,
}

impl Default for RetentionLimits {
    /// Keeps everything.
    fn default() -> Self {
        Self {
            days: u32::MAX,
            max_bytes: u64::MAX,
        }
    }
}

/// One page of consecutive mail history events from one shard.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct EventPage {
    /// The matching events and markers for missing events (gaps), in ID order.
    pub events: Vec<Event>,
    /// The cursor for the next call. It also moves past events that did not match.
    pub next: EventId,
    /// Whether no more events are available yet. A page can be empty without being at the end.
    pub at_end: bool,
}

/// A chunk of one replica's event history, encoded for transfer to another replica.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ExportedEvents {
    /// The encoded events, to be passed to `Store::import_events`. Empty if this replica has no
    /// events in the requested range.
    pub bytes: Vec<u8>,
    /// The Raft log index at which the next export should start, if more of the requested range is
    /// available.
    pub next_index: Option<u64>,
}

/// Statistics of the history store, for metrics. Counters start at 0 when the store is opened.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HistoryStatistics {
    /// Number of stored events.
    pub events: u64,
    /// Total size in bytes of the history's segment files and journal.
    pub disk_bytes: u64,
    /// Time of the oldest event in Unix milliseconds, or 0 if there are no events.
    pub oldest_ms: u64,
    /// Number of log ranges whose events are still missing.
    pub gaps: u64,
    /// Counter of appended events, without replayed ones.
    pub appended: u64,
    /// Counter of events imported from peers.
    pub imported: u64,
    /// Counter of events lost because the disk did not keep up.
    pub lost_to_overflow: u64,
    /// Counter of events lost because a write failed.
    pub lost_to_write_errors: u64,
    /// Counter of events lost in damaged files.
    pub lost_to_damage: u64,
}

/// Error from the history store.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The report exceeds [`REPORT_ROWS_MAX`].
    #[error(
        "the report has more than {REPORT_ROWS_MAX} rows; group by fewer columns, or narrow it by time, tenant or domain"
    )]
    TooManyRows,
    /// The result of a search exceeds [`SEARCH_LABEL_BYTES_MAX`].
    #[error(
        "the matching messages have more than {} MiB of tags and metadata; lower the limit",
        SEARCH_LABEL_BYTES_MAX >> 20
    )]
    TooManyLabels,
    /// The input of `Store::import_events` is not an export of that shard.
    #[error(
        "cannot fill a gap in the event history: the events received from another queue node are \
         corrupt or belong to a different shard"
    )]
    InvalidExport,
    /// The caller no longer waits for the result.
    #[error("the history query was cancelled")]
    Cancelled,
    /// The disk failed or is too slow.
    #[error(
        "the event history on this node is unavailable: {0}; check the node's disk and try again"
    )]
    Io(#[from] io::Error),
}
