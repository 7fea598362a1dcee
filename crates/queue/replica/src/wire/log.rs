//! Converts between log entries (`proto/postroad/v1/log.proto`) and the queue's types.
//!
//! A leader calls [`encode`] before proposing, and every replica calls [`decode`] before applying.
//! [`envelope_from_append`] validates an edge node's request once, so that its rows fit the
//! metadata store's size limit (see `state`) and its context fits [`CONTEXT_BYTES_MAX`].
//!
//! `decode` is strict. Skipping an entry with an unknown version or command would make replicas
//! diverge, so the error tells the operator to upgrade and the caller halts the replica.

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
const _: () = assert!(queue::version::SEND_OPTIONS_VERSION == proto::version::SEND_OPTIONS);
const _: () = assert!(queue::version::FULL_ACCOUNTING_VERSION == proto::version::FULL_ACCOUNTING);
const _: () =
    assert!(queue::IDEMPOTENCY_WINDOW_MS as u128 == proto::limits::IDEMPOTENCY_WINDOW.as_millis());

/// Maximum size in bytes of a log entry's context (its encoded command). The edge replies 452 4.5.3
/// to a RCPT that would exceed 240 KiB, leaving room for the leader's additions.
pub const CONTEXT_BYTES_MAX: usize = 256 * 1024;

/// Error from decoding or validating an entry or request.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The data is not valid protobuf for this schema.
    #[error("corrupt or invalid Raft log entry: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The entry needs a state machine version that this binary does not support.
    #[error(
        "the Raft log entry requires storage format version {found}, but this release only \
         supports versions up to {supported_version}; run the same postroad version as the other \
         queue nodes"
    )]
    Version {
        /// The entry's version.
        found: u32,
        /// The newest supported version: [`STATE_MACHINE_VERSION`] or its configured override.
        supported_version: u32,
    },
    /// The command is unknown, so a newer release wrote it.
    #[error(
        "the Raft log entry contains an unknown command; run the same postroad version as the \
         other queue nodes"
    )]
    UnknownCommand,
    /// A control group entry was found in a shard's log, or a shard entry in the control group's
    /// log.
    #[error(
        "found a command for the {belongs} group in the log of a different Raft group; the Raft log is inconsistent, do not start this node"
    )]
    WrongGroup {
        /// The kind of group that the command belongs to.
        belongs: &'static str,
    },
    /// A field has an invalid value.
    #[error("{field}: {problem}")]
    Field {
        /// The field's name in the schema.
        field: &'static str,
        /// Description of why the value is invalid.
        problem: String,
    },
}

/// Encodes a shard entry's context. Does not check the length against [`CONTEXT_BYTES_MAX`].
pub fn encode(log_entry: &LogEntry) -> Bytes {
    encode_with_offset(log_entry, 0)
}

/// Like [`encode`], but also records `clock_offset_ms`, the leader's cluster time minus wall time.
/// It is used to convert the entry's event times to wall time.
pub fn encode_with_offset(log_entry: &LogEntry, clock_offset_ms: i64) -> Bytes {
    let entry = v1::LogEntry {
        clock_offset_ms,
        ..to_wire::encode_log_entry(log_entry)
    };
    entry.encode_to_vec().into()
}

/// Decodes a shard entry. `supported_version` is the newest supported state machine version.
///
/// # Errors
/// Any [`WireError`]. The replica cannot proceed past this entry.
pub fn decode(context: &[u8], supported_version: u32) -> Result<LogEntry, WireError> {
    decode_with_offset(context, supported_version).map(|(log_entry, _)| log_entry)
}

/// The reverse of [`encode_with_offset`].
///
/// # Errors
/// As [`decode`].
pub fn decode_with_offset(
    context: &[u8],
    supported_version: u32,
) -> Result<(LogEntry, i64), WireError> {
    let entry = v1::LogEntry::decode(context)?;
    check_version(entry.version, supported_version)?;
    let command = entry.command.ok_or(WireError::UnknownCommand)?;
    let log_entry = LogEntry {
        time: Timestamp(entry.cluster_time_ms),
        command: from_wire::decode_command(command)?,
    };
    Ok((log_entry, entry.clock_offset_ms))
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

pub(super) fn check_version(found: u32, supported_version: u32) -> Result<(), WireError> {
    if found == 0 || found > supported_version {
        return Err(WireError::Version {
            found,
            supported_version,
        });
    }
    Ok(())
}

/// Converts a queue item reference from a Settle, Lease or Admin request.
///
/// # Errors
/// [`WireError::Field`] if the reference is missing or the message ID is not 16 bytes long.
pub fn item_id_from_wire(item: Option<v1::ItemRef>) -> Result<queue::ItemId, WireError> {
    from_wire::decode_item_id(item)
}

/// The reverse of [`item_id_from_wire`].
pub fn to_item_ref(item: queue::ItemId) -> v1::ItemRef {
    to_wire::encode_item_id(&item)
}

/// Converts a recipient's delivery result from a Settle request.
///
/// # Errors
/// Returns [`WireError::Field`] for an unknown verdict or a reply code of more than three digits.
pub fn result_from_wire(result: v1::RecipientResult) -> Result<queue::RecipientResult, WireError> {
    from_wire::decode_recipient_result(result)
}

/// Converts a recipient's delivery result to protobuf.
pub fn result_to_wire(result: &queue::RecipientResult) -> v1::RecipientResult {
    to_wire::encode_recipient_result(result)
}

/// Converts a message's origin to protobuf.
pub fn origin_to_wire(origin: &queue::MessageOrigin) -> v1::Origin {
    to_wire::encode_origin(origin)
}

/// Parses a 16-byte message ID.
///
/// # Errors
/// [`WireError::Field`] for any other length.
pub fn parse_message_id(bytes: &[u8]) -> Result<Ulid, WireError> {
    from_wire::ulid(bytes)
}
