//! On-disk storage for the mail events of a queue node's shards: search, cursors, reports and
//! retention.
//!
//! [`HistoryStore::append`] copies events into a bounded buffer. One thread moves them to each
//! shard's *tail* (recent events in memory) and to a *journal* that all shards share, so a sync
//! costs one fsync. A full tail is written as a *segment*: an immutable file with compressed
//! blocks, a Bloom filter for each block, and a rollup (aggregated counts) of exactly its own
//! events. Small segments are merged once. Startup lists the directory and reads the journal, but
//! opens no segment.
//!
//! Segments and tails cover disjoint ranges of Raft indexes, so nothing is counted twice. A *gap*
//! is a range that nothing covers. Recording a loss therefore needs no write, and a gap is filled
//! by adding a segment.
//!
//! # Why not fjall
//!
//! The budget per event is about 2 µs of CPU and 80 bytes. These figures are for synthetic events
//! in 16 shards with 100,000 domains, on two busy cores of an AMD EPYC. fjall 3.1 had batched
//! writes, 16 MiB memtables, LZ4 and 64 KiB blocks of events.
//!
//! | store | events | µs of CPU each | bytes each |
//! |---|---|---|---|
//! | fjall, events only | 1 million | 9.9 | 90, plus its journal |
//! | fjall with four indexes, without rollups | 1 million | 25.7 | 121, plus its journal |
//! | this crate | 1 million | 1.9 | 53, plus its journal |
//! | this crate, including merges | 22 million | 2.7 | 55 in all |
//!
//! Events arrive in order, never change and expire in order, so they need none of the sorting and
//! compaction that an LSM tree pays for. Also, one failed write poisons a fjall database, whereas
//! here it costs one range of events.

mod format;
mod inbox;
mod query;
mod shard;
mod shared;
mod store;
#[cfg(test)]
mod tests;
mod types;
mod writer;

pub use query::{CancelOnDrop, Cancellation};
pub use store::HistoryStore;
pub use types::{
    Error, EventPage, ExportedEvents, HistoryStatistics, REPORT_ROWS_MAX,
    REPORT_TAGS_PER_TENANT_MAX, RetentionLimits, SEARCH_LABEL_BYTES_MAX,
};
