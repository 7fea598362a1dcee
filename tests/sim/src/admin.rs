//! Simulated administration: adding, removing and losing nodes, and changing the replication
//! factor.

use std::time::Instant;

use leader::placement::PlacementController;
use queue::control::{ControlCommand, LeadershipPause, NodeRow};

use crate::churn::{NODES_PER_RUN_MAX, NodeChurnState, SIMULATED_RAFT_GROUP, sample_node_row};
use crate::world::Simulation;

/// Maximum number of active nodes.
const ACTIVE_NODES_MAX: usize = 6;
/// One in this many simulated cluster changes alters the replication factor instead of the set of
/// nodes.
const FACTOR_CHANGE_ONE_IN: u64 = 8;

impl Simulation {
    /// Randomly adds, removes or loses a node.
    pub(super) fn randomly_change_nodes(&mut self, churn: &mut NodeChurnState, now: Instant) {
        if churn.rng.one_in(500) {
            churn.controller = PlacementController::new(now);
            churn.term += 1;
            self.log_trace(|| format!("the control group has a leader of term {}", churn.term));
        }
        if !churn.rng.one_in_or_never(self.faults.churn) {
            return;
        }
        let state = &churn.state;
        let staying: Vec<u64> = state
            .nodes
            .keys()
            .copied()
            .filter(|node| !state.leaving.contains(node))
            .collect();
        if churn.factor_rng.one_in(FACTOR_CHANGE_ONE_IN) {
            self.change_replication_factor(churn);
            return;
        }
        let of = churn.rng.below(staying.len() as u64) as usize;
        match churn.rng.below(6) {
            0..=2 if staying.len() < ACTIVE_NODES_MAX && state.highest_node < NODES_PER_RUN_MAX => {
                let node = state.highest_node + 1;
                self.log_trace(|| format!("node {node} is added"));
                let NodeRow {
                    peer_address,
                    client_address,
                    zone,
                    ..
                } = sample_node_row(node);
                churn.state.apply(&ControlCommand::AddNode {
                    node,
                    peer_address,
                    client_address,
                    zone,
                });
                let row = sample_node_row(node);
                churn
                    .state
                    .apply(&ControlCommand::AnnounceNode { node, row });
            }
            3 => self.destroy_disk_and_remove_node(churn, staying[of], now),
            4 => {
                let rest = LeadershipPause {
                    process: self.replicas[staying[of] as usize - 1].process_generation,
                    until_ms: self.global_wall_ms() + 3_000,
                };
                let node = staying[of];
                churn
                    .state
                    .apply(&ControlCommand::PauseLeadership { node, pause: rest });
            }
            _ => self.remove_node(churn, staying[of], now),
        }
    }

    /// Changes the replication factor to a random value. A factor of 1 is skipped while a node's
    /// disk is lost, because that node could hold the only remaining replica.
    fn change_replication_factor(&mut self, churn: &mut NodeChurnState) {
        let factor = [1, 3, 5][churn.factor_rng.below(3) as usize];
        if factor == 1 && self.has_lost_node(churn) {
            return;
        }
        let effects = churn
            .state
            .apply(&ControlCommand::SetReplicationFactor { factor });
        self.log_trace(|| format!("{factor} copies are asked for: {effects:?}"));
        churn.min_voters = churn.min_voters.min(churn.replication_factor());
    }

    /// Returns whether a node with a lost disk is still a member.
    fn has_lost_node(&self, churn: &NodeChurnState) -> bool {
        let lost = |node: &u64| self.replicas[*node as usize - 1].dead;
        churn.state.nodes.keys().any(lost)
    }

    fn remove_node(&mut self, churn: &mut NodeChurnState, node: u64, now: Instant) {
        // Like the real API, do not remove a node while a group has no leader.
        if churn
            .controller
            .group_leader_report(SIMULATED_RAFT_GROUP, now)
            .is_none()
        {
            return;
        }
        let effects = churn.state.apply(&ControlCommand::RemoveNode { node });
        self.log_trace(|| format!("node {node} is to be removed: {effects:?}"));
    }

    /// Destroys a node's disk and removes the node. Does nothing if another member's disk is
    /// already lost or the group may have a single replica, because the queue then cannot guarantee
    /// that no mail is lost.
    fn destroy_disk_and_remove_node(
        &mut self,
        churn: &mut NodeChurnState,
        node: u64,
        now: Instant,
    ) {
        let k = node as usize - 1;
        let alone = churn.min_voters == 1;
        if alone || self.has_lost_node(churn) || churn.state.check_can_leave(node).is_err() {
            return;
        }
        self.remove_node(churn, node, now);
        if churn.state.leaving.contains(&node) {
            self.log_trace(|| format!("the disk of node {node} is lost"));
            self.crash_replica(k, u64::MAX, true, false);
            self.replicas[k].dead = true;
        }
    }
}
