//! The effects of control group entries, and the reasons for rejecting one.

use super::{ClusterParams, NODE_COUNT_MAX};

/// An effect of applying a control group entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ControlEffect {
    /// The cluster was created.
    Created(ClusterParams),
    /// The cluster already existed, with these parameters.
    AlreadyCreated(ClusterParams),
    /// A node's announcement was recorded.
    Announced {
        /// The node ID.
        node: u64,
    },
    /// A node is expected to join, or its address changed.
    Added {
        /// The node ID.
        node: u64,
    },
    /// A node is being removed.
    Leaving {
        /// The node ID.
        node: u64,
    },
    /// A node has been removed, now or earlier.
    Gone {
        /// The node ID.
        node: u64,
    },
    /// A group's placement changed.
    Placed {
        /// The group number.
        group: u32,
    },
    /// A node's leadership pause started or ended.
    LeadershipPauseChanged {
        /// The node ID.
        node: u64,
    },
    /// The replication factor was set.
    Copies {
        /// The new replication factor.
        factor: u32,
    },
    /// A membership change or replication factor was rejected.
    Refused {
        /// The node ID, or 0 for a replication factor change.
        node: u64,
        /// The reason for the rejection.
        reason: MembershipError,
    },
}

/// Why a membership or replication factor change is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MembershipError {
    /// The node ID is registered with a different disk.
    #[error(
        "node {node} was known with another disk: its log was lost or replaced. A node id names a disk and is never used \
         again; start it with an empty data directory, --initial-cluster-state existing and a new --node-id above {highest}"
    )]
    DiskMismatch {
        /// The node ID.
        node: u64,
        /// Highest id that was ever used.
        highest: u64,
    },
    /// The node ID is not above the highest ever used, so it may have belonged to a removed node.
    #[error(
        "node id {node} is not known and not above {highest}, the highest ever used; start it with a new --node-id"
    )]
    Reused {
        /// The node ID.
        node: u64,
        /// Highest id that was ever used.
        highest: u64,
    },
    /// The node ID is outside the valid range of 1 to 2^32 - 1.
    #[error("node id {node} is out of range: give 1 to 4294967295")]
    OutOfRange {
        /// The node ID.
        node: u64,
    },
    /// The cluster would exceed [`NODE_COUNT_MAX`] nodes.
    #[error(
        "node {node} is one more than the {NODE_COUNT_MAX} that a cluster can have; remove nodes that are gone"
    )]
    TooMany {
        /// The node ID.
        node: u64,
    },
    /// The node announced itself without having been added.
    #[error(
        "node {node} was not added to this cluster; add it (postroad members add {node}), then start it with \
         --initial-cluster-state existing"
    )]
    NotAdded {
        /// The node ID.
        node: u64,
    },
    /// The node is being removed.
    #[error(
        "node {node} is being removed and its id is never used again; add the new node under an id above {highest}"
    )]
    Leaving {
        /// The node ID.
        node: u64,
        /// Highest id that was ever used.
        highest: u64,
    },
    /// Removing the node would leave fewer nodes than replicas.
    #[error(
        "removing node {node} leaves {left} node(s) for the {factor} copies of {}: add another node first \
         (postroad members add)", GroupName(*group)
    )]
    TooFewNodes {
        /// The node ID.
        node: u64,
        /// The first Raft group that would be left with too few replicas.
        group: u32,
        /// Number of nodes that would remain.
        left: usize,
        /// The replication factor.
        factor: u32,
    },
    /// The replication factor is not 1, 3 or 5. An even count needs as large a majority as the next
    /// odd one.
    #[error("a group has 1, 3 or 5 copies, and not {factor}")]
    BadFactor {
        /// The requested factor.
        factor: u32,
    },
    /// There are too few nodes for the requested replication factor.
    #[error(
        "{factor} copies of every group need {factor} nodes, and {nodes} can have one: add nodes first (postroad members add)"
    )]
    TooFewNodesForFactor {
        /// The requested factor.
        factor: u32,
        /// Number of nodes that can host a replica.
        nodes: usize,
    },
    /// The node is unknown.
    #[error("node {node} is not known and never was; see `postroad members list`")]
    Unknown {
        /// The node ID.
        node: u64,
    },
    /// The cluster has not been created yet.
    #[error("node {node} announced itself before the cluster was created; it tries again")]
    NoCluster {
        /// The node ID.
        node: u64,
    },
}

/// Displays a Raft group's name. Shard `s` is group `s + 1`.
#[derive(Clone, Copy, Debug)]
pub struct GroupName(pub u32);

impl std::fmt::Display for GroupName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            0 => f.write_str("the control group"),
            group => write!(f, "shard {}", group - 1),
        }
    }
}
