//! A node's shared view of the cluster: group leaders, node addresses, full disks and wall clocks.
//! Read on every redirect, and written by the Raft thread and the transport.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::RwLock;
use proto::v1;
use queue::control::CONTROL_GROUP;
use tokio::sync::watch;

use crate::digests::{DigestComparison, ReplicaDigestTracker};

/// A queue node heard from within this time is considered up. Peers send a status message every
/// second.
const PEER_LIVENESS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Maximum number of edge and delivery nodes with an outdated version that are named in a status
/// report.
const OLD_CLIENTS_REPORTED_MAX: usize = 10;

/// This queue node's view of the cluster (Raft leaders, node addresses, full disks and wall
/// clocks), shared by all its threads.
#[derive(Clone)]
pub struct ClusterView {
    inner: Arc<RwLock<ClusterViewState>>,
    topology: Arc<watch::Sender<v1::Topology>>,
    leads: Arc<watch::Sender<Vec<v1::GroupLead>>>,
}

struct ClusterViewState {
    own: u64,
    nodes: BTreeMap<u64, NodeInfo>,
    leaders: BTreeMap<u32, KnownRaftLeader>,
    voters: BTreeMap<u32, Vec<u64>>,
    /// For each node, the Raft term of its control group replica and the time at which it was
    /// queried.
    control_terms: BTreeMap<u64, (u64, Instant)>,
    cluster_time_ms: u64,
    digests: ReplicaDigestTracker,
    /// Highest state machine version that the control group's leader allows shards to use.
    allowed: u32,
    /// Name and supported state machine version of each edge or delivery node watching the topology
    /// here.
    clients: BTreeMap<u64, (String, u32)>,
    last_client: u64,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct KnownRaftLeader {
    term: u64,
    node: u64,
}

#[derive(Clone, Default)]
struct NodeInfo {
    client_address: String,
    full: bool,
    /// Disk space for new mail. Older releases do not report it.
    free_bytes: Option<u64>,
    /// Newest state machine version the node supports, or 0 if unknown.
    state_machine: u32,
    wall: Option<(u64, Instant)>,
}

impl ClusterViewState {
    fn client_addresses(&self) -> BTreeMap<u64, String> {
        let nodes = self.nodes.iter();
        nodes
            .map(|(id, node)| (*id, node.client_address.clone()))
            .collect()
    }
}

impl ClusterView {
    /// Creates an empty cluster view for the node with ID `own`.
    pub fn new(own: u64, cluster_id: Bytes, shards: u32) -> ClusterView {
        let topology = v1::Topology {
            cluster_id,
            shards,
            ..Default::default()
        };
        ClusterView {
            inner: Arc::new(RwLock::new(ClusterViewState {
                own,
                nodes: BTreeMap::new(),
                leaders: BTreeMap::new(),
                voters: BTreeMap::new(),
                control_terms: BTreeMap::new(),
                cluster_time_ms: 0,
                digests: ReplicaDigestTracker::default(),
                allowed: 0,
                clients: BTreeMap::new(),
                last_client: 0,
            })),
            topology: Arc::new(watch::channel(topology).0),
            leads: Arc::new(watch::channel(Vec::new()).0),
        }
    }

    /// Returns this node's ID.
    pub fn own_node_id(&self) -> u64 {
        self.read(|i| i.own)
    }

    /// Sets a node's client address.
    pub fn set_client_address(&self, node: u64, address: &str) {
        let changed = self.write(|i| {
            let info = i.nodes.entry(node).or_default();
            let changed = info.client_address != address;
            info.client_address = address.to_owned();
            changed
        });
        if changed {
            self.publish_topology();
        }
    }

    /// Sets a group's voting nodes.
    pub fn set_voters(&self, group: u32, nodes: Vec<u64>) {
        self.write(|i| i.voters.insert(group, nodes));
    }

    /// Records a group's leader as seen by the local replica; `node` is 0 if unknown. Older terms
    /// are ignored.
    pub fn set_leader(&self, group: u32, term: u64, node: u64) {
        let new = KnownRaftLeader { term, node };
        let changed = self.write(|i| {
            let known = i.leaders.entry(group).or_default();
            let changed = term >= known.term && *known != new;
            if changed {
                *known = new;
            }
            changed
        });
        if changed {
            self.publish_led_groups();
            self.publish_topology();
        }
    }

