//! A node's segmented write-ahead log. All Raft groups share one stream of batches, each written
//! with one `pwritev` and one `fdatasync`.
//!
//! Message bodies are stored only here. A batch is valid only with its end record. A segment is
//! recycled whole once all its entries are applied and truncated and it holds no live body.
//! Suggested reading order:
//!
//! * `types`, `error`: the public types; `record`: the on-disk format
//! * `batch`, `placement`, `writer`: turning tasks into batches; `spare`, `segments`: segment files
//!   and free space
//! * `scan`, `replay_start`, `replay`, `recover`, `open`: recovery at startup; `reader`: reading
//!   entries
//! * `collected`: segments that the garbage collector fills with live bodies (bodies from a
//!   snapshot are separate records in the main stream); `cursor`: iterating over a possibly damaged
//!   segment
//! * `salvage`: salvaging a log that does not open
//! * `disk`, `sim`: the real disk and a crash-simulating one

mod batch;
mod collected;
mod cursor;
mod disk;
mod error;
mod open;
mod placement;
mod planted;
mod reader;
mod record;
mod recover;
mod replay;
mod replay_start;
mod salvage;
mod scan;
mod segments;
mod sim;
mod spare;
#[cfg(test)]
mod tests;
mod types;
mod writer;

pub use collected::{CopiedBodies, GcSegmentWriter};
pub use cursor::{SegmentCursor, SegmentScanItem};
pub use disk::{Disk, DiskFile, RealDisk};
pub use error::{OpenError, ReadError, RecordDamage, SalvageReadError, WriteError};
pub use open::Log;
#[cfg(feature = "planted-bugs")]
pub use planted::{InjectedBug, inject_bug};
pub use reader::LogReader;
pub use salvage::{SalvageScan, SalvagedEntry};
pub use segments::Segments;
pub use sim::SimDisk;
pub use types::REMOVED_REPLICA_TRUNCATION_POINT;
pub use types::{
    CompletedWrite, DamagedEntry, DiskUsage, Entry, EntryKind, HardState, LogConfig,
    RecordLocation, RecoveredEntry, RecoveredGroup, RecoveredLog, RelocatedEntry, SegmentInfo,
    WriteTask,
};
pub use writer::LogWriter;
