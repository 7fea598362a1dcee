//! Who waits for an answer of this node's leaders. They know a request by its number and a Lease stream by its own; here are the
//! channels and permits behind the numbers.

use std::collections::HashMap;

use leader::{Answer, LeaderOutput};
use leader::{Outgoing, RequestId, StreamId, Ticket};
use proto::v1;
use tokio::sync::{mpsc::UnboundedSender, oneshot};

use crate::event::{AppendReply, SettleReply};

/// Where one answer goes.
pub enum Reply {
    Append(AppendReply),
    Settle(SettleReply),
    Act(oneshot::Sender<v1::ActResponse>),
    Records(oneshot::Sender<v1::WriteRecordsResponse>),
}

/// All that wait. What is dropped unanswered tells its client so itself.
#[derive(Default)]
pub struct Replies {
    last: RequestId,
    waiting: HashMap<RequestId, Reply>,
    streams: HashMap<StreamId, UnboundedSender<Outgoing>>,
}

impl Replies {
    /// A request that a leader is asked; its number.
    pub fn add(&mut self, reply: Reply) -> RequestId {
        self.last += 1;
        self.waiting.insert(self.last, reply);
        self.last
    }

    /// Nobody will decide on a request any more: its fate is unknown.
    pub fn forget(&mut self, request: RequestId) {
        self.waiting.remove(&request);
    }

    /// A Lease stream stands.
    pub fn connected(&mut self, stream: StreamId, to: UnboundedSender<Outgoing>) {
        self.streams.insert(stream, to);
    }

    /// A Lease stream is gone.
    pub fn disconnected(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }

    /// Sends the answers and events that a leader gave out. Whoever has gone away asks again.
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

    /// The replies to proposals that are answered at commit, for the Raft thread.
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
