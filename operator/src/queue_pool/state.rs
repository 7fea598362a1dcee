//! What the planner is told and what it says: the pool as it is declared, as it was seen, and the next step.

use std::collections::{BTreeMap, BTreeSet};

/// What is declared.
#[derive(Clone, Debug)]
pub struct Desired {
    /// Queue nodes.
    pub replicas: usize,
    /// Copies of each group: as many nodes as the queue begins with.
    pub replication_factor: usize,
    /// What pods are made from.
    pub hash: String,
    /// The queue had members before.
    pub bootstrapped: bool,
    /// Silent for so long and without a pod, a node is lost; `None`: never.
    pub replace_after_ms: Option<u64>,
    /// Nodes whose volumes are smaller than declared: they leave first.
    pub undersized: BTreeSet<u64>,
    /// Nodes whose claims are being deleted: they are replaced while they can still hand over mail.
    pub losing_claims: BTreeSet<u64>,
    /// The maintenance windows allow restarting healthy pods.
    pub may_restart: bool,
}

/// What was seen.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Volume claims by node id, retired ones as well.
    pub claims: BTreeMap<u64, Claim>,
    /// Pods by node id.
    pub pods: BTreeMap<u64, Pod>,
    /// What the queue says; `None`: it does not answer.
    pub queue: Option<Queue>,
}

/// A volume claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// Of one of the first nodes: their ids.
    pub initial: Option<BTreeSet<u64>>,
    /// It had a pod once: the queue may have begun.
    pub used: bool,
    /// Its node left the queue.
    pub retired: bool,
}

/// A pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// What it was made from.
    pub hash: String,
    /// Its process is there.
    pub running: bool,
    /// Its process says so.
    pub ready: bool,
    /// It is on its way out.
    pub terminating: bool,
    /// It should have ended long ago, and perhaps never does: its Kubernetes node may be dead.
    pub overdue: bool,
    /// It ended for good. Another takes its place in so many milliseconds: at once, unless those before it ended soon as well.
    pub replace_in_ms: Option<u64>,
}

/// What the queue says of itself.
#[derive(Clone, Debug, Default)]
pub struct Queue {
    /// Its nodes.
    pub members: BTreeMap<u64, Member>,
    /// No id up to this one may be given again.
    pub highest_node: u64,
    /// Copies of each group, as the queue has them or is on its way to.
    pub replication_factor: usize,
    /// Groups without a leader.
    pub leaderless: usize,
    /// Every group is where it should be, with all copies in step.
    pub settled: bool,
}

/// A node as the queue knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// It was told to go.
    pub leaving: bool,
    /// It was added and not heard of yet.
    pub joining: bool,
    /// It was asked not to lead, and hands over what it leads.
    pub avoids_leadership: bool,
    /// Groups that it leads.
    pub leads: u32,
    /// It was not heard of for so long.
    pub silent_ms: u64,
    /// Nodes in its zone, itself among them; where nobody knows of zones these are all.
    pub in_zone: usize,
    /// Nodes on its machine, itself included.
    pub on_machine: usize,
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing: all is as declared, or the rest waits for a maintenance window.
    Done,
    /// Something is under way, and this is what is waited for.
    Wait(String),
    /// Make a volume claim; `initial` is the list of the first nodes if it is one of them.
    CreateClaim {
        /// For this node.
        node: u64,
        /// See [`Claim::initial`].
        initial: Option<BTreeSet<u64>>,
    },
    /// Make a pod for a claim, which is marked as used before.
    CreatePod {
        /// Of this node.
        node: u64,
    },
    /// Make pods in the place of those that ended for good: all at once, for a queue that lacks a majority takes its time to say so.
    ReplacePods {
        /// Of these nodes.
        nodes: Vec<u64>,
    },
    /// Tell the queue of a new node.
    AddNode {
        /// This one.
        node: u64,
    },
    /// Tell the queue to do without a node.
    RemoveNode {
        /// This one.
        node: u64,
    },
    /// Tell the queue how many copies each group has.
    SetReplicationFactor {
        /// So many.
        factor: usize,
    },
    /// Move leaderships away from a node whose pod is to be made anew.
    MoveLeaders {
        /// This one.
        node: u64,
    },
    /// Delete a pod: it is made anew, or its node is gone.
    DeletePod {
        /// Of this node.
        node: u64,
    },
    /// The claim's node left the queue: delete the claim, or mark it.
    Retire {
        /// Of this node.
        node: u64,
    },
}
