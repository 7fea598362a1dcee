//! Simulates nodes, their streams, allocators and a provider on one clock.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use pacing::{Allocator, LEADER_CONFIRMATION_TTL};
use proto::v1;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::node::SimulatedDeliveryNode;

pub fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub fn limit(connections: u32, per_second: u32) -> v1::SharedLimit {
    v1::SharedLimit {
        key: "provider p".into(),
        connections,
        per_second,
        ..Default::default()
    }
}

pub struct AcceptedMessage {
    pub at: Instant,
    pub node: usize,
    pub tenant: String,
}

#[derive(Default)]
pub struct SimulatedMailProvider {
    pub connections: u32,
    pub peak_connections: u32,
    pub messages: Vec<AcceptedMessage>,
    pub refusals: usize,
    /// Token bucket: capacity, refill per second and current tokens.
    bucket: Option<(f64, f64, f64)>,
    filled: Option<Instant>,
}

impl SimulatedMailProvider {
    pub fn with_token_bucket(size: f64, per_second: f64) -> SimulatedMailProvider {
        SimulatedMailProvider {
            bucket: Some((size, per_second, size)),
            ..SimulatedMailProvider::default()
        }
    }

    pub fn record_new_connection(&mut self) {
        self.connections += 1;
        self.peak_connections = self.peak_connections.max(self.connections);
    }

    pub fn try_accept_message(&mut self, node: usize, tenant: &str, at: Instant) -> bool {
        if let Some((size, per_second, tokens)) = &mut self.bucket {
            let since = at - self.filled.replace(at).unwrap_or(at);
            *tokens = size.min(*tokens + since.as_secs_f64() * *per_second);
            if *tokens < 1.0 {
                self.refusals += 1;
                return false;
            }
            *tokens -= 1.0;
        }
        let tenant = tenant.to_owned();
        self.messages.push(AcceptedMessage { at, node, tenant });
        true
    }

    pub fn peak_messages_within(&self, span: Duration) -> usize {
        let from = |first: usize| {
            let (rest, end) = (&self.messages[first..], self.messages[first].at + span);
            rest.partition_point(|one| one.at < end)
        };
        (0..self.messages.len()).map(from).max().unwrap_or(0)
    }
}

/// One node's stream to an allocator. Preserves message order.
#[derive(Default)]
struct AllocatorStream {
    id: u64,
    /// Index in `Simulation::leaders` of the allocator that the stream is connected to.
    leader: usize,
    reports: VecDeque<(Instant, v1::ShareReport)>,
    answers: VecDeque<(Instant, v1::ShareAnswer)>,
    /// The network drops all messages until this time, after which the node reconnects.
    partitioned_until: Option<Instant>,
}

pub struct Simulation {
    pub now: Instant,
    pub step: Duration,
    /// Maximum network delay, and maximum message latency to the host, in ms.
    pub delay_max_ms: u64,
    pub is_confirmed: bool,
    pub nodes: Vec<SimulatedDeliveryNode>,
    pub provider: SimulatedMailProvider,
    provider_limit: v1::SharedLimit,
    streams: Vec<AllocatorStream>,
    /// All current and former leaders, each with its next wake-up and the expiry of its last quorum
    /// confirmation.
    leaders: Vec<(Allocator, Option<Instant>, Option<Instant>)>,
    last_stream: u64,
    rng: StdRng,
}

impl Simulation {
    #[expect(clippy::disallowed_methods, reason = "an Instant has no other origin")]
    pub fn new(
        seed: u64,
        nodes: usize,
        provider_limit: v1::SharedLimit,
        provider: SimulatedMailProvider,
    ) -> Simulation {
        let now = Instant::now();
        let mut world = Simulation {
            now,
            step: Duration::from_millis(2),
            delay_max_ms: 1,
            is_confirmed: true,
            nodes: (0..nodes)
                .map(|_| SimulatedDeliveryNode::default())
                .collect(),
            provider,
            provider_limit,
            streams: (0..nodes).map(|_| AllocatorStream::default()).collect(),
            leaders: vec![(Allocator::new(false, now), None, None)],
            last_stream: 0,
            rng: StdRng::seed_from_u64(seed),
        };
        (0..nodes).for_each(|node| world.reconnect(node));
        world
    }

