//! What the control group's leader sees of the nodes, and where it moves groups to; and what a node makes of what it is
//! told. Without threads, clock or I/O: `runtime/control` and `runtime/state/placed` drive it, and so does the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proto::client::state_machine;
use proto::v1;
use queue::control::group_of;
use queue::control::log_group;
use queue::control::place::PlacementMap;
use queue::control::{ControlCommand, ControlState, NodeRow, Placement, node_of};
use replica::wire::control::{node_from_wire, node_to_wire};
use replica::wire::members::from_row;

use crate::GroupOrder;

/// Groups that change their members at once. Each move copies a replica: more of them at once would only make each slower,
/// and the mail that passes meanwhile.
const CONCURRENT_MOVES_MAX: usize = 4;
/// A new leader looks so long before it moves anything: every node reports twice in that time.
const WARM_UP: Duration = Duration::from_secs(2);
/// What a node said counts for so long.
const REPORT_TTL: Duration = Duration::from_secs(3);
/// A node that says nothing for so long is given no replicas. It keeps those it has until somebody removes it.
pub const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);
/// A replica on its way to a node that has been silent for so long goes elsewhere: longer than a restart takes, and short
/// beside the copying that begins anew.
const TARGET_LOST: Duration = Duration::from_secs(60);
/// Members must be as they shall be for so long before replicas that are no members are destroyed: every voter has heard of
/// the commit by then, so that none still needs the vote of one that left.
const SETTLED_AFTER: Duration = Duration::from_millis(1_500);
/// A removed node that says nothing is forgotten after this: its disk is lost, or it was stopped.
const GONE_AFTER: Duration = Duration::from_secs(5);
/// A node that was forgotten is told so for this long.
const REMOVAL_NOTICE_PERIOD: Duration = Duration::from_secs(10);

/// What was proposed, so that it is not proposed twice at once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ProposalKind {
    /// The cluster itself.
    Create,
    /// The version of the state machine.
    Version,
    /// A digest of what is here.
    Digest,
    /// What a node says of itself.
    Announce(u64),
    /// Where a group shall be.
    Place(u32),
    /// A removed node that holds nothing any more.
    Forget(u64),
    /// A node that may lead again.
    EndRest(u64),
}

/// What was heard of a node.
pub struct NodeReport {
    /// When it last answered.
    pub at: Instant,
    /// What it said.
    pub report: v1::SteerReport,
}

/// Where a group is on its way from and to.
struct MoveInProgress {
    /// Nodes that vote now.
    voters: BTreeSet<u64>,
    /// Nodes that shall vote and do not yet.
    targets: Vec<u64>,
}

/// What the leader of the control group sees. All of it is gone with the leader: the next one looks for itself.
pub struct PlacementController {
    /// Since when it looks.
    since: Instant,
    /// What each node said last.
    pub last_report: BTreeMap<u64, NodeReport>,
    /// Why a node was not reached, or does not listen.
    pub errors: BTreeMap<u64, String>,
    /// (version, since when) of placements that the members agree with.
    agree: BTreeMap<u32, (u64, Instant)>,
    /// Versions that were seen to be settled: that is never undone.
    settled: BTreeMap<u32, u64>,
    /// Nodes that were forgotten: their addresses, and when.
    forgotten: BTreeMap<u64, (String, Instant)>,
}

impl PlacementController {
    /// One that begins to look now.
    pub fn new(now: Instant) -> PlacementController {
        PlacementController {
            since: now,
            last_report: BTreeMap::new(),
            errors: BTreeMap::new(),
            agree: BTreeMap::new(),
            settled: BTreeMap::new(),
            forgotten: BTreeMap::new(),
        }
    }

    /// A node answered, or did not.
    pub fn record_report(
        &mut self,
        node: u64,
        report: Result<Box<v1::SteerReport>, String>,
        now: Instant,
    ) {
        match report {
            Ok(report) => {
                match report.refusal.is_empty() {
                    true => self.errors.remove(&node),
                    false => self.errors.insert(node, report.refusal.clone()),
                };
                let report = *report;
                self.last_report
                    .insert(node, NodeReport { at: now, report });
            }
            Err(reason) => {
                self.errors.insert(node, reason);
            }
        }
    }

