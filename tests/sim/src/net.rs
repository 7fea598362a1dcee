//! A simulated network that drops, delays and reorders packets, and duplicates those between
//! replicas. Links can be cut in one direction only.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use leader::{AppendOperation, LeaderResponse, LeaseStreamId};
use message::Ulid;
use queue::{ItemDeliveryReport, ItemId, LeaseToken};
use replica::node::Message;

use crate::churn::{PlacementOrder, replica_index_of};
use crate::profile::FaultRates;
use crate::rng::Rng;
use crate::snapshots::SnapshotTransfer;

/// A client of the replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SimulatedClient {
    Edge(usize),
    Delivery(usize),
    /// An administrator who manages held items.
    Admin,
}

/// Identifies a request, so that the client can match its response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientCallId {
    Append {
        id: Ulid,
    },
    Chunk {
        id: Ulid,
        seq: u32,
    },
    /// Discards a partial upload. The client does not wait for a response.
    Abandon {
        id: Ulid,
    },
    Act,
    Settle {
        item: ItemId,
        token: LeaseToken,
        /// The delivery node's request number, or 0 when an already answered delivery result is
        /// replayed.
        number: u64,
    },
}

/// A client request on an Append or Settle stream. See [`crate::streams`] for Lease streams.
#[derive(Clone, Debug)]
pub enum ClientRequest {
    Append(AppendOperation),
    Settle(Box<ItemDeliveryReport>),
}

pub enum Packet {
    Raft(Message),
    Request {
        from: SimulatedClient,
        to: usize,
        call: ClientCallId,
        ask: ClientRequest,
    },
    Response {
        to: SimulatedClient,
        call: ClientCallId,
        answer: LeaderResponse,
    },
    /// A topology update from a queue node to a client.
    Topology {
        to: SimulatedClient,
        topology: proto::v1::Topology,
    },
    /// The next frame of a Lease stream arrives, at the queue node (`up`) or at the delivery node.
    Frame {
        id: LeaseStreamId,
        up: bool,
    },
    /// One end of a Lease stream detects that the stream is broken.
    Broken {
        id: LeaseStreamId,
        up: bool,
    },
    /// A placement order, in which the control group's leader tells a queue node which replicas to
    /// host.
    Order {
        to: usize,
        order: PlacementOrder,
    },
    /// A queue node's replica status report, sent to the control group's leader in response to a
    /// placement order.
    Report {
        node: u64,
        term: u64,
        report: Box<proto::v1::SteerReport>,
    },
    /// A snapshot, staged at the receiver on arrival.
    Snapshot(SnapshotTransfer),
    /// Tells the sender the outcome of a snapshot transfer. `from` and `to` are peer IDs.
    SnapshotSent {
        from: u64,
        to: u64,
        id: u64,
        staged: bool,
    },
    /// A replica tells another whether its disk is full.
    Full {
        from: usize,
        to: usize,
        full: bool,
    },
}

/// Maximum one-way delay in steps, once faults have stopped.
const HEALED_DELAY_MAX: u64 = 2;
/// Multiplier of the packet drop rate (a one-in-N chance) for streams. Streams tolerate packet
/// loss, so they break this many times less often than packets are dropped.
const FRAMES_PER_DROP: u64 = 4;
/// Maximum extra steps on a slow link: more than two election timeouts.
const SLOW_LINK_MAX: u64 = 120;

#[derive(Default)]
pub struct SimulatedNetwork {
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    packets: BTreeMap<u64, Packet>,
    next: u64,
    /// Blocked replica links, as `(from, to)`.
    cut_links: BTreeSet<(usize, usize)>,
    /// Extra delay in steps for each slow `(from, to)` link.
    slow: BTreeMap<(usize, usize), u64>,
    /// Isolated clients, with the step at which each isolation ends.
    isolated: BTreeMap<SimulatedClient, u64>,
    /// Whether fault injection has stopped.
    faults_stopped: bool,
    faults: FaultRates,
}

impl SimulatedNetwork {
    pub fn new(faults: FaultRates) -> SimulatedNetwork {
        SimulatedNetwork {
            faults,
            ..SimulatedNetwork::default()
        }
    }

    /// Stops all network faults.
    pub fn heal(&mut self) {
        self.faults_stopped = true;
        self.cut_links.clear();
        self.slow.clear();
        self.isolated.clear();
    }

    /// Partitions a client from all replicas until step `until`.
    pub fn isolate(&mut self, client: SimulatedClient, until: u64) {
        self.isolated.insert(client, until);
    }