    pub fn enqueue_on_all_nodes(&mut self, tenant: &str, messages: u32) {
        (self.nodes.iter_mut()).for_each(|node| node.enqueue_messages(tenant, 1, messages));
    }

    fn reconnect(&mut self, node: usize) {
        let old = &self.streams[node];
        self.leaders[old.leader].0.mark_disconnected(old.id);
        self.nodes[node].disconnect_from_allocator();
        self.last_stream += 1;
        self.streams[node] = AllocatorStream {
            id: self.last_stream,
            leader: self.leaders.len() - 1,
            ..AllocatorStream::default()
        };
    }

    /// Elects a new leader. The old one does not know it was deposed, and about half of the nodes
    /// stay with it until it closes their streams.
    pub fn replace_leader(&mut self) {
        let (_, _, confirmed_until) = self.leaders.last_mut().expect("one leads");
        *confirmed_until = Some(self.now + LEADER_CONFIRMATION_TTL);
        let allocator = Allocator::new(true, self.now);
        self.leaders.push((allocator, None, None));
        for node in 0..self.nodes.len() {
            if self.rng.random_bool(0.5) {
                self.reconnect(node);
            }
        }
    }

    pub fn inject_fault(&mut self) {
        let node = self.rng.random_range(0..self.nodes.len());
        match self.rng.random_range(0..4) {
            0 => self.replace_leader(),
            1 => self.reconnect(node),
            2 => {
                self.streams[node].partitioned_until =
                    Some(self.now + seconds(self.rng.random_range(1..9)))
            }
            _ => {
                self.nodes[node].restart(&mut self.provider);
                self.reconnect(node);
            }
        }
    }

    fn random_network_delay(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(0..=self.delay_max_ms))
    }

    pub fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.now += self.step;
            (0..self.nodes.len()).for_each(|node| self.step_node(node));
            (0..self.leaders.len()).for_each(|leader| self.step_leader(leader));
        }
    }

    fn step_node(&mut self, id: usize) {
        let (now, latency, delay) = (
            self.now,
            self.random_network_delay(),
            self.random_network_delay(),
        );
        let stream = &self.streams[id];
        let has_stepped_down = self.leaders[stream.leader]
            .2
            .is_some_and(|until| now >= until + seconds(4));
        if stream
            .partitioned_until
            .map_or(has_stepped_down, |until| now >= until)
        {
            self.reconnect(id);
        }
        let (node, stream) = (&mut self.nodes[id], &mut self.streams[id]);
        let is_cut = stream.partitioned_until.is_some();
        while let Some((_, answer)) = stream.answers.pop_front_if(|(at, _)| now >= *at && !is_cut) {
            node.apply_allocator_response(answer, now);
        }
        node.advance_connections(id, &self.provider_limit, latency, &mut self.provider, now);
        if let Some(report) = node
            .next_demand_report(&self.provider_limit, now)
            .filter(|_| !is_cut)
        {
            stream.reports.push_back((now + delay, report));
        }
    }

    fn step_leader(&mut self, leader: usize) {
        let (now, delay) = (self.now, self.random_network_delay());
        let (allocator, wake, confirmed_until) = &mut self.leaders[leader];
        let mut is_due = wake.is_some_and(|wake| now >= wake);
        for stream in self.streams.iter_mut().filter(|one| one.leader == leader) {
            while let Some((_, report)) = stream.reports.pop_front_if(|(at, _)| now >= *at) {
                allocator.handle_demand_report(stream.id, report, now);
                is_due = true;
            }
        }
        if !is_due {
            return;
        }
        let out = allocator.run(
            self.is_confirmed && confirmed_until.is_none_or(|until| now < until),
            now,
        );
        *wake = out.next_run_at;
        for (id, answer) in out.answers {
            let stream = self.streams.iter_mut().find(|stream| stream.id == id);
            stream
                .expect("it is connected")
                .answers
                .push_back((now + delay, answer));
        }
        for stream in self
            .streams
            .iter_mut()
            .filter(|one| out.expired_streams.contains(&one.id))
        {
            stream.partitioned_until.get_or_insert(now);
        }
    }
}
