//! A model of Kubernetes and the queue for the planner's tests. It executes steps, asserts that
//! they are safe, and injects faults.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use super::super::*;

/// Model ticks until a new pod's process runs, or a deleted pod is gone.
const POD_START_OR_EXIT_TICKS: u8 = 2;
/// An image whose process never runs.
pub const NEVER_STARTING_IMAGE: &str = "bad";

#[derive(Clone, Debug)]
pub enum Fault {
    /// No fault.
    None,
    /// The operator crashes between planning and executing a step.
    OperatorDies,
    /// A pod disappears.
    PodGone(u64),
    /// A pod is evicted, if the disruption budget allows it.
    Evicted(u64),
    /// A pod and its volume disappear, if the queue would survive that.
    VolumeGone(u64),
    /// A pod's Kubernetes node dies, so the pod is stuck terminating. Applies if the queue would
    /// survive that or does not know the pod's node.
    StuckTerminating(u64),
    /// A pod terminates permanently, as after a memory eviction or a node shutdown. Its replacement
    /// is due after this many ticks.
    PodTerminates(u64, u8),
    /// All pods terminate at the same time.
    AllPodsTerminate,
    /// The desired number of nodes changes.
    Scale(usize),
    /// The desired replication factor changes.
    Copies(usize),
    /// The image changes. Image 0 is [`NEVER_STARTING_IMAGE`].
    Image(u8),
    /// The queue does not respond.
    QueueSilent,
    /// No pod can be scheduled for this many ticks.
    Unschedulable(u8),
    /// A Raft group has no leader for this many ticks, so no node is ready and all are needed. If
    /// the flag is set, it is the control group, which stores membership.
    Leaderless(u8, bool),
}

/// Kubernetes and the queue, as far as the planner sees them.
pub struct QueuePoolModel {
    pub desired: DesiredState,
    pub claims: BTreeMap<u64, ObservedVolumeClaim>,
    pods: BTreeMap<u64, ObservedPod>,
    pub members: BTreeMap<u64, QueueMember>,
    highest_node: u64,
    bootstrapped: bool,
    /// The queue's current replication factor.
    factor: usize,
    used_node_ids: BTreeSet<u64>,
    /// Ticks since each pod was created or deleted.
    age: BTreeMap<u64, u8>,
    /// Nodes whose pods are stuck terminating with a stale status. See [`Fault::StuckTerminating`].
    stuck_nodes: BTreeSet<u64>,
    /// Remaining ticks during which a Raft group has no leader. See [`Fault::Leaderless`].
    leaderless_ticks: u8,
    control_group_leaderless: bool,
    /// Remaining ticks during which no pod can be scheduled. See [`Fault::Unschedulable`].
    unschedulable_ticks: u8,
    /// Whether the queue responded at the last observation.
    answered: Cell<bool>,
}

impl QueuePoolModel {
    pub fn new(replicas: usize, factor: usize) -> QueuePoolModel {
        QueuePoolModel {
            desired: DesiredState {
                replicas: replicas.max(factor),
                replication_factor: factor,
                template_hash: "a".into(),
                bootstrapped: false,
                replace_after_ms: Some(1000),
                undersized: BTreeSet::new(),
                deleting_claims: BTreeSet::new(),
                may_restart: true,
            },
            claims: BTreeMap::new(),
            pods: BTreeMap::new(),
            members: BTreeMap::new(),
            highest_node: 0,
            bootstrapped: false,
            factor: 0,
            used_node_ids: BTreeSet::new(),
            age: BTreeMap::new(),
            stuck_nodes: BTreeSet::new(),
            leaderless_ticks: 0,
            control_group_leaderless: false,
            unschedulable_ticks: 0,
            answered: Cell::new(false),
        }
    }

    /// Returns whether a node responds: its process runs and its disk exists.
    fn is_node_up(&self, node: u64) -> bool {
        let runs = self.pods.get(&node).is_some_and(|pod| pod.running);
        self.claims.contains_key(&node) && runs && !self.stuck_nodes.contains(&node)
    }

    /// Returns whether a node is up and its pod is not terminating.
    fn is_up_and_not_terminating(&self, node: u64) -> bool {
        self.is_node_up(node) && !self.pods[&node].terminating
    }

