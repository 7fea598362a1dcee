//! The planner's inputs and output: the desired state, the observed state and the next step.

use std::collections::{BTreeMap, BTreeSet};

/// The desired state of a queue pool.
#[derive(Clone, Debug)]
pub struct DesiredState {
    /// The number of queue nodes.
    pub replicas: usize,
    /// Replicas of each Raft group. This is also the number of initial nodes.
    pub replication_factor: usize,
    /// The hash of the desired pod template.
    pub template_hash: String,
    /// Whether the queue has had members before.
    pub bootstrapped: bool,
    /// A node without a ready pod is lost after this many milliseconds of silence. `None` means
    /// never.
    pub replace_after_ms: Option<u64>,
    /// Nodes whose volumes are smaller than declared. They are removed first.
    pub undersized: BTreeSet<u64>,
    /// Nodes whose claims are being deleted: they are replaced while they can still hand over mail.
    pub deleting_claims: BTreeSet<u64>,
    /// Whether the maintenance windows allow restarting healthy pods.
    pub may_restart: bool,
}

/// The observed state of a queue pool.
#[derive(Clone, Debug, Default)]
pub struct ObservedState {
    /// Volume claims by node id, including retired ones.
    pub claims: BTreeMap<u64, ObservedVolumeClaim>,
    /// Pods by node id.
    pub pods: BTreeMap<u64, ObservedPod>,
    /// The state that the queue reports, or `None` if it does not respond.
    pub queue: Option<ObservedQueue>,
}

/// The planner's view of a queue node's PersistentVolumeClaim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedVolumeClaim {
    /// The ids of all initial nodes, if this claim belongs to one of them.
    pub initial: Option<BTreeSet<u64>>,
    /// Whether the claim has ever had a pod, so that the queue may have bootstrapped.
    pub used: bool,
    /// Whether the claim's node has left the queue.
    pub retired: bool,
}

/// The planner's view of a queue node's pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedPod {
    /// The hash of the template that the pod was created from.
    pub hash: String,
    /// Whether the pod's process is running.
    pub running: bool,
    /// Whether the pod is ready.
    pub ready: bool,
    /// Whether the pod is terminating.
    pub terminating: bool,
    /// Whether the pod is long past its deletion deadline. It may never exit if its Kubernetes node
    /// is dead.
    pub overdue: bool,
    /// If the pod has terminated permanently, the milliseconds until it is replaced. This is 0
    /// unless earlier pods were short-lived too.
    pub replace_in_ms: Option<u64>,
}

/// The state that the queue reports.
#[derive(Clone, Debug, Default)]
pub struct ObservedQueue {
    /// The queue's nodes, by id.
    pub members: BTreeMap<u64, QueueMember>,
    /// The highest node id used. No id up to this one may be reused.
    pub highest_node: u64,
    /// The replication factor that the queue has or is moving to.
    pub replication_factor: usize,
    /// The number of Raft groups without a leader.
    pub leaderless_groups: usize,
    /// Whether every Raft group is at its target placement, with all replicas in sync.
    pub settled: bool,
}

/// A node as the queue knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueMember {
    /// Whether the node is being removed.
    pub leaving: bool,
    /// Whether the node was added but has not reported yet.
    pub joining: bool,
    /// Whether the node was asked to hand over its leaderships.
    pub avoids_leadership: bool,
    /// The number of Raft groups that the node leads.
    pub led_groups: u32,
    /// Time since the node last reported, in milliseconds.
    pub silent_ms: u64,
    /// The number of nodes in this node's zone, including itself. Without zones, this counts all
    /// nodes.
    pub nodes_in_zone: usize,
    /// The number of nodes on this node's machine, including itself.
    pub nodes_on_machine: usize,
}

/// The planner's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedStep {
    /// No action: the pool matches its spec, or the rest waits for a maintenance window.
    Done,
    /// Wait for the operation that the message describes.
    Wait(String),
    /// Create a volume claim.
    CreateClaim {
        /// The node that the claim is for.
        node: u64,
        /// The ids of all initial nodes, if this node is one of them. See
        /// [`ObservedVolumeClaim::initial`].
        initial: Option<BTreeSet<u64>>,
    },
    /// Annotate the node's volume claim as used, then create its pod.
    CreatePod {
        /// The node that the pod is for.
        node: u64,
    },
    /// Replace permanently terminated pods. They are replaced together, because querying a queue
    /// without a majority is slow.
    ReplacePods {
        /// The nodes whose pods are replaced.
        nodes: Vec<u64>,
    },
    /// Add a node to the queue.
    AddNode {
        /// The node to add.
        node: u64,
    },
    /// Remove a node from the queue.
    RemoveNode {
        /// The node to remove.
        node: u64,
    },
    /// Change the queue's replication factor.
    SetReplicationFactor {
        /// The new number of replicas per group.
        factor: usize,
    },
    /// Move leaderships away from a node whose pod is about to be recreated.
    MoveLeaders {
        /// The node to move leaderships from.
        node: u64,
    },
    /// Delete a pod, to recreate it or because its node was removed.
    DeletePod {
        /// The node whose pod is deleted.
        node: u64,
    },
    /// Delete the volume claim of a node that has left the queue, or annotate it as retired.
    Retire {
        /// The node whose claim is retired.
        node: u64,
    },
}
