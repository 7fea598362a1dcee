//! A model of Kubernetes and the queue for the planner's tests. It executes steps, asserts that
//! they are safe, and injects faults.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use super::super::*;

/// Model ticks until a new pod's process runs, or a deleted pod is gone.
const POD_TICKS: u8 = 2;
/// An image whose process never runs.
pub const BAD_IMAGE: &str = "bad";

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
    Ends(u64, u8),
    /// All pods terminate at the same time.
    AllEnd,
    /// The desired number of nodes changes.
    Scale(usize),
    /// The desired replication factor changes.
    Copies(usize),
    /// The image changes. Image 0 is [`BAD_IMAGE`].
    Image(u8),
    /// The queue does not respond.
    QueueSilent,
    /// No pod can be scheduled for this many ticks.
    Unschedulable(u8),
    /// A group has no leader for this many ticks, so no node is ready and all are needed. The flag
    /// selects the control group.
    Leaderless(u8, bool),
}

/// Kubernetes and the queue, as far as the planner sees them.
pub struct Model {
    pub desired: Desired,
    pub claims: BTreeMap<u64, Claim>,
    pods: BTreeMap<u64, Pod>,
    pub members: BTreeMap<u64, Member>,
    highest: u64,
    begun: bool,
    /// The queue's current replication factor.
    factor: usize,
    ids: BTreeSet<u64>,
    /// Ticks since each pod was created or deleted.
    age: BTreeMap<u64, u8>,
    /// Nodes whose pods are stuck terminating with a stale status. See [`Fault::StuckTerminating`].
    dead: BTreeSet<u64>,
    /// See [`Fault::Leaderless`].
    leaderless: u8,
    control: bool,
    /// See [`Fault::Unschedulable`].
    no_room: u8,
    /// Whether the queue responded at the last observation.
    answered: Cell<bool>,
}

impl Model {
    pub fn new(replicas: usize, factor: usize) -> Model {
        Model {
            desired: Desired {
                replicas: replicas.max(factor),
                replication_factor: factor,
                hash: "a".into(),
                bootstrapped: false,
                replace_after_ms: Some(1000),
                undersized: BTreeSet::new(),
                losing_claims: BTreeSet::new(),
                may_restart: true,
            },
            claims: BTreeMap::new(),
            pods: BTreeMap::new(),
            members: BTreeMap::new(),
            highest: 0,
            begun: false,
            factor: 0,
            ids: BTreeSet::new(),
            age: BTreeMap::new(),
            dead: BTreeSet::new(),
            leaderless: 0,
            control: false,
            no_room: 0,
            answered: Cell::new(false),
        }
    }

    /// Returns whether a node responds: its process runs and its disk exists.
    fn up(&self, node: u64) -> bool {
        let runs = self.pods.get(&node).is_some_and(|pod| pod.running);
        self.claims.contains_key(&node) && runs && !self.dead.contains(&node)
    }

    /// Returns whether a node is up and its pod is not terminating.
    fn stays(&self, node: u64) -> bool {
        self.up(node) && !self.pods[&node].terminating
    }

    /// Returns whether a majority of voters is up. Joining nodes have no vote yet.
    fn has_majority(&self) -> bool {
        let voters = self.members.iter().filter(|(_, member)| !member.joining);
        let up = voters.clone().filter(|(node, _)| self.up(**node)).count();
        self.begun && up * 2 > voters.count()
    }

    fn answers(&self) -> bool {
        self.has_majority() && !(self.leaderless > 0 && self.control)
    }

    fn settled(&self) -> bool {
        let mut members = self.members.iter();
        self.leaderless == 0
            && members.all(|(node, member)| self.up(*node) && !member.leaving && !member.joining)
    }

