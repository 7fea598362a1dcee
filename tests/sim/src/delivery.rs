//! Simulated delivery nodes, built on the production `lease` rules and an in-memory
//! `delivery::Journal`. The simulator supplies clocks, streams, topology updates, crashes and power
//! failures. [`crate::attempts`] simulates the SMTP attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::DerefMut;
use std::time::{Duration, Instant};

use delivery::Journal;
use lease::outcomes::{self, LeaseAndJournalAccess};
use lease::{
    Effect, ItemId, KEEPALIVE_INTERVAL, LEASE_CONFIRMATION_TIMEOUT, LeaseManager, LeasedItems,
};
use proto::v1;
use proto::v1::lease_request::What as Request;
use queue::Rows;
use rpc::TopologyView;

use crate::attempts::DeliveryAttempt;
use crate::churn::{SIMULATED_RAFT_GROUP, replica_index_of};
use crate::memory::MemoryFile;
use crate::net::{Packet, SimulatedClient};
use crate::serve::SIMULATED_SHARD;
use crate::settles::PendingSettleRequest;
use crate::streams::DeliveryNodeStreamEnd;
use crate::world::{STEP_MS, Simulation};

/// Maximum items that a delivery node may lease from each queue node. Small enough that its
/// flow-control credit runs out.
const ITEMS_PER_QUEUE_NODE: u32 = 4;
/// Average number of simulation steps between lease timer ticks.
const LEASE_TICK_INTERVAL_STEPS: u64 = 3;
/// Average number of simulation steps between topology updates.
const TOPOLOGY_UPDATE_INTERVAL_STEPS: u64 = 15;
/// One in this many node exits is graceful.
const GRACEFUL_EXIT_ONE_IN: u64 = 3;
/// Simulation steps that a delivery node waits during shutdown for the queue to confirm its last
/// results.
const GRACEFUL_SHUTDOWN_STEPS: u64 = 30;
/// Simulation steps to wait before reconnecting to an unreachable queue node.
const RECONNECT_DELAY_STEPS: u64 = 4;

pub struct DeliveryNode {
    /// Counts process restarts.
    incarnation: u64,
    /// Counts machine reboots.
    boot: u64,
    pub leases: LeaseManager,
    pub leased: LeasedItems,
    pub journal: Journal<MemoryFile>,
    /// Lease streams by queue node address, including those to former leaders.
    pub links: BTreeMap<String, DeliveryNodeStreamEnd>,
    /// Addresses of the queue nodes to connect to.
    wanted_addresses: Vec<String>,
    connect_at: u64,
    /// Delivery attempts in progress.
    pub attempts: BTreeMap<ItemId, DeliveryAttempt>,
    /// Delivery results and lease releases that the node is reporting to the queue, and for which
    /// it has no response yet.
    pub settles: Vec<PendingSettleRequest>,
    pub last_settle: u64,
    /// Completed settle (delivery result) requests, kept so that they can be replayed as stale
    /// duplicates.
    pub past_settles: Vec<v1::SettleRequest>,
    /// The node's view of shard leadership.
    pub view: TopologyView,
    /// Lease grants that the node knows were revoked.
    pub revoked_grants: BTreeSet<(ItemId, u64)>,
    /// The step at which a graceful shutdown completes.
    leaves_at: Option<u64>,
    pub down_until: u64,
    pub paused_until: u64,
    /// Injected fault: the node reports no delivery results until this simulation step.
    pub mute_until: u64,
    /// Clock speed, in thousandths of a step per step.
    clock_rate: u64,
    /// Number of simulation steps by which the node's clock was fast-forwarded.
    pub skipped_steps: u64,
}

