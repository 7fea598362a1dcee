//! Simulates queue nodes joining and leaving. The control group runs the real
//! `leader::desired_placement` over a real `ControlState`, without Raft, so its decisions commit
//! immediately. Its placement orders may be delayed, duplicated, stale or lost. Nodes handle them
//! with production code.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leader::GroupPlacementOrder;
use leader::placement::{HostedReplica, PlacementController, ReplicaChange, decide_replica_change};
use proto::v1;
use queue::control::log_group;
use queue::control::{
    ClusterParams, ControlCommand, ControlEffect, ControlState, GroupPlacement, NodeRow,
    node_of_peer, peer_id,
};
use replica::node::{GroupInput, GroupStatus, Membership, MembershipPlan, Role};

use crate::net::Packet;
use crate::replica::FlushedState;
use crate::rng::Rng;
use crate::world::{Simulation, TICK_STEP_MS};

/// The simulated Raft group: the first shard. The control group is assumed to always match its
/// placement.
pub const SIMULATED_RAFT_GROUP: u32 = 1;
/// Maximum number of nodes in a run. IDs are never reused.
pub const NODES_PER_RUN_MAX: u64 = 9;
/// Initial replication factor of the simulated shard.
const INITIAL_REPLICATION_FACTOR: u32 = 3;
/// Maximum replication factor.
pub const REPLICATION_FACTOR_MAX: u32 = 5;
/// Simulation steps between reconciliations of replica placement (200 ms).
const RECONCILE_INTERVAL_STEPS: u64 = 12;
/// Simulation steps between broadcasts of the desired replica placement to all nodes (500 ms).
const BROADCAST_INTERVAL_STEPS: u64 = 30;
/// Number of past broadcasts that a stale leader may replay.
const RECENT_ORDERS_MAX: usize = 24;

/// Returns the index into the simulation's replica list for a Raft peer ID. Without membership
/// changes, the peer IDs are 1, 2, 3.
pub fn replica_index_of(peer: u64) -> usize {
    match node_of_peer(peer) {
        0 => peer as usize - 1,
        node => node as usize - 1,
    }
}

/// An in-flight placement order: the control group leader's message that tells a node which
/// replicas to host.
#[derive(Clone)]
pub struct PlacementOrder {
    pub request: Arc<v1::SteerRequest>,
    /// Restart count of the receiving node's process when the placement order was sent. A process
    /// that has restarted since does not receive the order.
    pub process: u64,
}

pub struct NodeChurnState {
    pub state: ControlState,
    pub(super) controller: PlacementController,
    /// The control group's term.
    pub(super) term: u64,
    /// Recently broadcast replica placement orders, kept so that they can be replayed as stale
    /// messages.
    recent_orders: Vec<Arc<v1::SteerRequest>>,
    /// Random source for node additions and removals, separate from the rest of the simulation.
    pub(super) rng: Rng,
    /// Separate random source for replication factor changes, so that they do not perturb other
    /// runs.
    pub(super) factor_rng: Rng,
    /// Lowest replication factor requested since placement last converged.
    pub(super) min_voters: u32,
    /// Number of times that the simulated Raft group's replica placement has changed.
    pub moves: u64,
}

impl NodeChurnState {
    pub fn new(seed: u64, now: Instant) -> NodeChurnState {
        let mut state = ControlState::default();
        let cluster = ClusterParams {
            id: [7; 16],
            shards: 1,
            replication_factor: INITIAL_REPLICATION_FACTOR,
        };
        state.apply(&ControlCommand::CreateCluster {
            cluster,
            initial_nodes: vec![1, 2, 3],
        });
        for node in 1..=3 {
            let row = sample_node_row(node);
            state.apply(&ControlCommand::AnnounceNode { node, row });
        }
        NodeChurnState {
            state,
            controller: PlacementController::new(now),
            term: 1,
            recent_orders: Vec::new(),
            rng: Rng::new(seed ^ 0x6368_7572_6E00_0000),
            factor_rng: Rng::new(seed ^ 0x636F_7069_6573_0000),
            min_voters: INITIAL_REPLICATION_FACTOR,
            moves: 0,
        }
    }

