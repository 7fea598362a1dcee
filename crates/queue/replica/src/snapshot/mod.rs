//! Snapshot record encoding, verification and the staging directory.

mod record;
mod staging;
#[cfg(test)]
mod tests;
mod verify;

pub use auth::{SnapshotIndex, VerifyError};
pub use record::{Encoder, Record, SnapshotCorruption, SnapshotDecoder};
pub use staging::{StagedSnapshot, Staging};

/// Target size in bytes of a chunk on the wire. A chunk may exceed it by one body.
pub const CHUNK_BYTES: usize = 1 << 20;