    /// What nodes say of themselves.
    pub fn rows(&self) -> BTreeMap<u64, NodeRow> {
        let rows = self
            .last_report
            .values()
            .filter_map(|last_report| last_report.report.node.clone());
        rows.filter_map(|row| node_from_wire(row).ok()).collect()
    }

    /// The newest version of the state machine that every queue, edge and delivery node knows, and some of those that know less than
    /// `own`.
    pub fn known_versions(
        &self,
        state: &ControlState,
        own: u32,
        now: Instant,
    ) -> (u32, Vec<String>) {
        let (mut all, mut behind) = (own, Vec::new());
        let known = state.nodes.keys().chain(&state.expected);
        for node in known.chain(&state.joining) {
            let last_report = self.last_report.get(node);
            let Some(last_report) =
                last_report.filter(|last_report| now < last_report.at + REPORT_TTL)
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

    /// What the leader of a group says of it: the one of the highest term, if it is no old news.
    pub fn leader_of(&self, group: u32, now: Instant) -> Option<(u64, &v1::ReplicaReport)> {
        let fresh = self
            .last_report
            .iter()
            .filter(|(_, last_report)| now < last_report.at + REPORT_TTL);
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

    /// It has looked for long enough to know who answers. Until then silence means nothing.
    pub fn is_warmed_up(&self, now: Instant) -> bool {
        now >= self.since + WARM_UP
    }

    /// How long nothing was heard of a node; `None`: never.
    pub fn silence(&self, node: u64, now: Instant) -> Option<Duration> {
        let last_report = self.last_report.get(&node)?;
        Some(now.saturating_duration_since(last_report.at))
    }

    /// How long a node has been silent at least: a leader that never heard of it knows only since when it looks.
    pub fn silent_for(&self, node: u64, now: Instant) -> Duration {
        let looked = now.saturating_duration_since(self.since);
        self.silence(node, now).unwrap_or(looked)
    }

    fn is_responsive(&self, node: u64, now: Instant) -> bool {
        self.silence(node, now)
            .is_some_and(|silence| silence < UNRESPONSIVE_AFTER)
    }

    /// Looks which groups are where they shall be.
    pub fn update_settled(&mut self, state: &ControlState, now: Instant) {
        for (id, placement) in &state.groups {
            if self.is_settled(*id, placement) {
                continue;
            }
            let matches = self
                .leader_of(*id, now)
                .map(|(_, replica)| matches_placement(replica, placement));
            match matches {
                Some(true) => {
                    let agree = self.agree.entry(*id).or_insert((placement.version, now));
                    if agree.0 != placement.version {
                        *agree = (placement.version, now);
                    }
                    if now >= agree.1 + SETTLED_AFTER {
                        self.settled.insert(*id, placement.version);
                    }
                }
                Some(false) => {
                    self.agree.remove(id);
                }
                None => {}
            }
        }
    }

    /// Whether a group's members were seen to be exactly those of this placement.
    pub fn is_settled(&self, group: u32, placement: &Placement) -> bool {
        self.settled.get(&group) == Some(&placement.version)
    }

    /// The nodes that vote in a group now, and those that its replicas are on their way to, by the word of its leader;
    /// `None`: nobody leads it now.
    fn move_in_progress(
        &self,
        group: u32,
        placement: &Placement,
        now: Instant,
    ) -> Option<MoveInProgress> {
        let (_, replica) = self.leader_of(group, now)?;
        let voters = &replica.members.as_ref()?.voters;
        let wanted = placement.voters.iter();
        Some(MoveInProgress {
            voters: voters.iter().map(|peer| node_of(*peer)).collect(),
            targets: wanted
                .filter(|peer| !voters.contains(peer))
                .map(|peer| node_of(*peer))
                .collect(),
        })
    }

    /// On its way to a node that is to leave meanwhile, or that died: it turns round.
    fn is_target_lost(&self, way: &MoveInProgress, map: &PlacementMap, now: Instant) -> bool {
        way.targets.iter().any(|node| {
            self.silent_for(*node, now) >= TARGET_LOST
                || map.nodes.get(node).is_none_or(|node| !node.can_host)
        })
    }

    /// It answers, and its disk has room for a copy.
    fn accepts_replicas(&self, node: u64, now: Instant) -> bool {
        let full = |last_report: &NodeReport| last_report.report.full;
        self.is_responsive(node, now) && !self.last_report.get(&node).is_some_and(full)
    }

    /// The next moves, and what else follows from what is seen. `pending`: what was proposed already. `wall_ms`: the wall
    /// clock, milliseconds since 1970.
    pub fn moves(
        &mut self,
        state: &ControlState,
        pending: &dyn Fn(ProposalKind) -> bool,
        now: Instant,
        wall_ms: u64,
    ) -> Vec<(ProposalKind, ControlCommand)> {
        if !self.is_warmed_up(now) {
            return Vec::new();
        }
        let mut commands = self.forget(state, now);
        commands.extend(self.end_leadership_pauses(state, wall_ms));
        let mut map = state.map();
        for (id, node) in &mut map.nodes {
            node.accepts_replicas = self.accepts_replicas(*id, now);
        }
        let mut busy: BTreeSet<u32> = BTreeSet::new();
        // Only what copies now counts against [`CONCURRENT_MOVES_MAX`]: a group without a leader or with a dead target would
        // otherwise keep all others from being repaired.
        let mut moving = 0;
        let mut moved = BTreeSet::new();
        for (id, placement) in &state.groups {
            let proposed = pending(ProposalKind::Place(*id));
            if self.is_settled(*id, placement) && !proposed {
                continue;
            }
            let way = self.move_in_progress(*id, placement, now);
            if !proposed
                && let Some(way) = &way
                && self.is_target_lost(way, &map, now)
            {
                // Back to what it is; from there the planner finds another way.
                if let Some(group) = map.groups.get_mut(id) {
                    group.voters = way.voters.clone();
                }
                moved.insert(*id);
                continue;
            }
            busy.insert(*id);
            let answers = |way: &MoveInProgress| {
                way.targets
                    .iter()
                    .all(|node| self.is_responsive(*node, now))
            };
            moving += usize::from(proposed || way.as_ref().is_some_and(answers));
        }
        while moving < CONCURRENT_MOVES_MAX
            && let Some((group, change)) = map.next_step(&busy)
        {
            busy.insert(group);
            map.apply(group, change);
            moved.insert(group);
            moving += 1;
        }
        commands.extend(self.places(state, &map, &moved, &busy));
        commands
    }

    /// The moved ones as they shall be, and of the others those that another node should lead.
    fn places(
        &self,
        state: &ControlState,
        map: &PlacementMap,
        moved: &BTreeSet<u32>,
        busy: &BTreeSet<u32>,
    ) -> Vec<(ProposalKind, ControlCommand)> {
        let leaders = map.leaders();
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
                    settled: self.is_settled(*id, placement),
                };
                Some((ProposalKind::Place(*id), command))
            })
            .collect()
    }

