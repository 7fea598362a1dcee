//! Raft group membership, and the rule for when too many members have a full disk.

use raft::eraftpb::ConfState;

/// The members of a Raft group, by peer ID.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    /// Voting members.
    pub voters: Vec<u64>,
    /// Non-voting members.
    pub learners: Vec<u64>,
    /// Voters of the old configuration. Non-empty only during joint consensus.
    pub voters_outgoing: Vec<u64>,
    /// Old voters that become learners when the joint configuration ends.
    pub learners_next: Vec<u64>,
    /// Whether Raft leaves the joint configuration automatically. Postroad never requests this.
    pub auto_leave: bool,
}

impl From<&Membership> for ConfState {
    fn from(members: &Membership) -> ConfState {
        let mut state = ConfState::from((members.voters.clone(), members.learners.clone()));
        state.set_voters_outgoing(members.voters_outgoing.clone());
        state.set_learners_next(members.learners_next.clone());
        state.auto_leave = members.auto_leave;
        state
    }
}

impl From<&ConfState> for Membership {
    fn from(state: &ConfState) -> Membership {
        Membership {
            voters: state.get_voters().to_vec(),
            learners: state.get_learners().to_vec(),
            voters_outgoing: state.get_voters_outgoing().to_vec(),
            learners_next: state.get_learners_next().to_vec(),
            auto_leave: state.auto_leave,
        }
    }
}

/// Returns whether so many voters have a full disk that the rest are not a majority. `voters` is
/// the total count and `full` the count with a full disk. Such a group accepts no new mail.
pub fn lacks_quorum_with_disk_space(voters: usize, full: usize) -> bool {
    full > 0 && voters.saturating_sub(full) <= voters / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_full_when_no_majority_has_room() {
        for (voters, least) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)] {
            assert!(
                lacks_quorum_with_disk_space(voters, least)
                    && !lacks_quorum_with_disk_space(voters, least - 1)
            );
        }
        assert!(!lacks_quorum_with_disk_space(0, 0));
    }
}
