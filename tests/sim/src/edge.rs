//! Edges: what they send, when they ask again and what their clients hear is decided by the code that ships (`edge::append_core`,
//! `proto::client::AppendRetryState`). An edge that dies forgets what it had on the way; its client sends it anew, under another id, which is no
//! business of the queue.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use edge::append_core::{Outcome, Placement, SPLIT_MESSAGES_MIN_VERSION, chunk_rejection, outcome};
use leader::AppendKind;
use mail::Ulid;
use proto::client::{APPEND_DEADLINE, AppendResult, AppendRetryState, Reply};
use proto::v1::append_request::What;
use proto::{TopologyView, v1};

use crate::message::Draft;
use crate::net::{Actor, Ask, Call, Packet};
use crate::serve::SHARD;
use crate::world::{EPOCH_MS, STEP_MS, World};

/// Steps without an answer after which a stream counts as broken.
const RESPONSE_TIMEOUT_STEPS: u64 = 60;
/// Messages on their way from one edge.
const OUTSTANDING: usize = 4;
/// Chunks of a big message at most.
const CHUNKS_MAX: u64 = 6;
/// Steps after which an answered id may come again at most.
const LATE_MAX: u64 = 700;
/// Steps between two words of who leads, on the average.
const TOPOLOGY_INTERVAL: u64 = 20;

/// A message on its way from an edge.
struct PendingAppend {
    place: Placement,
    draft: Draft,
    /// The request that has no outcome yet.
    call: Call,
    what: What,
    append: AppendRetryState,
    /// A try waits for its answer.
    awaiting_response: bool,
    retry_at: u64,
    /// The client goes away when so many chunks are left.
    abandoned_at: Option<usize>,
}

#[derive(Default)]
pub struct Edge {
    pending: BTreeMap<Ulid, PendingAppend>,
    /// What was answered and comes again, as a request does that was held up: (step, which).
    late: Vec<(u64, Call, What)>,
    /// Who leads, as queue nodes told it.
    view: TopologyView,
}

impl Edge {
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.late.is_empty()
    }
}

impl World {
    pub fn step_edges(&mut self) {
        for e in 0..self.edges.len() {
            if !self.faults_stopped && self.rng.chance(self.faults.edge_death) {
                self.edges[e].pending.clear();
            }
            if self.rng.one_in(TOPOLOGY_INTERVAL) {
                self.send_topology(Actor::Edge(e));
            }
            let edge = &self.edges[e];
            let free = edge.pending.len() < OUTSTANDING && edge.view.shards() > 0;
            if !self.no_new_mail && free && self.rng.one_in(8) {
                self.begin(e);
            }
            let now = self.now;
            let pending = self.edges[e].pending.iter();
            let due = pending.filter(|(_, sending)| sending.retry_at <= now);
            let due: Vec<Ulid> = due.map(|(id, _)| *id).collect();
            for id in due {
                if let Some(sending) = self.edges[e].pending.remove(&id) {
                    self.try_again(e, sending);
                }
            }
            let late = std::mem::take(&mut self.edges[e].late);
            for (at, call, what) in late {
                match at <= now {
                    true => self.send_append(e, call, what, ""),
                    false => self.edges[e].late.push((at, call, what)),
                }
            }
        }
    }

    pub fn handle_edge_topology(&mut self, e: usize, topology: v1::Topology) {
        let now = self.edge_now();
        self.edges[e].view.merge(topology, now);
    }

    fn edge_now(&self) -> Instant {
        self.origin + Duration::from_millis((self.now + self.skipped_steps) * STEP_MS)
    }

    /// A client has a message.
    fn begin(&mut self, e: usize) {
        let true_ms = EPOCH_MS + (self.now + self.skipped_steps) * STEP_MS;
        let wall = true_ms.saturating_add_signed(self.wall_shift);
        let view = &self.edges[e].view;
        self.attempted += 1;
        let number = self.attempted;
        let random = u128::from(number) << 32 | u128::from(self.rng.below(1 << 32));
        let id = view.choose_id(wall, random);
        let place = Placement { id, shard: SHARD };
        let split_parts = view.state_machine() >= SPLIT_MESSAGES_MIN_VERSION;
        let big = !self.faults_stopped && self.rng.chance(self.faults.upload);
        let chunks = match big {
            true => self.rng.within(1, CHUNKS_MAX) as usize,
            false => 0,
        };
        let abandoned = chunks > 0 && self.rng.one_in(2);
        let abandoned_at = abandoned.then(|| 1 + self.rng.below(chunks as u64) as usize);
        let mut draft = Draft::new(number, chunks, split_parts, wall, &mut self.rng);
        draft.assign_id(place);
        self.send_next(e, place, draft, abandoned_at);
    }

