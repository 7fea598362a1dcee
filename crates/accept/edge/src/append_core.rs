//! I/O-free state of a message being appended to the queue: its id, the chunks already sent, and
//! the SMTP reply for each outcome. Driven by `append.rs` and by the simulation.
//!
//! From state machine version 4, the relay's `ReceivedField` field is sent separately, at the final
//! dot. With older versions it is prepended to the content.

use bytes::{Bytes, BytesMut};
use message::trace::ReceivedField;
use message::{Digest, DigestHasher, Reply, Ulid};
use proto::v1::append_request::What;
use proto::v1::{AppendAbandon, AppendChunk, AppendMessage, HeadDigest, MessageFacts};
use rpc::client::AppendResult;

pub use crate::append_request::{RequiredExtensions, build_message_metadata};

/// Maximum size in bytes of a chunk, and of a body sent in one request (`AppendChunk` in
/// `queue.proto`).
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// First queue state machine version that stores the parts of a message separately.
pub const SPLIT_MESSAGES_MIN_VERSION: u32 = 4;
/// Placeholder that the real message id, which has the same length, later overwrites.
const MESSAGE_ID_PLACEHOLDER: &str = "00000000000000000000000000";

/// The result of appending a message to the queue.
#[derive(Debug)]
pub enum AppendOutcome {
    /// A majority of replicas has the message on disk.
    Queued(Ulid),
    /// Nothing was queued, because the message with this ID has the same idempotency key and
    /// request digest. A majority of replicas has that message on disk.
    Duplicate(Ulid),
    /// Nothing was queued, because the idempotency key was used with another request digest.
    KeyConflict,
    /// The message was not queued. Holds the reply for the client and a reason label for metrics
    /// and logs.
    Refused(Option<Ulid>, Reply, &'static str),
    /// The message may or may not be queued, so the client must get no reply.
    Unknown(Ulid),
}

/// A message id and the shard that it permanently maps to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessagePlacement {
    /// The message id.
    pub id: Ulid,
    /// The shard encoded in the id.
    pub shard: u32,
}

/// A message being sent to the queue, possibly in chunks.
pub struct OutgoingMessage {
    /// The `ReceivedField` field and other header fields that the relay adds, if they are sent to
    /// the queue separately from the content.
    head: Option<Vec<u8>>,
    /// Size in bytes of the relay's `ReceivedField` field and any header fields prepended to it.
    trace_bytes: usize,
    trace_ascii: bool,
    /// Offset of the message id in the trace field.
    id_offset: usize,
    placement: Option<MessagePlacement>,
    chunks: u32,
    /// Running digest of the chunks. Boxed because it is large and most messages have no chunks.
    digester: Option<Box<DigestHasher>>,
    /// Total bytes sent in chunks.
    chunked_bytes: u64,
}

impl OutgoingMessage {
    /// Returns the new message and the bytes to prepend to its content. `trace` is the relay's
    /// `ReceivedField` field, whose id is filled in later. `separate_head` is true if the queue
    /// stores that field separately.
    pub fn new(trace: ReceivedField<'_>, separate_head: bool) -> (OutgoingMessage, Vec<u8>) {
        let id = MESSAGE_ID_PLACEHOLDER;
        let trace = ReceivedField { id, ..trace }.compose();
        let marker = format!(" id {MESSAGE_ID_PLACEHOLDER}");
        // Use the first occurrence of ` id ` plus the placeholder in the `ReceivedField` field: the
        // values before it contain no spaces, but a quoted recipient after it could contain the
        // same text.
        let id_offset = trace
            .windows(marker.len())
            .position(|w| w == marker.as_bytes())
            .map_or(0, |at| at + marker.len() - MESSAGE_ID_PLACEHOLDER.len());
        let (trace_bytes, trace_ascii) = (trace.len(), trace.is_ascii());
        let (head, leading) = if separate_head {
            (Some(trace), Vec::new())
        } else {
            (None, trace)
        };
        let outgoing = OutgoingMessage {
            head,
            trace_bytes,
            trace_ascii,
            id_offset,
            placement: None,
            chunks: 0,
            digester: None,
            chunked_bytes: 0,
        };
        (outgoing, leading)
    }

