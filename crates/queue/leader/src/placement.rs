//! The placement controller. The control group's leader observes the queue nodes and decides where
//! replicas live, and each node acts on the resulting orders. Uses no threads, clock or I/O; driven
//! by `runtime/control`, `runtime/state` and the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proto::v1;
use proto::version::state_machine;
use queue::control::log_group;
use queue::control::place::PlacementMap;
use queue::control::raft_group_of_replica;
use queue::control::{ControlCommand, ControlState, GroupPlacement, NodeRow, node_of_peer};
use replica::wire::control::{node_from_wire, node_to_wire};
use replica::wire::members::from_row;

use crate::GroupPlacementOrder;

/// Maximum groups changing membership at once. Each move copies a replica, so more would slow both
/// the moves and mail.
const CONCURRENT_MOVES_MAX: usize = 4;
/// How long a new control group leader observes the nodes before moving any replica. Every node
/// reports twice in this time.
const CONTROLLER_WARM_UP_PERIOD: Duration = Duration::from_secs(2);
/// How long a queue node's status report to the placement controller stays valid.
const NODE_REPORT_TTL: Duration = Duration::from_secs(3);
/// A queue node that has not reported for this long gets no new replicas. It keeps its existing
/// ones until it is removed.
pub const NODE_UNRESPONSIVE_THRESHOLD: Duration = Duration::from_secs(5);
/// A replica move to a node that has been silent this long is redirected to another node. Longer
/// than a restart, and short compared to copying the replica again.
const MOVE_TARGET_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a Raft group's membership must match its placement before removed replicas are
/// destroyed. By then every voter knows of the commit and needs no vote from a departed one.
const MEMBERSHIP_STABILIZATION_PERIOD: Duration = Duration::from_millis(1_500);
/// A node that is being removed and has been silent this long is dropped from the cluster state.
/// Its disk is lost or it was stopped.
const LEAVING_NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node that was dropped from the cluster state keeps being notified of its removal.
const REMOVAL_NOTICE_PERIOD: Duration = Duration::from_secs(10);

/// Identifies a pending proposal of the control Raft group, to avoid proposing it twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ControlProposalKey {
    /// Creates the cluster.
    Create,
    /// Raises the state machine version.
    Version,
    /// Requests a digest for comparing replicas.
    Digest,
    /// Records the addresses and details that this node announced about itself.
    Announce(u64),
    /// Sets a group's placement.
    Place(u32),
    /// Forgets a removed node that has no replicas left.
    Forget(u64),
    /// Ends the period during which this node was kept from leading Raft groups.
    EndLeadershipPause(u64),
}

/// The last status report that the placement controller received from a queue node.
pub struct NodeStatusReport {
    /// When the report arrived.
    pub at: Instant,
    /// The node's status, including its replicas and supported versions.
    pub report: v1::SteerReport,
}

/// The state of a group's ongoing membership change.
struct MoveInProgress {
    /// Nodes that vote now.
    voters: BTreeSet<u64>,
    /// Nodes that are to become voters.
    targets: Vec<u64>,
}

/// Observes nodes and plans replica moves on the control group's leader. The state is not
/// persisted; a new leader starts over.
pub struct PlacementController {
    /// When the placement controller started observing the queue nodes.
    since: Instant,
    /// Each node's last report.
    pub last_report: BTreeMap<u64, NodeStatusReport>,
    /// By node ID, why the node was unreachable or rejected the last placement request.
    pub errors: BTreeMap<u64, String>,
    /// For each Raft group whose members currently match its placement: the placement version, and
    /// since when they have matched.
    matching_since: BTreeMap<u32, (u64, Instant)>,
    /// For each Raft group, the placement version that its members have matched long enough to
    /// count as stable. Never reverted.
    settled: BTreeMap<u32, u64>,
    /// Nodes recently removed from the cluster state, by ID, with their peer address and the time
    /// of removal.
    forgotten: BTreeMap<u64, (String, Instant)>,
}