impl DeliveryNode {
    pub fn new(clock_rate: u64, queue_nodes: usize) -> DeliveryNode {
        let (journal, _) =
            Journal::read(MemoryFile::default(), Vec::new()).expect("an empty journal");
        let items_max = ITEMS_PER_QUEUE_NODE * queue_nodes as u32;
        DeliveryNode {
            incarnation: 0,
            boot: 0,
            leases: LeaseManager::new(KEEPALIVE_INTERVAL, items_max),
            leased: LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT),
            journal,
            links: BTreeMap::new(),
            wanted_addresses: Vec::new(),
            connect_at: 0,
            attempts: BTreeMap::new(),
            settles: Vec::new(),
            last_settle: 0,
            past_settles: Vec::new(),
            view: TopologyView::default(),
            revoked_grants: BTreeSet::new(),
            leaves_at: None,
            down_until: 0,
            paused_until: 0,
            mute_until: 0,
            clock_rate,
            skipped_steps: 0,
        }
    }

    /// Returns the node's monotonic time.
    fn monotonic_time(&self, origin: Instant, now: u64) -> Instant {
        let ms = (now + self.skipped_steps) * STEP_MS * self.clock_rate / 1000;
        origin + Duration::from_millis(ms)
    }

    /// Returns the handshake message that identifies this delivery node on a new Lease stream.
    pub fn lease_stream_hello(&self, node_idx: usize) -> v1::LeaseHello {
        v1::LeaseHello {
            node: format!("delivery-{node_idx}"),
            incarnation: u128::from(self.incarnation).to_be_bytes().to_vec().into(),
            boot_id: self.boot.to_string(),
            state_machine: proto::version::STATE_MACHINE,
        }
    }

    /// Returns the replica that the node believes is the leader.
    fn known_leader_index(&self) -> Option<usize> {
        self.view
            .shard_leader_address(SIMULATED_SHARD)?
            .parse()
            .ok()
    }

    /// Clears the node's injected faults.
    pub fn clear_faults(&mut self, now: u64) {
        self.mute_until = 0;
        self.paused_until = self.paused_until.min(now);
        self.past_settles.clear();
    }

    fn is_unavailable(&self, now: u64) -> bool {
        self.down_until.max(self.paused_until) > now
    }
}

impl LeaseAndJournalAccess for DeliveryNode {
    type Journal = Journal<MemoryFile>;

    fn leased(&mut self) -> impl DerefMut<Target = LeasedItems> {
        &mut self.leased
    }

    fn journal(&mut self) -> impl DerefMut<Target = Journal<MemoryFile>> {
        &mut self.journal
    }
}

impl Simulation {
    pub fn step_delivery_nodes(&mut self) -> Result<(), String> {
        for node_idx in 0..self.delivery_nodes.len() {
            if !self.faults_stopped {
                self.inject_delivery_faults(node_idx)?;
            }
            if self.delivery_nodes[node_idx]
                .leaves_at
                .is_some_and(|at| at <= self.now)
            {
                self.crash_delivery_node(node_idx)?;
            }
            if self.delivery_nodes[node_idx].is_unavailable(self.now) {
                continue;
            }
            if self.rng.one_in(TOPOLOGY_UPDATE_INTERVAL_STEPS) {
                self.send_topology(SimulatedClient::Delivery(node_idx));
            }
            self.open_missing_lease_stream(node_idx);
            if self.rng.one_in(LEASE_TICK_INTERVAL_STEPS) {
                self.tick_leases(node_idx, Vec::new());
            }
            // Randomly skip advancing the delivery attempts, because a real node's tasks run in no
            // fixed order.
            if !self.rng.one_in(4) {
                self.advance_attempts(node_idx)?;
            }
            self.send_due_settle_requests(node_idx);
        }
        Ok(())
    }

    pub fn delivery_node_clock(&self, node_idx: usize) -> Instant {
        self.delivery_nodes[node_idx].monotonic_time(self.origin, self.now)
    }

