//! Simulated edges. Requests, retries and client replies come from production code
//! (`edge::append_core`, `rpc::client::AppendRetryState`). A crashed edge forgets its in-flight
//! messages; a client's resend has a new ID and, unless it has an idempotency key, looks like new
//! mail to the queue.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use edge::append_core::{
    AppendOutcome, MessagePlacement, SPLIT_MESSAGES_MIN_VERSION, chunk_rejection,
    outcome_from_append_result,
};
use leader::AppendOperation;
use message::Ulid;
use proto::v1;
use proto::v1::append_request::What;
use rpc::TopologyView;
use rpc::client::{APPEND_DEADLINE, AppendResult, AppendRetryState, AttemptResponse};

use crate::message::GeneratedMessage;
use crate::net::{ClientCallId, ClientRequest, Packet, SimulatedClient};
use crate::send_options::ClientOptions;
use crate::serve::SIMULATED_SHARD;
use crate::world::{START_TIME_UNIX_MS, STEP_MS, Simulation};

/// Simulation steps without a response after which an edge treats its stream to the queue as
/// broken.
const RESPONSE_TIMEOUT_STEPS: u64 = 60;
/// Maximum in-flight messages per edge.
const IN_FLIGHT_MAX: usize = 4;
/// Maximum chunks of a large message.
const CHUNKS_PER_MESSAGE_MAX: u64 = 6;
/// Maximum delay, in simulation steps, after which an acknowledged request is replayed as a
/// duplicate.
const REPLAY_DELAY_MAX: u64 = 700;
/// Average number of simulation steps between topology updates.
const TOPOLOGY_UPDATE_INTERVAL_STEPS: u64 = 20;

/// A message that an edge is appending.
struct PendingAppend {
    place: MessagePlacement,
    draft: GeneratedMessage,
    /// The pending request.
    call: ClientCallId,
    request: What,
    retry_state: AppendRetryState,
    /// Whether an attempt is waiting for its response.
    awaiting_response: bool,
    retry_at: u64,
    /// The client disconnects when this many chunks remain.
    abandoned_at: Option<usize>,
}

#[derive(Default)]
pub struct SimulatedEdge {
    pending: BTreeMap<Ulid, PendingAppend>,
    /// Acknowledged requests to replay as delayed duplicates, each with its due step.
    delayed_replays: Vec<(u64, ClientCallId, What)>,
    /// The edge's view of shard leadership.
    view: TopologyView,
}

impl SimulatedEdge {
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.delayed_replays.is_empty()
    }
}

impl Simulation {
    pub fn step_edges(&mut self) {
        for edge_idx in 0..self.edges.len() {
            if !self.faults_stopped && self.rng.one_in_or_never(self.faults.edge_death) {
                self.edges[edge_idx].pending.clear();
            }
            if self.rng.one_in(TOPOLOGY_UPDATE_INTERVAL_STEPS) {
                self.send_topology(SimulatedClient::Edge(edge_idx));
            }
            let edge = &self.edges[edge_idx];
            let free = edge.pending.len() < IN_FLIGHT_MAX && edge.view.shard_count() > 0;
            if !self.no_new_mail && free && self.rng.one_in(8) {
                self.begin_append(edge_idx);
            }
            let now = self.now;
            let pending = self.edges[edge_idx].pending.iter();
            let due = pending.filter(|(_, sending)| sending.retry_at <= now);
            let due: Vec<Ulid> = due.map(|(id, _)| *id).collect();
            for id in due {
                if let Some(sending) = self.edges[edge_idx].pending.remove(&id) {
                    self.send_or_retry_append(edge_idx, sending);
                }
            }
            let late = std::mem::take(&mut self.edges[edge_idx].delayed_replays);
            for (at, call, what) in late {
                if at <= now {
                    self.send_append(edge_idx, call, what, "")
                } else {
                    self.edges[edge_idx].delayed_replays.push((at, call, what))
                }
            }
        }
    }