    /// Inserts `fields` above the relay's trace field (RFC 8601 section 5). If that field is part
    /// of the buffered `content`, no chunk may have been sent yet.
    pub fn prepend_header_fields(&mut self, fields: &[u8], content: &mut BytesMut) {
        match &mut self.head {
            Some(head) => *head = [fields, head].concat(),
            None if fields.is_empty() => {}
            None => *content = BytesMut::from(&[fields, content].concat()[..]),
        }
        self.trace_bytes += fields.len();
        self.id_offset += fields.len();
        self.trace_ascii &= fields.is_ascii();
    }

    /// Removes the description of the client from the trace field, which may start the buffered
    /// `content`. Call before prepending fields. Returns false if the field was already sent.
    pub fn hide_client(&mut self, content: &mut BytesMut) -> bool {
        let removed_bytes = match &mut self.head {
            Some(head) => {
                let clause = ReceivedField::client_clause(head);
                head.drain(clause).len()
            }
            None if self.chunks > 0 => return false,
            None => {
                let clause = ReceivedField::client_clause(content);
                content.copy_within(clause.end.., clause.start);
                content.truncate(content.len() - clause.len());
                clause.len()
            }
        };
        self.trace_bytes -= removed_bytes;
        self.id_offset -= removed_bytes;
        true
    }

    /// Removes the `for` clause from a trace field that is sent separately.
    pub fn hide_recipient(&mut self) {
        let Some(head) = &mut self.head else { return };
        let start = self.id_offset + MESSAGE_ID_PLACEHOLDER.len();
        // The date after the last semicolon has none, but a quoted address may.
        if let Some(end) = head.iter().rposition(|byte| *byte == b';') {
            self.trace_bytes -= head.drain(start..end).len();
        }
    }

    /// Returns true if the relay's header fields are sent separately from the content.
    pub fn sends_header_separately(&self) -> bool {
        self.head.is_some()
    }

    /// Returns the size of the relay's trace field in bytes.
    pub fn trace_bytes(&self) -> usize {
        self.trace_bytes
    }

    /// Returns true if the relay's trace field is pure ASCII.
    pub fn trace_is_ascii(&self) -> bool {
        self.trace_ascii
    }

    /// Returns the number of bytes that the relay prepended to the client's content.
    pub fn prepended_content_bytes(&self) -> usize {
        match self.head {
            Some(_) => 0,
            None => self.trace_bytes,
        }
    }

    /// Returns the message's id and shard, once assigned.
    pub fn placement(&self) -> Option<MessagePlacement> {
        self.placement
    }

    /// Returns true if at least one chunk was sent.
    pub fn has_sent_chunks(&self) -> bool {
        self.chunks > 0
    }

    /// Returns true if no chunk was sent and content of the given size fits in one request.
    pub fn fits_single_request(&self, content_len: usize) -> bool {
        !self.has_sent_chunks() && content_len + self.separate_header_bytes() <= CHUNK_BYTES_MAX
    }

    fn separate_header_bytes(&self) -> usize {
        self.head.as_ref().map_or(0, Vec::len)
    }

    /// Assigns the message id and writes it into the trace field, which may be in the buffered
    /// `content`. Call once, before sending anything.
    pub fn assign_id(&mut self, place: MessagePlacement, content: &mut [u8]) {
        self.placement = Some(place);
        let trace = match &mut self.head {
            Some(head) => &mut head[..],
            None => content,
        };
        if let Some(room) =
            trace.get_mut(self.id_offset..self.id_offset + MESSAGE_ID_PLACEHOLDER.len())
        {
            room.copy_from_slice(place.id.to_string().as_bytes());
        }
    }

