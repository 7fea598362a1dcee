//! Snapshot record encoding, verification and the staging directory.

mod record;
mod staging;
#[cfg(test)]
mod tests;
mod verify;

pub use record::{Record, SnapshotCorruption, SnapshotDecoder, SnapshotEncoder};
pub use staging::{StagedSnapshot, Staging};
pub use verify::{SnapshotIndex, VerifyError};

/// Target size in bytes of a chunk on the wire. A chunk may exceed it by one body.
pub const CHUNK_BYTES: usize = 1 << 20;
