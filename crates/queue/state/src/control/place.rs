//! Plans which nodes hold each Raft group's replicas and which should lead. Pure: takes nodes,
//! groups and the replication factor, and returns the next step.
//!
//! The planner is a greedy descent. Each step must reduce, in order of priority: replicas on nodes
//! that must have none, deviation from the replication factor, a group's replicas sharing a
//! machine, those sharing a zone, and the sum of squared replica counts per node. Repeated steps
//! therefore terminate, at [`PlacementMap::converged_placement`]. Without zones and with one
//! machine per node, the result is balanced within one replica, because a node with two more
//! replicas than another always has a group that the other lacks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// A queue node, as seen by the replica placement planner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlacementNode {
    /// The node's zone. All nodes with an empty zone count as one zone.
    pub zone: Arc<str>,
    /// The node's machine. An empty value counts as a machine of its own.
    pub machine: Arc<str>,
    /// Whether the node may have replicas. If not, its replicas are moved away.
    pub can_host: bool,
    /// Whether the node is responsive and has room for another replica. If not, it keeps its
    /// replicas but gets no new ones.
    pub accepts_replicas: bool,
    /// Whether the node is eligible to lead.
    pub can_lead: bool,
}

/// A Raft group's placement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PlannedGroup {
    /// IDs of the nodes that host a voting replica.
    pub voters: BTreeSet<u64>,
    /// The preferred leader, or 0 if none is chosen yet.
    pub leader: u64,
}

/// One placement step. Affects at most one replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlacementChange {
    /// Adds a replica to an under-replicated group.
    Add {
        /// The node that gets the replica.
        node: u64,
    },
    /// Removes a replica from an over-replicated group.
    Remove {
        /// The node that loses the replica.
        node: u64,
    },
    /// Moves a replica. The new one is complete before the old one is removed.
    Replace {
        /// The source node.
        old: u64,
        /// The target node.
        new: u64,
    },
}

/// The placement planner's input: nodes, groups and replication factor.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PlacementMap {
    /// Nodes by ID.
    pub nodes: BTreeMap<u64, PlacementNode>,
    /// Groups by number.
    pub groups: BTreeMap<u32, PlannedGroup>,
    /// The replication factor.
    pub replication_factor: usize,
}

/// Returns a cluster's initial placement. It depends only on the arguments, so all initial nodes
/// compute the same one.
pub fn initial_placement_map(nodes: &[u64], groups: u32, factor: usize) -> PlacementMap {
    let node = PlacementNode {
        zone: "".into(),
        machine: "".into(),
        can_host: true,
        accepts_replicas: true,
        can_lead: true,
    };
    let mut map = PlacementMap {
        nodes: nodes.iter().map(|id| (*id, node.clone())).collect(),
        groups: (0..groups)
            .map(|id| (id, PlannedGroup::default()))
            .collect(),
        replication_factor: factor,
    };
    for id in 0..groups {
        while let Some(node) = map.best_target_node(id, None)
            && map.groups[&id].voters.len() < factor
        {
            map.apply(id, PlacementChange::Add { node });
        }
    }
    for (id, leader) in map.preferred_leaders() {
        if let Some(group) = map.groups.get_mut(&id) {
            group.leader = leader;
        }
    }
    map
}

impl PlacementMap {
    /// Returns the best next replica placement change for a Raft group that is not in `busy`, or
    /// `None` if nothing can be improved now.
    pub fn next_placement_change(&self, busy: &BTreeSet<u32>) -> Option<(u32, PlacementChange)> {
        let idle = || self.groups.iter().filter(|(id, _)| !busy.contains(*id));
        idle()
            .find_map(|(id, group)| Some((*id, self.plan_repair_step(*id, group)?)))
            .or_else(|| {
                idle()
                    .find_map(|(id, group)| Some((*id, self.plan_failure_domain_step(*id, group)?)))
            })
            .or_else(|| self.plan_rebalance_step(busy))
    }

