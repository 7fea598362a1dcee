//! Validates append requests from edge nodes once, before they are proposed. `apply` and the row
//! encoding rely on this.
//!
//! Together, the string limits keep a message's row below `state::ROW_BYTES_MAX`.

use bytes::Bytes;
use message::labels::Labels;
use message::notify::{ENVID_BYTES_MAX, ORCPT_BYTES_MAX};
use message::{MessageDsnParams, RecipientDsnParams};
use prost::Message as _;
use proto::limits::{SCHEDULE_AHEAD_MAX, SUBJECT_BYTES_MAX};
use proto::v1;
use queue::{MessageEnvelope, RECIPIENTS_PER_ITEM_MAX};

use super::{CONTEXT_BYTES_MAX, WireError, from_wire};

/// Bytes of a log entry's encoded command that are reserved for the leader's additions: times,
/// lease grants and framing.
const LEADER_RESERVED_BYTES: usize = 16 * 1024;

/// Maximum bytes in the name of a tenant or mail class. Both are Kubernetes names (RFC 1123
/// labels).
pub const TENANT_OR_CLASS_BYTES_MAX: usize = 63;

/// Maximum bytes in a destination. RFC 5321 4.5.3.1.2 limits a domain to 255.
pub const DESTINATION_BYTES_MAX: usize = 255;

/// Maximum bytes in an address. RFC 5321 4.5.3.1 limits the local part to 64 and the domain to 255.
pub const ADDRESS_BYTES_MAX: usize = 64 + 1 + 255;

/// Maximum bytes in the recorded Message-ID.
pub const MESSAGE_ID_BYTES_MAX: usize = 250;

/// Maximum bytes in the sender-supplied tag.
pub const TAG_BYTES_MAX: usize = 128;

/// Maximum bytes of sender-supplied metadata.
pub const METADATA_BYTES_MAX: usize = 512;

/// Maximum bytes in a host, node or principal name.
pub const HOST_OR_PRINCIPAL_BYTES_MAX: usize = 255;

/// Maximum bytes in a message's client address, listener name, TLS version or cipher, and in a
/// traceparent (which has 55).
pub const SHORT_FIELD_BYTES_MAX: usize = 64;

/// Maximum bytes in the hold reason of a queue item that starts out held.
pub const HOLD_REASON_BYTES_MAX: usize = 200;

/// Maximum size in bytes of an inline body, and of each chunk of a larger one. A Raft message holds
/// a few of these; larger parts would delay small mail.
pub const BODY_PART_MAX: u64 = 1024 * 1024;

/// Maximum number of chunks in one message body. Limited because the message's stored row lists
/// each chunk.
pub const BODY_CHUNKS_MAX: u32 = 256;

/// Maximum absolute value of a priority (RFC 6710).
pub const PRIORITY_MAX: i32 = 9;

/// Allowance in ms, beyond [`SCHEDULE_AHEAD_MAX`], for the time between the creation of a message's
/// ID and the edge's check of its send time. A slow upload can take hours.
const SCHEDULE_SLACK_MS: u64 = 24 * 60 * 60 * 1000;

fn field_error(field: &'static str, problem: impl Into<String>) -> WireError {
    WireError::Field {
        field,
        problem: problem.into(),
    }
}

/// Checks a string's length and rejects NUL, CR and LF. Metadata store keys use NUL as a
/// terminator.
fn check_text(field: &'static str, value: &str, max: usize) -> Result<(), WireError> {
    if value.len() > max {
        return Err(field_error(
            field,
            format!("value is too long ({} bytes, maximum {max})", value.len()),
        ));
    }
    if value.bytes().any(|b| matches!(b, 0 | b'\r' | b'\n')) {
        return Err(field_error(
            field,
            "value contains a NUL, CR or LF character",
        ));
    }
    Ok(())
}

fn check_required_text(field: &'static str, value: &str, max: usize) -> Result<(), WireError> {
    if value.is_empty() {
        return Err(field_error(field, "value must not be empty"));
    }
    check_text(field, value, max)
}

/// Validates an append request and splits it into metadata and body. The body is verified against
/// its digest, so corruption in transit is caught before the message is acknowledged.
///
/// # Errors
/// [`WireError::Field`] names the field and the limit. Respond with `APPEND_OUTCOME_INVALID` and
/// its text.
pub fn envelope_from_append(
    append: v1::AppendMessage,
) -> Result<(MessageEnvelope, Bytes), WireError> {
    let facts = append
        .facts
        .ok_or_else(|| field_error("facts", "required field is missing"))?;
    check_message(&facts)?;
    let origin = facts
        .origin
        .as_ref()
        .ok_or_else(|| field_error("origin", "required field is missing"))?;
    check_origin(origin)?;
    let length = facts.encoded_len();
    if length > CONTEXT_BYTES_MAX - LEADER_RESERVED_BYTES {
        let max = CONTEXT_BYTES_MAX - LEADER_RESERVED_BYTES;
        return Err(field_error(
            "facts",
            format!(
                "message metadata is too large ({length} bytes, maximum {max}): too many \
                 recipients, tags or metadata"
            ),
        ));
    }
    let facts = from_wire::decode_envelope(facts)?;
    check_send_options(&facts)?;
    check_body(&facts, &append.body)?;
    Ok((facts, append.body))
}

