//! Reports delivery results to the queue (the Settle RPC). The receiving server's reply must reach
//! the queue, so there is no deadline.

use futures::StreamExt;
use prost::Message;

use super::OpenStreamResult;
use super::batch_stream::{BatchStream, BatchStreamKind, OutgoingBatches};
use super::route::QueueNodeLink;
use super::{AttemptResponse, NodeConnection, QueueClient, RetryState};
use crate::grpc::queue_client::QueueClient as Stub;
use crate::tls::MESSAGE_BYTES_MAX;
use proto::v1::{SettleAnswer, SettleAnswers, SettleFrame, SettleRequest};

/// How the queue handled a delivery result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettleOutcome {
    /// The result was applied.
    Applied,
    /// The queue item was already finished.
    AlreadyTerminal,
    /// The result was ignored because the lease is stale and the result is not a success. Another
    /// delivery attempt owns the queue item.
    Fenced,
}

impl QueueClient {
    /// Reports the delivery result of a queue item, retrying until the queue gives an outcome. Drop
    /// the future to cancel. The request ID `request.request` is set by this method.
    pub async fn settle(&self, request: SettleRequest) -> SettleOutcome {
        let mut tries = RetryState::new(request.shard, None);
        loop {
            if let Ok(node) = self.inner.nodes.get(&self.next_attempt_address(&mut tries))
                && let AttemptResponse::Answer(answer) = node
                    .settle_stream(self)
                    .send_request(request.clone(), None)
                    .await
                && let Some(outcome) = tries.handle_settle_answer(&answer)
            {
                return outcome;
            }
            self.wait_for_retry(&mut tries).await;
        }
    }
}

impl NodeConnection {
    fn settle_stream(&self, client: &QueueClient) -> &BatchStream<SettleStreamKind> {
        self.settles
            .get_or_init(|| BatchStream::new(self.link.clone(), client.subscribe_topology()))
    }
}

/// Marker type for the stream of settle requests, which report delivery results to the queue.
pub(crate) struct SettleStreamKind;

impl BatchStreamKind for SettleStreamKind {
    type Request = SettleRequest;
    type Frame = SettleFrame;
    type Answer = SettleAnswer;
    type Answers = SettleAnswers;
    const NAME: &'static str = "settle";
    /// Maximum settle requests (delivery results) per batch, equal to the most that the leader puts
    /// into one Raft log entry.
    const REQUESTS_MAX: usize = 256;
    /// Maximum bytes per batch. A Raft log entry holds 64 KiB, and one batch may cover several
    /// shards.
    const BYTES_MAX: usize = 256 * 1024;

    fn wire_size(request: &SettleRequest) -> usize {
        request.encoded_len()
    }

    fn target_shard(request: &SettleRequest) -> u32 {
        request.shard
    }

    fn set_request_id(request: &mut SettleRequest, id: u64) {
        request.request = id;
    }

    fn build_batch(requests: Vec<SettleRequest>) -> SettleFrame {
        SettleFrame { requests }
    }

    async fn open(
        link: QueueNodeLink,
        frames: OutgoingBatches<SettleStreamKind>,
    ) -> OpenStreamResult<SettleAnswers> {
        if let Some((node, role)) = link.in_process_node() {
            return node.open_settle_stream(role, frames.map(Ok).boxed());
        }
        let mut stub = Stub::new(link.channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(stub.settle(frames).await?.into_inner().boxed())
    }

    fn unpack_responses(answers: SettleAnswers) -> Vec<SettleAnswer> {
        answers.answers
    }

    fn request_id_of_response(answer: &SettleAnswer) -> u64 {
        answer.request
    }
}
