//! Tracks Raft group membership and checks its invariants.

use std::collections::{BTreeMap, BTreeSet};

use replica::node::Membership;

use crate::churn::{NodeChurnState, replica_index_of};
use crate::world::Simulation;

/// Maximum number of log entries that a Raft learner may lack when its promotion to voter is
/// applied: the catch-up threshold plus entries proposed since.
const PROMOTION_LAG_MAX: u64 = 150;

impl Simulation {
    /// Checks a membership change: the voters must not drop below the replication factor, and new
    /// voters must be caught up.
    pub fn check_membership_change(
        &mut self,
        replica_idx: usize,
        index: u64,
        members: &Membership,
    ) -> Result<(), String> {
        let replica = &mut self.replicas[replica_idx];
        replica.pending_memberships.insert(index, members.clone());
        replica.latest_members = Some(members.clone());
        let Some(fewest) = self.churn.as_ref().map(NodeChurnState::min_voters) else {
            return Ok(());
        };
        let before = self.model.latest_voters();
        if !self.model.record_membership(index, members)? {
            return Ok(());
        }
        self.trace.hash_word(index);
        self.trace.hash_words(&members.voters);
        self.log_trace(|| format!("the members are {members:?} with entry {index}"));
        if members.voters.len() < fewest {
            return Err(format!("fewer voters than copies: {members:?}"));
        }
        for peer in members.voters.iter().filter(|peer| !before.contains(peer)) {
            let replica = &self.replicas[replica_index_of(*peer)];
            let has = if replica.peer == *peer {
                replica.disk.last_index()
            } else {
                0
            };
            if has + PROMOTION_LAG_MAX < index {
                return Err(format!(
                    "peer {peer} votes from entry {index} on, and has entries to {has}"
                ));
            }
        }
        Ok(())
    }
}

/// The committed membership configurations, by log index.
#[derive(Default)]
pub struct MembershipHistory(BTreeMap<u64, Membership>);

impl MembershipHistory {
    /// Records a configuration seen by a replica. Returns `true` if it is new.
    pub fn add(&mut self, index: u64, members: &Membership) -> Result<bool, String> {
        let sorted = with_sorted_peers(members);
        match self.0.get(&index) {
            None => {
                self.0.insert(index, sorted);
                Ok(true)
            }
            Some(known) if *known == sorted => Ok(false),
            Some(known) => Err(format!(
                "the members with entry {index} are {known:?} on one replica and {sorted:?} on another"
            )),
        }
    }

    /// Returns all current voters, from both halves of a joint configuration.
    pub fn latest_voters(&self) -> BTreeSet<u64> {
        let first = NodeChurnState::initial_members();
        let latest = self.0.values().next_back().unwrap_or(&first);
        let all = latest.voters.iter().chain(&latest.voters_outgoing);
        all.copied().collect()
    }
}

fn with_sorted_peers(members: &Membership) -> Membership {
    let sorted = |peers: &[u64]| {
        let mut peers = peers.to_vec();
        peers.sort_unstable();
        peers
    };
    Membership {
        voters: sorted(&members.voters),
        learners: sorted(&members.learners),
        voters_outgoing: sorted(&members.voters_outgoing),
        learners_next: sorted(&members.learners_next),
        auto_leave: members.auto_leave,
    }
}
