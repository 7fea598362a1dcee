//! Converts between log entries (`proto/postroad/v1/log.proto`) and the queue's types.
//!
//! A leader calls [`encode`] before proposing, and every replica calls [`decode`] before applying.
//! [`facts_from_append`] validates an edge node's request once, so that its rows fit the metadata
//! store's size limit (see `state`) and its context fits [`CONTEXT_MAX`].
//!
//! `decode` is strict.
//! Skipping an entry with an unknown version or command would make replicas diverge, so the error
//! tells the operator to upgrade and the caller halts the replica.

use bytes::Bytes;
use message::Ulid;
use prost::Message as _;
use proto::v1;
use queue::{LogEntry, Timestamp};

mod from_wire;
pub(crate) mod intern;
mod records;
mod to_wire;
mod validate;

#[cfg(test)]
mod tests;

pub use records::{batch_from_request, record_to_wire};
pub use validate::*;

/// Newest supported state machine version. `Config` can lower it to emulate an older release in
/// mixed-version tests.
pub const STATE_MACHINE_VERSION: u32 = queue::version::NEWEST;

const _: () = assert!(STATE_MACHINE_VERSION == proto::version::STATE_MACHINE);

/// Maximum size of an entry's context in bytes. The edge replies 452 4.5.3 to a RCPT that would
/// exceed 240 KiB, leaving room for the leader's additions.
pub const CONTEXT_MAX: usize = 256 * 1024;

/// Error from decoding or validating an entry or request.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// Not protobuf, or not this schema.
    #[error("the record is damaged or no log entry: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// Written by another version of the program.
    #[error(
        "the entry was written for state machine version {found}, this program knows those up to {known}: \
         run the version of postroad that the other replicas run"
    )]
    Version {
        /// The entry's version.
        found: u32,
        /// The newest supported version: [`STATE_MACHINE_VERSION`] or its configured override.
        known: u32,
    },
    /// The command is unknown, so a newer release wrote it.
    #[error(
        "the entry holds a command that this program does not know: run the version of postroad that the other \
         replicas run"
    )]
    UnknownCommand,
    /// An entry of the control group in a shard, or the other way round.
    #[error(
        "the entry's command belongs to the {belongs} group, not to this one: the log is mixed up, do not start"
    )]
    WrongGroup {
        /// The kind of group that the command belongs to.
        belongs: &'static str,
    },
    /// A field breaks a rule.
    #[error("{field}: {problem}")]
    Field {
        /// The field's name in the schema.
        field: &'static str,
        /// What is wrong.
        problem: String,
    },
}

/// Encodes a shard entry's context. Does not check the length against [`CONTEXT_MAX`].
pub fn encode(facts: &LogEntry) -> Bytes {
    encode_with_offset(facts, 0)
}

/// Like [`encode`], with the leader's cluster time minus wall time, which dates the entry's events.
pub fn encode_with_offset(facts: &LogEntry, clock_offset_ms: i64) -> Bytes {
    let entry = v1::LogEntry {
        clock_offset_ms,
        ..to_wire::entry(facts)
    };
    entry.encode_to_vec().into()
}

/// Decodes a shard entry. `known` is the newest supported state machine version.
///
/// # Errors
/// Any [`WireError`]. The replica cannot proceed past this entry.
pub fn decode(context: &[u8], known: u32) -> Result<LogEntry, WireError> {
    decode_with_offset(context, known).map(|(facts, _)| facts)
}

/// The reverse of [`encode_with_offset`].
///
/// # Errors
/// As [`decode`].
pub fn decode_with_offset(context: &[u8], known: u32) -> Result<(LogEntry, i64), WireError> {
    let entry = v1::LogEntry::decode(context)?;
    check_version(entry.version, known)?;
    let command = entry.command.ok_or(WireError::UnknownCommand)?;
    let facts = LogEntry {
        time: Timestamp(entry.cluster_time_ms),
        command: from_wire::command(command)?,
    };
    Ok((facts, entry.clock_offset_ms))
}

/// Returns whether an entry carries new mail: an append or a body chunk. Only the protobuf tags are
/// read, since followers call this for every entry with data. An undecodable context counts as mail
/// and fails later, when applied.
pub fn carries_mail(context: &[u8]) -> bool {
    use prost::encoding::{DecodeContext, decode_key, skip_field};
    let mut rest = context;
    while !rest.is_empty() {
        match decode_key(&mut rest) {
            Ok((10 | 11, _)) => return true,
            Ok((12.., _)) => return false,
            Ok((tag, wire_type)) => {
                if skip_field(wire_type, tag, &mut rest, DecodeContext::default()).is_err() {
                    return true;
                }
            }
            Err(_) => return true,
        }
    }
    true
}

pub(super) fn check_version(found: u32, known: u32) -> Result<(), WireError> {
    if found == 0 || found > known {
        return Err(WireError::Version { found, known });
    }
    Ok(())
}

/// Converts a queue item reference from a Settle, Lease or Admin request.
///
/// # Errors
/// [`WireError::Field`] if the reference is missing or the message ID is not 16 bytes long.
pub fn item_ref(item: Option<v1::ItemRef>) -> Result<queue::ItemId, WireError> {
    from_wire::item(item)
}

/// The reverse of [`item_ref`].
pub fn to_item_ref(item: queue::ItemId) -> v1::ItemRef {
    to_wire::item(&item)
}

/// A recipient's result as a Settle request brings it.
///
/// # Errors
/// [`WireError::Field`] for an unknown verdict or a reply code of more than three digits.
pub fn result_from_wire(result: v1::RecipientResult) -> Result<queue::RecipientResult, WireError> {
    from_wire::result(result)
}

/// Converts a recipient's delivery result to protobuf.
pub fn result_to_wire(result: &queue::RecipientResult) -> v1::RecipientResult {
    to_wire::result(result)
}

/// Converts a message's origin to protobuf.
pub fn origin_to_wire(origin: &queue::Origin) -> v1::Origin {
    to_wire::origin(origin)
}

/// Parses a 16-byte message ID.
///
/// # Errors
/// [`WireError::Field`] for any other length.
pub fn message_id(bytes: &[u8]) -> Result<Ulid, WireError> {
    from_wire::ulid(bytes)
}
