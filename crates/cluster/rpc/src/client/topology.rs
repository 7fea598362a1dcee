//! The client's merged view of the cluster's leaders, and the task that watches two queue nodes to
//! update it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use ulid::Ulid;

use super::{ConnectionPool, SINGLE_RPC_TIMEOUT, describe_status};
use crate::grpc::queue_client::QueueClient as Stub;
use crate::outage::OutageTracker;
use proto::v1::{Topology, WatchTopologyRequest};

/// If a node reports a cluster time more than this many milliseconds behind the client's estimate,
/// the cluster's clock is assumed to have been set back.
const CLOCK_SET_BACK_THRESHOLD_MS: u64 = 30_000;
/// Nodes send the topology at least every 5 s. After three missed intervals a node is considered
/// dead.
const TOPOLOGY_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);
/// Initial backoff after a failed watch. Doubles up to `RECONNECT_BACKOFF_MAX`, with 50% jitter.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff, which bounds the time to discover a starting cluster.
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Minimum time to watch the topology on one node before failing requests can force a switch to
/// another. Request failures come in bursts.
const MIN_WATCH_DURATION: Duration = Duration::from_secs(2);

/// How long all queue nodes must be unreachable before it is logged. A restart takes less time.
const OUTAGE_LOG_THRESHOLD: Duration = Duration::from_secs(5);

/// The last known leader of a Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownRaftLeader {
    term: u64,
    node: u64,
    address: String,
}

/// This client's view of the queue's shards, leaders and nodes.
#[derive(Clone, Debug, Default)]
pub struct TopologyView {
    cluster_id: Bytes,
    shard_count: u32,
    shards_by_leader: BTreeMap<u32, KnownRaftLeader>,
    node_addresses: BTreeMap<u64, String>,
    cluster_time: Option<(u64, Instant)>,
    connection_error: Option<String>,
    state_machine: u32,
}

impl TopologyView {
    /// Returns the 16-byte cluster ID. Empty until the first node responds.
    pub fn cluster_id(&self) -> &[u8] {
        &self.cluster_id
    }

    /// Returns the number of shards, or 0 until the first node responds.
    pub fn shard_count(&self) -> u32 {
        self.shard_count
    }

    /// Returns a message's shard: the low byte of its ID modulo the shard count. Returns 0 until
    /// the first node responds.
    pub fn shard_of_message(&self, message: Ulid) -> u32 {
        u32::from(message.to_bytes()[15]) % self.shard_count.max(1)
    }

    /// The client address of the shard's leader, when one is known.
    pub fn shard_leader_address(&self, shard: u32) -> Option<&str> {
        self.leader_of_group(shard.saturating_add(1))
    }

    /// Returns the client address of a Raft group's leader, if known. Group 0 is the control group.
    pub fn leader_of_group(&self, group: u32) -> Option<&str> {
        self.shards_by_leader
            .get(&group)
            .map(|leader| leader.address.as_str())
            .filter(|a| !a.is_empty())
    }

    /// Each leader's address with the shards that it leads.
    pub fn shards_by_leader(&self) -> BTreeMap<&str, Vec<u32>> {
        let mut led: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for shard in 0..self.shard_count {
            if let Some(address) = self.shard_leader_address(shard) {
                led.entry(address).or_default().push(shard);
            }
        }
        led
    }

    /// Client addresses of all queue nodes, by node id.
    pub fn node_addresses(&self) -> &BTreeMap<u64, String> {
        &self.node_addresses
    }

    /// Estimates cluster time, in ms since the Unix epoch, as the last reported time plus the time
    /// elapsed since. `None` until a leader has reported it. Lags by one message's latency and is
    /// never ahead.
    pub fn cluster_time_ms(&self, now: Instant) -> Option<u64> {
        let (ms, received_at) = self.cluster_time?;
        let since = now.saturating_duration_since(received_at).as_millis();
        Some(ms.saturating_add(u64::try_from(since).unwrap_or(u64::MAX)))
    }

    /// Returns the active state machine version. Edges may only send what this version supports.
    pub fn state_machine(&self) -> u32 {
        proto::version::state_machine(self.state_machine)
    }

    /// Returns why the topology cannot currently be watched on any queue node, or `None` if a node
    /// is reachable.
    pub fn connection_error(&self) -> Option<&str> {
        self.connection_error.as_deref()
    }

    pub(super) fn has_address(&self, address: &str) -> bool {
        self.node_addresses.values().any(|known| known == address)
            || self
                .shards_by_leader
                .values()
                .any(|leader| leader.address == address)
    }