    /// Applies a step to a group.
    pub fn apply(&mut self, group: u32, change: PlacementChange) {
        let Some(group) = self.groups.get_mut(&group) else {
            return;
        };
        match change {
            PlacementChange::Add { node } => {
                group.voters.insert(node);
            }
            PlacementChange::Remove { node } => {
                group.voters.remove(&node);
            }
            PlacementChange::Replace { old, new } => {
                group.voters.remove(&old);
                group.voters.insert(new);
            }
        }
        if !group.voters.contains(&group.leader) {
            group.leader = 0;
        }
    }

    /// Returns the replica placement that repeated planner steps converge to, and the number of
    /// steps.
    pub fn converged_placement(&self) -> (PlacementMap, usize) {
        let (mut map, mut steps) = (self.clone(), 0);
        while let Some((group, change)) = map.next_placement_change(&BTreeSet::new()) {
            map.apply(group, change);
            steps += 1;
        }
        (map, steps)
    }

    /// Returns the number of replicas on each node.
    pub fn replica_counts(&self) -> BTreeMap<u64, usize> {
        let mut held: BTreeMap<u64, usize> = self.nodes.keys().map(|id| (*id, 0)).collect();
        for voter in self.groups.values().flat_map(|group| &group.voters) {
            *held.entry(*voter).or_default() += 1;
        }
        held
    }

