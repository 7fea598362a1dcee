//! A message on its way to the queue: its id, which parts of it were sent, in which form the rest goes, and what its client hears of each
//! outcome. A core: `append.rs` drives it, and so does the simulation.
//!
//! The relay's own field goes with the final dot, apart from the content, where the queue keeps heads apart (since version 4 of its state
//! machine); before, it leads the content.

use bytes::{Bytes, BytesMut};
use mail::trace::Received;
use mail::{Digest, Digester, Reply, Ulid};
use proto::client::AppendResult;
use proto::v1::append_request::What;
use proto::v1::{AppendAbandon, AppendChunk, AppendMessage, HeadDigest, MessageFacts};

pub use crate::append_request::{RequiredExtensions, message};

/// Octets of one chunk, and of the largest body that goes as a whole (queue.proto, AppendChunk).
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The version of the queue's state machine that keeps the parts of a message apart.
pub const SPLIT_MESSAGES_MIN_VERSION: u32 = 4;
/// The text of an id that is not drawn yet: as long as the real one, which is written over it.
const ID_PLACEHOLDER: &str = "00000000000000000000000000";

/// How a message ended at the edge.
#[derive(Debug)]
pub enum Outcome {
    /// It is on a majority of disks.
    Queued(Ulid),
    /// It is not, and the client is told so; the text names the reason in metrics and logs.
    Refused(Option<Ulid>, Reply, &'static str),
    /// Nobody knows; to say anything would be a lie.
    Unknown(Ulid),
}

/// Where a message goes: its id fixes its shard for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    /// Its id.
    pub id: Ulid,
    /// The shard that the id names.
    pub shard: u32,
}

/// A message of which something may have been sent.
pub struct Outgoing {
    /// The relay's own field, where it goes apart.
    head: Option<Vec<u8>>,
    /// Octets of that field.
    trace_bytes: usize,
    trace_ascii: bool,
    /// Where the id stands in it.
    id_offset: usize,
    placement: Option<Placement>,
    chunks: u32,
    /// Of the chunks, from the first on: it is large, and most messages have none.
    digester: Option<Box<Digester>>,
    /// Of the chunks.
    chunked_bytes: u64,
}