    /// Returns whether a majority of voters is up. Joining nodes have no vote yet.
    fn has_majority(&self) -> bool {
        let voters = self.members.iter().filter(|(_, member)| !member.joining);
        let up = voters
            .clone()
            .filter(|(node, _)| self.is_node_up(**node))
            .count();
        self.bootstrapped && up * 2 > voters.count()
    }

    fn queue_responds(&self) -> bool {
        self.has_majority() && !(self.leaderless_ticks > 0 && self.control_group_leaderless)
    }

    fn are_replicas_in_sync(&self) -> bool {
        let mut members = self.members.iter();
        self.leaderless_ticks == 0
            && members
                .all(|(node, member)| self.is_node_up(*node) && !member.leaving && !member.joining)
    }

    pub fn observe(&self, silent: bool) -> ObservedState {
        let queue = (self.queue_responds() && !silent).then(|| ObservedQueue {
            members: self.members.clone(),
            highest_node: self.highest_node,
            replication_factor: self.factor,
            leaderless_groups: self.leaderless_ticks.into(),
            settled: self.are_replicas_in_sync(),
        });
        self.answered.set(queue.is_some());
        ObservedState {
            claims: self.claims.clone(),
            pods: self.pods.clone(),
            queue,
        }
    }

    /// Advances the model by one tick: pods start and exit, the initial nodes bootstrap, and groups
    /// move.
    pub fn tick(&mut self) {
        for age in self.age.values_mut() {
            *age = age.saturating_add(1);
        }
        self.pods.retain(|node, pod| {
            !pod.terminating
                || self.age[node] < POD_START_OR_EXIT_TICKS
                || self.stuck_nodes.contains(node)
        });
        for (node, pod) in &mut self.pods {
            pod.overdue = pod.terminating && self.age[node] >= POD_START_OR_EXIT_TICKS;
            let starts = pod.hash != NEVER_STARTING_IMAGE
                && self.age[node] >= POD_START_OR_EXIT_TICKS
                && self.unschedulable_ticks == 0;
            pod.running |= starts && pod.replace_in_ms.is_none();
            pod.replace_in_ms = pod.replace_in_ms.map(|ticks| ticks.saturating_sub(1));
        }
        let first = self.claims.values().find_map(|claim| claim.initial.clone());
        if let Some(first) = first
            && !self.bootstrapped
            && first.iter().all(|node| self.is_node_up(*node))
        {
            self.bootstrapped = true;
            self.desired.bootstrapped = true;
            self.factor = first.len();
            self.highest_node = *first.last().expect("at least one");
            self.members = first
                .iter()
                .map(|node| (*node, QueueMember::default()))
                .collect();
        }
        let up: BTreeSet<u64> = self
            .members
            .keys()
            .copied()
            .filter(|node| self.is_node_up(*node))
            .collect();
        for (node, member) in &mut self.members {
            if up.contains(node) {
                member.joining = false;
                member.silent_ms = 0;
            } else if !member.joining {
                member.silent_ms += 400;
            }
        }
        // As in the real program, a node is ready while it knows a leader of every group.
        let led = self.has_majority() && self.leaderless_ticks == 0;
        for (node, pod) in &mut self.pods {
            pod.ready = pod.running && led && !self.stuck_nodes.contains(node);
        }
        self.leaderless_ticks = self.leaderless_ticks.saturating_sub(1);
        self.unschedulable_ticks = self.unschedulable_ticks.saturating_sub(1);
        // Leaving nodes finish handing over their Raft groups only while the queue has a majority.
        if self.queue_responds() {
            self.members.retain(|_, member| !member.leaving);
        }
        // Prefer a leader that was not asked to step down. A restarted process forgets that
        // request.
        for (node, member) in &mut self.members {
            member.avoids_leadership &= up.contains(node);
        }
        let willing = self.members.iter().filter(|(node, _)| up.contains(node));
        let leads = willing.min_by_key(|(node, member)| (member.avoids_leadership, **node));
        let leads = leads.map(|(node, _)| *node);
        for (node, member) in &mut self.members {
            member.led_groups = u32::from(Some(*node) == leads);
        }
    }