impl PlacementController {
    /// Creates a controller that starts observing at `now`.
    pub fn new(now: Instant) -> PlacementController {
        PlacementController {
            since: now,
            last_report: BTreeMap::new(),
            errors: BTreeMap::new(),
            matching_since: BTreeMap::new(),
            settled: BTreeMap::new(),
            forgotten: BTreeMap::new(),
        }
    }

    /// Records a node's report.
    pub fn record_node_report(&mut self, node: u64, report: Box<v1::SteerReport>, now: Instant) {
        if report.refusal.is_empty() {
            self.errors.remove(&node);
        } else {
            self.errors.insert(node, report.refusal.clone());
        }
        let report = *report;
        self.last_report
            .insert(node, NodeStatusReport { at: now, report });
    }

    /// Records why a node could not be asked for its report.
    pub fn record_node_error(&mut self, node: u64, error: &dyn std::error::Error) {
        self.errors.insert(node, error.to_string());
    }

    /// Returns each node's self-reported details.
    pub fn reported_nodes(&self) -> BTreeMap<u64, NodeRow> {
        let rows = self
            .last_report
            .values()
            .filter_map(|last_report| last_report.report.node.clone());
        rows.filter_map(|row| node_from_wire(row).ok()).collect()
    }

    /// Returns the newest state machine version that all queue, edge and delivery nodes support,
    /// and some of the nodes that are behind `own`.
    pub fn supported_version_and_lagging_nodes(
        &self,
        state: &ControlState,
        own: u32,
        now: Instant,
    ) -> (u32, Vec<String>) {
        let (mut all, mut behind) = (own, Vec::new());
        let known = state.nodes.keys().chain(&state.unannounced_nodes);
        for node in known.chain(&state.joining) {
            let last_report = self.last_report.get(node);
            let Some(last_report) =
                last_report.filter(|last_report| now < last_report.at + NODE_REPORT_TTL)
            else {
                all = 0;
                behind.push(format!("queue node {node}"));
                continue;
            };
            let program = state_machine(last_report.report.state_machine);
            if program < own {
                behind.push(format!("queue node {node}"));
            }
            all = all.min(program);
            if last_report.report.clients_state_machine > 0 {
                all = all.min(last_report.report.clients_state_machine);
            }
            behind.extend(last_report.report.old_clients.iter().cloned());
        }
        behind.sort();
        behind.dedup();
        (all, behind)
    }

    /// Returns the node and recent report of a group's leader, choosing the highest term.
    pub fn group_leader_report(
        &self,
        group: u32,
        now: Instant,
    ) -> Option<(u64, &v1::ReplicaReport)> {
        let fresh = self
            .last_report
            .iter()
            .filter(|(_, last_report)| now < last_report.at + NODE_REPORT_TTL);
        let replicas = fresh.flat_map(|(node, last_report)| {
            last_report
                .report
                .replicas
                .iter()
                .map(move |replica| (*node, replica))
        });
        let leaders = replicas.filter(|(_, replica)| replica.group == group && replica.leads);
        leaders.max_by_key(|(_, replica)| replica.term)
    }

    /// Whether the controller has observed the nodes long enough to treat a missing report as a
    /// sign that a node is down.
    pub fn is_warmed_up(&self, now: Instant) -> bool {
        now >= self.since + CONTROLLER_WARM_UP_PERIOD
    }

    /// Returns the time since a node's last report, or `None` if it never reported.
    pub fn time_since_last_report(&self, node: u64, now: Instant) -> Option<Duration> {
        let last_report = self.last_report.get(&node)?;
        Some(now.saturating_duration_since(last_report.at))
    }

    /// Returns a lower bound on how long a node has been silent. If it never reported, this is the
    /// time since observation started.
    pub fn node_silence_duration(&self, node: u64, now: Instant) -> Duration {
        let observed_for = now.saturating_duration_since(self.since);
        self.time_since_last_report(node, now)
            .unwrap_or(observed_for)
    }