    /// Returns the group's initial membership.
    pub fn initial_members() -> Membership {
        Membership {
            voters: (1..=3).map(|node| peer_id(node, 0)).collect(),
            ..Membership::default()
        }
    }

    pub fn desired_placement(&self) -> &GroupPlacement {
        &self.state.groups[&SIMULATED_RAFT_GROUP]
    }

    /// Returns the minimum number of voters that the group may have.
    pub fn min_voters(&self) -> usize {
        self.min_voters as usize
    }

    /// Returns the desired replication factor.
    pub(super) fn replication_factor(&self) -> u32 {
        self.state
            .cluster
            .map_or(INITIAL_REPLICATION_FACTOR, |cluster| {
                cluster.replication_factor
            })
    }

    /// Returns whether placement has converged, according to both the plan and the group's leader.
    pub fn has_placement_converged(&self) -> bool {
        let groups = self.state.groups.iter();
        let mut settled =
            groups.map(|(id, placement)| self.controller.is_membership_stable(*id, placement));
        let (_, steps) = self.state.placement_map().converged_placement();
        settled.all(|settled| settled) && steps == 0 && self.state.leaving.is_empty()
    }
}

pub(super) fn sample_node_row(node: u64) -> NodeRow {
    NodeRow {
        incarnation: u128::from(node).to_be_bytes(),
        peer_address: format!("node-{node}:7101").into(),
        client_address: format!("node-{node}:7100").into(),
        zone: "".into(),
        machine: "m".into(),
    }
}

impl Simulation {
    /// Runs one step of the control group's leader.
    pub fn step_control_group(&mut self) -> Result<(), String> {
        let Some(mut churn) = self.churn.take() else {
            return Ok(());
        };
        let now = self.global_instant();
        if !self.faults_stopped {
            self.randomly_change_nodes(&mut churn, now);
        }
        if self.now.is_multiple_of(RECONCILE_INTERVAL_STEPS) {
            self.reconcile_placement(&mut churn, now);
        }
        if self.now.is_multiple_of(BROADCAST_INTERVAL_STEPS) {
            self.broadcast_placement_orders(&mut churn, now);
        }
        self.churn = Some(churn);
        Ok(())
    }

    fn global_instant(&self) -> Instant {
        self.origin + Duration::from_millis(self.now * TICK_STEP_MS)
    }

    pub(super) fn global_wall_ms(&self) -> u64 {
        crate::world::START_TIME_UNIX_MS + self.now * TICK_STEP_MS
    }

    /// Reconciles placement and commits the resulting commands.
    fn reconcile_placement(&mut self, churn: &mut NodeChurnState, now: Instant) {
        churn.controller.update_stable_groups(&churn.state, now);
        if churn.has_placement_converged() {
            churn.min_voters = churn.replication_factor();
        }
        let wall_ms = self.global_wall_ms();
        let moves = churn
            .controller
            .next_commands(&churn.state, &|_| false, now, wall_ms);
        for (_, command) in moves {
            if self.planted.reuse_peers {
                churn.state.placement_counts.clear();
            }
            let effects = churn.state.apply(&command);
            if effects.contains(&ControlEffect::Placed {
                group: SIMULATED_RAFT_GROUP,
            }) {
                churn.moves += 1;
                self.log_trace(|| format!("placed: {:?}", churn.desired_placement()));
            }
        }
    }

    fn broadcast_placement_orders(&mut self, churn: &mut NodeChurnState, now: Instant) {
        let Some((request, addresses)) =
            churn
                .controller
                .build_placement_request(&churn.state, churn.term, now)
        else {
            return;
        };
        let request = Arc::new(request);
        for node in addresses.keys() {
            self.send_placement_order(*node, request.clone(), 0);
            // Replay an old order, as if delayed or sent by a stale leader.
            if !self.faults_stopped && churn.rng.one_in(8) && !churn.recent_orders.is_empty() {
                let of = churn.rng.below(churn.recent_orders.len() as u64) as usize;
                let late = churn.rng.below(60);
                self.send_placement_order(*node, churn.recent_orders[of].clone(), late);
            }
        }
        churn.recent_orders.push(request);
        if churn.recent_orders.len() > RECENT_ORDERS_MAX {
            churn.recent_orders.remove(0);
        }
    }