    /// Removed nodes that hold nothing any more.
    fn forget(
        &mut self,
        state: &ControlState,
        now: Instant,
    ) -> Vec<(ProposalKind, ControlCommand)> {
        let mut gone = Vec::new();
        for &node in &state.leaving {
            let out = state.groups.iter().all(|(id, placement)| {
                placement.peer_on(node).is_none() && self.is_settled(*id, placement)
            });
            let last_report = self.last_report.get(&node);
            let silent = match self.silence(node, now) {
                Some(silence) => silence >= GONE_AFTER,
                None => now >= self.since + GONE_AFTER,
            };
            let empty = |it: &v1::SteerReport| it.replicas.is_empty() && !it.has_history;
            if out && (silent || last_report.is_some_and(|last_report| empty(&last_report.report)))
            {
                gone.push(node);
            }
        }
        for node in &gone {
            if let Some(row) = state.nodes.get(node) {
                let farewell = (row.peer_address.to_string(), now);
                self.forgotten.insert(*node, farewell);
            }
        }
        let forget = |node| {
            (
                ProposalKind::Forget(node),
                ControlCommand::ForgetNode { node },
            )
        };
        gone.into_iter().map(forget).collect()
    }

    /// Who was asked to rest, and started anew or rested enough.
    fn end_leadership_pauses(
        &self,
        state: &ControlState,
        wall_ms: u64,
    ) -> Vec<(ProposalKind, ControlCommand)> {
        let resting = state.leadership_pauses.iter();
        let over = resting.filter(|(node, rest)| {
            let last_report = self.last_report.get(*node);
            wall_ms >= rest.until_ms
                || last_report.is_some_and(|last_report| last_report.report.process != rest.process)
        });
        over.map(|(&node, _)| {
            (
                ProposalKind::EndRest(node),
                ControlCommand::ResumeLeadership { node },
            )
        })
        .collect()
    }