    fn accepts_replicas(&self, node: u64) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|node| node.can_host && node.accepts_replicas)
    }

    fn can_host(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.can_host)
    }

    /// Counts the group's other replicas that share this node's machine, and those that share its
    /// zone.
    fn count_colocated_replicas(&self, group: &PlannedGroup, node: u64) -> (usize, usize) {
        let Some(here) = self.nodes.get(&node) else {
            return (0, 0);
        };
        let others = group.voters.iter().filter(|voter| **voter != node);
        let mut shared = (0, 0);
        for other in others {
            let other = self.nodes.get(other);
            let zone = other.map_or("", |other| &*other.zone);
            shared.0 += usize::from(
                !here.machine.is_empty()
                    && other.is_some_and(|other| other.machine == here.machine),
            );
            shared.1 += usize::from(zone == &*here.zone);
        }
        shared
    }

    /// Picks the node for an additional replica of group `id`, ignoring the group's replica on node
    /// `without`. Prefers the machine, then the zone, with the fewest of the group's replicas, then
    /// the least loaded node.
    fn best_target_node(&self, id: u32, without: Option<u64>) -> Option<u64> {
        let mut group = self.groups.get(&id)?.clone();
        if let Some(node) = without {
            group.voters.remove(&node);
        }
        let held = self.replica_counts();
        let takers = self
            .nodes
            .iter()
            .filter(|(id, _)| self.accepts_replicas(**id));
        takers
            .map(|(id, _)| (self.count_colocated_replicas(&group, *id), held[id], *id))
            .filter(|(_, _, id)| !group.voters.contains(id) && Some(*id) != without)
            .min()
            .map(|(_, _, id)| id)
    }

    /// Returns a step that fixes a replica on a node that must have none, or a wrong replica count.
    fn plan_repair_step(&self, id: u32, group: &PlannedGroup) -> Option<PlacementChange> {
        let surplus = group.voters.len() > self.replication_factor;
        if let Some(&old) = group.voters.iter().find(|voter| !self.can_host(**voter)) {
            // If there is no target, the replica stays. A group is never left under-replicated.
            return if surplus {
                Some(PlacementChange::Remove { node: old })
            } else {
                self.best_target_node(id, Some(old))
                    .map(|new| PlacementChange::Replace { old, new })
            };
        }
        if group.voters.len() < self.replication_factor {
            return self
                .best_target_node(id, None)
                .map(|node| PlacementChange::Add { node });
        }
        if surplus {
            let held = self.replica_counts();
            // Remove replicas from unresponsive or full nodes first, since the remaining ones must
            // work without them.
            let rank = |voter: &u64| {
                let colocated = self.count_colocated_replicas(group, *voter);
                (
                    !self.accepts_replicas(*voter),
                    colocated,
                    held[voter],
                    *voter,
                )
            };
            let node = group.voters.iter().max_by_key(|voter| rank(voter)).copied();
            return node.map(|node| PlacementChange::Remove { node });
        }
        None
    }

    /// Returns a step that moves a replica out of a shared machine or zone into a less crowded one.
    fn plan_failure_domain_step(&self, id: u32, group: &PlannedGroup) -> Option<PlacementChange> {
        let held = self.replica_counts();
        let voters = group.voters.iter();
        let mut crowded: Vec<((usize, usize), usize, u64)> = voters
            .map(|voter| {
                (
                    self.count_colocated_replicas(group, *voter),
                    held[voter],
                    *voter,
                )
            })
            .collect();
        crowded.sort_unstable_by(|a, b| b.cmp(a));
        crowded.into_iter().find_map(|(colocated, _, old)| {
            let new = self.best_target_node(id, Some(old))?;
            (self.count_colocated_after_move(group, new, old) < colocated)
                .then_some(PlacementChange::Replace { old, new })
        })
    }

    /// Counts the replicas that would share a machine and a zone with `new` after the one on `old`
    /// is removed.
    fn count_colocated_after_move(
        &self,
        group: &PlannedGroup,
        new: u64,
        old: u64,
    ) -> (usize, usize) {
        let mut rest = group.clone();
        rest.voters.remove(&old);
        self.count_colocated_replicas(&rest, new)
    }

    /// Returns a step that moves a replica to a node with at least two fewer, without worsening
    /// machine or zone spread.
    fn plan_rebalance_step(&self, busy: &BTreeSet<u32>) -> Option<(u32, PlacementChange)> {
        let held = self.replica_counts();
        let hosts = held.iter().filter(|(id, _)| self.can_host(**id));
        let mut nodes: Vec<(usize, u64)> = hosts.map(|(id, held)| (*held, *id)).collect();
        nodes.sort_unstable();
        let mut pairs: Vec<(usize, u64, u64)> = Vec::new();
        for &(few, new) in nodes.iter().filter(|(_, id)| self.accepts_replicas(*id)) {
            for &(many, old) in nodes.iter().filter(|(many, _)| *many >= few + 2) {
                pairs.push((many - few, old, new));
            }
        }
        pairs.sort_unstable_by(|a, b| b.cmp(a));
        pairs.into_iter().find_map(|(_, old, new)| {
            let fits = |group: &PlannedGroup| {
                group.voters.contains(&old)
                    && !group.voters.contains(&new)
                    && self.count_colocated_after_move(group, new, old)
                        <= self.count_colocated_replicas(group, old)
            };
            let mut idle = self.groups.iter().filter(|(id, _)| !busy.contains(*id));
            let (id, _) = idle.find(|(_, group)| fits(group))?;
            Some((*id, PlacementChange::Replace { old, new }))
        })
    }

    /// Returns the preferred leader of each group. The current one is kept unless it is not a
    /// voter, is ineligible, or can be rebalanced to a less loaded node. If no voter is eligible,
    /// one is chosen anyway.
    pub fn preferred_leaders(&self) -> BTreeMap<u32, u64> {
        let mut led: BTreeMap<u64, usize> = self.nodes.keys().map(|id| (*id, 0)).collect();
        let mut leaders = BTreeMap::new();
        for (id, group) in &self.groups {
            if self.leader_candidates(group).contains(&group.leader) {
                *led.entry(group.leader).or_default() += 1;
                leaders.insert(*id, group.leader);
            }
        }
        for (id, group) in &self.groups {
            if leaders.contains_key(id) {
                continue;
            }
            let leader_candidates = self.leader_candidates(group).into_iter();
            if let Some((count, leader)) = leader_candidates.map(|node| (led[&node], node)).min() {
                led.insert(leader, count + 1);
                leaders.insert(*id, leader);
            }
        }
        while let Some(path) = self.find_transfer_path(&leaders, &led) {
            let Some((first, last)) = path.first().zip(path.last()) else {
                break;
            };
            led.entry(first.1).and_modify(|count| *count -= 1);
            led.entry(last.2).and_modify(|count| *count += 1);
            leaders.extend(path.iter().map(|(group, _, to)| (*group, *to)));
        }
        leaders
    }

    fn leader_candidates(&self, group: &PlannedGroup) -> Vec<u64> {
        let known = |id: &&u64| self.nodes.contains_key(*id);
        let willing = |id: &&u64| self.nodes.get(*id).is_some_and(|node| node.can_lead);
        let best: Vec<u64> = group.voters.iter().filter(willing).copied().collect();
        if best.is_empty() {
            group.voters.iter().filter(known).copied().collect()
        } else {
            best
        }
    }

    /// Finds a chain of leadership transfers (group, from, to) that shifts one leadership from a
    /// node to another that leads at least two fewer groups.
    fn find_transfer_path(
        &self,
        leaders: &BTreeMap<u32, u64>,
        led: &BTreeMap<u64, usize>,
    ) -> Option<Vec<(u32, u64, u64)>> {
        let mut starts: Vec<(usize, u64)> = led.iter().map(|(id, count)| (*count, *id)).collect();
        starts.sort_unstable_by(|a, b| b.cmp(a));
        for (most, start) in starts {
            let mut predecessors: BTreeMap<u64, (u32, u64)> = BTreeMap::new();
            let mut seen = BTreeSet::from([start]);
            let mut queue = VecDeque::from([start]);
            while let Some(at) = queue.pop_front() {
                if led[&at] + 2 <= most {
                    let mut path = Vec::new();
                    let mut to = at;
                    while let Some(&(group, from)) = predecessors.get(&to) {
                        path.push((group, from, to));
                        to = from;
                    }
                    path.reverse();
                    return Some(path);
                }
                for (id, group) in self
                    .groups
                    .iter()
                    .filter(|(id, _)| leaders.get(id) == Some(&at))
                {
                    for to in self.leader_candidates(group) {
                        if seen.insert(to) {
                            predecessors.insert(to, (*id, at));
                            queue.push_back(to);
                        }
                    }
                }
            }
        }
        None
    }
}

