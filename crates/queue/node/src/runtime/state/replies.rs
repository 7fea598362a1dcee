//! Reply channels for pending requests. Shard leaders refer to requests and lease streams by ID,
//! and this module maps the IDs to their channels.

use std::collections::HashMap;

use leader::{Answer, LeaderOutput};
use leader::{Outgoing, RequestId, StreamId, Ticket};
use proto::v1;
use tokio::sync::{mpsc::UnboundedSender, oneshot};

use crate::event::{AppendReply, SettleReply};

/// The reply channel of one request.
pub enum Reply {
    Append(AppendReply),
    Settle(SettleReply),
    Act(oneshot::Sender<v1::ActResponse>),
    Records(oneshot::Sender<v1::WriteRecordsResponse>),
}

/// All pending requests and lease streams. Dropping an unanswered reply notifies its client.
#[derive(Default)]
pub struct Replies {
    last_request_id: RequestId,
    waiting: HashMap<RequestId, Reply>,
    streams: HashMap<StreamId, UnboundedSender<Outgoing>>,
}

impl Replies {
    /// Registers a request and returns its ID.
    pub fn add(&mut self, reply: Reply) -> RequestId {
        self.last_request_id += 1;
        self.waiting.insert(self.last_request_id, reply);
        self.last_request_id
    }

    /// Drops a request that will not be answered. Its outcome is unknown.
    pub fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    /// Registers a lease stream.
    pub fn add_stream(&mut self, stream: StreamId, to: UnboundedSender<Outgoing>) {
        self.streams.insert(stream, to);
    }

    /// Removes a lease stream.
    pub fn remove_stream(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }

    /// Sends a leader's responses and events. Disconnected clients will retry.
    pub fn deliver(&mut self, out: &mut LeaderOutput) {
        for (request, answer) in out.answers.drain(..) {
            match (self.waiting.remove(&request), answer) {
                (Some(Reply::Append(reply)), Answer::Append(outcome, leader_address)) => {
                    reply.send_with(outcome, leader_address, String::new());
                }
                (Some(Reply::Settle(reply)), Answer::Settle(outcome, leader_address)) => {
                    reply.send(outcome, leader_address);
                }
                (Some(Reply::Act(reply)), Answer::Act(response)) => drop(reply.send(response)),
                (Some(Reply::Records(reply)), Answer::Records(response)) => {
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
        requests: Vec<(Ticket, RequestId)>,
    ) -> Vec<(Ticket, AppendReply)> {
        let replies = requests.into_iter().filter_map(|(ticket, request)| {
            match self.waiting.remove(&request)? {
                Reply::Append(reply) => Some((ticket, reply)),
                Reply::Settle(_) | Reply::Act(_) | Reply::Records(_) => None,
            }
        });
        replies.collect()
    }
}
