//! Executes the actions emitted by a Raft group.

use bytes::Bytes;
use leader::ProposalFailure;
use raft::eraftpb::MessageType;
use replica::node::{
    AbortReason, AckMode, CommittedEntry, GroupAction, GroupInput, Membership, Message, Role,
    SnapshotAction, SnapshotInput,
};

use crate::churn::replica_index_of;
use crate::net::Packet;
use crate::replica::SimulatedReplica;
use crate::world::Simulation;

impl Simulation {
    pub fn execute_raft_action(
        &mut self,
        replica_idx: usize,
        action: GroupAction,
    ) -> Result<(), String> {
        match action {
            GroupAction::Send(messages) => {
                for message in messages {
                    if let Some((term, candidate)) = vote_cast_by_message(&message) {
                        self.model.record_vote(message.from, term, candidate)?;
                    }
                    self.net
                        .send(self.now, &mut self.rng, Packet::Raft(message));
                }
            }
            GroupAction::Write(task) => self.replicas[replica_idx].disk.queue.push_back(task),
            GroupAction::Apply(entries) => {
                for entry in entries {
                    let context = read_entry_command(&self.replicas[replica_idx], &entry)?;
                    self.model
                        .check_committed_entry(entry.index, entry.term, &context)?;
                    self.trace.hash_words(&[
                        replica_idx as u64,
                        entry.index,
                        entry.term,
                        context.len() as u64,
                    ]);
                    self.replicas[replica_idx].to_apply.push_back(entry);
                }
            }
            GroupAction::CommittedEntry { ticket, index, ack } => {
                let serving = &mut self.replicas[replica_idx].serving;
                let Some(context) = serving.tickets.remove(&ticket) else {
                    return Err(format!("ticket {ticket} is answered twice"));
                };
                serving.by_index.insert(index, ticket);
                self.check_entry_durable_on_majority(replica_idx, index, &context)?;
                if ack == AckMode::Commit {
                    self.answer_at_commit(replica_idx, ticket);
                }
            }
            GroupAction::Unknown { ticket } => {
                self.fail_proposal(replica_idx, ticket, ProposalFailure::Unknown)
            }
            GroupAction::Refused {
                ticket,
                reason: why,
            } => self.fail_proposal(replica_idx, ticket, why.into()),
            GroupAction::Role { role, term, .. } => {
                self.log_trace(|| {
                    format!("replica {} is {role:?} in term {term}", replica_idx + 1)
                });
                self.trace
                    .hash_words(&[replica_idx as u64, role as u64, term]);
                if role == Role::Leader {
                    let peer = self.replicas[replica_idx].peer;
                    self.model.record_leader(term, peer)?;
                    let group = self.replicas[replica_idx].group.as_ref();
                    let last = group.map_or(0, |group| group.status().last);
                    self.model.check_leader_completeness(peer, term, last)?;
                }
                self.change_role(replica_idx, role == Role::Leader, term);
            }
            GroupAction::Fetch { id, entries } => {
                self.replicas[replica_idx].fetching.push_back((id, entries))
            }
            GroupAction::ConfChanged { index, members } => {
                self.check_membership_change(replica_idx, index, &members)?
            }
            // Snapshots are only needed in runs that truncate the log past their followers.
            GroupAction::Snapshot(SnapshotAction::Make { to }) if self.churn.is_none() => {
                let input = SnapshotInput::Made { to, snapshot: None };
                self.send_raft_input(replica_idx, GroupInput::Snapshot(input))?;
            }
            GroupAction::Snapshot(action) => self.handle_snapshot_action(replica_idx, action)?,
            GroupAction::Truncated { first } => self.truncate_log(replica_idx, first)?,
            // The replica aborts on a hung disk. Simulate the process exiting and Kubernetes
            // restarting it.
            GroupAction::Abort {
                reason: AbortReason::DiskHung { .. },
            } if self.faults.hang_disk > 0 => {
                let until = self.replicas[replica_idx].hung_until.max(self.now) + 1;
                self.crash_replica(replica_idx, until, false, false);
            }
            GroupAction::Abort { reason } => {
                return Err(format!("replica {} stops: {reason}", replica_idx + 1));
            }
        }
        Ok(())
    }

    /// Checks that an entry is on a majority of disks when it is acknowledged. This check finds
    /// durability bugs in about fifty simulation steps, where waiting for a lost message takes
    /// thousands.
    fn check_entry_durable_on_majority(
        &self,
        replica_idx: usize,
        index: u64,
        context: &Bytes,
    ) -> Result<(), String> {
        let holds = |peer: &&u64| {
            let replica = &self.replicas[replica_index_of(**peer)];
            let stored = replica.disk.get(index);
            let has = stored.map_or(replica.disk.is_covered_by_snapshot(index), |stored| {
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
                    format!(
                        "entry {index} is acknowledged with {copies} durable copies among \
                         {voters:?}"
                    )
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
pub fn read_entry_command(
    replica: &SimulatedReplica,
    entry: &CommittedEntry,
) -> Result<Bytes, String> {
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
fn vote_cast_by_message(message: &Message) -> Option<(u64, u64)> {
    use MessageType::{MsgRequestVote, MsgRequestVoteResponse};
    match message.get_msg_type() {
        MsgRequestVote => Some((message.term, message.from)),
        MsgRequestVoteResponse if !message.reject => Some((message.term, message.to)),
        _ => None,
    }
}