    /// Records the groups that another node claims to lead. This covers groups without a local
    /// replica.
    pub fn record_peer_leads(&self, node: u64, leads: &[v1::GroupLead]) {
        let changed = self.write(|i| {
            let mut changed = false;
            for lead in leads {
                let new = KnownRaftLeader {
                    term: lead.term,
                    node,
                };
                let known = i.leaders.entry(lead.group).or_default();
                if lead.term > known.term || (lead.term == known.term && known.node == 0) {
                    *known = new;
                    changed = true;
                }
            }
            changed
        });
        if changed {
            self.publish_led_groups();
            self.publish_topology();
        }
    }

    /// Drops a group's state after its local replica is removed.
    pub fn forget_group(&self, group: u32) {
        self.write(|i| {
            i.voters.remove(&group);
            i.digests.forget_group(group);
            let own = i.own;
            if let Some(leader) = i.leaders.get_mut(&group)
                && leader.node == own
            {
                leader.node = 0;
            }
        });
        self.publish_led_groups();
    }

    /// Replaces the cluster's nodes and their client addresses, removing unlisted nodes.
    pub fn set_nodes(&self, nodes: &BTreeMap<u64, String>) {
        let changed = self.write(|i| {
            let before: BTreeMap<u64, String> = i.client_addresses();
            let own = i.own;
            i.nodes.retain(|id, _| nodes.contains_key(id) || *id == own);
            for (id, address) in nodes.iter().filter(|(_, address)| !address.is_empty()) {
                i.nodes.entry(*id).or_default().client_address = address.clone();
            }
            before != i.client_addresses()
        });
        if changed {
            self.publish_topology();
        }
    }

    /// Watches the groups this node leads, which it announces to all peers.
    pub fn watch_led_groups(&self) -> watch::Receiver<Vec<v1::GroupLead>> {
        self.leads.subscribe()
    }

    fn publish_led_groups(&self) {
        let leads: Vec<v1::GroupLead> = self.read(|i| {
            let led = i.leaders.iter().filter(|(_, leader)| leader.node == i.own);
            led.map(|(group, leader)| v1::GroupLead {
                group: *group,
                term: leader.term,
            })
            .collect()
        });
        self.leads.send_if_modified(|before| {
            let changed = *before != leads;
            *before = leads;
            changed
        });
    }

    /// Returns the node ID of a group's leader, or 0 if unknown.
    #[cfg(test)]
    pub fn leader_node_id(&self, group: u32) -> u64 {
        self.read(|i| i.leaders.get(&group).map_or(0, |leader| leader.node))
    }

    /// Whether this node leads any group.
    pub fn leads_any_group(&self) -> bool {
        self.read(|i| i.leaders.values().any(|l| l.node == i.own))
    }

    /// The client address of a group's leader; empty when unknown or when it is this very node.
    pub fn leader_address(&self, group: u32) -> String {
        self.read(|i| {
            let node = i.leaders.get(&group).map_or(0, |l| l.node);
            if node == i.own {
                return String::new();
            }
            i.nodes
                .get(&node)
                .map(|n| n.client_address.clone())
                .unwrap_or_default()
        })
    }

    /// Records a peer's wall clock and disk status. Returns whether `full` changed.
    pub fn record_peer_status(&self, node: u64, wall_ms: u64, full: bool, now: Instant) -> bool {
        self.write(|i| {
            let info = i.nodes.entry(node).or_default();
            info.wall = Some((wall_ms, now));
            std::mem::replace(&mut info.full, full) != full
        })
    }

    /// Records a peer's supported state machine version. 0 on the wire means version 1.
    pub fn record_state_machine_version(&self, node: u64, version: u32) {
        self.write(|i| i.nodes.entry(node).or_default().state_machine = version.max(1));
    }

    /// Sets the newest state machine version this node advertises.
    pub fn set_own_state_machine(&self, version: u32) {
        self.record_state_machine_version(self.own_node_id(), version);
    }

    /// Returns the newest state machine version that this node advertises, as set by
    /// [`ClusterView::set_own_state_machine`].
    pub fn own_state_machine(&self) -> u32 {
        self.read(|i| i.nodes.get(&i.own).map_or(0, |n| n.state_machine))
    }

    /// Returns the newest state machine version that all of a group's voters support, or 1 if any
    /// is unknown.
    pub fn min_voter_version(&self, group: u32) -> u32 {
        self.read(|i| {
            let voters = i.voters.get(&group).map(Vec::as_slice).unwrap_or_default();
            let known = voters
                .iter()
                .map(|node| i.nodes.get(node).map_or(0, |n| n.state_machine));
            known.min().unwrap_or_default().max(1)
        })
    }

