//! A snapshot as octets: the records that travel and are staged, and the directory in which they are.

mod record;
mod staging;
#[cfg(test)]
mod tests;
mod verify;

pub use record::{Encoder, Record, SnapshotCorruption, SnapshotDecoder};
pub use staging::{StagedSnapshot, Staging};
pub use verify::{SnapshotIndex, VerifyError};

/// Octets of records in one chunk on the wire, about; a body more at the most.
pub const CHUNK_BYTES: usize = 1 << 20;