    pub fn handle_edge_topology(&mut self, edge_idx: usize, topology: v1::Topology) {
        let now = self.edge_clock();
        self.edges[edge_idx].view.merge(topology, now);
    }

    fn edge_clock(&self) -> Instant {
        self.origin + Duration::from_millis((self.now + self.skipped_steps) * STEP_MS)
    }

    /// Starts appending a new client message.
    fn begin_append(&mut self, edge_idx: usize) {
        let true_ms = START_TIME_UNIX_MS + (self.now + self.skipped_steps) * STEP_MS;
        let wall = true_ms.saturating_add_signed(self.wall_shift);
        let view = &self.edges[edge_idx].view;
        self.attempted += 1;
        let number = self.attempted;
        let random = u128::from(number) << 32 | u128::from(self.rng.below(1 << 32));
        let mut id = view.generate_message_id(wall, random);
        let version = view.state_machine();
        let options = if version >= proto::version::SEND_OPTIONS {
            self.random_client_options(wall)
        } else {
            ClientOptions::default()
        };
        if let Some(idempotency) = options.idempotency {
            id = rpc::client::message_id_for_key(id, &idempotency.key.0);
            self.model.send_options.requests.insert(id, idempotency);
        }
        let place = MessagePlacement {
            id,
            shard: SIMULATED_SHARD,
        };
        let split_parts = version >= SPLIT_MESSAGES_MIN_VERSION;
        let big = !self.faults_stopped && self.rng.one_in_or_never(self.faults.upload);
        let chunks = if big {
            self.rng.in_range_inclusive(1, CHUNKS_PER_MESSAGE_MAX) as usize
        } else {
            0
        };
        let abandoned = chunks > 0 && self.rng.one_in(2);
        let abandoned_at = abandoned.then(|| 1 + self.rng.below(chunks as u64) as usize);
        let mut draft = GeneratedMessage::new(number, chunks, split_parts, wall, &mut self.rng);
        draft.options = options;
        draft.refuses_last_recipient =
            version >= proto::version::FULL_ACCOUNTING && number.is_multiple_of(13);
        draft.assign_id(place);
        self.schedule_next_append_request(edge_idx, place, draft, abandoned_at);
    }

    /// Schedules the next request of a message.
    fn schedule_next_append_request(
        &mut self,
        edge_idx: usize,
        place: MessagePlacement,
        mut draft: GeneratedMessage,
        abandoned_at: Option<usize>,
    ) {
        let id = place.id;
        let what = draft.next_request(place);
        self.model.recipients.record_append_request(id, &what);
        let call = match &what {
            What::Chunk(chunk) => ClientCallId::Chunk { id, seq: chunk.seq },
            _ => ClientCallId::Append { id },
        };
        let deadline = self.edge_clock() + APPEND_DEADLINE;
        let sending = PendingAppend {
            place,
            draft,
            call,
            request: what,
            retry_state: AppendRetryState::new(place.shard, Some(deadline)),
            awaiting_response: false,
            retry_at: self.now,
            abandoned_at,
        };
        self.edges[edge_idx].pending.insert(id, sending);
    }

    fn send_or_retry_append(&mut self, edge_idx: usize, mut sending: PendingAppend) {
        if std::mem::take(&mut sending.awaiting_response) {
            // No response arrived, so treat the stream as broken.
            let ended = sending.retry_state.handle_reply(AttemptResponse::Unknown);
            sending.retry_state.retry_state.record_failed_attempt();
            if let Some(result) = ended {
                return self.handle_append_result(edge_idx, sending, result);
            }
        }
        if sending
            .retry_state
            .retry_state
            .is_expired(self.edge_clock())
        {
            let result = sending.retry_state.timeout_result();
            return self.handle_append_result(edge_idx, sending, result);
        }
        let view = &self.edges[edge_idx].view;
        let target = sending
            .retry_state
            .retry_state
            .next_node_address(view, &self.addresses);
        self.send_append(edge_idx, sending.call, sending.request.clone(), &target);
        (sending.awaiting_response, sending.retry_at) = (true, self.now + RESPONSE_TIMEOUT_STEPS);
        self.edges[edge_idx]
            .pending
            .insert(sending.place.id, sending);
    }