    fn send_placement_order(&mut self, node: u64, request: Arc<v1::SteerRequest>, late: u64) {
        let to = node as usize - 1;
        let process = self.replicas[to].process_generation;
        let order = PlacementOrder { request, process };
        let packet = Packet::Order { to, order };
        match late {
            0 => self.net.send(self.now, &mut self.rng, packet),
            late => self.net.schedule(self.now + late, packet),
        }
    }

    /// Delivers a placement order, which tells a queue node which replicas to host, and sends the
    /// node's status report back.
    pub fn handle_placement_order(
        &mut self,
        replica_idx: usize,
        order: PlacementOrder,
    ) -> Result<(), String> {
        let replica = &mut self.replicas[replica_idx];
        let request = &order.request;
        let down = replica.dead || self.now < replica.down_until;
        if down
            || replica.process_generation != order.process
            || request.term < replica.control_term
        {
            return Ok(());
        }
        replica.control_term = request.term;
        let own = replica_idx as u64 + 1;
        if !request.nodes.iter().any(|row| row.node == own) {
            if own <= request.highest_node {
                // The node was removed, so its process exits for good.
                self.log_trace(|| format!("node {own} hears that it is gone"));
                self.crash_replica(replica_idx, u64::MAX, false, false);
                self.replicas[replica_idx].dead = true;
            }
            return Ok(());
        }
        for wire in &request.groups {
            if wire.group == SIMULATED_RAFT_GROUP {
                self.handle_group_order(replica_idx, wire)?;
            }
        }
        let report = self.build_node_status_report(replica_idx, request);
        let term = request.term;
        let packet = Packet::Report {
            node: own,
            term,
            report: Box::new(report),
        };
        self.net.send(self.now, &mut self.rng, packet);
        Ok(())
    }

    fn handle_group_order(
        &mut self,
        replica_idx: usize,
        wire: &v1::GroupOrder,
    ) -> Result<(), String> {
        let order = GroupPlacementOrder {
            group: wire.group,
            placement: GroupPlacement {
                version: wire.version,
                voters: wire.voters.iter().copied().collect(),
                leader: wire.leader,
                former_peers: BTreeSet::new(),
            },
            settled: wire.settled || self.planted.destroy_early,
            initial_voters: wire.first.clone(),
        };
        let replica = &self.replicas[replica_idx];
        let own = replica_idx as u64 + 1;
        let nothing = BTreeSet::new();
        let gone = if self.planted.reuse_peers {
            &nothing
        } else {
            &replica.former_replica_ids
        };
        let what = decide_replica_change(own, &order, replica.hosted, gone);
        self.trace
            .hash_words(&[own, order.placement.version, order.settled.into()]);
        match what {
            Some(ReplicaChange::Create(peer)) => self.create_replica(replica_idx, peer, &order)?,
            Some(ReplicaChange::Destroy(peer)) => self.destroy_replica(replica_idx, peer)?,
            None => {}
        }
        let leader = order.placement.peer_on_node(wire.leader).unwrap_or(0);
        let plan = MembershipPlan {
            version: wire.version,
            voters: order.placement.voters,
            leader,
        };
        self.send_raft_input(replica_idx, GroupInput::Plan(plan))
    }

    fn create_replica(
        &mut self,
        replica_idx: usize,
        peer: u64,
        order: &GroupPlacementOrder,
    ) -> Result<(), String> {
        self.log_trace(|| format!("node {} is given replica {peer}", replica_idx + 1));
        let replica = &mut self.replicas[replica_idx];
        replica.peer = peer;
        replica.hosted = Some(HostedReplica {
            peer,
            created_at_version: order.placement.version,
            leaving: false,
        });
        replica
            .disk
            .assign_replica(log_group(SIMULATED_RAFT_GROUP, peer));
        replica.flushed = FlushedState {
            members: Membership {
                voters: order.initial_voters.clone(),
                ..Membership::default()
            },
            ..FlushedState::default()
        };
        self.start_replica(replica_idx)
    }

