//! Reply channels for pending requests. Shard leaders refer to requests and lease streams by ID,
//! and this module maps the IDs to their channels.

use std::collections::HashMap;

use leader::{LeaderOutput, LeaderResponse};
use leader::{LeaseStreamId, OutgoingLeaseMessage, ProposalId, RequestId};
use proto::v1;
use tokio::sync::{mpsc::UnboundedSender, oneshot};

use crate::event::{AppendResponder, SettleResponder};

/// The reply channel of one request.
pub enum ReplySender {
    Append(AppendResponder),
    Settle(SettleResponder),
    Act(oneshot::Sender<v1::ActResponse>),
    Records(oneshot::Sender<v1::WriteRecordsResponse>),
}

/// All pending requests and lease streams. Dropping an unanswered reply notifies its client.
#[derive(Default)]
pub struct PendingReplies {
    last_request_id: RequestId,
    waiting: HashMap<RequestId, ReplySender>,
    streams: HashMap<LeaseStreamId, UnboundedSender<OutgoingLeaseMessage>>,
}

impl PendingReplies {
    /// Registers a request and returns its ID.
    pub fn add_request(&mut self, reply: ReplySender) -> RequestId {
        self.last_request_id += 1;
        self.waiting.insert(self.last_request_id, reply);
        self.last_request_id
    }

    /// Drops a request that will not be answered. Its outcome is unknown.
    pub fn drop_request(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    /// Removes an append request, for the caller to answer it.
    pub fn take_append_request(&mut self, request: RequestId) -> Option<AppendResponder> {
        match self.waiting.remove(&request)? {
            ReplySender::Append(reply) => Some(reply),
            ReplySender::Settle(_) | ReplySender::Act(_) | ReplySender::Records(_) => None,
        }
    }

    /// Registers a lease stream.
    pub fn add_lease_stream(
        &mut self,
        stream: LeaseStreamId,
        to: UnboundedSender<OutgoingLeaseMessage>,
    ) {
        self.streams.insert(stream, to);
    }

    /// Removes a lease stream.
    pub fn remove_lease_stream(&mut self, stream: LeaseStreamId) {
        self.streams.remove(&stream);
    }

    /// Sends a shard leader's responses and lease events to their clients. Send errors are ignored,
    /// because disconnected clients retry.
    pub fn send_leader_output(&mut self, out: &mut LeaderOutput) {
        for (request, answer) in out.answers.drain(..) {
            match (self.waiting.remove(&request), answer) {
                (
                    Some(ReplySender::Append(reply)),
                    LeaderResponse::Append(outcome, leader_address),
                ) => {
                    reply.send_with_details(outcome, leader_address, String::new());
                }
                (Some(ReplySender::Append(reply)), LeaderResponse::Duplicate(original)) => {
                    reply.send_duplicate(original);
                }
                (
                    Some(ReplySender::Settle(reply)),
                    LeaderResponse::Settle(outcome, leader_address),
                ) => {
                    reply.send(outcome, leader_address);
                }
                (Some(ReplySender::Act(reply)), LeaderResponse::Act(response)) => {
                    drop(reply.send(response))
                }
                (Some(ReplySender::Records(reply)), LeaderResponse::Records(response)) => {
                    drop(reply.send(response));
                }
                (_, answer) => debug_assert!(false, "nobody asked for {answer:?}"),
            }
        }
        for (stream, event) in out.events.drain(..) {
            if let Some(to) = self.streams.get(&stream) {
                let _ = to.send(event);
            }
        }
    }

    /// Removes and returns the replies that the Raft thread sends at commit.
    pub fn take_commit_replies(
        &mut self,
        requests: Vec<(ProposalId, RequestId)>,
    ) -> Vec<(ProposalId, AppendResponder)> {
        let replies = requests.into_iter().filter_map(|(ticket, request)| {
            match self.waiting.remove(&request)? {
                ReplySender::Append(reply) => Some((ticket, reply)),
                ReplySender::Settle(_) | ReplySender::Act(_) | ReplySender::Records(_) => None,
            }
        });
        replies.collect()
    }
}