    /// Records the digest of its replica's state that `node` computed at log entry `index` of a
    /// Raft group, and compares it with the other replicas' digests.
    pub fn record_state_digest(
        &self,
        group: u32,
        index: u64,
        node: u64,
        digest: [u8; 16],
    ) -> DigestComparison {
        self.write(|i| {
            let Some(voters) = i.voters.get(&group) else {
                return DigestComparison::NoMismatch; // This node has no replica of it to compare.
            };
            i.digests
                .record_and_compare(i.own, voters, (group, index), node, digest)
        })
    }

    /// Returns the recent digests of this node's replica state, which peers use to detect
    /// divergence.
    pub fn own_state_digests(&self) -> Vec<v1::RowsDigest> {
        let own = self.read(|i| i.digests.recent_own_digests(i.own));
        own.into_iter()
            .map(|(group, index, digest)| v1::RowsDigest {
                group,
                index,
                digest: Bytes::copy_from_slice(&digest),
            })
            .collect()
    }

    /// Sets whether this node's disk is full.
    pub fn set_own_disk_full(&self, full: bool) {
        self.write(|i| {
            let own = i.own;
            i.nodes.entry(own).or_default().full = full;
        });
    }

    /// Returns whether this node's disk is too full to store more message bodies.
    pub fn is_own_disk_full(&self) -> bool {
        self.read(|i| i.nodes.get(&i.own).is_some_and(|n| n.full))
    }

    /// Returns whether a majority of a Raft group's replicas have full disks, in which case the
    /// group accepts no more mail. A group with a single replica is full when that replica is.
    pub fn is_majority_disk_full(&self, group: u32) -> bool {
        self.read(|i| {
            let Some(voters) = i.voters.get(&group) else {
                return false;
            };
            let full = voters
                .iter()
                .filter(|n| i.nodes.get(n).is_some_and(|n| n.full))
                .count();
            replica::lacks_quorum_with_disk_space(voters.len(), full)
        })
    }

    /// Records a node's disk space for new mail.
    pub fn set_free_bytes(&self, node: u64, bytes: Option<u64>) {
        self.write(|i| i.nodes.entry(node).or_default().free_bytes = bytes);
    }

    /// Returns this node's disk space for new mail, or `None` before it is measured.
    pub fn own_free_bytes(&self) -> Option<u64> {
        self.read(|i| i.nodes.get(&i.own)?.free_bytes)
    }

    /// Returns the disk space for new mail that a majority of a group's voters have. A voter that
    /// reports none is assumed to have as much as this node.
    pub fn majority_free_bytes(&self, group: u32) -> Option<u64> {
        self.read(|i| {
            let free = |node: &u64| i.nodes.get(node)?.free_bytes;
            let (own, voters) = (free(&i.own)?, i.voters.get(&group)?);
            let amounts = || voters.iter().map(|node| free(node).unwrap_or(own));
            let holders = |bytes: u64| amounts().filter(|it| *it >= bytes).count();
            amounts().filter(|it| holders(*it) > voters.len() / 2).max()
        })
    }

    /// Returns the other voters' wall clocks, extrapolated to `now`, in Unix milliseconds.
    pub fn peer_wall_clocks(&self, group: u32, now: Instant) -> Vec<u64> {
        self.read(|i| {
            let voters = i.voters.get(&group).map(Vec::as_slice).unwrap_or_default();
            let others = voters.iter().filter(|n| **n != i.own);
            others
                .filter_map(|n| i.nodes.get(n)?.wall)
                // Ignore the clocks of nodes that are down.
                .filter(|(_, at)| now.saturating_duration_since(*at) < PEER_LIVENESS_TIMEOUT)
                .map(|(ms, at)| ms + now.saturating_duration_since(at).as_millis() as u64)
                .collect()
        })
    }

    /// Watches the topology that is published to clients.
    pub fn watch_topology(&self) -> watch::Receiver<v1::Topology> {
        self.topology.subscribe()
    }

    /// Sets the time published in the topology: the agreed wall time of a shard that this node
    /// leads, in Unix milliseconds, or 0 if it leads none.
    pub fn set_cluster_time(&self, ms: u64) {
        self.write(|i| i.cluster_time_ms = ms);
    }