    fn is_responsive(&self, node: u64, now: Instant) -> bool {
        self.time_since_last_report(node, now)
            .is_some_and(|silence| silence < NODE_UNRESPONSIVE_THRESHOLD)
    }

    /// Records which Raft groups' members have matched their placement long enough to count as
    /// stable.
    pub fn update_stable_groups(&mut self, state: &ControlState, now: Instant) {
        for (id, placement) in &state.groups {
            if self.is_membership_stable(*id, placement) {
                continue;
            }
            let matches = self
                .group_leader_report(*id, now)
                .map(|(_, replica)| matches_placement(replica, placement));
            match matches {
                Some(true) => {
                    let agree = self
                        .matching_since
                        .entry(*id)
                        .or_insert((placement.version, now));
                    if agree.0 != placement.version {
                        *agree = (placement.version, now);
                    }
                    if now >= agree.1 + MEMBERSHIP_STABILIZATION_PERIOD {
                        self.settled.insert(*id, placement.version);
                    }
                }
                Some(false) => {
                    self.matching_since.remove(id);
                }
                None => {}
            }
        }
    }

    /// Whether a group's members were seen to be exactly those of this placement.
    pub fn is_membership_stable(&self, group: u32, placement: &GroupPlacement) -> bool {
        self.settled.get(&group) == Some(&placement.version)
    }

    /// Returns a group's current voters and move targets as reported by its leader, or `None` if it
    /// has no leader.
    fn move_in_progress(
        &self,
        group: u32,
        placement: &GroupPlacement,
        now: Instant,
    ) -> Option<MoveInProgress> {
        let (_, replica) = self.group_leader_report(group, now)?;
        let voters = &replica.members.as_ref()?.voters;
        let wanted = placement.voters.iter();
        Some(MoveInProgress {
            voters: voters.iter().map(|peer| node_of_peer(*peer)).collect(),
            targets: wanted
                .filter(|peer| !voters.contains(peer))
                .map(|peer| node_of_peer(*peer))
                .collect(),
        })
    }

    /// Whether a replica move must be reverted because a target node is leaving the cluster or
    /// dead.
    fn is_target_lost(
        &self,
        current_move: &MoveInProgress,
        map: &PlacementMap,
        now: Instant,
    ) -> bool {
        current_move.targets.iter().any(|node| {
            self.node_silence_duration(*node, now) >= MOVE_TARGET_TIMEOUT
                || map.nodes.get(node).is_none_or(|node| !node.can_host)
        })
    }

    /// Whether a node is responsive and has disk space for a replica.
    fn accepts_replicas(&self, node: u64, now: Instant) -> bool {
        let full = |last_report: &NodeStatusReport| last_report.report.full;
        self.is_responsive(node, now) && !self.last_report.get(&node).is_some_and(full)
    }

    /// Returns the next commands to propose. `pending` tells which are already proposed. `wall_ms`
    /// is the wall clock in ms since the Unix epoch.
    pub fn next_commands(
        &mut self,
        state: &ControlState,
        pending: &dyn Fn(ControlProposalKey) -> bool,
        now: Instant,
        wall_ms: u64,
    ) -> Vec<(ControlProposalKey, ControlCommand)> {
        if !self.is_warmed_up(now) {
            return Vec::new();
        }
        let mut commands = self.forget_removed_nodes(state, now);
        commands.extend(self.end_leadership_pauses(state, wall_ms));
        let mut map = state.placement_map();
        for (id, node) in &mut map.nodes {
            node.accepts_replicas = self.accepts_replicas(*id, now);
        }
        let mut busy: BTreeSet<u32> = BTreeSet::new();
        // Only replica moves that are making progress count against [`CONCURRENT_MOVES_MAX`].
        // Otherwise a group with no leader or a dead target node would block all other repairs.
        let mut moving = 0;
        let mut moved = BTreeSet::new();
        for (id, placement) in &state.groups {
            let proposed = pending(ControlProposalKey::Place(*id));
            if self.is_membership_stable(*id, placement) && !proposed {
                continue;
            }
            let current_move = self.move_in_progress(*id, placement, now);
            if !proposed
                && let Some(current_move) = &current_move
                && self.is_target_lost(current_move, &map, now)
            {
                // Revert to the current voters, from which the planner finds another move.
                if let Some(group) = map.groups.get_mut(id) {
                    group.voters = current_move.voters.clone();
                }
                moved.insert(*id);
                continue;
            }
            busy.insert(*id);
            let answers = |current_move: &MoveInProgress| {
                current_move
                    .targets
                    .iter()
                    .all(|node| self.is_responsive(*node, now))
            };
            moving += usize::from(proposed || current_move.as_ref().is_some_and(answers));
        }
        while moving < CONCURRENT_MOVES_MAX
            && let Some((group, change)) = map.next_placement_change(&busy)
        {
            busy.insert(group);
            map.apply(group, change);
            moved.insert(group);
            moving += 1;
        }
        commands.extend(self.placement_commands(state, &map, &moved, &busy));
        commands
    }

