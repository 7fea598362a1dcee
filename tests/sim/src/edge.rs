//! Simulated edges. Requests, retries and client replies come from production code
//! (`edge::append_core`, `rpc::client::AppendRetryState`). A crashed edge forgets its in-flight
//! messages; a client's resend has a new ID and looks like new mail to the queue.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use edge::append_core::{Outcome, Placement, SPLIT_MESSAGES_MIN_VERSION, chunk_rejection, outcome};
use leader::AppendKind;
use message::Ulid;
use proto::v1;
use proto::v1::append_request::What;
use rpc::TopologyView;
use rpc::client::{APPEND_DEADLINE, AppendResult, AppendRetryState, Reply};

use crate::message::Draft;
use crate::net::{Actor, Ask, Call, Packet};
use crate::serve::SHARD;
use crate::world::{EPOCH_MS, STEP_MS, World};

/// Steps without a response after which a stream counts as broken.
const RESPONSE_TIMEOUT_STEPS: u64 = 60;
/// Maximum in-flight messages per edge.
const OUTSTANDING: usize = 4;
/// Maximum chunks of a large message.
const CHUNKS_MAX: u64 = 6;
/// Maximum steps after which an acknowledged request may be replayed.
const LATE_MAX: u64 = 700;
/// Average steps between topology updates.
const TOPOLOGY_INTERVAL: u64 = 20;

/// A message that an edge is appending.
struct PendingAppend {
    place: Placement,
    draft: Draft,
    /// The pending request.
    call: Call,
    what: What,
    append: AppendRetryState,
    /// Whether an attempt is waiting for its response.
    awaiting_response: bool,
    retry_at: u64,
    /// The client disconnects when this many chunks remain.
    abandoned_at: Option<usize>,
}

#[derive(Default)]
pub struct Edge {
    pending: BTreeMap<Ulid, PendingAppend>,
    /// Acknowledged requests to replay as delayed duplicates, each with its due step.
    late: Vec<(u64, Call, What)>,
    /// The edge's view of shard leadership.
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

    /// Starts appending a new client message.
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

    /// Schedules the next request of a message.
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
            // No response arrived, so treat the stream as broken.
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

    /// Sends an append request to `target`, or to a random queue node if `target` is empty.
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

    /// Handles a queue node's response.
    pub fn handle_append_response(&mut self, e: usize, call: Call, answer: v1::AppendAnswer) {
        let (Call::Append { id } | Call::Chunk { id, .. }) = call else {
            return;
        };
        let Some(mut sending) = self.edges[e].pending.remove(&id) else {
            return;
        };
        // Ignore responses to abandoned attempts.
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

    /// Handles a request's outcome: sends the next chunk, or finishes the message.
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
                // From here on, the queue has the only copy.
                self.model.acked.insert(id);
                if !self.no_new_mail && self.rng.chance(self.faults.late_retry) {
                    let at = self.now + self.rng.below(LATE_MAX);
                    self.edges[e].late.push((at, sending.call, sending.what));
                }
            }
            Outcome::Refused(..) | Outcome::Unknown(_) => self.abandon(e, &draft),
        }
    }

    /// Tells the queue to discard a partial upload, without retries.
    fn abandon(&mut self, e: usize, draft: &Draft) {
        if let Some((place, what)) = draft.outgoing.abandon() {
            self.send_append(e, Call::Abandon { id: place.id }, what, "");
        }
    }
}