impl super::ControlState {
    /// Builds the placement planner's input.
    pub fn placement_map(&self) -> PlacementMap {
        let is_exhausted = |id: u64| {
            let mut counts = self
                .placement_counts
                .iter()
                .filter(|((_, node), _)| *node == id);
            counts.any(|(_, count)| *count >= super::PLACEMENTS_PER_NODE_MAX)
        };
        let node = |(id, row): (&u64, &super::NodeRow)| {
            let node = PlacementNode {
                zone: row.zone.clone(),
                machine: row.machine.clone(),
                can_host: !self.joining.contains(id)
                    && !self.leaving.contains(id)
                    && !is_exhausted(*id),
                accepts_replicas: true,
                can_lead: !self.leadership_pauses.contains_key(id) && !self.leaving.contains(id),
            };
            (*id, node)
        };
        let groups = self.groups.iter().map(|(id, group)| {
            let (voters, leader) = (group.nodes(), group.leader);
            (*id, PlannedGroup { voters, leader })
        });
        PlacementMap {
            nodes: self.nodes.iter().map(node).collect(),
            groups: groups.collect(),
            replication_factor: self
                .cluster
                .map_or(0, |cluster| cluster.replication_factor as usize),
        }
    }
}

#[cfg(test)]
#[path = "place_tests.rs"]
mod tests;
