//! The state machine of the control group (Raft group 0): cluster identity, shard count, nodes and
//! replica placement. It is small, so it is kept in memory and persisted as one row.

mod command;
mod outcome;
pub mod place;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use command::ControlCommand;
pub use outcome::{ControlEffect, GroupName, MembershipError};

/// Maximum number of nodes. Far above any real cluster; it bounds the row's size.
pub const NODE_COUNT_MAX: usize = 1024;

/// Highest valid node ID. A 64-bit Raft peer ID is derived from it.
pub const NODE_ID_MAX: u64 = u32::MAX as u64;

/// Number of low bits in a Raft peer ID that count how often the group was placed on the node
/// before. The high bits are the node ID. A replica that leaves a node and returns is therefore a
/// new peer with no state.
pub const PLACEMENT_COUNT_BITS: u32 = 20;

/// Maximum times a group may be placed on one node. The log and metadata store this count in 15
/// bits. A node that reaches it is replaced, which would take centuries of moves.
pub const PLACEMENTS_PER_NODE_MAX: u32 = (1 << 15) - 1;

/// Returns the Raft peer ID of a node's replica of a group that was placed on the node
/// `earlier_placements` times earlier.
pub fn peer_id(node: u64, earlier_placements: u32) -> u64 {
    (node << PLACEMENT_COUNT_BITS) | u64::from(earlier_placements)
}

/// The Raft group that holds cluster-wide state. Shard `s` is group `s + 1`.
pub const CONTROL_GROUP: u32 = 0;

/// Returns the Raft group of a shard. The number may come from a client, so it saturates: no
/// cluster has the group `u32::MAX`, whereas wrapping would select [`CONTROL_GROUP`].
pub fn raft_group_of_shard(shard: u32) -> u32 {
    shard.saturating_add(1)
}

/// Number of low bits of a replica's storage ID that hold the group number. The higher bits count
/// earlier placements on this node.
const GROUP_NUMBER_BITS: u32 = 16;

// The placement count must fit between the group number and the bit that marks snapshot rows in the
// metadata.
const _: () = assert!(PLACEMENTS_PER_NODE_MAX == 0x7fff);

/// Returns a replica's storage ID in the log and metadata. Each replica of a group on a node gets a
/// distinct ID, so data of an earlier one is never read as a later one's. The first replica's ID is
/// the group number.
pub fn log_group(group: u32, peer: u64) -> u32 {
    let before = peer as u32 & PLACEMENTS_PER_NODE_MAX;
    (before << GROUP_NUMBER_BITS) | group
}

/// Returns the group number in a replica's storage ID.
pub fn raft_group_of_replica(log_group: u32) -> u32 {
    log_group & u32::from(u16::MAX)
}

/// Returns the Raft peer ID of the replica with this storage ID on `node`.
pub fn peer_id_of_replica(node: u64, log_group: u32) -> u64 {
    peer_id(node, log_group >> GROUP_NUMBER_BITS)
}

/// Returns the node ID contained in a Raft peer ID.
pub fn node_of_peer(peer: u64) -> u64 {
    peer >> PLACEMENT_COUNT_BITS
}

/// A period during which a node should not lead. Ends when its process restarts or at a deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeadershipPause {
    /// Random ID of the process that was paused. A new process may lead immediately.
    pub process: u64,
    /// The deadline by the leader's wall clock, in ms since the Unix epoch.
    pub until_ms: u64,
}

/// The desired replicas and leader of a Raft group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupPlacement {
    /// Increases with every placement change in any group, so the higher version is the newer one.
    pub version: u64,
    /// Raft peer IDs of the voting replicas.
    pub voters: BTreeSet<u64>,
    /// The node that should lead.
    pub leader: u64,
    /// Raft peers from the group's earlier replica placements that may still be members, because
    /// the previous change had not completed.
    pub former_peers: BTreeSet<u64>,
}

impl GroupPlacement {
    /// Returns the IDs of the nodes that host the voters.
    pub fn nodes(&self) -> BTreeSet<u64> {
        self.voters.iter().map(|peer| node_of_peer(*peer)).collect()
    }

    /// Returns the peer ID of the voter on `node`, if any.
    pub fn peer_on_node(&self, node: u64) -> Option<u64> {
        self.voters
            .iter()
            .copied()
            .find(|peer| node_of_peer(*peer) == node)
    }
}

/// The parameters a cluster is created with. Only the replication factor may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterParams {
    /// The cluster's UUID.
    pub id: [u8; 16],
    /// Number of shards, a power of two. A message's shard is the low byte of its ULID modulo this
    /// number.
    pub shards: u32,
    /// Number of replicas of each Raft group.
    pub replication_factor: u32,
}

