//! Snapshot record encoding, verification and the staging directory.

mod record;
mod staging;
#[cfg(test)]
mod tests;
mod verify;

pub use record::{SnapshotCorruption, SnapshotDecoder, SnapshotEncoder, SnapshotRecord};
pub use staging::{SnapshotStagingDir, StagedSnapshot};
pub use verify::{SnapshotIndex, VerifyError};

/// Target size in bytes of a chunk on the wire. A chunk may exceed it by one body.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
