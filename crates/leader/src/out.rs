//! What a leader wants done: values, which its driver carries to where they go. Nothing here knows a channel.

use proto::v1;
use proto::v1::lease_event::What;
use proto::v1::{AppendOutcome, SettleOutcome};
use replica::node::Proposal;

use super::PendingHeaderRead;
use crate::{BodyPiece, Outgoing, RequestId, StreamId, Ticket};

/// What a leader wants done.
#[derive(Default)]
pub struct LeaderOutput {
    /// To be proposed, in order.
    pub proposals: Vec<Proposal>,
    /// The requests whose proposals are answered at commit, which needs no word of the leader's.
    pub at_commit: Vec<(Ticket, RequestId)>,
    /// Header blocks to be read; the work goes on when they are there.
    pub reads: Vec<(PendingHeaderRead, Vec<BodyPiece>)>,
    /// Requests that come to their end. What an answer promises is committed when it stands here.
    pub answers: Vec<(RequestId, Answer)>,
    /// What delivery nodes hear on their Lease streams, in order.
    pub events: Vec<(StreamId, Outgoing)>,
}

/// The answer to a request.
#[derive(Clone, PartialEq, Debug)]
pub enum Answer {
    /// To one of an Append stream, with the address of another leader where one is known.
    Append(AppendOutcome, String),
    /// The same, of a Settle stream.
    Settle(SettleOutcome, String),
    /// To a person.
    Act(v1::ActResponse),
    /// To a write of records.
    Records(v1::WriteRecordsResponse),
}

impl LeaderOutput {
    pub(super) fn answer_append(&mut self, request: RequestId, outcome: AppendOutcome) {
        let answer = Answer::Append(outcome, String::new());
        self.answers.push((request, answer));
    }

    pub(super) fn answer_settle(&mut self, request: RequestId, outcome: SettleOutcome) {
        let answer = Answer::Settle(outcome, String::new());
        self.answers.push((request, answer));
    }

    /// An event of a shard for a Lease stream.
    pub fn event(&mut self, stream: StreamId, shard: u32, what: What) {
        let event = v1::LeaseEvent {
            shard,
            what: Some(what),
        };
        self.events.push((stream, Outgoing::Event(Box::new(event))));
    }
}
