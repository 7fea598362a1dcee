//! Store identity: the `IDENTITY` file, the data directory lock and cluster bootstrap decisions.
//!
//! A node ID identifies a disk. The incarnation, randomly generated with the directory,
//! distinguishes a replacement disk from the one that voted.

mod bootstrap;
mod file;
mod roster;

use std::collections::BTreeMap;

pub use bootstrap::{
    BootstrapStep, NodeIntroduction, introduction_rejection_reason, next_bootstrap_step,
};
pub use file::{DataDirError, DataDirLock, IdentityParseError};
pub use queue::{ClusterId, ParseClusterIdError};
pub use roster::ClusterNodeList;

/// The cluster membership state of a queue node's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreMembershipState {
    /// The directory is new. The node neither votes nor campaigns, and counts as holding no data.
    Starting,
    /// The directory is new, and the node is waiting to be added to a running cluster.
    Joining,
    /// The node is a cluster member.
    Member,
}

/// Contents of the `IDENTITY` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreIdentity {
    /// The cluster that the store belongs to.
    pub cluster: ClusterId,
    /// The node id, 1 to 2^32-1, never used again for another disk.
    pub node: u64,
    /// Random ID generated when the directory was created.
    pub incarnation: u128,
    /// Cluster membership state.
    pub state: StoreMembershipState,
    /// The number of shards that the cluster was made with.
    pub shards: u32,
    /// The incarnation (random disk ID) of every peer by node ID, recorded at first contact.
    pub peer_incarnations: BTreeMap<u64, u128>,
}

/// Result of checking a sender's incarnation (the random ID of its data directory) against the one
/// recorded for its node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncarnationCheck {
    /// The incarnation matches the recorded one.
    Known,
    /// No incarnation is recorded for this node ID. Record it durably before responding.
    First,
    /// The sender has a known node ID but a different disk. Drop its messages.
    Mismatch,
}

impl StoreIdentity {
    /// Creates the identity of a new store. `incarnation` must be random.
    pub fn new_starting(cluster: ClusterId, node: u64, incarnation: u128, shards: u32) -> Self {
        Self {
            cluster,
            node,
            incarnation,
            state: StoreMembershipState::Starting,
            shards,
            peer_incarnations: BTreeMap::new(),
        }
    }

    /// Checks a sender's incarnation (the random ID of its data directory) against the one recorded
    /// for its node ID.
    pub fn check_incarnation(&self, node: u64, incarnation: u128) -> IncarnationCheck {
        match self.peer_incarnations.get(&node) {
            None => IncarnationCheck::First,
            Some(known) if *known == incarnation => IncarnationCheck::Known,
            Some(_) => IncarnationCheck::Mismatch,
        }
    }
}
