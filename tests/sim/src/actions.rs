//! Executes the actions emitted by a Raft group.

use bytes::Bytes;
use leader::ProposalFailure;
use raft::eraftpb::MessageType;
use replica::node::{
    AbortReason, AckMode, Action, CommittedEntry, Input, Membership, Message, Role, SnapshotAction,
    SnapshotInput,
};

use crate::churn::replica_index_of;
use crate::net::Packet;
use crate::replica::Replica;
use crate::world::Simulation;

impl Simulation {
    pub fn execute_raft_action(
        &mut self,
        replica_idx: usize,
        action: Action,
    ) -> Result<(), String> {
        match action {
            Action::Send(messages) => {
                for message in messages {
                    if let Some((term, candidate)) = vote_in(&message) {
                        self.model.record_vote(message.from, term, candidate)?;
                    }
                    self.net
                        .send(self.now, &mut self.rng, Packet::Raft(message));
                }
            }
            Action::Write(task) => self.replicas[replica_idx].disk.queue.push_back(task),
            Action::Apply(entries) => {
                for entry in entries {
                    let context = entry_command(&self.replicas[replica_idx], &entry)?;
                    self.model
                        .check_committed_entry(entry.index, entry.term, &context)?;
                    self.trace.fold_all(&[
                        replica_idx as u64,
                        entry.index,
                        entry.term,
                        context.len() as u64,
                    ]);
                    self.replicas[replica_idx].to_apply.push_back(entry);
                }
            }
            Action::CommittedEntry { ticket, index, ack } => {
                let serving = &mut self.replicas[replica_idx].serving;
                let Some(context) = serving.tickets.remove(&ticket) else {
                    return Err(format!("ticket {ticket} is answered twice"));
                };
                serving.by_index.insert(index, ticket);
                self.check_durable(replica_idx, index, &context)?;
                if ack == AckMode::Commit {
                    self.answer_at_commit(replica_idx, ticket);
                }
            }
            Action::Unknown { ticket } => {
                self.fail_proposal(replica_idx, ticket, ProposalFailure::Unknown)
            }
            Action::Refused {
                ticket,
                reason: why,
            } => self.fail_proposal(replica_idx, ticket, why.into()),
            Action::Role { role, term, .. } => {
                self.log_trace(|| {
                    format!("replica {} is {role:?} in term {term}", replica_idx + 1)
                });
                self.trace
                    .fold_all(&[replica_idx as u64, role as u64, term]);
                if role == Role::Leader {
                    let peer = self.replicas[replica_idx].peer;
                    self.model.record_leader(term, peer)?;
                    let group = self.replicas[replica_idx].group.as_ref();
                    let last = group.map_or(0, |group| group.status().last);
                    self.model.check_leader_completeness(peer, term, last)?;
                }
                self.change_role(replica_idx, role == Role::Leader, term);
            }
            Action::Fetch { id, entries } => {
                self.replicas[replica_idx].fetching.push_back((id, entries))
            }
            Action::ConfChanged { index, members } => {
                self.members_changed(replica_idx, index, &members)?
            }
            // Snapshots are only needed in runs that truncate the log past their followers.
            Action::Snapshot(SnapshotAction::Make { to }) if self.churn.is_none() => {
                let input = SnapshotInput::Made { to, snapshot: None };
                self.send_raft_input(replica_idx, Input::Snapshot(input))?;
            }
            Action::Snapshot(action) => self.handle_snapshot_action(replica_idx, action)?,
            Action::Truncated { first } => self.truncate_log(replica_idx, first)?,
            // The replica aborts on a hung disk. Simulate the process exiting and Kubernetes
            // restarting it.
            Action::Abort {
                reason: AbortReason::DiskHung { .. },
            } if self.faults.hang_disk > 0 => {
                let until = self.replicas[replica_idx].hung_until.max(self.now) + 1;
                self.kill(replica_idx, until, false, false);
            }
            Action::Abort { reason } => {
                return Err(format!("replica {} stops: {reason}", replica_idx + 1));
            }
        }
        Ok(())
    }

    /// Checks that an entry is on a majority of disks when it is acknowledged. This check finds
    /// durability bugs in about fifty simulation steps, where waiting for a lost message takes
    /// thousands.
    fn check_durable(&self, replica_idx: usize, index: u64, context: &Bytes) -> Result<(), String> {
        let holds = |peer: &&u64| {
            let replica = &self.replicas[replica_index_of(**peer)];
            let stored = replica.disk.get(index);
            let has = stored.map_or(replica.disk.covers(index), |stored| {
                stored.context == *context
            });
            replica.peer == **peer && has
        };
        let Some(group) = self.replicas[replica_idx].group.as_ref() else {
            return Ok(());
        };
        let missing_quorum = |members: &Membership| {
            let mut halves = [&members.voters, &members.voters_outgoing].into_iter();
            halves.find_map(|voters| {
                let copies = voters.iter().filter(holds).count();
                (!voters.is_empty() && copies * 2 <= voters.len()).then(|| {
                    format!("entry {index} is acknowledged with {copies} durable copies among {voters:?}")
                })
            })
        };
        let Some(error) = missing_quorum(group.members()) else {
            return Ok(());
        };
        // The entry may have committed just before a membership change that the group has emitted
        // but that is not processed yet.
        let replica = &self.replicas[replica_idx];
        match missing_quorum(replica.latest_members.as_ref().unwrap_or(&replica.members)) {
            None => Ok(()),
            Some(_) => Err(error),
        }
    }
}

/// Returns an entry's command, from the cache or from disk.
pub fn entry_command(replica: &Replica, entry: &CommittedEntry) -> Result<Bytes, String> {
    if let Some(context) = &entry.context {
        return Ok(context.clone());
    }
    let read = entry
        .location
        .and_then(|at| replica.disk.read(entry.index, at));
    let stored = read.ok_or_else(|| {
        format!(
            "entry {} is neither cached nor where it should lie",
            entry.index
        )
    })?;
    Ok(stored.context)
}

/// Returns the vote that a message casts, as `(term, candidate)`. Pre-votes do not count.
fn vote_in(message: &Message) -> Option<(u64, u64)> {
    use MessageType::{MsgRequestVote, MsgRequestVoteResponse};
    match message.get_msg_type() {
        MsgRequestVote => Some((message.term, message.from)),
        MsgRequestVoteResponse if !message.reject => Some((message.term, message.to)),
        _ => None,
    }
}