    pub fn execute(&mut self, step: &PlannedStep) {
        match step {
            PlannedStep::Done | PlannedStep::Wait(_) => {}
            PlannedStep::CreateClaim { node, initial } => {
                assert!(
                    self.used_node_ids.insert(*node),
                    "node id {node} was given twice"
                );
                assert!(
                    *node > self.highest_node,
                    "node id {node} belonged to another disk"
                );
                let claim = ObservedVolumeClaim {
                    initial: initial.clone(),
                    used: false,
                    retired: false,
                };
                self.claims.insert(*node, claim);
            }
            PlannedStep::CreatePod { node } => self.create_pod(*node),
            PlannedStep::ReplacePods { nodes } => {
                nodes.iter().for_each(|node| self.replace_pod(*node))
            }
            PlannedStep::AddNode { node } => {
                assert!(self.pods.contains_key(node), "node {node} is not there");
                self.highest_node = self.highest_node.max(*node);
                let joins = QueueMember {
                    joining: true,
                    ..QueueMember::default()
                };
                self.members.entry(*node).or_insert(joins);
            }
            PlannedStep::RemoveNode { node } => self.remove(*node),
            PlannedStep::SetReplicationFactor { factor } => {
                assert!(
                    self.are_replicas_in_sync() || *factor < self.factor,
                    "copies are made while others are behind"
                );
                assert!(self.members.len() >= *factor, "fewer nodes than copies");
                self.factor = *factor;
            }
            PlannedStep::MoveLeaders { node } => {
                assert!(
                    self.are_replicas_in_sync(),
                    "leaders are moved while copies are behind"
                );
                self.members
                    .get_mut(node)
                    .expect("a member")
                    .avoids_leadership = true;
            }
            PlannedStep::DeletePod { node } => {
                let member = self.members.contains_key(node);
                let mut others = self.members.keys().filter(|other| *other != node);
                let sound = others.all(|other| self.is_up_and_not_terminating(*other));
                let needed = member && self.is_node_up(*node);
                assert!(!needed || sound, "a second process was taken down");
                self.delete_pod(*node);
            }
            PlannedStep::Retire { node } => {
                assert!(
                    !self.members.contains_key(node),
                    "the disk of a member was given up"
                );
                self.claims.get_mut(node).expect("it is there").retired = true;
            }
        }
    }

    fn replace_pod(&mut self, node: u64) {
        let ended = self.pods.remove(&node).expect("it is there");
        assert!(
            ended.replace_in_ms.is_some() && !ended.running && !ended.terminating,
            "a process may still write on the volume of node {node}"
        );
        let known = node > self.highest_node || self.members.contains_key(&node);
        assert!(
            known || !self.answered.get(),
            "node {node} was removed, and comes again"
        );
        self.create_pod(node);
    }

    fn create_pod(&mut self, node: u64) {
        let claim = self.claims.get_mut(&node).expect("a pod has a disk");
        assert!(!claim.retired, "the disk of node {node} was given up");
        claim.used = true;
        let pod = ObservedPod {
            hash: self.desired.template_hash.clone(),
            running: false,
            ready: false,
            terminating: false,
            overdue: false,
            replace_in_ms: None,
        };
        self.age.insert(node, 0);
        let other = self.pods.insert(node, pod);
        assert!(other.is_none(), "two pods of node {node}");
    }

    /// Terminates a node's pod permanently.
    fn fail_pod(&mut self, node: u64, ticks: u8) {
        let dead = self.stuck_nodes.contains(&node);
        if let Some(pod) = self.pods.get_mut(&node).filter(|_| !dead) {
            (pod.running, pod.ready) = (false, false);
            pod.replace_in_ms = Some(ticks.into());
        }
    }

    /// Starts deleting a node's pod.
    fn delete_pod(&mut self, node: u64) {
        self.pods.get_mut(&node).expect("it is there").terminating = true;
        self.age.insert(node, 0);
    }