/// A queue node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeRow {
    /// Random ID of the node's log. Changes when the disk is wiped.
    pub incarnation: [u8; 16],
    /// Host and port for the other nodes.
    pub peer_address: Arc<str>,
    /// Host and port for clients.
    pub client_address: Arc<str>,
    /// The node's zone. May be empty.
    pub zone: Arc<str>,
    /// Identifies the machine until it reboots. Nodes on one machine fail together. Empty if
    /// unknown, as before version 4.
    pub machine: Arc<str>,
}

/// The control group's state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ControlState {
    /// `None` until the cluster was created.
    pub cluster: Option<ClusterParams>,
    /// Nodes by id.
    pub nodes: BTreeMap<u64, NodeRow>,
    /// Initial nodes that have not announced themselves yet.
    pub unannounced_nodes: BTreeSet<u64>,
    /// The highest node ID ever used, including by removed nodes.
    pub highest_node: u64,
    /// Nodes that were added but have not announced themselves yet.
    pub joining: BTreeSet<u64>,
    /// Nodes that are being removed.
    pub leaving: BTreeSet<u64>,
    /// Nodes that should not lead for now.
    pub leadership_pauses: BTreeMap<u64, LeadershipPause>,
    /// The current or target placement of each group. Empty until the cluster is created.
    pub groups: BTreeMap<u32, GroupPlacement>,
    /// How many times each group has been placed on each node, by (group, node).
    pub placement_counts: BTreeMap<(u32, u64), u32>,
    /// The highest [`GroupPlacement::version`] assigned so far.
    pub version: u64,
    /// The cluster's initial nodes, from which every group's log started.
    pub initial_nodes: Vec<u64>,
    /// The initial replication factor. 0 if unknown, in which case the current one is assumed.
    pub initial_replication_factor: u32,
    /// The active state machine version. 0 means version 1.
    pub state_machine: u32,
}

/// Returns each group's initial placement. Deterministic, so the initial nodes agree without
/// communicating.
pub fn initial_placements(nodes: &[u64], cluster: &ClusterParams) -> BTreeMap<u32, GroupPlacement> {
    let map = place::initial_placement_map(
        nodes,
        cluster.shards + 1,
        cluster.replication_factor as usize,
    );
    let groups = map.groups.into_iter();
    groups
        .map(|(id, group)| {
            let placement = GroupPlacement {
                version: 0,
                voters: group.voters.iter().map(|node| peer_id(*node, 0)).collect(),
                leader: group.leader,
                former_peers: BTreeSet::new(),
            };
            (id, placement)
        })
        .collect()
}

impl ControlState {
    /// Applies one control group command and returns its effects. Deterministic, and defined for
    /// every input.
    pub fn apply(&mut self, command: &ControlCommand) -> Vec<ControlEffect> {
        match command {
            ControlCommand::CreateCluster {
                cluster,
                initial_nodes,
            } => vec![self.create(*cluster, initial_nodes)],
            ControlCommand::AnnounceNode { node, row } => {
                vec![match self.announce_node(*node, row) {
                    Ok(()) => ControlEffect::Announced { node: *node },
                    Err(reason) => ControlEffect::Refused {
                        node: *node,
                        reason,
                    },
                }]
            }
            ControlCommand::AddNode {
                node,
                peer_address,
                client_address,
                zone,
            } => vec![
                match self.add_node(*node, peer_address, client_address, zone) {
                    Ok(()) => ControlEffect::Added { node: *node },
                    Err(reason) => ControlEffect::Refused {
                        node: *node,
                        reason,
                    },
                },
            ],
            ControlCommand::RemoveNode { node } => vec![match self.start_node_removal(*node) {
                Ok(effect) => effect,
                Err(reason) => ControlEffect::Refused {
                    node: *node,
                    reason,
                },
            }],
            ControlCommand::ForgetNode { node } => self.finish_node_removal(*node),
            ControlCommand::Place {
                group,
                version,
                voters,
                leader,
                settled,
            } => self.set_group_placement(*group, *version, voters, *leader, *settled),
            ControlCommand::PauseLeadership { node, pause: rest } => {
                if self.nodes.contains_key(node) {
                    self.leadership_pauses.insert(*node, *rest);
                    vec![ControlEffect::LeadershipPauseChanged { node: *node }]
                } else {
                    let reason = MembershipError::Unknown { node: *node };
                    vec![ControlEffect::Refused {
                        node: *node,
                        reason,
                    }]
                }
            }
            ControlCommand::ResumeLeadership { node } => {
                self.leadership_pauses.remove(node);
                vec![ControlEffect::LeadershipPauseChanged { node: *node }]
            }
            ControlCommand::SetReplicationFactor { factor } => {
                vec![self.set_replication_factor(*factor)]
            }
            ControlCommand::SetVersion { version } => {
                // Never lower the version. A leader that was unaware of a later version may have
                // proposed an older one.
                self.state_machine = self.active_version().max(*version);
                Vec::new()
            }
            // Config documents are handled by `config::Configuration`.
            ControlCommand::PutConfig(_)
            | ControlCommand::VerifyDigest { .. }
            | ControlCommand::Note { .. } => Vec::new(),
        }
    }

