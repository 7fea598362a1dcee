//! Durable rows of a node's replicas: `queue::BodyLocations` implemented on one fjall database,
//! `<dir>/meta`.
//!
//! # Layers
//! A [`GroupState`] reads through three layers, newest first: the *overlay* (decoded in-memory rows
//! written since the last freeze), the *frozen* overlay being flushed, and fjall. Writes go only to
//! the overlay. Every [`FLUSH_INTERVAL`], or when the overlays reach [`FLUSH_THRESHOLD_BYTES`], the
//! caller freezes all groups' overlays and runs [`PendingFlush::run`] on a helper thread. It writes
//! **one** batch with each group's rows *and* applied index, synced before it becomes visible. The
//! Raft log is the write-ahead log: after a crash, entries are reapplied from `applied + 1`, and
//! the log is truncated only up to [`MetadataStore::durable_applied_index`].
//!
//! This design saves I/O. Most mail is delivered within one flush window, and a row that is
//! inserted and deleted between two freezes needs no journal entry, memtable entry or tombstone if
//! fjall never held it. The *born* set tracks this: it holds the messages found absent from all
//! layers during this window. A message's items, recipients, due times and timers exist only while
//! it does, so they cannot be in a lower layer either and need no Bloom filter lookup. Each table
//! also tracks the key range that fjall may hold (`stored.rs`) and skips reads outside it.
//!
//! # Memory bounds
//! Memory does not grow with queued mail. The overlay holds one window, and fjall holds its block
//! cache ([`BLOCK_CACHE_BYTES`]) and memtables ([`MEMTABLE_BYTES`] per table, because the
//! database-wide cap has no effect in fjall 3.1). Rows stay below [`ROW_BYTES_MAX`].
//!
//! # Snapshots
//! [`SnapshotExport`] reads the last durable flush through MVCC, without blocking writes.
//! [`SnapshotImport`] writes another replica's rows under a separate key prefix (a *slot*), and one
//! batch then makes them the group's.
//!
//! # Disk failures
//!
//! `Rows` is infallible, because `apply` is. On a read error, the error is recorded
//! ([`GroupState::read_error`]), defaults are returned and the group is never flushed again. The
//! caller must stop the replica node before responding to any request. A full disk yields
//! [`StoreError::NoSpace`], including when a fjall background thread hits it
//! ([`database_poison_cause`]): close the store, wait and reopen it, and Raft replays the log.

mod bodies;
mod codec;
mod config;
mod digest;
mod durable;
mod error;
mod expected_digests;
mod export;
mod flush;
mod group;
mod import;
mod index;
mod journal;
mod key;
mod keyspaces;
mod poison;
mod record_scan;
mod replica_removal;
mod rows;
mod shared;
mod store;
mod stored;
mod table;

#[cfg(test)]
mod tests;

pub use bodies::SegmentLiveData;
pub use config::ConfigRowKind;
pub use digest::{DIGEST_ROWS_MAX, RowRangeDigest, digest};
pub use error::StoreError;
pub use expected_digests::ExpectedBodyDigest;
#[cfg(test)]
pub use expected_digests::encoded_message_row;
pub use export::{ExportedBody, SnapshotExport};
pub use flush::{CompletedFlush, PendingFlush};
pub use group::GroupState;
pub use import::{CompletedImport, SnapshotImport, SnapshotImporter, StaleRowCleaner};
pub use index::{BodyLocationIndex, StoredBodyLocations};
pub use keyspaces::MESSAGES_TABLE_ID;
pub use poison::{database_poison_cause, note_fjall_error};
pub use record_scan::{RecordPage, RecordScan};
pub use replica_removal::ReplicaRowDeletion;
pub use store::{MetadataStore, StoreConfig};

use std::time::Duration;

/// Interval between flushes of in-memory rows to disk. Recovery after a crash replays about this
/// much of the log at most, and mail that is settled sooner is never written to the metadata store.
pub const FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// Size in bytes of the unflushed in-memory rows that triggers a flush. Peak usage, including the
/// rows being flushed, is twice this.
pub const FLUSH_THRESHOLD_BYTES: usize = 32 * 1024 * 1024;

/// Size of fjall's block cache in bytes.
pub const BLOCK_CACHE_BYTES: u64 = 64 * 1024 * 1024;

/// Size of each table's memtable in bytes. The 21 tables together use about 84 MiB.
pub const MEMTABLE_BYTES: u64 = 4 * 1024 * 1024;

/// Journal size in bytes at which fjall flushes its memtables. Bounds the data read at startup.
pub const JOURNAL_BYTES_MAX: u64 = 128 * 1024 * 1024;

/// Maximum row size in bytes. A 4 KiB journal page lost in a power failure reads as zeros; with
/// smaller rows it always covers an entry header, so the corruption is detected. Rows are usually
/// below 1 KiB.
pub const ROW_BYTES_MAX: usize = 4000;