    fn remove(&mut self, node: u64) {
        let staying = self.members.keys().filter(|other| **other != node).count();
        assert!(staying >= self.factor, "fewer nodes than copies would stay");
        let up = self
            .members
            .keys()
            .filter(|other| **other != node && self.is_node_up(**other))
            .count();
        assert!(
            self.is_node_up(node) <= self.are_replicas_in_sync(),
            "a sound node goes while copies are behind"
        );
        assert!(
            up * 2 > self.members.len() - 1,
            "a removal that no majority would survive"
        );
        let leaving = self
            .members
            .values()
            .filter(|member| member.leaving)
            .count();
        assert_eq!(leaving, 0, "two removals at once");
        self.members.get_mut(&node).expect("a member").leaving = true;
    }

    pub fn inject_fault(&mut self, fault: &Fault) {
        match fault {
            Fault::PodGone(node) => {
                self.pods.remove(node);
                self.stuck_nodes.remove(node);
            }
            Fault::Evicted(node) => {
                let sound = |pod: &ObservedPod| pod.ready && !pod.terminating;
                if self.pods.contains_key(node) && self.pods.values().all(sound) {
                    self.delete_pod(*node);
                }
            }
            Fault::StuckTerminating(node) => {
                let unknown = self.bootstrapped && !self.members.contains_key(node);
                if self.pods.contains_key(node) && (unknown || self.survives_a_loss()) {
                    self.delete_pod(*node);
                    self.stuck_nodes.insert(*node);
                }
            }
            Fault::VolumeGone(node) => {
                if self.survives_a_loss() {
                    self.pods.remove(node);
                    self.stuck_nodes.remove(node);
                    self.claims.remove(node);
                    // The id of a disk that the queue never knew may be reused.
                    if *node > self.highest_node {
                        self.used_node_ids.remove(node);
                    }
                }
            }
            Fault::PodTerminates(node, ticks) => self.fail_pod(*node, *ticks),
            Fault::AllPodsTerminate => {
                let all: Vec<u64> = self.pods.keys().copied().collect();
                all.into_iter().for_each(|node| self.fail_pod(node, 0));
            }
            Fault::Scale(replicas) => {
                self.desired.replicas = (*replicas).max(self.desired.replication_factor);
            }
            Fault::Copies(copies) => {
                self.desired.replication_factor = *copies;
                self.desired.replicas = self.desired.replicas.max(*copies);
            }
            Fault::Image(0) => self.desired.template_hash = NEVER_STARTING_IMAGE.into(),
            Fault::Image(image) => self.desired.template_hash = format!("{image}"),
            Fault::Leaderless(ticks, control) => {
                (self.leaderless_ticks, self.control_group_leaderless) = (*ticks, *control);
            }
            Fault::Unschedulable(ticks) => self.unschedulable_ticks = *ticks,
            Fault::None | Fault::OperatorDies | Fault::QueueSilent => {}
        }
    }

    /// Returns whether the queue would survive losing a disk. The guarantee covers one disk at a
    /// time, with no other node down.
    fn survives_a_loss(&self) -> bool {
        let whole = self
            .members
            .keys()
            .all(|member| self.is_up_and_not_terminating(*member));
        self.bootstrapped && self.are_replicas_in_sync() && whole && self.members.len() > 2
    }

    /// Returns whether the pool matches the spec, ignoring the remains of nodes whose pods are
    /// stuck terminating.
    pub fn matches_spec(&self) -> bool {
        let claims = self.claims.iter().filter(|(_, claim)| !claim.retired);
        let tick = claims
            .filter(|(node, _)| !self.stuck_nodes.contains(node))
            .count();
        let pods = self.pods.iter();
        let pods = pods.filter(|(node, _)| !self.stuck_nodes.contains(node));
        self.factor == self.desired.replication_factor
            && self.members.len() == self.desired.replicas
            && pods.clone().count() == self.desired.replicas
            && tick == self.desired.replicas
            && pods
                .clone()
                .all(|(_, pod)| pod.hash == self.desired.template_hash)
    }

    /// Returns whether the planner is done, or only waits for a pod that is stuck terminating.
    pub fn is_planner_idle(&self, step: &PlannedStep) -> bool {
        match step {
            PlannedStep::Wait(_) => !self.stuck_nodes.is_empty(),
            step => *step == PlannedStep::Done,
        }
    }
}
