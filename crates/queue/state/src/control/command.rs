//! The entries of the control group.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{ClusterParams, LeadershipPause, NodeRow};
use crate::config::ConfigPut;
use crate::version;

/// An entry of the control group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ControlCommand {
    /// Creates the cluster. Only the first such entry has an effect.
    CreateCluster {
        /// The cluster's parameters.
        cluster: ClusterParams,
        /// The nodes of `--initial-cluster`: each announces itself once, in any order.
        initial_nodes: Vec<u64>,
    },
    /// A node reports its addresses, on every start.
    AnnounceNode {
        /// The node ID. It identifies a disk and is never reused.
        node: u64,
        /// The details that the node reports.
        row: NodeRow,
    },
    /// Allows a node to join at this address. For a known node, updates its address and zone.
    AddNode {
        /// The node ID.
        node: u64,
        /// Host and port for the other nodes.
        peer_address: Arc<str>,
        /// Host and port for clients. May be empty until the node announces itself.
        client_address: Arc<str>,
        /// The node's zone. May be empty.
        zone: Arc<str>,
    },
    /// Starts removing a node. It gets no new replicas and its existing ones move away.
    RemoveNode {
        /// The node ID.
        node: u64,
    },
    /// Finishes removing a node that has no replicas left. Its ID is never reused.
    ForgetNode {
        /// The node ID.
        node: u64,
    },
    /// Sets a group's placement. Ignored if the placement changed since the decision was made.
    Place {
        /// The group number.
        group: u32,
        /// The [`super::GroupPlacement::version`] on which the decision was based.
        version: u64,
        /// IDs of the nodes that should host a voting replica.
        voters: BTreeSet<u64>,
        /// The preferred leader.
        leader: u64,
        /// Whether the group's members exactly matched the previous placement. If not, departing
        /// peers may still be members.
        settled: bool,
    },
    /// Keeps a node from leading for a while.
    PauseLeadership {
        /// The node ID.
        node: u64,
        /// When the pause ends.
        pause: LeadershipPause,
    },
    /// Allows a node to lead again.
    ResumeLeadership {
        /// The node ID.
        node: u64,
    },
    /// Sets the number of replicas per group. Replicas are added or removed one at a time.
    SetReplicationFactor {
        /// The new number of replicas per Raft group: 1, 3 or 5.
        factor: u32,
    },
    /// Sets the state machine version from the next entry on.
    SetVersion {
        /// The new version.
        version: u32,
    },
    /// Makes every replica hash the same state at this entry, so that divergence can be detected.
    VerifyDigest {
        /// Key of the last document in the previous digest. Empty to start from the beginning.
        from: Arc<[u8]>,
        /// Maximum number of config documents to hash.
        rows: u32,
    },
    /// Applies a change to the config documents.
    PutConfig(Arc<ConfigPut>),
    /// An audit note that changes no state.
    Note {
        /// The note's author.
        actor: Arc<str>,
        /// The note's text.
        text: Arc<str>,
    },
}

impl ControlCommand {
    /// Returns the state machine version that introduced this command. Older programs cannot read
    /// the entry.
    pub fn min_version(&self) -> u32 {
        match self {
            ControlCommand::SetVersion { version } => {
                (*version).max(version::CONFIG_DOCUMENTS_VERSION)
            }
            ControlCommand::PutConfig(_)
            | ControlCommand::VerifyDigest { .. }
            | ControlCommand::SetReplicationFactor { .. } => version::CONFIG_DOCUMENTS_VERSION,
            ControlCommand::AnnounceNode { row, .. } if !row.machine.is_empty() => {
                version::BATCHED_DSNS_VERSION
            }
            _ => 1,
        }
    }
}
