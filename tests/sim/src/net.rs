//! A network that drops, delays, reorders and (between replicas) duplicates, and can be cut in one direction only.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use leader::{Answer, AppendKind, StreamId};
use mail::Ulid;
use queue::{ItemId, LeaseToken, SettleItem};
use replica::node::Message;

use crate::churn::{Order, slot_of};
use crate::profile::Faults;
use crate::rng::Rng;
use crate::snapshots::SnapshotTransfer;

/// A client of the replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Actor {
    Edge(usize),
    Delivery(usize),
    /// Who looks at held items.
    Admin,
}

/// By what a client knows the answer to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    Append {
        id: Ulid,
    },
    Chunk {
        id: Ulid,
        seq: u32,
    },
    /// Nobody waits for the answer.
    Abandon {
        id: Ulid,
    },
    Act,
    Settle {
        item: ItemId,
        token: LeaseToken,
        /// Of the delivery node; 0: it has its outcome.
        number: u64,
    },
}

/// What clients ask of a leader on Append and Settle streams; [`crate::streams`] has the Lease streams.
#[derive(Clone, Debug)]
pub enum Ask {
    Append(AppendKind),
    Settle(Box<SettleItem>),
}

pub enum Packet {
    Raft(Message),
    Ask {
        from: Actor,
        to: usize,
        call: Call,
        ask: Ask,
    },
    Answer {
        to: Actor,
        call: Call,
        answer: Answer,
    },
    /// A queue node tells a client who leads.
    Topology {
        to: Actor,
        topology: proto::v1::Topology,
    },
    /// The next frame of a Lease stream arrives, at the queue node (`up`) or at the delivery node.
    Frame {
        id: StreamId,
        up: bool,
    },
    /// An end of a Lease stream notices that it is broken.
    Broken {
        id: StreamId,
        up: bool,
    },
    /// The control group's leader tells a node where the groups shall be.
    Order {
        to: usize,
        order: Order,
    },
    /// What a node answers.
    Report {
        node: u64,
        term: u64,
        report: Box<proto::v1::SteerReport>,
    },
    /// Staged at the receiver when it arrives.
    Snapshot(SnapshotTransfer),
    /// What became of one: the sender hears it. Peer ids.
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

/// Steps, one way, when nothing goes wrong any more.
const DELAY_MAX_CALM: u64 = 2;
/// A stream bears the loss of packets better than its loss: it breaks so much more seldom than one is dropped.
const FRAMES_PER_DROP: u64 = 4;
/// Steps that a slow link adds: up to more than two election timeouts.
const SLOW_LINK_MAX: u64 = 120;

#[derive(Default)]
pub struct Net {
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    packets: BTreeMap<u64, Packet>,
    next: u64,
    /// (from, to) of replicas that do not hear each other.
    cut: BTreeSet<(usize, usize)>,
    /// (from, to) of replicas, and the steps that this takes longer.
    slow: BTreeMap<(usize, usize), u64>,
    /// Clients that are cut off, and until when.
    isolated: BTreeMap<Actor, u64>,
    /// Nothing goes wrong any more.
    calm: bool,
    faults: Faults,
}

impl Net {
    pub fn new(faults: Faults) -> Net {
        Net {
            faults,
            ..Net::default()
        }
    }

    /// From now on every packet arrives, soon.
    pub fn heal(&mut self) {
        self.calm = true;
        self.cut.clear();
        self.slow.clear();
        self.isolated.clear();
    }

    /// A client and the replicas do not hear each other.
    pub fn isolate(&mut self, client: Actor, until: u64) {
        self.isolated.insert(client, until);
    }

    pub fn send(&mut self, now: u64, rng: &mut Rng, packet: Packet) {
        if !self.calm && rng.chance(self.faults.drop) {
            return;
        }
        let link = match &packet {
            Packet::Raft(message) => Some((slot_of(message.from), slot_of(message.to))),
            Packet::Full { from, to, .. } => Some((*from, *to)),
            // Clients speak over streams: a frame is lost with its stream or arrives once.
            Packet::Ask { .. } | Packet::Answer { .. } | Packet::Topology { .. } => None,
            Packet::Frame { .. } | Packet::Broken { .. } => None,
            // The control group's leader is anywhere.
            Packet::Order { .. } | Packet::Report { .. } => None,
            Packet::Snapshot(_) | Packet::SnapshotSent { .. } => None,
        };
        if link.is_some_and(|link| self.cut.contains(&link)) {
            return;
        }
        let client = match &packet {
            Packet::Ask { from, .. } => Some(from),
            Packet::Answer { to, .. } | Packet::Topology { to, .. } => Some(to),
            _ => None,
        };
        if client.is_some_and(|client| self.is_isolated(now, client)) {
            return;
        }
        let copy = match &packet {
            Packet::Raft(message) if !self.calm && rng.chance(self.faults.duplicate) => {
                Some(Packet::Raft(message.clone()))
            }
            _ => None,
        };
        let longer = link.and_then(|link| self.slow.get(&link)).copied();
        let most = if self.calm {
            DELAY_MAX_CALM
        } else {
            self.faults.delay
        };
        for packet in [Some(packet), copy].into_iter().flatten() {
            let at = now + rng.within(1, most) + longer.unwrap_or(0);
            self.schedule(at, packet);
        }
    }

    fn is_isolated(&self, now: u64, client: &Actor) -> bool {
        self.isolated.get(client).is_some_and(|until| *until > now)
    }

    /// Whether the Lease stream of a client breaks with its next frame.
    pub fn breaks(&self, now: u64, rng: &mut Rng, client: Actor) -> bool {
        let broken = !self.calm && rng.chance(self.faults.drop * FRAMES_PER_DROP);
        broken || self.is_isolated(now, &client)
    }

    /// Carries a frame of a stream that holds.
    pub fn send_frame(&mut self, now: u64, rng: &mut Rng, packet: Packet) {
        let most = if self.calm {
            DELAY_MAX_CALM
        } else {
            self.faults.delay
        };
        let at = now + rng.within(1, most);
        self.schedule(at, packet);
    }

    /// Comes at `at`, whatever happens.
    pub fn schedule(&mut self, at: u64, packet: Packet) {
        self.next += 1;
        self.queue.push(Reverse((at, self.next)));
        self.packets.insert(self.next, packet);
    }

    /// The next packet that is due.
    pub fn receive(&mut self, now: u64) -> Option<Packet> {
        let &Reverse((at, number)) = self.queue.peek()?;
        if at > now {
            return None;
        }
        self.queue.pop();
        self.packets.remove(&number)
    }

    /// Cuts some links, or heals all.
    pub fn repartition(&mut self, rng: &mut Rng, replicas: usize) {
        let healed = self.cut.is_empty();
        self.cut.clear();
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
                    // Each direction by itself.
                    0 => rng.one_in(3),
                    // Two do not see each other; the others see both.
                    1 => (from, to) == pair || (to, from) == pair,
                    _ => (side >> from) & 1 != (side >> to) & 1,
                };
                if from != to && apart {
                    self.cut.insert((from, to));
                }
            }
        }
    }

    /// One link, in one direction, takes longer, or none does.
    pub fn slow_down(&mut self, rng: &mut Rng, replicas: usize) {
        if rng.one_in(3) {
            return self.slow.clear();
        }
        let from = rng.below(replicas as u64) as usize;
        let to = rng.below(replicas as u64) as usize;
        self.slow.insert((from, to), rng.within(20, SLOW_LINK_MAX));
    }
}