    /// Returns all candidate addresses: configured ones first, then discovered ones.
    pub(super) fn candidate_addresses(&self, configured: &[String]) -> Vec<String> {
        let learned = self
            .node_addresses
            .values()
            .filter(|a| !a.is_empty() && !configured.contains(a));
        configured.iter().chain(learned).cloned().collect()
    }

    /// Generates a message ID, preferring one that maps to a shard with a known leader. See
    /// [`super::QueueClient::new_message_id`].
    pub fn generate_message_id(&self, now_ms: u64, random: u128) -> Ulid {
        let random_id = Ulid::from_parts(now_ms, random & ((1 << Ulid::RAND_BITS) - 1));
        let mut bytes = random_id.to_bytes();
        // Probing linearly from the random shard spreads a leaderless shard's mail unevenly, but
        // only for seconds.
        for _ in 0..self.shard_count {
            let id = Ulid::from_bytes(bytes);
            if self
                .shard_leader_address(self.shard_of_message(id))
                .is_some()
            {
                return id;
            }
            bytes[15] = bytes[15].wrapping_add(1);
        }
        random_id
    }

    /// Merges a node's topology update. A known leader is not replaced by one from an older term,
    /// nor cleared within the same term. A later term without a leader does not mask a reported
    /// leader, because a candidate may be the only node that ever saw that term.
    pub fn merge(&mut self, update: Topology, now: Instant) {
        self.cluster_id = update.cluster_id;
        self.shard_count = update.shards;
        self.connection_error = None;
        // The state machine version never decreases. Keep the highest, because some nodes learn of
        // a new version before others.
        self.state_machine = self.state_machine.max(update.state_machine);
        for group in update.groups {
            let new = KnownRaftLeader {
                term: group.term,
                node: group.leader_node,
                address: if group.leader_node == 0 {
                    String::new()
                } else {
                    group.leader_address
                },
            };
            let keep = self
                .shards_by_leader
                .get(&group.group)
                .is_some_and(|known| {
                    known.node != 0
                        && (known.term > new.term || (known.term == new.term && new.node == 0))
                });
            if !keep {
                self.shards_by_leader.insert(group.group, new);
            }
        }
        if !update.nodes.is_empty() {
            self.node_addresses = update
                .nodes
                .into_iter()
                .map(|n| (n.node, n.client_address))
                .collect();
        }
        if update.cluster_time_ms > 0 {
            // Nodes' clocks differ slightly, so the cluster time estimate moves backwards only when
            // the clocks were clearly set back.
            let before = self.cluster_time_ms(now).unwrap_or(0);
            let ms = update.cluster_time_ms;
            let was_set_back =
                update.time_is_current && before.saturating_sub(ms) > CLOCK_SET_BACK_THRESHOLD_MS;
            self.cluster_time = Some((if was_set_back { ms } else { ms.max(before) }, now));
        }
    }
}

/// Addresses of the queue nodes whose topology streams are being watched. Two are watched at once,
/// so a hung node cannot hide leader elections from this client. For six seconds a hung node is
/// indistinguishable from an idle one.
#[derive(Default)]
struct WatchedNodes(Mutex<BTreeSet<String>>);

impl WatchedNodes {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock()
    }

    /// Claims the first unwatched address, starting at index `turn`.
    fn claim_unwatched_address(&self, addresses: &[String], turn: usize) -> Option<String> {
        let mut followed = self.lock();
        let from = turn % addresses.len().max(1);
        let in_turn = addresses.iter().cycle().skip(from).take(addresses.len());
        let address = in_turn
            .into_iter()
            .find(|a| !followed.contains(*a))?
            .clone();
        followed.insert(address.clone());
        Some(address)
    }

    /// Releases an address. Returns whether no node is watched any more.
    fn release(&self, address: &str) -> bool {
        let mut followed = self.lock();
        followed.remove(address);
        followed.is_empty()
    }
}

/// Watches the topology on two nodes for the client's lifetime, switching nodes on failure.
pub(super) async fn watch_topology(
    nodes: Arc<ConnectionPool>,
    publish: watch::Sender<Arc<TopologyView>>,
    switch_node: Arc<Notify>,
) {
    let (followed, outage) = (
        WatchedNodes::default(),
        OutageTracker::new(OUTAGE_LOG_THRESHOLD),
    );
    let turn: usize = rand::random_range(0..usize::MAX / 2);
    let follower =
        |turn| watch_nodes_round_robin(&nodes, &publish, &switch_node, &followed, &outage, turn);
    tokio::join!(follower(turn), follower(turn + 1));
}

