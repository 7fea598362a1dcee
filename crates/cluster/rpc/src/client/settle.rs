//! Settles delivery results with the queue. A next hop's reply must reach the queue, so there is no
//! deadline.

use futures::StreamExt;
use prost::Message;

use super::OpenStreamResult;
use super::lane::{Frames, Lane, LaneKind};
use super::route::Link;
use super::{Node, QueueClient, Reply, RetryState};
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
    /// The lease token is stale and the result is not a success. Another attempt owns the item.
    Fenced,
}

impl QueueClient {
    /// Settles an item, retrying until there is an outcome. Drop the future to cancel.
    /// `request.request` is set by this method.
    pub async fn settle(&self, request: SettleRequest) -> SettleOutcome {
        let mut tries = RetryState::new(request.shard, None);
        loop {
            if let Ok(node) = self.inner.nodes.get(&self.target(&mut tries))
                && let Reply::Answer(answer) =
                    node.settles(self).request(request.clone(), None).await
                && let Some(outcome) = tries.handle_settle_answer(&answer)
            {
                return outcome;
            }
            self.wait_for_retry(&mut tries).await;
        }
    }
}

impl Node {
    fn settles(&self, client: &QueueClient) -> &Lane<Settles> {
        self.settles
            .get_or_init(|| Lane::new(self.link.clone(), client.topology()))
    }
}

/// Marker type for the settle request stream.
pub(crate) struct Settles;

impl LaneKind for Settles {
    type Request = SettleRequest;
    type Frame = SettleFrame;
    type Answer = SettleAnswer;
    type Answers = SettleAnswers;
    const NAME: &'static str = "settle";
    /// The most that the leader puts into one log entry.
    const REQUESTS_MAX: usize = 256;
    /// A log entry holds 64 KiB, and one frame may cover several shards.
    const BYTES_MAX: usize = 256 * 1024;

    fn wire_size(request: &SettleRequest) -> usize {
        request.encoded_len()
    }

    fn shard(request: &SettleRequest) -> u32 {
        request.shard
    }

    fn set_id(request: &mut SettleRequest, id: u64) {
        request.request = id;
    }

    fn frame(requests: Vec<SettleRequest>) -> SettleFrame {
        SettleFrame { requests }
    }

    async fn open(link: Link, frames: Frames<Settles>) -> OpenStreamResult<SettleAnswers> {
        if let Some((node, role)) = link.local() {
            return node.settle(role, frames.map(Ok).boxed());
        }
        let mut stub = Stub::new(link.channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(stub.settle(frames).await?.into_inner().boxed())
    }

    fn answers(answers: SettleAnswers) -> Vec<SettleAnswer> {
        answers.answers
    }

    fn id(answer: &SettleAnswer) -> u64 {
        answer.request
    }
}
