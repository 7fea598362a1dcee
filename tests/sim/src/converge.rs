//! Checks that group membership converges once faults stop.

use std::collections::BTreeSet;

use crate::churn::{NodeChurnState, REPLICATION_FACTOR_MAX, replica_index_of};
use crate::world::Simulation;

/// Fault-free steps allowed for added nodes to get their replicas and removed nodes to leave.
const MEMBERSHIP_CONVERGENCE_STEPS_MAX: u64 = 9000;

impl Simulation {
    /// Checks that every group reaches its placement, leaves any joint configuration and drops
    /// removed nodes.
    pub fn run_until_membership_converges(&mut self) -> Result<(), String> {
        if self.churn.is_none() {
            return Ok(());
        }
        // In the worst case every voter is replaced and each successor needs the whole log.
        let logs = u64::from(REPLICATION_FACTOR_MAX) * self.model.committed_index();
        self.run_until(
            MEMBERSHIP_CONVERGENCE_STEPS_MAX + self.extra_steps_to_replicate(logs),
            "the group does not come to where it shall be",
            |world| {
                let Some(churn) = &world.churn else {
                    return true;
                };
                let voters = &churn.desired_placement().voters;
                let there = |peer: &u64| world.replicas[replica_index_of(*peer)].peer == *peer;
                churn.has_placement_converged()
                    && voters.iter().all(there)
                    && world
                        .replicas
                        .iter()
                        .filter(|replica| replica.hosted.is_some() && !replica.dead)
                        .all(|replica| voters.contains(&replica.peer))
            },
        )
        .map_err(|error| {
            let churn = self.churn.as_ref();
            let placement = churn.map(NodeChurnState::desired_placement);
            let leaving = churn.map(|churn| &churn.state.leaving);
            format!("{error}; {placement:?}, leaving: {leaving:?}")
        })?;
        let voters: BTreeSet<u64> = self.model.latest_voters();
        match self
            .churn
            .as_ref()
            .map(|churn| &churn.desired_placement().voters)
        {
            Some(wanted) if *wanted != voters => Err(format!(
                "the members are {voters:?}, and should be {wanted:?}"
            )),
            _ => Ok(()),
        }
    }
}