/// Watches one node at a time, moving to the next on failure.
async fn watch_nodes_round_robin(
    nodes: &ConnectionPool,
    publish: &watch::Sender<Arc<TopologyView>>,
    switch_node: &Notify,
    followed: &WatchedNodes,
    outage: &OutageTracker,
    mut turn: usize,
) {
    let mut pause = RECONNECT_BACKOFF_MIN;
    loop {
        let addresses = publish
            .borrow()
            .candidate_addresses(&nodes.config.endpoints);
        if addresses.is_empty() {
            tracing::error!(
                "no queue node address is configured; this node cannot accept or deliver mail"
            );
            return;
        }
        let Some(address) = followed.claim_unwatched_address(&addresses, turn) else {
            // The other topology watcher is already using the only known node, so wait.
            tokio::time::sleep(RECONNECT_BACKOFF_MAX).await;
            continue;
        };
        let started = Instant::now();
        let why = watch_topology_on_node(nodes, &address, publish, switch_node, outage).await;
        let none_watched = followed.release(&address);
        if started.elapsed() > MIN_WATCH_DURATION {
            pause = RECONNECT_BACKOFF_MIN;
        }
        let why = format!("{address}: {why}");
        tracing::debug!(
            reason = why,
            "failed to get the list of queue nodes and shard leaders from a queue node; trying \
             the next queue node"
        );
        if none_watched {
            if outage.record_failure(Instant::now()) {
                tracing::warn!(
                    reason = why,
                    "all queue nodes are unreachable; this node cannot accept or deliver mail until one responds; retrying every second"
                );
            }
            publish.send_if_modified(|view| {
                Arc::make_mut(view).connection_error = Some(why);
                false
            });
        }
        turn = turn.wrapping_add(1);
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.5))).await;
        pause = (pause * 2).min(RECONNECT_BACKOFF_MAX);
    }
}