    /// Publishes the current topology to clients. Called on changes and every five seconds.
    pub fn publish_topology(&self) {
        let allowed = self.allowed_state_machine_version();
        let (groups, nodes, time) = self.read(|i| {
            let address = |n: u64| {
                i.nodes
                    .get(&n)
                    .map(|n| n.client_address.clone())
                    .unwrap_or_default()
            };
            let groups = i.leaders.iter().map(|(group, l)| v1::GroupLeader {
                group: *group,
                term: l.term,
                leader_node: l.node,
                leader_address: address(l.node),
            });
            let nodes = i.nodes.iter().filter(|(_, n)| !n.client_address.is_empty());
            let nodes = nodes.map(|(id, n)| v1::NodeAddress {
                node: *id,
                client_address: n.client_address.clone(),
            });
            (
                groups.collect::<Vec<_>>(),
                nodes.collect::<Vec<_>>(),
                i.cluster_time_ms,
            )
        });
        self.topology.send_modify(|t| {
            t.groups = groups;
            t.nodes = nodes;
            t.cluster_time_ms = time;
            t.time_is_current = time > 0;
            t.state_machine = allowed;
        });
    }

    fn read<T>(&self, f: impl FnOnce(&ClusterViewState) -> T) -> T {
        f(&self.inner.read())
    }

    fn write<T>(&self, f: impl FnOnce(&mut ClusterViewState) -> T) -> T {
        f(&mut self.inner.write())
    }
}

/// Confirms that this node still leads the control group. Raft notifies a deposed leader late, and
/// rate-limit allocations to delivery nodes bypass the log, so a majority must confirm the term.
impl ClusterView {
    /// Records that a node's control group replica was in `term` when queried at `queried_at`.
    pub fn record_control_replica_term(&self, node: u64, term: u64, queried_at: Instant) {
        self.write(|i| i.control_terms.insert(node, (term, queried_at)));
    }

    /// Returns this node's control group leadership, or `None` if it is not the leader.
    pub fn control_leadership(&self) -> Option<ControlLeadership> {
        self.read(|i| {
            let leader = i.leaders.get(&CONTROL_GROUP);
            let term = leader.filter(|leader| leader.node == i.own)?.term;
            let voters = i.voters.get(&CONTROL_GROUP)?;
            let voter_term = voters.iter().filter_map(|node| i.control_terms.get(node));
            let mut times: Vec<Instant> = voter_term
                .filter_map(|(voter_term, at)| (*voter_term == term).then_some(*at))
                .collect();
            times.sort_by(|one, other| other.cmp(one));
            let confirmed = times.get(voters.len() / 2).copied();
            Some(ControlLeadership { term, confirmed })
        })
    }
}

/// Tracks the state machine version that the control group allows and the versions that this node's
/// clients support.
impl ClusterView {
    /// Returns the newest state machine version a shard may use. Versions that depend only on the
    /// shard's voters are always allowed.
    pub fn allowed_state_machine_version(&self) -> u32 {
        self.read(|i| i.allowed.max(queue::version::ALLOWED_BY_CONTROL - 1))
    }

    /// Raises the allowed version, as instructed by the control group's leader.
    pub fn set_allowed_version(&self, version: u32) {
        let changed = self.write(|i| {
            let changed = version > i.allowed;
            i.allowed = i.allowed.max(version);
            changed
        });
        if changed {
            self.publish_topology();
        }
    }

    /// Registers an edge or delivery node that watches the topology, until the returned guard is
    /// dropped.
    pub fn register_client(&self, name: String, version: u32) -> ClientRegistration {
        let id = self.write(|i| {
            i.last_client += 1;
            i.clients.insert(i.last_client, (name, version));
            i.last_client
        });
        let directory = self.clone();
        ClientRegistration { directory, id }
    }

    /// Returns the newest version all watching clients support (0 if there are none), and the names
    /// of some that are older than this node.
    pub fn min_version_and_outdated_clients(&self) -> (u32, Vec<String>) {
        self.read(|i| {
            let own = i.nodes.get(&i.own).map_or(0, |node| node.state_machine);
            let old = i.clients.values().filter(|(_, version)| *version < own);
            let old = old
                .take(OLD_CLIENTS_REPORTED_MAX)
                .map(|(name, _)| name.clone());
            let all = i.clients.values().map(|(_, version)| *version).min();
            (all.unwrap_or(0), old.collect())
        })
    }
}

/// This node's term as the control group's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControlLeadership {
    /// Raft's term.
    pub term: u64,
    /// The latest instant at which a majority confirmed that no newer leader had been elected.
    /// `None` until a majority has confirmed the term.
    pub confirmed: Option<Instant>,
}

