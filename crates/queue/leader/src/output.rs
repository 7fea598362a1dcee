//! A shard leader's output as plain values, which the calling runtime carries out. No channels are
//! involved.

use proto::v1;
use proto::v1::lease_event::What;
use proto::v1::{AppendOutcome, SettleOutcome};
use queue::KeyReuse;
use replica::node::Proposal;

use super::PendingHeaderRead;
use crate::{BodyExtentLocation, LeaseStreamId, OutgoingLeaseMessage, ProposalId, RequestId};

/// The log proposals, disk reads, responses and stream events that a shard leader asks its caller
/// to carry out.
#[derive(Default)]
pub struct LeaderOutput {
    /// Entries to propose, in order.
    pub proposals: Vec<Proposal>,
    /// Requests to answer when their proposal commits, without involving the leader.
    pub at_commit: Vec<(ProposalId, RequestId)>,
    /// Message header blocks to read from the log for DSNs, each with the decision that resumes
    /// when the read completes.
    pub reads: Vec<(PendingHeaderRead, Vec<BodyExtentLocation>)>,
    /// Responses to send. Whatever a response promises is already committed.
    pub answers: Vec<(RequestId, LeaderResponse)>,
    /// Events to send on delivery nodes' Lease streams, in order.
    pub events: Vec<(LeaseStreamId, OutgoingLeaseMessage)>,
}

/// A shard leader's response to an append, delivery result (settle), admin action or record write
/// request.
#[derive(Clone, PartialEq, Debug)]
pub enum LeaderResponse {
    /// Response on an Append stream, with the new leader's address if known.
    Append(AppendOutcome, String),
    /// Response on an Append stream to a repeated request, with the ID that the first one queued.
    Duplicate(message::Ulid),
    /// Response on a Settle stream, with the new leader's address if known.
    Settle(SettleOutcome, String),
    /// Response to an admin action.
    Act(v1::ActResponse),
    /// Response to a record write.
    Records(v1::WriteRecordsResponse),
}

impl LeaderOutput {
    pub(super) fn respond_to_append(&mut self, request: RequestId, outcome: AppendOutcome) {
        let answer = LeaderResponse::Append(outcome, String::new());
        self.answers.push((request, answer));
    }

    pub(super) fn respond_to_key_reuse(&mut self, request: RequestId, reuse: KeyReuse) {
        match reuse {
            KeyReuse::Duplicate(original) => {
                self.answers
                    .push((request, LeaderResponse::Duplicate(original)));
            }
            KeyReuse::Conflict => self.respond_to_append(request, AppendOutcome::KeyConflict),
        }
    }

    pub(super) fn respond_to_settle(&mut self, request: RequestId, outcome: SettleOutcome) {
        let answer = LeaderResponse::Settle(outcome, String::new());
        self.answers.push((request, answer));
    }

    /// Queues a shard's event for a Lease stream.
    pub fn push_lease_event(&mut self, stream: LeaseStreamId, shard: u32, what: What) {
        let event = v1::LeaseEvent {
            shard,
            what: Some(what),
        };
        self.events
            .push((stream, OutgoingLeaseMessage::Event(Box::new(event))));
    }
}
