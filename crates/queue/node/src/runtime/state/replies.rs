//! Reply channels for pending requests. Leaders identify requests and lease streams by ID; this
//! module maps the IDs to channels and permits.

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
    last: RequestId,
    waiting: HashMap<RequestId, Reply>,
    streams: HashMap<StreamId, UnboundedSender<Outgoing>>,
}

impl Replies {
    /// Registers a request and returns its ID.
    pub fn add(&mut self, reply: Reply) -> RequestId {
        self.last += 1;
        self.waiting.insert(self.last, reply);
        self.last
    }

    /// Drops a request that will not be answered. Its outcome is unknown.
    pub fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    /// Registers a lease stream.
    pub fn connected(&mut self, stream: StreamId, to: UnboundedSender<Outgoing>) {
        self.streams.insert(stream, to);
    }

    /// Removes a lease stream.
    pub fn disconnected(&mut self, stream: StreamId) {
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
    pub fn at_commit(&mut self, requests: Vec<(Ticket, RequestId)>) -> Vec<(Ticket, AppendReply)> {
        let replies = requests.into_iter().filter_map(|(ticket, request)| {
            match self.waiting.remove(&request)? {
                Reply::Append(reply) => Some((ticket, reply)),
                Reply::Settle(_) | Reply::Act(_) | Reply::Records(_) => None,
            }
        });
        replies.collect()
    }
}