    /// Builds placement commands for the moved groups, and for idle groups whose preferred leader
    /// changed.
    fn placement_commands(
        &self,
        state: &ControlState,
        map: &PlacementMap,
        moved: &BTreeSet<u32>,
        busy: &BTreeSet<u32>,
    ) -> Vec<(ControlProposalKey, ControlCommand)> {
        let leaders = map.preferred_leaders();
        let placements = state.groups.iter();
        let changed = placements.filter(|(id, placement)| {
            let leader = leaders
                .get(id)
                .is_some_and(|leader| *leader != placement.leader);
            moved.contains(id) || leader && !busy.contains(id)
        });
        changed
            .filter_map(|(id, placement)| {
                let command = ControlCommand::Place {
                    group: *id,
                    version: placement.version,
                    voters: map.groups.get(id)?.voters.clone(),
                    leader: leaders.get(id).copied().unwrap_or(0),
                    settled: self.is_membership_stable(*id, placement),
                };
                Some((ControlProposalKey::Place(*id), command))
            })
            .collect()
    }

    /// Builds commands to forget removed nodes that have no replicas left.
    fn forget_removed_nodes(
        &mut self,
        state: &ControlState,
        now: Instant,
    ) -> Vec<(ControlProposalKey, ControlCommand)> {
        let mut gone = Vec::new();
        for &node in &state.leaving {
            let out = state.groups.iter().all(|(id, placement)| {
                placement.peer_on_node(node).is_none() && self.is_membership_stable(*id, placement)
            });
            let last_report = self.last_report.get(&node);
            let silent = match self.time_since_last_report(node, now) {
                Some(silence) => silence >= LEAVING_NODE_TIMEOUT,
                None => now >= self.since + LEAVING_NODE_TIMEOUT,
            };
            let empty = |it: &v1::SteerReport| it.replicas.is_empty() && !it.has_history;
            if out && (silent || last_report.is_some_and(|last_report| empty(&last_report.report)))
            {
                gone.push(node);
            }
        }
        for node in &gone {
            if let Some(row) = state.nodes.get(node) {
                let removed = (row.peer_address.to_string(), now);
                self.forgotten.insert(*node, removed);
            }
        }
        let forget = |node| {
            (
                ControlProposalKey::Forget(node),
                ControlCommand::ForgetNode { node },
            )
        };
        gone.into_iter().map(forget).collect()
    }

    /// Builds commands to end leadership pauses that have expired or whose node restarted.
    fn end_leadership_pauses(
        &self,
        state: &ControlState,
        wall_ms: u64,
    ) -> Vec<(ControlProposalKey, ControlCommand)> {
        let resting = state.leadership_pauses.iter();
        let over = resting.filter(|(node, rest)| {
            let last_report = self.last_report.get(*node);
            wall_ms >= rest.until_ms
                || last_report.is_some_and(|last_report| last_report.report.process != rest.process)
        });
        over.map(|(&node, _)| {
            (
                ControlProposalKey::EndLeadershipPause(node),
                ControlCommand::ResumeLeadership { node },
            )
        })
        .collect()
    }

