//! Checks that group membership converges once faults stop.

use std::collections::BTreeSet;

use crate::churn::{Churn, REPLICATION_FACTOR_MAX, replica_index_of};
use crate::world::Simulation;

/// Fault-free steps allowed for added nodes to get their replicas and removed nodes to leave.
const CONVERGE_STEPS: u64 = 9000;

impl Simulation {
    /// Checks that every group reaches its placement, leaves any joint configuration and drops
    /// removed nodes.
    pub fn converge(&mut self) -> Result<(), String> {
        if self.churn.is_none() {
            return Ok(());
        }
        // In the worst case every voter is replaced and each successor needs the whole log.
        let logs = u64::from(REPLICATION_FACTOR_MAX) * self.model.committed();
        self.run_until(
            CONVERGE_STEPS + self.entry_steps(logs),
            "the group does not come to where it shall be",
            |world| {
                let Some(churn) = &world.churn else {
                    return true;
                };
                let voters = &churn.placement().voters;
                let there = |peer: &u64| world.replicas[replica_index_of(*peer)].peer == *peer;
                churn.is_settled()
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
            let placement = churn.map(Churn::placement);
            let leaving = churn.map(|churn| &churn.state.leaving);
            format!("{error}; {placement:?}, leaving: {leaving:?}")
        })?;
        let voters: BTreeSet<u64> = self.model.latest_voters();
        match self.churn.as_ref().map(|churn| &churn.placement().voters) {
            Some(wanted) if *wanted != voters => Err(format!(
                "the members are {voters:?}, and should be {wanted:?}"
            )),
            _ => Ok(()),
        }
    }
}