impl Outgoing {
    /// Gives also what leads its content. `trace`: the relay's own field, in which the id comes later. `separate_head`: the queue keeps heads apart.
    pub fn new(trace: Received<'_>, separate_head: bool) -> (Outgoing, Vec<u8>) {
        let id = ID_PLACEHOLDER;
        let trace = Received { id, ..trace }.compose();
        let marker = format!(" id {ID_PLACEHOLDER}");
        // The first one: what stands before it has no space in it, and the recipient behind it may have this in quotes.
        let id_offset = trace
            .windows(marker.len())
            .position(|w| w == marker.as_bytes())
            .map_or(0, |at| at + marker.len() - ID_PLACEHOLDER.len());
        let (trace_bytes, trace_ascii) = (trace.len(), trace.is_ascii());
        let (head, leading) = match separate_head {
            true => (Some(trace), Vec::new()),
            false => (None, trace),
        };
        let outgoing = Outgoing {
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

    /// Puts `fields` above the relay's own (RFC 8601 section 5). `content`: what was gathered. Where that field leads the content, no chunk
    /// may have been sent.
    pub fn prepend(&mut self, fields: &[u8], content: &mut BytesMut) {
        match &mut self.head {
            Some(head) => *head = [fields, head].concat(),
            None if fields.is_empty() => {}
            None => *content = BytesMut::from(&[fields, content].concat()[..]),
        }
        self.trace_bytes += fields.len();
        self.id_offset += fields.len();
        self.trace_ascii &= fields.is_ascii();
    }

    /// The relay's own fields go apart from the content.
    pub fn has_head(&self) -> bool {
        self.head.is_some()
    }

    /// Octets of the relay's own field.
    pub fn trace_bytes(&self) -> usize {
        self.trace_bytes
    }

    /// No octet of that field is above 127.
    pub fn trace_is_ascii(&self) -> bool {
        self.trace_ascii
    }

    /// Octets before the content that no client sent.
    pub fn prefix_len(&self) -> usize {
        match self.head {
            Some(_) => 0,
            None => self.trace_bytes,
        }
    }

    /// Where it goes, once that is known.
    pub fn placement(&self) -> Option<Placement> {
        self.placement
    }

    /// Chunks of it were sent.
    pub fn is_upload(&self) -> bool {
        self.chunks > 0
    }

    /// All of it goes in one request: nothing was sent, and the content is no longer than `content_len`.
    pub fn fits_single_request(&self, content_len: usize) -> bool {
        !self.is_upload() && content_len + self.head_bytes() <= CHUNK_BYTES_MAX
    }

    fn head_bytes(&self) -> usize {
        self.head.as_ref().map_or(0, Vec::len)
    }

    /// Its id is drawn: before anything of it is sent, and once. `content`: what was gathered.
    pub fn assign_id(&mut self, place: Placement, content: &mut [u8]) {
        self.placement = Some(place);
        let trace = match &mut self.head {
            Some(head) => &mut head[..],
            None => content,
        };
        if let Some(room) = trace.get_mut(self.id_offset..self.id_offset + ID_PLACEHOLDER.len()) {
            room.copy_from_slice(place.id.to_string().as_bytes());
        }
    }

    /// The next chunk; the queue must have the one before it.
    pub fn chunk(&mut self, place: Placement, data: Bytes) -> What {
        self.digester.get_or_insert_default().update(&data);
        self.chunked_bytes += data.len() as u64;
        let seq = self.chunks;
        self.chunks += 1;
        let message = proto::ulid_bytes(place.id);
        What::Chunk(AppendChunk { message, seq, data })
    }

    /// The request that makes the message. `content`: all of it where no chunk was sent, else nothing.
    pub fn finish(&self, mut facts: MessageFacts, content: Bytes) -> What {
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
                let body = match head.is_empty() {
                    true => content.clone(),
                    false => [head, &content].concat().into(),
                };
                (content.len() as u64, Digest::compute(&content), body)
            }
        };
        facts.size = content_len + head.len() as u64;
        facts.digest = Bytes::copy_from_slice(&digest.0);
        let facts = Some(facts);
        What::Append(AppendMessage { facts, body })
    }

    /// What the queue is told when nothing more comes: it need not keep the chunks until it finds them too old.
    pub fn abandon(&self) -> Option<(Placement, What)> {
        let place = self.placement.filter(|_| self.is_upload())?;
        let message = proto::ulid_bytes(place.id);
        Some((place, What::Abandon(AppendAbandon { message })))
    }
}

/// What the client hears of the request that makes the message: the table of the queue's idempotent append.
pub fn outcome(id: Ulid, result: AppendResult) -> Outcome {
    match result {
        AppendResult::Created | AppendResult::AlreadyQueued => Outcome::Queued(id),
        AppendResult::GaveUp { unknown: true } => Outcome::Unknown(id),
        other => {
            let (reply, reason) = chunk_rejection(other).unwrap_or((Reply::try_again(), "error"));
            Outcome::Refused(Some(id), reply, reason)
        }
    }
}

/// What a client hears when a chunk was not stored. A chunk alone makes no message, so an unknown outcome may be told.
pub fn chunk_rejection(result: AppendResult) -> Option<(Reply, &'static str)> {
    match result {
        AppendResult::ChunkStored => None,
        AppendResult::Full => Some((Reply::queue_full(), "full")),
        AppendResult::GaveUp { .. } => Some((Reply::queue_unreachable(), "unreachable")),
        AppendResult::Stale => Some((Reply::try_again(), "stale")),
        AppendResult::UploadGone => Some((Reply::try_again(), "upload_gone")),
        AppendResult::Conflict => {
            tracing::error!(
                "the queue holds another message under a fresh id: a bug or an attack; the message was refused"
            );
            Some((Reply::try_again(), "conflict"))
        }
        other => {
            tracing::error!(answer = ?other, "the queue does not understand this edge; compare their versions");
            Some((Reply::try_again(), "invalid"))
        }
    }
}
