//! Confirms that this node still leads the control group. Raft notifies a deposed leader late, and
//! rate-limit shares bypass the log, so a majority must confirm the term.

use std::time::Instant;

use queue::control::CONTROL_GROUP;

use super::Directory;

/// This node's term as the control group's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControlLead {
    /// Raft's term.
    pub term: u64,
    /// Latest instant at which no newer leader had been elected. `None` until a majority has
    /// confirmed the term.
    pub confirmed: Option<Instant>,
}

impl Directory {
    /// Records that a node's control group replica was in `term` when queried at `queried_at`.
    pub fn confirm_control(&self, node: u64, term: u64, queried_at: Instant) {
        self.write(|i| i.control_terms.insert(node, (term, queried_at)));
    }

    /// Returns this node's control group leadership, or `None` if it is not the leader.
    pub fn control_lead(&self) -> Option<ControlLead> {
        self.read(|i| {
            let leader = i.leaders.get(&CONTROL_GROUP);
            let term = leader.filter(|leader| leader.node == i.own)?.term;
            let voters = i.voters.get(&CONTROL_GROUP)?;
            let said = voters.iter().filter_map(|node| i.control_terms.get(node));
            let mut times: Vec<Instant> = said
                .filter_map(|(said, at)| (*said == term).then_some(*at))
                .collect();
            times.sort_by(|one, other| other.cmp(one));
            let confirmed = times.get(voters.len() / 2).copied();
            Some(ControlLead { term, confirmed })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn leadership_is_confirmed_by_majority_in_same_term() {
        let directory = Directory::new(1, bytes::Bytes::new(), 1);
        directory.set_voters(CONTROL_GROUP, vec![1, 2, 3]);
        directory.set_leader(CONTROL_GROUP, 7, 1);
        let confirmed = || directory.control_lead().unwrap().confirmed;
        let early = Instant::now();
        let late = early + Duration::from_secs(1);
        directory.confirm_control(1, 7, late);
        directory.confirm_control(4, 7, late);
        directory.confirm_control(3, 8, late);
        assert_eq!(confirmed(), None);
        directory.confirm_control(2, 7, early);
        assert_eq!(confirmed(), Some(early));
        directory.set_leader(CONTROL_GROUP, 8, 3);
        assert_eq!(directory.control_lead(), None);
    }
}