/// Validates a body chunk and returns its message ID.
///
/// # Errors
/// [`WireError::Field`], as in [`envelope_from_append`].
pub fn chunk_from_append(chunk: &v1::AppendChunk) -> Result<message::Ulid, WireError> {
    if chunk.data.is_empty() || chunk.data.len() as u64 > BODY_PART_MAX {
        return Err(field_error(
            "data",
            format!(
                "invalid chunk size of {} bytes: expected 1 to {BODY_PART_MAX}",
                chunk.data.len()
            ),
        ));
    }
    if chunk.seq >= BODY_CHUNKS_MAX {
        return Err(field_error(
            "seq",
            format!(
                "chunk number {} is out of range: a message body can have at most \
                 {BODY_CHUNKS_MAX} chunks",
                chunk.seq
            ),
        ));
    }
    from_wire::ulid(&chunk.message)
}

fn check_message(facts: &v1::MessageFacts) -> Result<(), WireError> {
    check_required_text("tenant", &facts.tenant, TENANT_OR_CLASS_BYTES_MAX)?;
    check_required_text("class", &facts.class, TENANT_OR_CLASS_BYTES_MAX)?;
    check_text("return_path", &facts.return_path, ADDRESS_BYTES_MAX)?;
    check_text("trace_context", &facts.trace_context, SHORT_FIELD_BYTES_MAX)?;
    if !(-PRIORITY_MAX..=PRIORITY_MAX).contains(&facts.priority) {
        return Err(field_error(
            "priority",
            format!(
                "{} is out of range: expected -{PRIORITY_MAX} to {PRIORITY_MAX}",
                facts.priority
            ),
        ));
    }
    // An append without items queues nothing, and serves to store its idempotency key.
    if facts.items.is_empty() && facts.idempotency.is_none() {
        return Err(field_error(
            "items",
            "cannot queue a message that has no recipients",
        ));
    }
    if u64::from(facts.header_size) > facts.size {
        return Err(field_error(
            "header_size",
            "header size exceeds the message size",
        ));
    }
    if let Some(head) = &facts.head
        && head.size > facts.header_size
    {
        return Err(field_error(
            "head.size",
            "internal error: the headers that the relay added to the message are larger than its \
             whole header section",
        ));
    }
    if let Some(dsn) = &facts.dsn
        && !(dsn.envid.is_empty() || MessageDsnParams::is_valid_envid(&dsn.envid))
    {
        let problem = format!("invalid ENVID: expected xtext of at most {ENVID_BYTES_MAX} bytes");
        return Err(field_error("dsn.envid", problem));
    }
    check_text("original_sender", &facts.original_sender, ADDRESS_BYTES_MAX)?;
    check_text(
        "submitter_tenant",
        &facts.submitter_tenant,
        TENANT_OR_CLASS_BYTES_MAX,
    )?;
    facts.labels.iter().try_for_each(check_labels)?;
    facts.items.iter().try_for_each(check_item)
}

fn check_labels(labels: &v1::Labels) -> Result<(), WireError> {
    let invalid = |error| field_error("labels", format!("{error}"));
    let mut checked = Labels::default();
    for tag in &labels.tags {
        checked.add_tag(tag).map_err(invalid)?;
    }
    for entry in &labels.metadata {
        checked
            .set_metadata(&entry.key, &entry.value)
            .map_err(invalid)?;
    }
    // Repetitions would get around the limits, because `Labels` counts them once.
    if checked.tags().len() + checked.metadata().len() < labels.tags.len() + labels.metadata.len() {
        return Err(field_error("labels", "a tag or a metadata key is repeated"));
    }
    check_text("labels.subject", &labels.subject, SUBJECT_BYTES_MAX)
}

fn check_send_options(facts: &MessageEnvelope) -> Result<(), WireError> {
    if let Some(idempotency) = &facts.options.idempotency
        && facts.message.to_bytes().last() != idempotency.key.0.first()
    {
        return Err(field_error(
            "idempotency.key",
            "the message ID is not in the shard that remembers this key",
        ));
    }
    let ahead_ms = SCHEDULE_AHEAD_MAX.as_millis() as u64 + SCHEDULE_SLACK_MS;
    let latest_ms = facts.message.timestamp_ms() + ahead_ms;
    if facts.options.not_before.is_some_and(|at| at.0 > latest_ms) {
        let days = SCHEDULE_AHEAD_MAX.as_secs() / (24 * 60 * 60);
        let problem = format!("the send time is more than {days} days ahead");
        return Err(field_error("not_before_ms", problem));
    }
    Ok(())
}