    /// Sends an append request to `target`, or to a random queue node if `target` is empty.
    fn send_append(&mut self, edge_idx: usize, call: ClientCallId, what: What, target: &str) {
        let what = match AppendOperation::from_wire(Some(what)) {
            Ok(what) => what,
            Err(error) => {
                return self.failure = Some(format!("an edge sends what nobody takes: {error}"));
            }
        };
        let someone = self.rng.below(self.replicas.len() as u64) as usize;
        let packet = Packet::Request {
            from: SimulatedClient::Edge(edge_idx),
            to: target.parse().unwrap_or(someone),
            call,
            ask: ClientRequest::Append(what),
        };
        self.net.send(self.now, &mut self.rng, packet);
    }

    /// Handles a queue node's response.
    pub fn handle_append_response(
        &mut self,
        edge_idx: usize,
        call: ClientCallId,
        answer: v1::AppendAnswer,
    ) {
        let (ClientCallId::Append { id } | ClientCallId::Chunk { id, .. }) = call else {
            return;
        };
        let Some(mut sending) = self.edges[edge_idx].pending.remove(&id) else {
            return;
        };
        // Ignore responses to abandoned attempts.
        if sending.call == call && sending.awaiting_response {
            sending.awaiting_response = false;
            if let Some(result) = sending
                .retry_state
                .handle_reply(AttemptResponse::Answer(answer))
            {
                return self.handle_append_result(edge_idx, sending, result);
            }
            let wait = sending
                .retry_state
                .retry_state
                .record_failed_attempt()
                .wait
                .as_millis() as u64
                / STEP_MS;
            sending.retry_at = self.now + wait + self.rng.below(4);
        }
        self.edges[edge_idx].pending.insert(id, sending);
    }

    /// Handles a request's outcome: sends the next chunk, or finishes the message.
    fn handle_append_result(
        &mut self,
        edge_idx: usize,
        sending: PendingAppend,
        result: AppendResult,
    ) {
        let PendingAppend { place, draft, .. } = sending;
        if let ClientCallId::Chunk { .. } = sending.call {
            let refused = chunk_rejection(result).is_some();
            if !refused && sending.abandoned_at != Some(draft.pieces.len()) {
                return self.schedule_next_append_request(
                    edge_idx,
                    place,
                    draft,
                    sending.abandoned_at,
                );
            }
            return self.abandon_upload(edge_idx, &draft);
        }
        match outcome_from_append_result(place.id, result) {
            AppendOutcome::Queued(id) => {
                // The edge now replies 250, so the queue has the only copy and must not lose it.
                self.model.acked.insert(id);
                if !self.no_new_mail && self.rng.one_in_or_never(self.faults.late_retry) {
                    let at = self.now + self.rng.below(REPLAY_DELAY_MAX);
                    self.edges[edge_idx]
                        .delayed_replays
                        .push((at, sending.call, sending.request));
                }
            }
            // The queue itself frees the chunks of a message whose key is used.
            AppendOutcome::Duplicate(original) => {
                self.model.acked.insert(original);
            }
            AppendOutcome::KeyConflict => {}
            AppendOutcome::Refused(..) | AppendOutcome::Unknown(_) => {
                self.abandon_upload(edge_idx, &draft)
            }
        }
    }

    /// Tells the queue to discard a partial upload, without retries.
    fn abandon_upload(&mut self, edge_idx: usize, draft: &GeneratedMessage) {
        if let Some((place, what)) = draft.outgoing.abandon_request() {
            self.send_append(edge_idx, ClientCallId::Abandon { id: place.id }, what, "");
        }
    }
}