    /// Returns each group's initial placement, which an empty replica takes as the voter set. Uses
    /// the initial replication factor; with the current one, the replica might count itself as a
    /// voter.
    pub fn initial_group_placements(&self) -> BTreeMap<u32, GroupPlacement> {
        let Some(mut cluster) = self.cluster else {
            return BTreeMap::new();
        };
        if self.initial_replication_factor > 0 {
            cluster.replication_factor = self.initial_replication_factor;
        }
        initial_placements(&self.initial_nodes, &cluster)
    }

    /// Returns the active state machine version.
    pub fn active_version(&self) -> u32 {
        self.state_machine.max(1)
    }

    fn create(&mut self, cluster: ClusterParams, initial_nodes: &[u64]) -> ControlEffect {
        match self.cluster {
            Some(first) => ControlEffect::AlreadyCreated(first),
            None => {
                self.cluster = Some(cluster);
                self.unannounced_nodes =
                    initial_nodes.iter().copied().take(NODE_COUNT_MAX).collect();
                self.initial_nodes = self.unannounced_nodes.iter().copied().collect();
                self.initial_replication_factor = cluster.replication_factor;
                self.groups = initial_placements(&self.initial_nodes, &cluster);
                for (id, group) in &self.groups {
                    let placed = group.nodes().into_iter().map(|node| ((*id, node), 1));
                    self.placement_counts.extend(placed);
                }
                ControlEffect::Created(cluster)
            }
        }
    }

    fn announce_node(&mut self, node: u64, row: &NodeRow) -> Result<(), MembershipError> {
        let highest = self.highest_node;
        if node == 0 || node > NODE_ID_MAX {
            return Err(MembershipError::OutOfRange { node });
        }
        if self.cluster.is_none() {
            return Err(MembershipError::NoCluster { node });
        }
        match self.nodes.get(&node) {
            Some(_) if self.joining.contains(&node) => {}
            Some(known) if known.incarnation != row.incarnation => {
                return Err(MembershipError::DiskMismatch { node, highest });
            }
            Some(_) => {}
            None if self.unannounced_nodes.contains(&node) => {}
            None if node <= highest => return Err(MembershipError::Reused { node, highest }),
            None => return Err(MembershipError::NotAdded { node }),
        }
        self.unannounced_nodes.remove(&node);
        self.joining.remove(&node);
        self.nodes
            .insert(node, self.row_after_announcement(node, row));
        self.highest_node = highest.max(node);
        Ok(())
    }

    /// Returns the node's row after an announcement. An empty zone or machine keeps the stored
    /// value.
    pub fn row_after_announcement(&self, node: u64, row: &NodeRow) -> NodeRow {
        let mut row = row.clone();
        if let Some(known) = self.nodes.get(&node) {
            for (reported, known) in [
                (&mut row.zone, &known.zone),
                (&mut row.machine, &known.machine),
            ] {
                if reported.is_empty() {
                    *reported = known.clone();
                }
            }
        }
        row
    }

    fn add_node(
        &mut self,
        node: u64,
        peer_address: &Arc<str>,
        client_address: &Arc<str>,
        zone: &Arc<str>,
    ) -> Result<(), MembershipError> {
        let highest = self.highest_node;
        if node == 0 || node > NODE_ID_MAX {
            return Err(MembershipError::OutOfRange { node });
        }
        if self.cluster.is_none() {
            return Err(MembershipError::NoCluster { node });
        }
        if self.leaving.contains(&node) {
            return Err(MembershipError::Leaving { node, highest });
        }
        if let Some(known) = self.nodes.get_mut(&node) {
            known.peer_address = peer_address.clone();
            if !client_address.is_empty() {
                known.client_address = client_address.clone();
            }
            if !zone.is_empty() {
                known.zone = zone.clone();
            }
            return Ok(());
        }
        if node <= highest {
            return Err(MembershipError::Reused { node, highest });
        }
        if self.nodes.len() >= NODE_COUNT_MAX {
            return Err(MembershipError::TooMany { node });
        }
        let row = NodeRow {
            incarnation: [0; 16],
            peer_address: peer_address.clone(),
            client_address: client_address.clone(),
            zone: zone.clone(),
            machine: "".into(),
        };
        self.nodes.insert(node, row);
        self.joining.insert(node);
        self.highest_node = node;
        Ok(())
    }

