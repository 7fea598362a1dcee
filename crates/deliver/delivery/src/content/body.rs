//! Streams a message body to the next hop in bounded chunks, converting it if needed and verifying
//! it before the end.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::BodyVerifier;
use message::mime::MimeRewriter;
use rpc::{CallError, QueueClient};

use crate::attempt::DeliveryItem;
use crate::clock::now;
use crate::content::form::{ConvertedMessageInfo, MessageConversion};
use crate::content::loaded::LoadedBody;

/// Chunk size in bytes for large bodies: the maximum that one Fetch RPC returns.
const BODY_FETCH_CHUNK_BYTES: u32 = 1024 * 1024;

/// Why a message body cannot be read now. The item is deferred.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyReadError {
    #[error("failed to read the message body from the queue: {0}")]
    Fetch(#[from] CallError),
    #[error("the message body in the queue is truncated: got {offset} of {size} bytes")]
    Truncated { offset: u64, size: u64 },
    #[error("the message body in the queue is corrupt (digest mismatch)")]
    DigestMismatch,
}

/// Reads a message body: inline from the leased item, from a [`LoadedBody`], or from the queue in
/// chunks.
pub(crate) struct BodyReader {
    /// The loaded body and the index of its next chunk. Released with the last chunk, so that it
    /// is not held while the next hop decides.
    loaded: Option<(Arc<LoadedBody>, usize)>,
    /// Whether the body was verified when it was loaded.
    is_verified: bool,
    /// Verifies the body's digest. `None` if the leased item has no digest.
    check: Option<BodyVerifier>,
    form: MessageConversion,
    transform: ChunkTransform,
    offset: u64,
    size: u64,
    started: Instant,
}

/// The transformation applied to each chunk.
enum ChunkTransform {
    Whole,
    Rewrite(Option<Box<MimeRewriter>>),
}

impl BodyReader {
    pub(crate) fn new(work: &DeliveryItem, form: &MessageConversion) -> BodyReader {
        let message = work.handout.message.as_ref();
        let size = message.map_or(0, |message| message.size);
        let digest = message.and_then(proto::body_digest);
        let (form, transform) = match form {
            MessageConversion::Whole => (MessageConversion::Whole, ChunkTransform::Whole),
            MessageConversion::Converted(plan, _) => (
                MessageConversion::Converted(plan.clone(), ConvertedMessageInfo::default()),
                ChunkTransform::Rewrite(Some(Box::new(MimeRewriter::new(plan.clone())))),
            ),
        };
        let loaded = work.signature.body.get();
        BodyReader {
            is_verified: loaded.is_some(),
            loaded: loaded.map(|body| (body, 0)),
            check: digest.map(BodyVerifier::new),
            form,
            transform,
            offset: 0,
            size,
            started: now(),
        }
    }

    /// Returns the next chunk to send, and whether it is the last.
    pub(crate) async fn next(
        &mut self,
        queue: &QueueClient,
        work: &DeliveryItem,
    ) -> Result<(Bytes, bool), BodyReadError> {
        let inline = &work.handout.body;
        let bytes = if !inline.is_empty() || self.size == 0 {
            inline.clone()
        } else if let Some((body, index)) = &mut self.loaded {
            let chunk = body.chunks().get(*index).cloned();
            *index += 1;
            chunk.unwrap_or_default()
        } else {
            let length = u32::try_from(self.size - self.offset)
                .unwrap_or(u32::MAX)
                .min(BODY_FETCH_CHUNK_BYTES);
            queue
                .fetch_body_range(work.shard, work.item.message, self.offset, length)
                .await?
        };
        if bytes.is_empty() && self.offset < self.size {
            return Err(BodyReadError::Truncated {
                offset: self.offset,
                size: self.size,
            });
        }
        let last = self.offset + bytes.len() as u64 >= self.size;
        if last {
            self.loaded = None;
        }
        if !self.is_verified
            && let Some(check) = &mut self.check
        {
            check.update(&bytes);
        }
        self.offset += bytes.len() as u64;
        let sent = match &mut self.transform {
            ChunkTransform::Whole => bytes,
            ChunkTransform::Rewrite(rewriter) => convert_chunk(rewriter, &bytes, last),
        };
        if let MessageConversion::Converted(_, written) = &mut self.form {
            written.bytes += sent.len() as u64;
            written.eight_bit |= !sent.is_ascii();
        }
        Ok((sent, last))
    }

    /// Consumes the reader and returns whether the message was sent unchanged or converted. The
    /// converted size and 8-bit flag are accurate only after the whole body was read.
    pub(crate) fn into_form(self) -> MessageConversion {
        self.form
    }

    /// Verifies that the data read matches the size and digest accepted by the edge node.
    pub(crate) fn check(&self, work: &DeliveryItem) -> Result<(), BodyReadError> {
        let digest_matches = self.check.as_ref().is_some_and(BodyVerifier::is_valid);
        if (self.is_verified || digest_matches) && self.offset == self.size {
            return Ok(());
        }
        metrics::counter!("postroad_bodies_damaged_total").increment(1);
        tracing::error!(
            item = %work.item,
            shard = work.shard,
            octets = self.offset,
            seconds = (now() - self.started).as_secs(),
            "message body digest mismatch; not sending the corrupt message; check the disks of \
             the queue nodes");
        Err(BodyReadError::DigestMismatch)
    }
}

fn convert_chunk(rewriter: &mut Option<Box<MimeRewriter>>, chunk: &[u8], last: bool) -> Bytes {
    let Some(mut now) = rewriter.take() else {
        return Bytes::new();
    };
    let mut out = now.push(chunk);
    if last {
        out.extend(now.finish())
    } else {
        *rewriter = Some(now)
    }
    out.into()
}
