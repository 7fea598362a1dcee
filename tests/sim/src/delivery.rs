//! Simulated delivery nodes, built on the production `lease` rules and an in-memory
//! `delivery::Journal`. The simulator supplies clocks, streams, topology updates, crashes and power
//! failures. [`crate::attempts`] simulates the SMTP attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::DerefMut;
use std::time::{Duration, Instant};

use delivery::Journal;
use lease::outcomes::{self, Stores};
use lease::{Effect, FENCE_TIMEOUT, ItemId, KEEPALIVE_INTERVAL, LeasedItems, Leases};
use proto::v1;
use proto::v1::lease_request::What as Request;
use queue::Rows;
use rpc::TopologyView;

use crate::attempts::Attempt;
use crate::churn::{GROUP, slot_of};
use crate::memory::MemoryFile;
use crate::net::{Actor, Packet};
use crate::serve::SHARD;
use crate::settles::PendingSettle;
use crate::streams::Link;
use crate::world::{STEP_MS, World};

/// Leased items allowed per queue node. Small enough that credit runs out.
const ITEMS_PER_QUEUE_NODE: u32 = 4;
/// Average steps between lease timer ticks.
const TICK_INTERVAL: u64 = 3;
/// Average steps between topology updates.
const TOPOLOGY_INTERVAL: u64 = 15;
/// One in this many node exits is graceful.
const GRACEFUL_EXIT_ONE_IN: u64 = 3;
/// Steps that a departing node waits for its last settles.
const SHUTDOWN_STEPS: u64 = 30;
/// Steps before reconnecting to an unreachable queue node.
const RECONNECT_AFTER: u64 = 4;

pub struct Delivery {
    /// Counts process restarts.
    incarnation: u64,
    /// Counts machine reboots.
    boot: u64,
    pub leases: Leases,
    pub leased: LeasedItems,
    pub journal: Journal<MemoryFile>,
    /// Lease streams by queue node address, including those to former leaders.
    pub links: BTreeMap<String, Link>,
    /// Addresses of the queue nodes to connect to.
    wanted: Vec<String>,
    connect_at: u64,
    /// Delivery attempts in progress.
    pub attempts: BTreeMap<ItemId, Attempt>,
    /// Results and releases waiting for the queue's response.
    pub settles: Vec<PendingSettle>,
    pub last_settle: u64,
    /// Past settle requests, kept for stale replays.
    pub past_settles: Vec<v1::SettleRequest>,
    /// The node's view of shard leadership.
    pub view: TopologyView,
    /// Lease grants that the node knows were revoked.
    pub revoked_grants: BTreeSet<(ItemId, u64)>,
    /// The step at which a graceful shutdown completes.
    leaves_at: Option<u64>,
    pub down_until: u64,
    pub paused_until: u64,
    /// The node sends no settles until this step.
    pub mute_until: u64,
    /// Clock speed, in thousandths of a step per step.
    clock_rate: u64,
    /// Steps skipped by fast-forwarding.
    pub skipped_steps: u64,
}