fn check_item(item: &v1::ItemFacts) -> Result<(), WireError> {
    check_required_text("destination", &item.destination, DESTINATION_BYTES_MAX)?;
    let count = item.recipients.len();
    if count == 0 || count > RECIPIENTS_PER_ITEM_MAX {
        let problem =
            format!("queue item has {count} recipients: expected 1 to {RECIPIENTS_PER_ITEM_MAX}");
        return Err(field_error("recipients", problem));
    }
    if let Some(owner) = &item.owner {
        check_required_text("owner.tenant", &owner.tenant, TENANT_OR_CLASS_BYTES_MAX)?;
        check_required_text("owner.class", &owner.class, TENANT_OR_CLASS_BYTES_MAX)?;
        check_text(
            "owner.principal",
            &owner.principal,
            HOST_OR_PRINCIPAL_BYTES_MAX,
        )?;
    }
    check_text("hold", &item.hold, HOLD_REASON_BYTES_MAX)?;
    if let Some(failure) = &item.failure {
        check_text("failure.enhanced", &failure.enhanced, SHORT_FIELD_BYTES_MAX)?;
        check_text("failure.text", &failure.text, queue::RESULT_TEXT_MAX)?;
    }
    let return_path = item.return_path.as_deref().unwrap_or_default();
    check_text("items.return_path", return_path, ADDRESS_BYTES_MAX)?;
    item.recipients.iter().try_for_each(check_recipient)
}

fn check_recipient(to: &v1::RecipientFacts) -> Result<(), WireError> {
    let original = to.dsn.as_ref().map_or("", |dsn| &dsn.original);
    if !original.is_empty() && !RecipientDsnParams::is_valid_orcpt(original) {
        let problem = format!(
            "invalid ORCPT: expected an address type and an address, at most {ORCPT_BYTES_MAX} \
             bytes"
        );
        return Err(field_error("dsn.original", problem));
    }
    check_text("original_address", &to.original_address, ADDRESS_BYTES_MAX)?;
    check_required_text("address", &to.address, ADDRESS_BYTES_MAX)
}

fn check_origin(origin: &v1::Origin) -> Result<(), WireError> {
    check_text("message_id", &origin.message_id, MESSAGE_ID_BYTES_MAX)?;
    check_text("tag", &origin.tag, TAG_BYTES_MAX)?;
    check_text("meta", &origin.meta, METADATA_BYTES_MAX)?;
    check_text(
        "client_address",
        &origin.client_address,
        SHORT_FIELD_BYTES_MAX,
    )?;
    check_text("helo", &origin.helo, HOST_OR_PRINCIPAL_BYTES_MAX)?;
    check_text("principal", &origin.principal, HOST_OR_PRINCIPAL_BYTES_MAX)?;
    check_text("listener", &origin.listener, SHORT_FIELD_BYTES_MAX)?;
    check_text("tls_version", &origin.tls_version, SHORT_FIELD_BYTES_MAX)?;
    check_text("tls_cipher", &origin.tls_cipher, SHORT_FIELD_BYTES_MAX)?;
    check_text("edge", &origin.edge, HOST_OR_PRINCIPAL_BYTES_MAX)
}

fn check_body(facts: &MessageEnvelope, body: &[u8]) -> Result<(), WireError> {
    let length = body.len() as u64;
    if facts.chunks > 0 {
        if facts.head.is_none() {
            return match length {
                0 => check_chunk_count(facts),
                _ => Err(field_error(
                    "body",
                    "internal error: the request to queue a message contains a body, although the \
                     body was already sent in chunks",
                )),
            };
        }
        if !facts.matches_body_digest(body) {
            return Err(field_error(
                "body",
                "the headers that the relay added to the message do not match their digest: they \
                 were corrupted in transit",
            ));
        }
        return check_chunk_count(facts);
    }
    if length != facts.size {
        return Err(field_error(
            "size",
            format!(
                "size mismatch: expected {} bytes, but the message body has {length}",
                facts.size
            ),
        ));
    }
    if length > BODY_PART_MAX {
        return Err(field_error(
            "body",
            format!(
                "message body is {length} bytes; a body larger than {BODY_PART_MAX} bytes must be \
                 sent in chunks"
            ),
        ));
    }
    if !facts.matches_body_digest(body) {
        return Err(field_error(
            "digest",
            "body digest mismatch: the message was corrupted in transit",
        ));
    }
    Ok(())
}

fn check_chunk_count(facts: &MessageEnvelope) -> Result<(), WireError> {
    // The size includes the head (the header fields stored in the append entry itself), which is
    // not part of any chunk.
    let head = facts.head.map_or(0, |head| u64::from(head.size));
    let content = facts.size.saturating_sub(head);
    if facts.chunks > BODY_CHUNKS_MAX || content > u64::from(facts.chunks) * BODY_PART_MAX {
        let problem = format!(
            "invalid chunk count {} for {content} bytes: the limit is {BODY_CHUNKS_MAX} chunks of \
             at most 1 MiB each",
            facts.chunks
        );
        return Err(field_error("chunks", problem));
    }
    Ok(())
}
