//! The client side of the Append RPC, which edge (SMTP listener) nodes use to add a message to the
//! queue.

use std::time::{Duration, Instant};

use futures::StreamExt;
use prost::Message;
use ulid::Ulid;

use super::OpenStreamResult;
use super::batch_stream::{BatchStream, BatchStreamKind, OutgoingBatches};
use super::route::QueueNodeLink;
use super::{AppendRetryState, NodeConnection, QueueClient};
use crate::grpc::queue_client::QueueClient as Stub;
use crate::tls::MESSAGE_BYTES_MAX;
use proto::v1::append_request::What;
use proto::v1::{AppendAnswer, AppendAnswers, AppendFrame, AppendRequest};

/// The outcome of appending a message, or one chunk of a large message, to the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// A majority of replicas has the message on disk. The cluster is now responsible for it.
    Created,
    /// The message was already queued. Equivalent to [`AppendResult::Created`].
    AlreadyQueued,
    /// An earlier request with the same idempotency key and digest queued the message with this ID.
    /// Nothing new was queued.
    Duplicate(Ulid),
    /// The idempotency key belongs to a request with another digest. Nothing was queued.
    KeyConflict,
    /// The chunk is stored, and more chunks are expected.
    ChunkStored,
    /// The queue's disks are full, so nothing was written.
    Full,
    /// The mail would exceed a tenant's share of the disks, so nothing was written. The text is for
    /// the mail's sender.
    ShareFull(String),
    /// Disk space is set aside for the messages of a request.
    Reserved,
    /// A different message has this ID, which indicates a bug or an attack. Nothing was
    /// overwritten.
    Conflict,
    /// The queue does not have this message ID, and the ID's timestamp is more than 15 minutes from
    /// the cluster's clock.
    Stale,
    /// The chunks uploaded earlier for this message were dropped because they were too old, over
    /// quota or abandoned.
    UploadGone,
    /// The request violates the protocol, as described by the text.
    Invalid(String),
    /// The append got no definite result within [`super::APPEND_DEADLINE`].
    TimedOut {
        /// An attempt was sent but never answered, so the message may be queued. The SMTP client
        /// must not get a reply.
        unknown: bool,
    },
}

/// Returns `id`, moved to the shard that remembers the idempotency key with this hash. A message
/// with a key can be appended to no other shard.
pub fn message_id_for_key(id: Ulid, key: &[u8; 32]) -> Ulid {
    message::in_shard_of(id, Ulid(key[0].into()))
}

pub(super) async fn append_with_retries(
    client: &QueueClient,
    shard: u32,
    operation: What,
    timeout: Duration,
) -> AppendResult {
    let deadline = Instant::now() + timeout.min(client.inner.retry_timeout);
    let mut append = AppendRetryState::new(shard, Some(deadline));
    loop {
        if let Ok(node) = client
            .inner
            .nodes
            .get(&client.next_attempt_address(&mut append.retry_state))
        {
            // Cloning the operation is cheap: the body is reference-counted `Bytes`, so only the
            // envelope is copied.
            let request = AppendRequest {
                request: 0,
                shard,
                what: Some(operation.clone()),
            };
            let reply = node
                .append_stream(client)
                .send_request(request, Some(deadline))
                .await;
            if let Some(result) = append.handle_reply(reply) {
                return result;
            }
        }
        if !client.wait_for_retry(&mut append.retry_state).await {
            return append.timeout_result();
        }
    }
}

impl NodeConnection {
    fn append_stream(&self, client: &QueueClient) -> &BatchStream<AppendStreamKind> {
        self.appends
            .get_or_init(|| BatchStream::new(self.link.clone(), client.subscribe_topology()))
    }
}

/// Marker type for the append request stream.
pub(crate) struct AppendStreamKind;

impl BatchStreamKind for AppendStreamKind {
    type Request = AppendRequest;
    type Frame = AppendFrame;
    type Answer = AppendAnswer;
    type Answers = AppendAnswers;
    const NAME: &'static str = "append";
    /// Maximum append requests per batch. At 10 KiB per message this amortizes the per-batch cost.
    /// More would delay the first response.
    const REQUESTS_MAX: usize = 32;
    /// Maximum bytes per batch, equal to the size of one chunk of a large body.
    const BYTES_MAX: usize = 1024 * 1024;

    fn wire_size(request: &AppendRequest) -> usize {
        match &request.what {
            Some(What::Append(append)) => {
                append.body.len() + append.facts.as_ref().map_or(0, Message::encoded_len)
            }
            Some(What::Chunk(chunk)) => chunk.data.len(),
            Some(What::Reserve(reserve)) => reserve.encoded_len(),
            Some(What::Abandon(_)) | None => 0,
        }
    }

    fn target_shard(request: &AppendRequest) -> u32 {
        request.shard
    }

    fn set_request_id(request: &mut AppendRequest, id: u64) {
        request.request = id;
    }

    fn build_batch(requests: Vec<AppendRequest>) -> AppendFrame {
        AppendFrame { requests }
    }

    async fn open(
        link: QueueNodeLink,
        frames: OutgoingBatches<AppendStreamKind>,
    ) -> OpenStreamResult<AppendAnswers> {
        if let Some((node, role)) = link.in_process_node() {
            return node.open_append_stream(role, frames.map(Ok).boxed());
        }
        let mut stub = Stub::new(link.channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(stub.append(frames).await?.into_inner().boxed())
    }

    fn unpack_responses(answers: AppendAnswers) -> Vec<AppendAnswer> {
        answers.answers
    }

    fn request_id_of_response(answer: &AppendAnswer) -> u64 {
        answer.request
    }
}