impl Delivery {
    pub fn new(clock_rate: u64, queue_nodes: usize) -> Delivery {
        let (journal, _) =
            Journal::read(MemoryFile::default(), Vec::new()).expect("an empty journal");
        let items_max = ITEMS_PER_QUEUE_NODE * queue_nodes as u32;
        Delivery {
            incarnation: 0,
            boot: 0,
            leases: Leases::new(KEEPALIVE_INTERVAL, items_max),
            leased: LeasedItems::new(FENCE_TIMEOUT),
            journal,
            links: BTreeMap::new(),
            wanted: Vec::new(),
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
    fn instant(&self, origin: Instant, now: u64) -> Instant {
        let ms = (now + self.skipped_steps) * STEP_MS * self.clock_rate / 1000;
        origin + Duration::from_millis(ms)
    }

    /// Returns the hello that identifies the node on a new stream.
    pub fn hello(&self, d: usize) -> v1::LeaseHello {
        v1::LeaseHello {
            node: format!("delivery-{d}"),
            incarnation: u128::from(self.incarnation).to_be_bytes().to_vec().into(),
            boot_id: self.boot.to_string(),
            state_machine: proto::version::STATE_MACHINE,
        }
    }

    /// Returns the replica that the node believes is the leader.
    fn leader(&self) -> Option<usize> {
        self.view.known_leader(SHARD)?.parse().ok()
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

impl Stores for Delivery {
    type Journal = Journal<MemoryFile>;

    fn leased(&mut self) -> impl DerefMut<Target = LeasedItems> {
        &mut self.leased
    }

    fn journal(&mut self) -> impl DerefMut<Target = Journal<MemoryFile>> {
        &mut self.journal
    }
}

impl World {
    pub fn step_delivery_nodes(&mut self) -> Result<(), String> {
        for d in 0..self.deliveries.len() {
            if !self.faults_stopped {
                self.inject_delivery_faults(d)?;
            }
            if self.deliveries[d]
                .leaves_at
                .is_some_and(|at| at <= self.now)
            {
                self.crash_delivery_node(d)?;
            }
            if self.deliveries[d].is_unavailable(self.now) {
                continue;
            }
            if self.rng.one_in(TOPOLOGY_INTERVAL) {
                self.send_topology(Actor::Delivery(d));
            }
            self.connect(d);
            if self.rng.one_in(TICK_INTERVAL) {
                self.tick_leases(d, Vec::new());
            }
            // Skip at random, because the node's tasks run in no fixed order.
            if !self.rng.one_in(4) {
                self.attempt(d)?;
            }
            self.send_settles(d);
        }
        Ok(())
    }

    pub fn delivery_now(&self, d: usize) -> Instant {
        self.deliveries[d].instant(self.origin, self.now)
    }

    /// Ticks the lease state machine and executes its effects, after the given `effects`.
    pub fn tick_leases(&mut self, d: usize, mut effects: Vec<Effect>) {
        let now = self.delivery_now(d);
        let node = &mut self.deliveries[d];
        node.leases.tick(&mut node.leased, now, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send(address, what) => self.send_to_queue(d, &address, what),
                Effect::Work(_, handout) => self.start_attempt(d, &handout),
                Effect::SettleRecovered(request) => {
                    let request = outcomes::journal_results(&mut self.deliveries[d], request);
                    self.push_settle(d, request);
                }
                Effect::Forget(item) => {
                    let node = &mut self.deliveries[d];
                    node.leased.drop_item(item);
                    outcomes::forget(node, item);
                }
                Effect::Release {
                    shard,
                    item,
                    token,
                    session,
                } => self.push_settle(d, outcomes::release(shard, item, (token, session))),
                Effect::TryNow(_) => {}
            }
        }
    }

    fn inject_delivery_faults(&mut self, d: usize) -> Result<(), String> {
        let now = self.now;
        if self.deliveries[d].down_until > now {
            return Ok(());
        }
        if self.rng.chance(self.faults.delivery_death) {
            if self.rng.one_in(GRACEFUL_EXIT_ONE_IN) && self.deliveries[d].leaves_at.is_none() {
                self.note(|| format!("delivery node {d} leaves"));
                self.deliveries[d].leaves_at = Some(now + SHUTDOWN_STEPS);
                self.leave(d)?;
            } else {
                self.crash_delivery_node(d)?;
            }
        }
        if self.rng.chance(self.faults.delivery_pause) {
            self.deliveries[d].paused_until = now + self.random_pause_steps();
            self.note(|| format!("delivery node {d} stands still"));
        }
        if self.rng.chance(self.faults.mute) {
            self.deliveries[d].mute_until = now + self.rng.within(50, 900);
        }
        if self.rng.chance(self.faults.switch_queue_node) {
            let slot = self.rng.below(self.replicas.len() as u64) as usize;
            self.follow(d, Some(slot));
        }
        if self.rng.chance(self.faults.stale_settle) && !self.deliveries[d].past_settles.is_empty()
        {
            let of = self.deliveries[d].past_settles.len() as u64;
            let request = self.deliveries[d].past_settles[self.rng.below(of) as usize].clone();
            self.send_settle(d, 0, &request, "");
        }
        if self.rng.chance(self.faults.retry_items) {
            let node = &self.deliveries[d];
            let items = node
                .past_settles
                .iter()
                .filter_map(|settled| settled.item.clone());
            let retry = v1::RetryItems {
                shard: SHARD,
                items: items.collect(),
            };
            if let Some(leader) = node.leader() {
                self.send_to_queue(d, &leader.to_string(), Request::Retry(retry));
            }
        }
        Ok(())
    }

    /// Sends a random queue node's view of the leader to a client.
    pub fn send_topology(&mut self, to: Actor) {
        let k = self.rng.below(self.replicas.len() as u64) as usize;
        if self.replicas[k].paused_until > self.now {
            return;
        }
        let Some(group) = &self.replicas[k].group else {
            return;
        };
        let leader = group.leader();
        let group = v1::GroupLeader {
            group: GROUP,
            term: group.status().term,
            leader_node: leader.unwrap_or(0),
            leader_address: leader
                .map(slot_of)
                .map(|k| k.to_string())
                .unwrap_or_default(),
        };
        let topology = v1::Topology {
            shards: SHARD + 1,
            groups: vec![group],
            state_machine: self.replicas[k].rows.shard().version_in_force(),
            ..Default::default()
        };
        let packet = Packet::Topology { to, topology };
        self.net.send(self.now, &mut self.rng, packet);
    }

    pub fn handle_topology(&mut self, d: usize, topology: v1::Topology) {
        let now = self.delivery_now(d);
        let node = &mut self.deliveries[d];
        if node.is_unavailable(self.now) {
            return;
        }
        node.view.merge(topology, now);
        let leader = node.leader();
        self.follow(d, leader);
    }

    fn follow(&mut self, d: usize, leader: Option<usize>) {
        let leaders = [(SHARD, leader.map(|slot| slot.to_string()))];
        let node = &mut self.deliveries[d];
        node.wanted = node.leases.topology(&leaders, self.replicas.len());
    }

    /// Opens a missing Lease stream, if any.
    fn connect(&mut self, d: usize) {
        let node = &self.deliveries[d];
        if node.connect_at > self.now {
            return;
        }
        let missing = |address: &&String| !node.links.contains_key(*address);
        let Some(address) = node.wanted.iter().find(missing).cloned() else {
            return;
        };
        if !self.open_stream(d, &address) {
            self.deliveries[d].connect_at = self.now + RECONNECT_AFTER;
        }
    }

    /// Kills a delivery node. Its journal keeps replies and final dots, and an unchanged boot ID
    /// proves that the old process is dead. A power failure also loses unsynced journal data. A
    /// final dot without a reply may have been accepted.
    fn crash_delivery_node(&mut self, d: usize) -> Result<(), String> {
        let power = self.rng.one_in(4);
        let until = self.now + 5 + self.rng.below(200);
        self.trace.fold_all(&[d as u64, until, power.into()]);
        self.note(|| {
            let what = if power { "loses power" } else { "dies" };
            format!("delivery node {d} {what} until {until}")
        });
        self.hang_up(d);
        let cut = self.cut_connections(d)?;
        let count = self.replicas.len();
        let node = &mut self.deliveries[d];
        let left = match power {
            true => node.journal.medium().after_power_cut(&mut self.rng),
            false => node.journal.medium().bytes().to_vec(),
        };
        let (journal, replay) = Journal::read(MemoryFile::default(), left)
            .map_err(|error| format!("delivery node {d} does not start: {error}"))?;
        let before = std::mem::replace(node, Delivery::new(node.clock_rate, count));
        node.journal = journal;
        (node.incarnation, node.boot) = (before.incarnation + 1, before.boot + u64::from(power));
        (node.down_until, node.skipped_steps) = (until, before.skipped_steps);
        node.last_settle = before.last_settle;
        let settles = before.settles.iter().map(|settle| &settle.request);
        for request in settles.filter(|_| power) {
            if let Some(item) = ItemId::from_wire(request.item.as_ref()) {
                self.lose_results((item, request.token), &request.results, &replay);
            }
        }
        for (item, attempt) in cut.iter().filter(|_| power) {
            let Some((token, results)) = attempt.decided_results() else {
                continue;
            };
            // The item may have been granted again since.
            let held = before.leased.get(*item).map(|held| held.token);
            for token in [Some(token), held].into_iter().flatten() {
                self.lose_results((*item, token), results, &replay);
            }
        }
        let node = &mut self.deliveries[d];
        let (leased, leases) = (&mut node.leased, &mut node.leases);
        for request in outcomes::restore_journal(leased, leases, replay.results, replay.past_dot) {
            self.push_settle(d, request);
        }
        Ok(())
    }
}
