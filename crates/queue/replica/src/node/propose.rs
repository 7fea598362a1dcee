//! Proposal handling: assigns log indexes to proposals and responds once they commit.

use raft::eraftpb::{Entry, Message, MessageType};

use super::group::Waiter;
use super::planted::Mutation;
use super::{Action, Group, Proposal, ProposalRejection};

impl Group {
    pub(super) fn propose(&mut self, proposals: Vec<Proposal>) {
        // A follower would forward proposals to the leader, and a leader that is leaving would drop
        // them.
        let leaving = self.raw.raft.lead_transferee;
        if !self.is_leader() || leaving.is_some() {
            let leader = leaving.or(Some(self.raw.raft.leader_id).filter(|&leader| leader != 0));
            return self.refuse(proposals, ProposalRejection::NotLeader { leader });
        }
        if self.unapplied_bytes > self.config.limits.unapplied_bytes {
            return self.refuse(proposals, ProposalRejection::Busy);
        }
        let (proposals, slowed) = self.throttle_proposals(proposals);
        self.refuse(slowed, ProposalRejection::Busy);
        let (max_entries, max_bytes) = (
            self.config.limits.proposal_entries,
            self.config.limits.proposal_bytes,
        );
        let mut batch: Vec<Proposal> = Vec::new();
        let mut bytes = 0;
        for proposal in proposals {
            let more = proposal.context.len() + proposal.data.len();
            if !batch.is_empty() && (batch.len() >= max_entries || bytes + more > max_bytes) {
                self.propose_batch(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += more;
            batch.push(proposal);
        }
        if !batch.is_empty() {
            self.propose_batch(batch);
        }
    }

    /// Proposes a batch in one message. raft-rs returns no index; the entries are either at the end
    /// of the log or dropped.
    fn propose_batch(&mut self, batch: Vec<Proposal>) {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.config.peer_id;
        let entry = |proposal: &Proposal| Entry {
            context: proposal.context.clone(),
            data: proposal.data.clone(),
            ..Entry::default()
        };
        message.set_entries(batch.iter().map(entry).collect::<Vec<_>>().into());
        let before = self.raw.raft.raft_log.last_index();
        let outcome = self.raw.step(message);
        let after = self.raw.raft.raft_log.last_index();
        match outcome {
            Ok(()) if after == before + batch.len() as u64 => {
                let term = self.raw.raft.term;
                for (
                    index,
                    Proposal {
                        ticket,
                        ack,
                        urgent,
                        ..
                    },
                ) in (before + 1..).zip(batch)
                {
                    self.waiters.insert(
                        index,
                        Waiter {
                            term,
                            ticket,
                            ack,
                            urgent,
                        },
                    );
                }
            }
            Err(raft::Error::ProposalDropped) if after == before => {
                self.refuse(batch, ProposalRejection::Busy);
            }
            _ => {
                let tickets = batch.into_iter().map(|proposal| proposal.ticket);
                self.actions
                    .extend(tickets.map(|ticket| Action::Unknown { ticket }));
            }
        }
    }

    fn refuse(&mut self, proposals: Vec<Proposal>, reason: ProposalRejection) {
        let tickets = proposals.into_iter().map(|proposal| proposal.ticket);
        self.actions
            .extend(tickets.map(|ticket| Action::Refused { ticket, reason }));
    }

    /// Responds to committed proposals. The commit index may be ahead of the local disk, since only
    /// a majority is needed.
    pub(super) fn answer_waiters(&mut self) {
        if self.planted(Mutation::Fifo) {
            return self.answer_in_order();
        }
        let log = &self.raw.raft.raft_log;
        let reached = if self.planted(Mutation::AckProposed) {
            log.last_index()
        } else if self.planted(Mutation::AckLocal) {
            log.persisted
        } else {
            log.committed
        };
        while let Some(first) = self.waiters.first_entry() {
            if *first.key() > reached {
                break;
            }
            let (index, waiter) = first.remove_entry();
            // Check the term too: a later leader may have overwritten this index.
            let ours = self
                .raw
                .raft
                .raft_log
                .term(index)
                .is_ok_and(|term| term == waiter.term)
                || self.planted(Mutation::NoTermCheck);
            let Waiter { ticket, ack, .. } = waiter;
            self.actions.push(if ours {
                Action::Committed { ticket, index, ack }
            } else {
                Action::Unknown { ticket }
            });
        }
    }
}
