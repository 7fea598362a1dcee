//! Errors from opening, writing and reading the log.

use std::io;
use std::path::PathBuf;

use super::CompletedWrite;

/// The log could not be opened. Nothing was changed on disk.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O operation failed.
    #[error("log {}: cannot {action} {name}: {source}", dir.display())]
    Io {
        /// The log's directory.
        dir: PathBuf,
        /// The failed operation.
        action: &'static str,
        /// Name of the file that the operation failed on.
        name: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Data that was acknowledged as durable is corrupt.
    #[error(
        "log {}: {name} is damaged at offset {offset}: {detail}. These bytes had been acknowledged, so this node must not \
         go on with what is left. Nothing was changed. Keep the directory for inspection, remove this node from the \
         cluster and add a new node id on an empty directory; the other replicas have the mail and keep serving. If this \
         was the only copy: postroad queue salvage",
        dir.display()
    )]
    Corrupt {
        /// The log's directory.
        dir: PathBuf,
        /// Name of the segment file.
        name: String,
        /// Segment number.
        segment: u64,
        /// Offset of the first invalid byte.
        offset: u64,
        /// Description of the corruption, with the evidence that the data had been durable.
        detail: String,
    },
    /// The segment files belong to another cluster, or to another incarnation (an earlier or later
    /// installation) of this node.
    #[error("log {}: {name} belongs to {found}, but this node is {expected}; check the data directory", dir.display())]
    Foreign {
        /// The log's directory.
        dir: PathBuf,
        /// Name of the segment file.
        name: String,
        /// Cluster and incarnation in the file.
        found: String,
        /// Cluster and incarnation of this node.
        expected: String,
    },
    /// The segments have an unsupported format version.
    #[error("log {}: {name} has format version {version}, this program reads up to {known}; start a newer program", dir.display())]
    Version {
        /// The log's directory.
        dir: PathBuf,
        /// Name of the segment file.
        name: String,
        /// Format version found in the file.
        version: u32,
        /// Highest format version that this build can read.
        known: u32,
    },
}

impl OpenError {
    /// Whether acknowledged data is lost, because it is corrupt or the device returns EIO. Other
    /// errors are transient or fixable, after which the node can start with its data.
    pub fn is_data_loss(&self) -> bool {
        match self {
            OpenError::Corrupt { .. } => true,
            OpenError::Io { source, .. } => is_device_read_error(source),
            OpenError::Foreign { .. } | OpenError::Version { .. } => false,
        }
    }
}

/// Whether the error is a device read failure (EIO).
pub(super) fn is_device_read_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}

/// An error while writing tasks to the log.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The disk had no room for some write tasks. The tasks in `written` are durable. Resubmit the
    /// `unwritten` tasks, in order, once space is available.
    #[error("the log has no room for {} of the tasks; it takes them when space returns", unwritten.len())]
    NoSpace {
        /// The write tasks that completed and are durable.
        written: Vec<CompletedWrite>,
        /// Indices of the unwritten tasks in the slice passed to `write`.
        unwritten: Vec<usize>,
    },
    /// The disk failed and its content is unknown. The replica node must stop permanently, without
    /// retrying or sending further messages.
    #[error("the log's disk failed, this replica stops: {0}")]
    Fatal(#[source] io::Error),
}

/// An entry could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The segment was recycled since the location was looked up: look it up again.
    #[error("segment {segment} was recycled")]
    Recycled {
        /// ID of the recycled segment.
        segment: u64,
    },
    /// The record is corrupt.
    #[error("segment {segment}, offset {offset}: {what}; the entry must come from another replica")]
    Corrupt {
        /// ID of the segment that holds the record.
        segment: u64,
        /// Offset of the record.
        offset: u32,
        /// Description of the corruption.
        what: &'static str,
    },
    /// The read failed with an I/O error.
    #[error("segment {segment}, offset {offset}: {source}")]
    Io {
        /// ID of the segment that holds the record.
        segment: u64,
        /// Offset of the record.
        offset: u32,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// A record could not be read from a damaged log.
#[derive(Debug, thiserror::Error)]
pub enum SalvageReadError {
    /// The record's segment has no file.
    #[error("entry {index} of group {group}: segment {segment} is not there")]
    MissingSegment {
        /// The Raft group.
        group: u32,
        /// The entry's index.
        index: u64,
        /// The segment number.
        segment: u64,
    },
    /// The file exists, but the record in it is unusable.
    #[error("entry {index} of group {group}, {}, offset {offset}: {damage}", path.display())]
    Damaged {
        /// The Raft group.
        group: u32,
        /// The entry's index.
        index: u64,
        /// Path of the segment file.
        path: PathBuf,
        /// Offset of the record.
        offset: u32,
        /// Why the record is unusable.
        damage: RecordDamage,
    },
}

/// Why a record is unusable.
#[derive(Debug, thiserror::Error)]
pub enum RecordDamage {
    /// The file ends inside the record.
    #[error("the file ends there")]
    Truncated,
    /// The read failed.
    #[error(transparent)]
    Io(io::Error),
    /// The header is invalid or belongs to another record.
    #[error("the record's header is damaged")]
    Header,
    /// The payload does not match its checksum.
    #[error("its octets are damaged")]
    Payload,
}