    /// Returns the placement request to send to every node (with sender and receiver unset) and the
    /// nodes' addresses. Includes recently removed nodes, so they learn of their removal. Returns
    /// `None` if the cluster does not exist yet.
    pub fn build_placement_request(
        &mut self,
        state: &ControlState,
        term: u64,
        now: Instant,
    ) -> Option<(v1::SteerRequest, BTreeMap<u64, String>)> {
        let cluster = state.cluster?;
        let first = state.initial_group_placements();
        let groups = state.groups.iter().map(|(id, placement)| v1::GroupOrder {
            group: *id,
            version: placement.version,
            voters: placement.voters.iter().copied().collect(),
            leader: placement.leader,
            settled: self.is_membership_stable(*id, placement),
            first: first
                .get(id)
                .map_or_else(Vec::new, |first| first.voters.iter().copied().collect()),
        });
        let nodes = state.nodes.iter();
        let request = v1::SteerRequest {
            cluster_id: bytes::Bytes::copy_from_slice(&cluster.id),
            term,
            shards: cluster.shards,
            highest_node: state.highest_node,
            nodes: nodes.map(|(id, row)| node_to_wire(*id, row)).collect(),
            groups: groups.collect(),
            state_machine: state.active_version(),
            ..Default::default()
        };
        self.forgotten
            .retain(|_, (_, since)| now < *since + REMOVAL_NOTICE_PERIOD);
        let removed = self.forgotten.iter();
        let mut addresses: BTreeMap<u64, String> = removed
            .map(|(id, (address, _))| (*id, address.clone()))
            .collect();
        let nodes = state.nodes.iter();
        addresses.extend(nodes.map(|(id, row)| (*id, row.peer_address.to_string())));
        Some((request, addresses))
    }
}

/// Whether a group's leader reports exactly the placement's members, with no change in progress.
fn matches_placement(replica: &v1::ReplicaReport, placement: &GroupPlacement) -> bool {
    let members = replica.members.clone().map(from_row).unwrap_or_default();
    let voters: BTreeSet<u64> = members.voters.into_iter().collect();
    voters == placement.voters
        && members.learners.is_empty()
        && members.voters_outgoing.is_empty()
        && members.learners_next.is_empty()
}

/// An action a node takes on its replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaChange {
    /// Make an empty replica with this peer id.
    Create(u64),
    /// Destroy the replica with this peer ID.
    Destroy(u64),
}

/// A replica that a node has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HostedReplica {
    /// The replica's Raft peer ID.
    pub peer: u64,
    /// The placement version for which the replica was created. Placement orders with an older
    /// version do not apply to it. Persisted.
    pub created_at_version: u64,
    /// Whether the replica is being destroyed.
    pub leaving: bool,
}

/// Decides how a node acts on a placement order, which may be late, duplicated or from a former
/// leader. `gone` holds the storage IDs of destroyed replicas, so that an old order cannot recreate
/// one.
pub fn decide_replica_change(
    own: u64,
    order: &GroupPlacementOrder,
    hosted: Option<HostedReplica>,
    gone: &BTreeSet<u32>,
) -> Option<ReplicaChange> {
    let wanted = order.placement.peer_on_node(own);
    let Some(hosted) = hosted else {
        let peer = wanted?;
        let replica = log_group(order.group, peer);
        let known = |gone: &u32| raft_group_of_replica(*gone) == order.group && *gone >= replica;
        return (!gone.iter().any(known)).then_some(ReplicaChange::Create(peer));
    };
    if hosted.leaving || order.placement.version < hosted.created_at_version {
        return None;
    }
    let out = match wanted {
        None => order.settled,
        // A new peer ID is assigned only after the old peer has been removed for good.
        Some(wanted) => hosted.peer < wanted,
    };
    out.then_some(ReplicaChange::Destroy(hosted.peer))
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