    /// Ticks the lease state machine and executes its effects, after the given `effects`.
    pub fn tick_leases(&mut self, node_idx: usize, mut effects: Vec<Effect>) {
        let now = self.delivery_node_clock(node_idx);
        let node = &mut self.delivery_nodes[node_idx];
        node.leases.tick(&mut node.leased, now, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send(address, what) => self.send_to_queue(node_idx, &address, what),
                Effect::Work(_, handout) => self.start_attempt(node_idx, &handout),
                Effect::SettleRecovered(request) => {
                    let request =
                        outcomes::journal_results(&mut self.delivery_nodes[node_idx], request);
                    self.enqueue_settle_request(node_idx, request);
                }
                Effect::Forget(item) => {
                    let node = &mut self.delivery_nodes[node_idx];
                    node.leased.drop_item(item);
                    outcomes::remove_from_journal(node, item);
                }
                Effect::Release {
                    shard,
                    item,
                    token,
                    session,
                } => self.enqueue_settle_request(
                    node_idx,
                    outcomes::release_request(shard, item, (token, session)),
                ),
                Effect::TryNow(_) => {}
            }
        }
    }

    fn inject_delivery_faults(&mut self, node_idx: usize) -> Result<(), String> {
        let now = self.now;
        if self.delivery_nodes[node_idx].down_until > now {
            return Ok(());
        }
        if self.rng.one_in_or_never(self.faults.delivery_death) {
            if self.rng.one_in(GRACEFUL_EXIT_ONE_IN)
                && self.delivery_nodes[node_idx].leaves_at.is_none()
            {
                self.log_trace(|| format!("delivery node {node_idx} leaves"));
                self.delivery_nodes[node_idx].leaves_at = Some(now + GRACEFUL_SHUTDOWN_STEPS);
                self.shut_down_delivery_node(node_idx)?;
            } else {
                self.crash_delivery_node(node_idx)?;
            }
        }
        if self.rng.one_in_or_never(self.faults.delivery_pause) {
            self.delivery_nodes[node_idx].paused_until = now + self.random_pause_steps();
            self.log_trace(|| format!("delivery node {node_idx} stands still"));
        }
        if self.rng.one_in_or_never(self.faults.withhold_settles) {
            self.delivery_nodes[node_idx].mute_until = now + self.rng.in_range_inclusive(50, 900);
        }
        if self.rng.one_in_or_never(self.faults.switch_queue_node) {
            let slot = self.rng.below(self.replicas.len() as u64) as usize;
            self.set_known_leader(node_idx, Some(slot));
        }
        if self.rng.one_in_or_never(self.faults.stale_settle)
            && !self.delivery_nodes[node_idx].past_settles.is_empty()
        {
            let of = self.delivery_nodes[node_idx].past_settles.len() as u64;
            let request =
                self.delivery_nodes[node_idx].past_settles[self.rng.below(of) as usize].clone();
            self.send_settle_request(node_idx, 0, &request, "");
        }
        if self.rng.one_in_or_never(self.faults.retry_items) {
            let node = &self.delivery_nodes[node_idx];
            let items = node
                .past_settles
                .iter()
                .filter_map(|settled| settled.item.clone());
            let retry = v1::RetryItems {
                shard: SIMULATED_SHARD,
                items: items.collect(),
            };
            if let Some(leader) = node.known_leader_index() {
                self.send_to_queue(node_idx, &leader.to_string(), Request::Retry(retry));
            }
        }
        Ok(())
    }

    /// Sends a random queue node's view of the leader to a client.
    pub fn send_topology(&mut self, to: SimulatedClient) {
        let replica_idx = self.rng.below(self.replicas.len() as u64) as usize;
        if self.replicas[replica_idx].paused_until > self.now {
            return;
        }
        let Some(group) = &self.replicas[replica_idx].group else {
            return;
        };
        let leader = group.leader();
        let group = v1::GroupLeader {
            group: SIMULATED_RAFT_GROUP,
            term: group.status().term,
            leader_node: leader.unwrap_or(0),
            leader_address: leader
                .map(replica_index_of)
                .map(|replica_idx| replica_idx.to_string())
                .unwrap_or_default(),
        };
        let topology = v1::Topology {
            shards: SIMULATED_SHARD + 1,
            groups: vec![group],
            state_machine: self.replicas[replica_idx]
                .rows
                .shard_state()
                .active_version(),
            ..Default::default()
        };
        let packet = Packet::Topology { to, topology };
        self.net.send(self.now, &mut self.rng, packet);
    }

    pub fn handle_topology(&mut self, node_idx: usize, topology: v1::Topology) {
        let now = self.delivery_node_clock(node_idx);
        let node = &mut self.delivery_nodes[node_idx];
        if node.is_unavailable(self.now) {
            return;
        }
        node.view.merge(topology, now);
        let leader = node.known_leader_index();
        self.set_known_leader(node_idx, leader);
    }

    fn set_known_leader(&mut self, node_idx: usize, leader: Option<usize>) {
        let leaders = [(SIMULATED_SHARD, leader.map(|slot| slot.to_string()))];
        let node = &mut self.delivery_nodes[node_idx];
        node.wanted_addresses = node.leases.set_topology(&leaders, self.replicas.len());
    }

    /// Opens a missing Lease stream, if any.
    fn open_missing_lease_stream(&mut self, node_idx: usize) {
        let node = &self.delivery_nodes[node_idx];
        if node.connect_at > self.now {
            return;
        }
        let missing = |address: &&String| !node.links.contains_key(*address);
        let Some(address) = node.wanted_addresses.iter().find(missing).cloned() else {
            return;
        };
        if !self.open_lease_stream(node_idx, &address) {
            self.delivery_nodes[node_idx].connect_at = self.now + RECONNECT_DELAY_STEPS;
        }
    }

    /// Kills a delivery node. Its journal keeps replies and final dots, and an unchanged boot ID
    /// proves that the old process is dead. A power failure also loses unsynced journal data. A
    /// final dot without a reply may have been accepted.
    fn crash_delivery_node(&mut self, node_idx: usize) -> Result<(), String> {
        let power = self.rng.one_in(4);
        let until = self.now + 5 + self.rng.below(200);
        self.trace
            .hash_words(&[node_idx as u64, until, power.into()]);
        self.log_trace(|| {
            let what = if power { "loses power" } else { "dies" };
            format!("delivery node {node_idx} {what} until {until}")
        });
        self.break_delivery_node_streams(node_idx);
        let cut = self.drop_next_hop_connections(node_idx)?;
        let count = self.replicas.len();
        let node = &mut self.delivery_nodes[node_idx];
        let left = if power {
            node.journal.storage().after_power_cut(&mut self.rng)
        } else {
            node.journal.storage().bytes().to_vec()
        };
        let (journal, replay) = Journal::read(MemoryFile::default(), left)
            .map_err(|error| format!("delivery node {node_idx} does not start: {error}"))?;
        let before = std::mem::replace(node, DeliveryNode::new(node.clock_rate, count));
        node.journal = journal;
        (node.incarnation, node.boot) = (before.incarnation + 1, before.boot + u64::from(power));
        (node.down_until, node.skipped_steps) = (until, before.skipped_steps);
        node.last_settle = before.last_settle;
        let settles = before.settles.iter().map(|settle| &settle.request);
        for request in settles.filter(|_| power) {
            if let Some(item) = ItemId::from_wire(request.item.as_ref()) {
                self.record_lost_results((item, request.token), &request.results, &replay);
            }
        }
        for (item, attempt) in cut.iter().filter(|_| power) {
            let Some((token, results)) = attempt.token_and_final_results() else {
                continue;
            };
            // The item may have been leased again under a new token, so record the loss for both
            // tokens.
            let held = before.leased.get(*item).map(|held| held.token);
            for token in [Some(token), held].into_iter().flatten() {
                self.record_lost_results((*item, token), results, &replay);
            }
        }
        let node = &mut self.delivery_nodes[node_idx];
        let (leased, leases) = (&mut node.leased, &mut node.leases);
        for request in outcomes::restore_journal(leased, leases, replay.results, replay.past_dot) {
            self.enqueue_settle_request(node_idx, request);
        }
        Ok(())
    }
}
