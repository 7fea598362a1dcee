//! Settling: what a next hop said must reach the queue, however long that takes.

use futures::StreamExt;
use prost::Message;

use super::OpenStreamResult;
use super::lane::{Frames, Lane, LaneKind};
use super::route::Link;
use super::{Node, QueueClient, Reply, RetryState};
use crate::tls::MESSAGE_BYTES_MAX;
use crate::v1::queue_client::QueueClient as Stub;
use crate::v1::{SettleAnswer, SettleAnswers, SettleFrame, SettleRequest};

/// What the queue made of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettleOutcome {
    /// It counts.
    Applied,
    /// The item had ended before.
    AlreadyTerminal,
    /// The token is old and the result is not a success: another attempt has the item.
    Fenced,
}

impl QueueClient {
    /// Settles an item and waits for the outcome, without giving up: dropping the future is the only cancel.
    /// `request.request` is filled in here.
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

/// The lane of settles.
pub(crate) struct Settles;

impl LaneKind for Settles {
    type Request = SettleRequest;
    type Frame = SettleFrame;
    type Answer = SettleAnswer;
    type Answers = SettleAnswers;
    const NAME: &'static str = "settle";
    /// As many as the leader puts into one entry.
    const REQUESTS_MAX: usize = 256;
    /// The leader's entry takes 64 KiB; a frame may feed several shards.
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