    pub fn observe(&self, silent: bool) -> Observed {
        let queue = (self.answers() && !silent).then(|| Queue {
            members: self.members.clone(),
            highest_node: self.highest,
            replication_factor: self.factor,
            leaderless: self.leaderless.into(),
            settled: self.settled(),
        });
        self.answered.set(queue.is_some());
        Observed {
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
            !pod.terminating || self.age[node] < POD_TICKS || self.dead.contains(node)
        });
        for (node, pod) in &mut self.pods {
            pod.overdue = pod.terminating && self.age[node] >= POD_TICKS;
            let starts = pod.hash != BAD_IMAGE && self.age[node] >= POD_TICKS && self.no_room == 0;
            pod.running |= starts && pod.replace_in_ms.is_none();
            pod.replace_in_ms = pod.replace_in_ms.map(|turns| turns.saturating_sub(1));
        }
        let first = self.claims.values().find_map(|claim| claim.initial.clone());
        if let Some(first) = first
            && !self.begun
            && first.iter().all(|node| self.up(*node))
        {
            self.begun = true;
            self.desired.bootstrapped = true;
            self.factor = first.len();
            self.highest = *first.last().expect("at least one");
            self.members = first
                .iter()
                .map(|node| (*node, Member::default()))
                .collect();
        }
        let up: BTreeSet<u64> = self
            .members
            .keys()
            .copied()
            .filter(|node| self.up(*node))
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
        let led = self.has_majority() && self.leaderless == 0;
        for (node, pod) in &mut self.pods {
            pod.ready = pod.running && led && !self.dead.contains(node);
        }
        self.leaderless = self.leaderless.saturating_sub(1);
        self.no_room = self.no_room.saturating_sub(1);
        // Groups are moved only while there is a majority.
        if self.answers() {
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
            member.leads = u32::from(Some(*node) == leads);
        }
    }

    pub fn act(&mut self, step: &Step) {
        match step {
            Step::Done | Step::Wait(_) => {}
            Step::CreateClaim { node, initial } => {
                assert!(self.ids.insert(*node), "node id {node} was given twice");
                assert!(
                    *node > self.highest,
                    "node id {node} belonged to another disk"
                );
                let claim = Claim {
                    initial: initial.clone(),
                    used: false,
                    retired: false,
                };
                self.claims.insert(*node, claim);
            }
            Step::CreatePod { node } => self.create_pod(*node),
            Step::ReplacePods { nodes } => nodes.iter().for_each(|node| self.replace_pod(*node)),
            Step::AddNode { node } => {
                assert!(self.pods.contains_key(node), "node {node} is not there");
                self.highest = self.highest.max(*node);
                let joins = Member {
                    joining: true,
                    ..Member::default()
                };
                self.members.entry(*node).or_insert(joins);
            }
            Step::RemoveNode { node } => self.remove(*node),
            Step::SetReplicationFactor { factor } => {
                assert!(
                    self.settled() || *factor < self.factor,
                    "copies are made while others are behind"
                );
                assert!(self.members.len() >= *factor, "fewer nodes than copies");
                self.factor = *factor;
            }
            Step::MoveLeaders { node } => {
                assert!(self.settled(), "leaders are moved while copies are behind");
                self.members
                    .get_mut(node)
                    .expect("a member")
                    .avoids_leadership = true;
            }
            Step::DeletePod { node } => {
                let member = self.members.contains_key(node);
                let mut others = self.members.keys().filter(|other| *other != node);
                let sound = others.all(|other| self.stays(*other));
                let needed = member && self.up(*node);
                assert!(!needed || sound, "a second process was taken down");
                self.end(*node);
            }
            Step::Retire { node } => {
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
        let known = node > self.highest || self.members.contains_key(&node);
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
        let pod = Pod {
            hash: self.desired.hash.clone(),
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
    fn fail(&mut self, node: u64, turns: u8) {
        let dead = self.dead.contains(&node);
        if let Some(pod) = self.pods.get_mut(&node).filter(|_| !dead) {
            (pod.running, pod.ready) = (false, false);
            pod.replace_in_ms = Some(turns.into());
        }
    }

    /// Starts deleting a node's pod.
    fn end(&mut self, node: u64) {
        self.pods.get_mut(&node).expect("it is there").terminating = true;
        self.age.insert(node, 0);
    }

    fn remove(&mut self, node: u64) {
        let staying = self.members.keys().filter(|other| **other != node).count();
        assert!(staying >= self.factor, "fewer nodes than copies would stay");
        let up = self
            .members
            .keys()
            .filter(|other| **other != node && self.up(**other))
            .count();
        assert!(
            self.up(node) <= self.settled(),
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

    pub fn inject(&mut self, trouble: &Fault) {
        match trouble {
            Fault::PodGone(node) => {
                self.pods.remove(node);
                self.dead.remove(node);
            }
            Fault::Evicted(node) => {
                let sound = |pod: &Pod| pod.ready && !pod.terminating;
                if self.pods.contains_key(node) && self.pods.values().all(sound) {
                    self.end(*node);
                }
            }
            Fault::StuckTerminating(node) => {
                let unknown = self.begun && !self.members.contains_key(node);
                if self.pods.contains_key(node) && (unknown || self.survives_a_loss()) {
                    self.end(*node);
                    self.dead.insert(*node);
                }
            }
            Fault::VolumeGone(node) => {
                if self.survives_a_loss() {
                    self.pods.remove(node);
                    self.dead.remove(node);
                    self.claims.remove(node);
                    // The id of a disk that the queue never knew may be reused.
                    if *node > self.highest {
                        self.ids.remove(node);
                    }
                }
            }
            Fault::Ends(node, turns) => self.fail(*node, *turns),
            Fault::AllEnd => {
                let all: Vec<u64> = self.pods.keys().copied().collect();
                all.into_iter().for_each(|node| self.fail(node, 0));
            }
            Fault::Scale(replicas) => {
                self.desired.replicas = (*replicas).max(self.desired.replication_factor);
            }
            Fault::Copies(copies) => {
                self.desired.replication_factor = *copies;
                self.desired.replicas = self.desired.replicas.max(*copies);
            }
            Fault::Image(0) => self.desired.hash = BAD_IMAGE.into(),
            Fault::Image(image) => self.desired.hash = format!("{image}"),
            Fault::Leaderless(turns, control) => {
                (self.leaderless, self.control) = (*turns, *control);
            }
            Fault::Unschedulable(turns) => self.no_room = *turns,
            Fault::None | Fault::OperatorDies | Fault::QueueSilent => {}
        }
    }

    /// Returns whether the queue would survive losing a disk. The guarantee covers one disk at a
    /// time, with no other node down.
    fn survives_a_loss(&self) -> bool {
        let whole = self.members.keys().all(|member| self.stays(*member));
        self.begun && self.settled() && whole && self.members.len() > 2
    }

    /// Returns whether the pool matches the spec, ignoring the remains of nodes whose pods are
    /// stuck terminating.
    pub fn as_declared(&self) -> bool {
        let claims = self.claims.iter().filter(|(_, claim)| !claim.retired);
        let tick = claims.filter(|(node, _)| !self.dead.contains(node)).count();
        let pods = self.pods.iter();
        let pods = pods.filter(|(node, _)| !self.dead.contains(node));
        self.factor == self.desired.replication_factor
            && self.members.len() == self.desired.replicas
            && pods.clone().count() == self.desired.replicas
            && tick == self.desired.replicas
            && pods.clone().all(|(_, pod)| pod.hash == self.desired.hash)
    }

    /// Returns whether the planner is done, or only waits for a pod that is stuck terminating.
    pub fn at_rest(&self, step: &Step) -> bool {
        match step {
            Step::Wait(_) => !self.dead.is_empty(),
            step => *step == Step::Done,
        }
    }
}