    pub fn send(&mut self, now: u64, rng: &mut Rng, packet: Packet) {
        if !self.faults_stopped && rng.one_in_or_never(self.faults.drop) {
            return;
        }
        let link = match &packet {
            Packet::Raft(message) => {
                Some((replica_index_of(message.from), replica_index_of(message.to)))
            }
            Packet::Full { from, to, .. } => Some((*from, *to)),
            // Clients use streams, so a frame arrives once or is lost with its stream.
            Packet::Request { .. } | Packet::Response { .. } | Packet::Topology { .. } => None,
            Packet::Frame { .. } | Packet::Broken { .. } => None,
            // These packets bypass link cuts, because the control group's leader is not located on
            // any one node.
            Packet::Order { .. } | Packet::Report { .. } => None,
            Packet::Snapshot(_) | Packet::SnapshotSent { .. } => None,
        };
        if link.is_some_and(|link| self.cut_links.contains(&link)) {
            return;
        }
        let client = match &packet {
            Packet::Request { from, .. } => Some(from),
            Packet::Response { to, .. } | Packet::Topology { to, .. } => Some(to),
            _ => None,
        };
        if client.is_some_and(|client| self.is_isolated(now, client)) {
            return;
        }
        let copy = match &packet {
            Packet::Raft(message)
                if !self.faults_stopped && rng.one_in_or_never(self.faults.duplicate) =>
            {
                Some(Packet::Raft(message.clone()))
            }
            _ => None,
        };
        let longer = link.and_then(|link| self.slow.get(&link)).copied();
        let max_delay = if self.faults_stopped {
            HEALED_DELAY_MAX
        } else {
            self.faults.delay
        };
        for packet in [Some(packet), copy].into_iter().flatten() {
            let at = now + rng.in_range_inclusive(1, max_delay) + longer.unwrap_or(0);
            self.schedule(at, packet);
        }
    }

    fn is_isolated(&self, now: u64, client: &SimulatedClient) -> bool {
        self.isolated.get(client).is_some_and(|until| *until > now)
    }

    /// Returns whether the Lease stream of `client` breaks when its next frame is sent.
    pub fn should_break_stream(&self, now: u64, rng: &mut Rng, client: SimulatedClient) -> bool {
        let broken =
            !self.faults_stopped && rng.one_in_or_never(self.faults.drop * FRAMES_PER_DROP);
        broken || self.is_isolated(now, &client)
    }

    /// Sends a frame on an intact stream, with a delay but no loss.
    pub fn send_frame(&mut self, now: u64, rng: &mut Rng, packet: Packet) {
        let max_delay = if self.faults_stopped {
            HEALED_DELAY_MAX
        } else {
            self.faults.delay
        };
        let at = now + rng.in_range_inclusive(1, max_delay);
        self.schedule(at, packet);
    }

    /// Schedules a packet for step `at`, bypassing faults.
    pub fn schedule(&mut self, at: u64, packet: Packet) {
        self.next += 1;
        self.queue.push(Reverse((at, self.next)));
        self.packets.insert(self.next, packet);
    }

    /// Removes and returns the next packet that is due at step `now`.
    pub fn receive(&mut self, now: u64) -> Option<Packet> {
        let &Reverse((at, number)) = self.queue.peek()?;
        if at > now {
            return None;
        }
        self.queue.pop();
        self.packets.remove(&number)
    }

    /// Creates a random partition, or heals all links.
    pub fn randomly_repartition(&mut self, rng: &mut Rng, replicas: usize) {
        let healed = self.cut_links.is_empty();
        self.cut_links.clear();
        if !healed && rng.one_in(2) {
            return;
        }
        let (shape, side) = (rng.below(4), rng.next());
        let pair = (
            rng.below(replicas as u64) as usize,
            rng.below(replicas as u64) as usize,
        );
        for from in 0..replicas {
            for to in 0..replicas {
                let apart = match shape {
                    // Each direction is cut independently.
                    0 => rng.one_in(3),
                    // Two replicas cannot reach each other, but the rest reach both.
                    1 => (from, to) == pair || (to, from) == pair,
                    _ => (side >> from) & 1 != (side >> to) & 1,
                };
                if from != to && apart {
                    self.cut_links.insert((from, to));
                }
            }
        }
    }

    /// Slows one link in one direction, or restores all slow links.
    pub fn randomly_slow_link(&mut self, rng: &mut Rng, replicas: usize) {
        if rng.one_in(3) {
            return self.slow.clear();
        }
        let from = rng.below(replicas as u64) as usize;
        let to = rng.below(replicas as u64) as usize;
        self.slow
            .insert((from, to), rng.in_range_inclusive(20, SLOW_LINK_MAX));
    }
}