    /// Destroys a replica. Fails if it is still a voter.
    fn destroy_replica(&mut self, replica_idx: usize, peer: u64) -> Result<(), String> {
        self.log_trace(|| format!("node {} gives up replica {peer}", replica_idx + 1));
        if self.model.latest_voters().contains(&peer) {
            return Err(format!(
                "node {} destroys peer {peer}, which is a voter: {:?}",
                replica_idx + 1,
                self.model.latest_voters()
            ));
        }
        self.send_raft_input(replica_idx, GroupInput::Stop)?;
        self.drain_raft_actions(replica_idx)?;
        self.replicas[replica_idx].disk.remove_replica();
        let process = self.replicas[replica_idx].process_generation;
        let until = self.replicas[replica_idx].down_until;
        self.break_queue_node_streams(replica_idx);
        self.replicas[replica_idx].crash(until, &mut self.rng, false, false);
        self.proposals[replica_idx].clear();
        let replica = &mut self.replicas[replica_idx];
        replica.process_generation = process;
        replica.hosted = None;
        replica
            .former_replica_ids
            .insert(log_group(SIMULATED_RAFT_GROUP, peer));
        replica.flushed = FlushedState::default();
        replica.applied = 0;
        Ok(())
    }

    fn build_node_status_report(
        &self,
        replica_idx: usize,
        request: &v1::SteerRequest,
    ) -> v1::SteerReport {
        let own = replica_idx as u64 + 1;
        let replica = &self.replicas[replica_idx];
        let mut replicas = Vec::new();
        let control = request.groups.iter().find(|wire| wire.group == 0);
        if let Some(control) = control
            && control.voters.iter().any(|peer| node_of_peer(*peer) == own)
        {
            replicas.push(v1::ReplicaReport {
                group: 0,
                peer: peer_id(own, 0),
                leads: self.control_group_leader(control) == own,
                term: request.term,
                members: Some(v1::MembersRow {
                    voters: control.voters.clone(),
                    ..v1::MembersRow::default()
                }),
                ..v1::ReplicaReport::default()
            });
        }
        if let Some(group) = &replica.group {
            replicas.push(to_replica_report(&group.status()));
        }
        v1::SteerReport {
            process: replica.process_generation,
            replicas,
            ..v1::SteerReport::default()
        }
    }

    /// Returns the control group's leader: the preferred node, or the first live voter if that node
    /// is dead. This replaces an election, since the control group has no simulated Raft.
    fn control_group_leader(&self, control: &v1::GroupOrder) -> u64 {
        let lives = |node: &u64| !self.replicas[*node as usize - 1].dead;
        let mut nodes = control.voters.iter().map(|peer| node_of_peer(*peer));
        if lives(&control.leader) {
            control.leader
        } else {
            nodes.find(lives).unwrap_or(0)
        }
    }

    /// Passes a node's status report to the control group's leader. Reports for other terms are
    /// ignored.
    pub fn handle_node_status_report(
        &mut self,
        node: u64,
        term: u64,
        report: Box<v1::SteerReport>,
    ) {
        let now = self.global_instant();
        if let Some(churn) = self.churn.as_mut().filter(|churn| churn.term == term) {
            churn.controller.record_node_report(node, report, now);
        }
    }
}

fn to_replica_report(s: &GroupStatus) -> v1::ReplicaReport {
    v1::ReplicaReport {
        group: s.group,
        peer: s.peer,
        leads: s.role == Role::Leader,
        term: s.term,
        committed: s.committed,
        applied: s.applied,
        members: Some(v1::MembersRow {
            voters: s.members.voters.clone(),
            learners: s.members.learners.clone(),
            voters_outgoing: s.members.voters_outgoing.clone(),
            learners_next: s.members.learners_next.clone(),
            auto_leave: s.members.auto_leave,
        }),
        peers: Vec::new(),
    }
}