    /// What every node is told from now on, without sender and receiver, and whom: nodes that are gone since moments too,
    /// so that they hear it. `None`: there is no cluster yet.
    pub fn orders(
        &mut self,
        state: &ControlState,
        term: u64,
        now: Instant,
    ) -> Option<(v1::SteerRequest, BTreeMap<u64, String>)> {
        let cluster = state.cluster?;
        let first = state.first_groups();
        let groups = state.groups.iter().map(|(id, placement)| v1::GroupOrder {
            group: *id,
            version: placement.version,
            voters: placement.voters.iter().copied().collect(),
            leader: placement.leader,
            settled: self.is_settled(*id, placement),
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
            state_machine: state.version_in_force(),
            ..Default::default()
        };
        self.forgotten
            .retain(|_, (_, since)| now < *since + REMOVAL_NOTICE_PERIOD);
        let farewell = self.forgotten.iter();
        let mut addresses: BTreeMap<u64, String> = farewell
            .map(|(id, (address, _))| (*id, address.clone()))
            .collect();
        let nodes = state.nodes.iter();
        addresses.extend(nodes.map(|(id, row)| (*id, row.peer_address.to_string())));
        Some((request, addresses))
    }
}

/// Whether a group's leader has exactly the members that the placement names, and is not on the way anywhere.
fn matches_placement(replica: &v1::ReplicaReport, placement: &Placement) -> bool {
    let members = replica.members.clone().map(from_row).unwrap_or_default();
    let voters: BTreeSet<u64> = members.voters.into_iter().collect();
    voters == placement.voters
        && members.learners.is_empty()
        && members.voters_outgoing.is_empty()
        && members.learners_next.is_empty()
}

/// What a node does about one of its groups.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaChange {
    /// Make an empty replica with this peer id.
    Create(u64),
    /// Give this replica up.
    Destroy(u64),
}

/// A replica that a node has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HostedReplica {
    /// Its Raft peer id.
    pub peer: u64,
    /// The version of the placement that it was made for: an order from before it knows nothing of it. Durable.
    pub created_at_version: u64,
    /// It is on its way out.
    pub leaving: bool,
}

/// What a node makes of an order, which may come late, twice, and from a leader of yesterday. `gone`: the replicas that it
/// had, as the log calls them: an order from before one was given up must not bring it back.
pub fn replica_change(
    own: u64,
    order: &GroupOrder,
    hosted: Option<HostedReplica>,
    gone: &BTreeSet<u32>,
) -> Option<ReplicaChange> {
    let wanted = order.placement.peer_on(own);
    let Some(hosted) = hosted else {
        let peer = wanted?;
        let replica = log_group(order.group, peer);
        let known = |gone: &u32| group_of(*gone) == order.group && *gone >= replica;
        return (!gone.iter().any(known)).then_some(ReplicaChange::Create(peer));
    };
    if hosted.leaving || order.placement.version < hosted.created_at_version {
        return None;
    }
    let out = match wanted {
        None => order.settled,
        // A second peer is given only when the first one is out for good.
        Some(wanted) => hosted.peer < wanted,
    };
    out.then_some(ReplicaChange::Destroy(hosted.peer))
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