    /// Builds the request for the next chunk. The queue must have stored the previous chunk.
    pub fn chunk_request(&mut self, place: MessagePlacement, data: Bytes) -> What {
        self.digester.get_or_insert_default().update(&data);
        self.chunked_bytes += data.len() as u64;
        let seq = self.chunks;
        self.chunks += 1;
        let message = proto::ulid_bytes(place.id);
        What::Chunk(AppendChunk {
            message,
            seq,
            data,
            ..AppendChunk::default()
        })
    }

    /// Builds the final request, which creates the message. `content` is the whole content, or
    /// empty if chunks were sent.
    pub fn final_request(&self, mut facts: MessageFacts, content: Bytes) -> What {
        let head = self.head.as_deref().unwrap_or_default();
        if !head.is_empty() {
            facts.head = Some(HeadDigest {
                size: head.len() as u32,
                digest: Bytes::copy_from_slice(&Digest::compute(head).0),
            });
        }
        let (content_len, digest, body) = match &self.digester {
            Some(digester) => {
                facts.chunks = self.chunks;
                let head = Bytes::copy_from_slice(head);
                (self.chunked_bytes, digester.finish(), head)
            }
            None => {
                let body = if head.is_empty() {
                    content.clone()
                } else {
                    [head, &content].concat().into()
                };
                (content.len() as u64, Digest::compute(&content), body)
            }
        };
        facts.size = content_len + head.len() as u64;
        facts.digest = Bytes::copy_from_slice(&digest.0);
        let facts = Some(facts);
        What::Append(AppendMessage {
            facts,
            body,
            is_reserved: false,
        })
    }

    /// Builds the request that aborts a chunked upload, so the queue can drop the chunks before
    /// they expire.
    pub fn abandon_request(&self) -> Option<(MessagePlacement, What)> {
        let place = self.placement.filter(|_| self.has_sent_chunks())?;
        let message = proto::ulid_bytes(place.id);
        Some((place, What::Abandon(AppendAbandon { message })))
    }
}

/// Maps the result of the final, idempotent append request to the outcome for the client.
pub fn outcome_from_append_result(id: Ulid, result: AppendResult) -> AppendOutcome {
    match result {
        AppendResult::Created | AppendResult::AlreadyQueued => AppendOutcome::Queued(id),
        // An earlier attempt of this very append may have recorded the key.
        AppendResult::Duplicate(original) if original == id => AppendOutcome::Queued(id),
        AppendResult::Duplicate(original) => AppendOutcome::Duplicate(original),
        AppendResult::KeyConflict => AppendOutcome::KeyConflict,
        AppendResult::TimedOut { unknown: true } => AppendOutcome::Unknown(id),
        other => {
            let (reply, reason) = chunk_rejection(other).unwrap_or((Reply::try_again(), "error"));
            AppendOutcome::Refused(Some(id), reply, reason)
        }
    }
}

/// Returns the reply and reason label if a chunk was not stored. A chunk alone creates no message,
/// so an unknown result can safely be reported as a failure.
pub fn chunk_rejection(result: AppendResult) -> Option<(Reply, &'static str)> {
    match result {
        AppendResult::ChunkStored | AppendResult::Reserved => None,
        AppendResult::Full => Some((Reply::queue_full(), "full")),
        AppendResult::ShareFull(text) => {
            Some((Reply::queue_share_full().with_detail(text), "share"))
        }
        AppendResult::TimedOut { .. } => Some((Reply::queue_unreachable(), "unreachable")),
        AppendResult::Stale => Some((Reply::try_again(), "stale")),
        AppendResult::UploadGone => Some((Reply::try_again(), "upload_gone")),
        AppendResult::Conflict => {
            tracing::error!(
                "message ID conflict: the queue already has a different message with this newly generated ID (a bug or an attack); deferring the message"
            );
            Some((Reply::try_again(), "conflict"))
        }
        other => {
            tracing::error!(answer = ?other, "unexpected response from the queue; check that the edge and queue nodes run compatible versions");
            Some((Reply::try_again(), "invalid"))
        }
    }
}