/// Watches one node until the stream ends, and returns the reason.
async fn watch_topology_on_node(
    nodes: &ConnectionPool,
    address: &str,
    publish: &watch::Sender<Arc<TopologyView>>,
    switch_node: &Notify,
    outage: &OutageTracker,
) -> String {
    let node = match nodes.get(address) {
        Ok(node) => node,
        Err(error) => return error.to_string(),
    };
    let mut stub = Stub::new(node.link.channel.clone());
    let call = stub.watch_topology(WatchTopologyRequest {
        name: nodes.config.name.clone(),
        state_machine: proto::version::STATE_MACHINE,
    });
    let mut stream = match tokio::time::timeout(SINGLE_RPC_TIMEOUT, call).await {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) => return describe_status(&status),
        Err(_) => return format!("timed out after {} s", SINGLE_RPC_TIMEOUT.as_secs()),
    };
    let started = Instant::now();
    loop {
        let received = tokio::select! {
            received = tokio::time::timeout(TOPOLOGY_HEARTBEAT_TIMEOUT, stream.message()) => {
                received
            }
            () = switch_node.notified(), if started.elapsed() > MIN_WATCH_DURATION => {
                return "this queue node's list of shard leaders may be out of date, because \
                 requests to those leaders are failing".into();
            }
        };
        let topology = match received {
            Ok(Ok(Some(topology))) => topology,
            Ok(Ok(None)) => {
                return "the queue node is shutting down and closed the connection".into();
            }
            Ok(Err(status)) => return describe_status(&status),
            Err(_) => {
                return format!(
                    "no heartbeat from the queue node for {} s",
                    TOPOLOGY_HEARTBEAT_TIMEOUT.as_secs()
                );
            }
        };
        let known = publish.borrow().cluster_id.clone();
        if !known.is_empty() && known != topology.cluster_id {
            return "the queue node belongs to a different cluster than the one contacted earlier; \
                 check the queue node addresses"
                .into();
        }
        if topology.shards == 0 {
            // The node has not joined its cluster yet, so try another.
            return "the queue node has no shards yet; the cluster is still forming".into();
        }
        publish.send_modify(|view| Arc::make_mut(view).merge(topology, Instant::now()));
        nodes.drop_unused_connections(&publish.borrow());
        if let Some(time) = outage.record_success(Instant::now()) {
            tracing::info!(
                address,
                seconds = time.as_secs(),
                "reconnected to the queue"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{GroupLeader, NodeAddress};

    fn topology_update(groups: &[(u32, u64, u64)], time: u64) -> Topology {
        Topology {
            cluster_id: Bytes::from_static(&[7; 16]),
            shards: 4,
            cluster_time_ms: time,
            groups: groups
                .iter()
                .map(|&(group, term, leader_node)| GroupLeader {
                    group,
                    term,
                    leader_node,
                    leader_address: format!("q{leader_node}:7100"),
                })
                .collect(),
            nodes: vec![NodeAddress {
                node: 1,
                client_address: "q1:7100".into(),
            }],
            ..Default::default()
        }
    }

    #[test]
    fn an_older_term_does_not_bring_back_an_old_leader() {
        let mut view = TopologyView::default();
        view.merge(topology_update(&[(1, 5, 2)], 0), Instant::now());
        view.merge(topology_update(&[(1, 4, 1)], 0), Instant::now());
        assert_eq!(view.shard_leader_address(0), Some("q2:7100"));
        view.merge(topology_update(&[(1, 5, 0)], 0), Instant::now());
        assert_eq!(
            view.shard_leader_address(0),
            Some("q2:7100"),
            "the same term has the same leader"
        );
        view.merge(topology_update(&[(1, 6, 0)], 0), Instant::now());
        assert_eq!(
            view.shard_leader_address(0),
            None,
            "a new term without a leader yet"
        );
        view.merge(topology_update(&[(1, 6, 3)], 0), Instant::now());
        assert_eq!(view.shard_leader_address(0), Some("q3:7100"));
    }

    /// A candidate reported its term to clients and died before any other node saw it. The previous
    /// term's leader continues, and clients must keep using it.
    #[test]
    fn leaderless_term_does_not_mask_older_leader() {
        let mut view = TopologyView::default();
        view.merge(topology_update(&[(1, 5, 0)], 0), Instant::now());
        view.merge(topology_update(&[(1, 4, 3)], 0), Instant::now());
        assert_eq!(view.shard_leader_address(0), Some("q3:7100"));
    }

    #[test]
    fn a_new_id_goes_to_a_shard_with_a_leader() {
        let mut view = TopologyView::default();
        assert_eq!(
            view.generate_message_id(1, 3).to_bytes()[15],
            3,
            "nothing known: as drawn"
        );
        view.merge(
            topology_update(&[(1, 1, 0), (2, 1, 0), (3, 1, 2), (4, 1, 0)], 0),
            Instant::now(),
        );
        for random in 0..512u128 {
            let id = view.generate_message_id(1_700_000_000_000, random);
            assert_eq!(view.shard_of_message(id), 2);
            assert_eq!(id.timestamp_ms(), 1_700_000_000_000);
        }
    }

    #[test]
    fn two_watchers_never_watch_the_same_node() {
        let followed = WatchedNodes::default();
        let all = ["a".to_owned(), "b".to_owned()];
        assert_eq!(
            followed.claim_unwatched_address(&all, 3).as_deref(),
            Some("b")
        );
        assert_eq!(
            followed.claim_unwatched_address(&all, 3).as_deref(),
            Some("a")
        );
        assert_eq!(
            followed.claim_unwatched_address(&all, 0),
            None,
            "both are followed"
        );
        assert!(!followed.release("b"), "the other still is");
        assert_eq!(followed.claim_unwatched_address(&all[..1], 7), None);
        assert!(followed.release("a"), "nobody is");
    }

    #[test]
    fn cluster_time_follows_a_clock_that_is_set_back() {
        let (mut view, now) = (TopologyView::default(), Instant::now());
        view.merge(topology_update(&[], 900_000), now);
        let mut earlier = topology_update(&[], 1_000);
        view.merge(earlier.clone(), now);
        assert_eq!(view.cluster_time_ms(now), Some(900_000), "a former leader");
        earlier.time_is_current = true;
        view.merge(earlier, now);
        assert_eq!(view.cluster_time_ms(now), Some(1_000));
    }

    #[test]
    fn cluster_time_is_monotonic() {
        let start = Instant::now();
        let mut view = TopologyView::default();
        assert_eq!(view.cluster_time_ms(start), None);
        view.merge(topology_update(&[], 1_000), start);
        let later = start + Duration::from_millis(500);
        assert_eq!(view.cluster_time_ms(later), Some(1_500));
        view.merge(topology_update(&[], 1_200), later);
        assert_eq!(view.cluster_time_ms(later), Some(1_500));
        view.merge(topology_update(&[], 0), later);
        assert_eq!(view.cluster_time_ms(later), Some(1_500));
    }
}