/// Guard that keeps an edge or delivery node registered until dropped. See
/// [`ClusterView::register_client`].
pub struct ClientRegistration {
    directory: ClusterView,
    id: u64,
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        self.directory.write(|i| i.clients.remove(&self.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_voter_directory() -> ClusterView {
        let d = ClusterView::new(1, Bytes::from_static(&[0; 16]), 4);
        d.set_voters(1, vec![1, 2, 3]);
        d
    }

    #[test]
    fn majority_full_needs_two_of_three() {
        let d = three_voter_directory();
        d.set_own_disk_full(true);
        assert!(!d.is_majority_disk_full(1));
        d.record_peer_status(2, 0, true, Instant::now());
        assert!(d.is_majority_disk_full(1));
        d.record_peer_status(2, 0, false, Instant::now());
        assert!(!d.is_majority_disk_full(1));
    }

    #[test]
    fn free_space_is_what_a_majority_has() {
        let d = three_voter_directory();
        assert_eq!(d.majority_free_bytes(1), None);
        for (node, bytes, expected) in [(1, 10, 10), (2, 50, 10), (3, 30, 30), (2, 20, 20)] {
            d.set_free_bytes(node, Some(bytes));
            assert_eq!(d.majority_free_bytes(1), Some(expected));
        }
    }

    #[test]
    fn a_redirect_names_the_leader_but_never_this_node() {
        let d = three_voter_directory();
        d.set_client_address(2, "two:7100");
        d.set_client_address(1, "one:7100");
        d.set_leader(1, 5, 2);
        assert_eq!(d.leader_address(1), "two:7100");
        d.set_leader(1, 6, 1);
        assert_eq!(d.leader_address(1), "");
    }

    #[test]
    fn peer_leadership_with_stale_term_is_ignored() {
        let d = three_voter_directory();
        let lead = |term| [v1::GroupLead { group: 3, term }];
        d.record_peer_leads(2, &lead(5));
        assert_eq!(d.leader_node_id(3), 2);
        d.record_peer_leads(1, &lead(4));
        d.set_leader(3, 4, 1);
        assert_eq!(d.leader_node_id(3), 2);
        d.set_leader(3, 6, 1);
        assert_eq!(
            d.watch_led_groups().borrow().as_slice(),
            [v1::GroupLead { group: 3, term: 6 }]
        );
        d.record_peer_leads(3, &lead(7));
        assert!(d.watch_led_groups().borrow().is_empty());
    }

    #[test]
    fn group_version_is_minimum_across_voters() {
        let d = three_voter_directory();
        d.set_own_state_machine(3);
        d.record_state_machine_version(2, 3);
        assert_eq!(d.min_voter_version(1), 1, "node 3 was not heard of");
        d.record_state_machine_version(3, 2);
        d.record_state_machine_version(9, 0);
        assert_eq!(d.min_voter_version(1), 2);
        d.record_state_machine_version(3, 3);
        assert_eq!(d.min_voter_version(1), 3);
    }

    #[test]
    fn peer_wall_clocks_are_extrapolated() {
        let d = three_voter_directory();
        let t0 = Instant::now();
        d.record_peer_status(2, 1_000, false, t0);
        d.record_peer_status(9, 5_000, false, t0);
        assert_eq!(
            d.peer_wall_clocks(1, t0 + std::time::Duration::from_millis(20)),
            vec![1_020]
        );
    }
}

#[cfg(test)]
mod lead_tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn leadership_is_confirmed_by_majority_in_same_term() {
        let directory = ClusterView::new(1, bytes::Bytes::new(), 1);
        directory.set_voters(CONTROL_GROUP, vec![1, 2, 3]);
        directory.set_leader(CONTROL_GROUP, 7, 1);
        let confirmed = || directory.control_leadership().unwrap().confirmed;
        let early = Instant::now();
        let late = early + Duration::from_secs(1);
        directory.record_control_replica_term(1, 7, late);
        directory.record_control_replica_term(4, 7, late);
        directory.record_control_replica_term(3, 8, late);
        assert_eq!(confirmed(), None);
        directory.record_control_replica_term(2, 7, early);
        assert_eq!(confirmed(), Some(early));
        directory.set_leader(CONTROL_GROUP, 8, 3);
        assert_eq!(directory.control_leadership(), None);
    }
}