    fn start_node_removal(&mut self, node: u64) -> Result<ControlEffect, MembershipError> {
        if self.leaving.contains(&node) {
            return Ok(ControlEffect::Leaving { node });
        }
        if !self.nodes.contains_key(&node) {
            return if node > 0 && node <= self.highest_node {
                Ok(ControlEffect::Gone { node })
            } else {
                Err(MembershipError::Unknown { node })
            };
        }
        self.check_can_leave(node)?;
        self.leaving.insert(node);
        self.joining.remove(&node);
        Ok(ControlEffect::Leaving { node })
    }

    /// Checks that enough nodes remain for the replication factor if this one leaves.
    ///
    /// # Errors
    /// [`MembershipError::TooFewNodes`] names the first group that would lack a replica.
    pub fn check_can_leave(&self, node: u64) -> Result<(), MembershipError> {
        let factor = self.cluster.map_or(0, |cluster| cluster.replication_factor);
        let left = self
            .eligible_replica_hosts()
            .filter(|id| *id != node)
            .count();
        let counts = self.eligible_replica_hosts().any(|id| id == node);
        if !counts || left >= factor as usize {
            return Ok(());
        }
        // A node without replicas may still be the target for those of a leaving node.
        let on = |wanted: &dyn Fn(u64) -> bool| {
            let mut groups = self.groups.iter();
            let found = groups.find(|(_, group)| group.nodes().into_iter().any(wanted));
            found.map(|(id, _)| *id)
        };
        let group = on(&|id| id == node).or_else(|| on(&|id| self.leaving.contains(&id)));
        Err(MembershipError::TooFewNodes {
            node,
            group: group.unwrap_or(0),
            left,
            factor,
        })
    }

    /// Sets the replication factor. The planner then adjusts each group, one replica at a time.
    fn set_replication_factor(&mut self, factor: u32) -> ControlEffect {
        let refused = |reason| ControlEffect::Refused { node: 0, reason };
        let nodes = self.eligible_replica_hosts().count();
        match &mut self.cluster {
            None => refused(MembershipError::NoCluster { node: 0 }),
            Some(_) if !matches!(factor, 1 | 3 | 5) => {
                refused(MembershipError::BadFactor { factor })
            }
            // Only an increase of the replication factor needs to be checked against the node
            // count.
            Some(cluster) if nodes < factor as usize && factor > cluster.replication_factor => {
                refused(MembershipError::TooFewNodesForFactor { factor, nodes })
            }
            Some(cluster) => {
                cluster.replication_factor = factor;
                ControlEffect::Copies { factor }
            }
        }
    }

    /// Returns the nodes that may be given replicas: those that are neither joining nor leaving.
    fn eligible_replica_hosts(&self) -> impl Iterator<Item = u64> {
        let nodes = self.nodes.keys().copied();
        nodes.filter(|id| !self.joining.contains(id) && !self.leaving.contains(id))
    }

    fn finish_node_removal(&mut self, node: u64) -> Vec<ControlEffect> {
        let held = self
            .groups
            .values()
            .any(|group| group.peer_on_node(node).is_some());
        if held || !self.leaving.remove(&node) {
            return Vec::new();
        }
        self.nodes.remove(&node);
        self.leadership_pauses.remove(&node);
        // Node IDs are never reused, so the placement counts are no longer needed.
        self.placement_counts.retain(|(_, of), _| *of != node);
        vec![ControlEffect::Gone { node }]
    }

    fn set_group_placement(
        &mut self,
        id: u32,
        expected_version: u64,
        voters: &BTreeSet<u64>,
        leader: u64,
        settled: bool,
    ) -> Vec<ControlEffect> {
        let Some(group) = self
            .groups
            .get_mut(&id)
            .filter(|group| group.version == expected_version)
        else {
            return Vec::new();
        };
        if settled {
            group.former_peers.clear();
        }
        let mut peers = BTreeSet::new();
        for &node in voters {
            let before = group
                .former_peers
                .iter()
                .copied()
                .find(|peer| node_of_peer(*peer) == node);
            let peer = group.peer_on_node(node).or(before).unwrap_or_else(|| {
                let before = self.placement_counts.entry((id, node)).or_default();
                let peer = peer_id(node, *before);
                *before += 1;
                peer
            });
            peers.insert(peer);
        }
        if peers.is_empty() {
            return Vec::new();
        }
        self.version += 1;
        let mut before = std::mem::take(&mut group.former_peers);
        before.extend(group.voters.iter().copied());
        before.retain(|peer| !peers.contains(peer));
        *group = GroupPlacement {
            former_peers: before,
            version: self.version,
            voters: peers,
            leader,
        };
        vec![ControlEffect::Placed { group: id }]
    }
}

#[cfg(test)]
#[path = "control/tests.rs"]
mod tests;