    /// The next request of a message.
    fn send_next(
        &mut self,
        e: usize,
        place: Placement,
        mut draft: Draft,
        abandoned_at: Option<usize>,
    ) {
        let id = place.id;
        let what = draft.next(place);
        self.model.recipients.send(id, &what);
        let call = match &what {
            What::Chunk(chunk) => Call::Chunk { id, seq: chunk.seq },
            _ => Call::Append { id },
        };
        let deadline = self.edge_now() + APPEND_DEADLINE;
        let sending = PendingAppend {
            place,
            draft,
            call,
            what,
            append: AppendRetryState::new(place.shard, Some(deadline)),
            awaiting_response: false,
            retry_at: self.now,
            abandoned_at,
        };
        self.edges[e].pending.insert(id, sending);
    }

    fn try_again(&mut self, e: usize, mut sending: PendingAppend) {
        if std::mem::take(&mut sending.awaiting_response) {
            // Its stream broke.
            let ended = sending.append.handle_reply(Reply::Unknown);
            sending.append.tries.next_retry();
            if let Some(result) = ended {
                return self.conclude(e, sending, result);
            }
        }
        if sending.append.tries.is_expired(self.edge_now()) {
            let result = sending.append.timeout_result();
            return self.conclude(e, sending, result);
        }
        let view = &self.edges[e].view;
        let target = sending.append.tries.target(view, &self.addresses);
        self.send_append(e, sending.call, sending.what.clone(), &target);
        (sending.awaiting_response, sending.retry_at) = (true, self.now + RESPONSE_TIMEOUT_STEPS);
        self.edges[e].pending.insert(sending.place.id, sending);
    }

    /// Asks a queue node, or anybody.
    fn send_append(&mut self, e: usize, call: Call, what: What, target: &str) {
        let what = match AppendKind::from_wire(Some(what)) {
            Ok(what) => what,
            Err(error) => {
                return self.failure = Some(format!("an edge sends what nobody takes: {error}"));
            }
        };
        let someone = self.rng.below(self.replicas.len() as u64) as usize;
        let packet = Packet::Ask {
            from: Actor::Edge(e),
            to: target.parse().unwrap_or(someone),
            call,
            ask: Ask::Append(what),
        };
        self.net.send(self.now, &mut self.rng, packet);
    }

    /// A queue node answered.
    pub fn handle_append_response(&mut self, e: usize, call: Call, answer: v1::AppendAnswer) {
        let (Call::Append { id } | Call::Chunk { id, .. }) = call else {
            return;
        };
        let Some(mut sending) = self.edges[e].pending.remove(&id) else {
            return;
        };
        // An answer to a try that was given up comes too late.
        if sending.call == call && sending.awaiting_response {
            sending.awaiting_response = false;
            if let Some(result) = sending.append.handle_reply(Reply::Answer(answer)) {
                return self.conclude(e, sending, result);
            }
            let wait = sending.append.tries.next_retry().wait.as_millis() as u64 / STEP_MS;
            sending.retry_at = self.now + wait + self.rng.below(4);
        }
        self.edges[e].pending.insert(id, sending);
    }

    /// A request has its outcome: the next one goes out, or the client hears of the whole.
    fn conclude(&mut self, e: usize, sending: PendingAppend, result: AppendResult) {
        let PendingAppend { place, draft, .. } = sending;
        if let Call::Chunk { .. } = sending.call {
            let refused = chunk_rejection(result).is_some();
            if !refused && sending.abandoned_at != Some(draft.pieces.len()) {
                return self.send_next(e, place, draft, sending.abandoned_at);
            }
            return self.abandon(e, &draft);
        }
        match outcome(place.id, result) {
            Outcome::Queued(id) => {
                // From now on nobody else has it.
                self.model.acked.insert(id);
                if !self.no_new_mail && self.rng.chance(self.faults.late_retry) {
                    let at = self.now + self.rng.below(LATE_MAX);
                    self.edges[e].late.push((at, sending.call, sending.what));
                }
            }
            Outcome::Refused(..) | Outcome::Unknown(_) => self.abandon(e, &draft),
        }
    }

    /// Nothing more comes of a message. It is said once.
    fn abandon(&mut self, e: usize, draft: &Draft) {
        if let Some((place, what)) = draft.outgoing.abandon() {
            self.send_append(e, Call::Abandon { id: place.id }, what, "");
        }
    }
}
