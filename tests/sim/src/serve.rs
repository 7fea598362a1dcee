//! The queue node glue around the real shard leader (`leader`). It passes in requests and executes
//! the leader's output, without making decisions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leader::{
    BodyCache, Leader, LeaderConfig, LeaderContext, LeaderEnvironment, LeaderOutput,
    LeaderResponse, LeaseStreams, PendingHeaderRead, RetryAndDsnPolicy,
};
use leader::{
    BodyExtentLocation, BodyReadFailure, DsnSettings, ProposalFailure, ProposalId, RequestId,
};
use proto::v1::{AppendOutcome, SettleOutcome};
use queue::retry::RetryPolicy as Retry;
use queue::version::NEWEST;
use queue::{LogEntry, Rows};
use resource::DsnSenderDomains;

use crate::churn::{SIMULATED_RAFT_GROUP, replica_index_of};
use crate::net::{ClientCallId, ClientRequest, Packet, SimulatedClient};
use crate::rows::RowsWithLocations;
use crate::world::{STEP_MS, Simulation};

/// ID of the only shard in the simulation.
pub const SIMULATED_SHARD: u32 = SIMULATED_RAFT_GROUP - 1;

/// The shard leader's periodic work runs once in this many simulation steps on average, so that
/// input is batched as on a busy node.
const LEADER_RUN_INTERVAL: u64 = 4;

/// Size of the body cache in bytes. Small, so that some bodies are read from the log.
const BODY_CACHE_BYTES: usize = 2 << 10;

/// A queue node's volatile request state, which is empty after a restart.
pub struct ServingState {
    /// Set while the replica is the leader.
    pub leader: Option<Leader>,
    pub streams: LeaseStreams,
    pub bodies: BodyCache,
    /// The client and call ID of each pending request.
    requests: BTreeMap<RequestId, (SimulatedClient, ClientCallId)>,
    last_request: RequestId,
    /// Client requests that get their response as soon as their Raft proposal commits, by proposal
    /// ticket.
    at_commit: BTreeMap<ProposalId, RequestId>,
    /// The command of each pending proposal.
    pub tickets: BTreeMap<ProposalId, Bytes>,
    /// Proposals that are committed but not applied, by index.
    pub by_index: BTreeMap<u64, ProposalId>,
    /// Pending header reads, needed to compose DSNs.
    pending_header_reads: VecDeque<(PendingHeaderRead, Vec<BodyExtentLocation>)>,
    /// Leased items whose body could not be read.
    pub(super) unreadable: VecDeque<BodyReadFailure>,
    ticket_counter: Arc<AtomicU64>,
}

impl Default for ServingState {
    fn default() -> ServingState {
        ServingState {
            leader: None,
            streams: LeaseStreams::default(),
            bodies: BodyCache::new(BODY_CACHE_BYTES),
            requests: BTreeMap::new(),
            last_request: 0,
            at_commit: BTreeMap::new(),
            tickets: BTreeMap::new(),
            by_index: BTreeMap::new(),
            pending_header_reads: VecDeque::new(),
            unreadable: VecDeque::new(),
            ticket_counter: Arc::default(),
        }
    }
}

impl ServingState {
    /// Registers a pending request and returns its ID.
    pub fn register_request(&mut self, from: SimulatedClient, call: ClientCallId) -> RequestId {
        self.last_request += 1;
        self.requests.insert(self.last_request, (from, call));
        self.last_request
    }

    /// Returns the call of a pending request.
    pub fn pending_call(&self, request: RequestId) -> Option<ClientCallId> {
        self.requests.get(&request).map(|(_, call)| *call)
    }
}

impl Simulation {
    /// Handles a change of the replica's Raft role.
    pub fn change_role(&mut self, replica_idx: usize, is_leader: bool, term: u64) {
        let serving = &self.replicas[replica_idx].serving;
        let same = |leader: &Leader| is_leader && leader.term == term;
        if serving.leader.as_ref().is_some_and(same) {
            return;
        }
        let address = self.leader_address(replica_idx);
        let serving = &mut self.replicas[replica_idx].serving;
        if let Some(former) = serving.leader.take() {
            let mut out = LeaderOutput::default();
            former.step_down(&address, &mut serving.streams, &mut out);
            serving.streams.on_leader_change(SIMULATED_SHARD, &mut out);
            serving.by_index.clear();
            self.dispatch_leader_output(replica_idx, out);
        }
        if !is_leader {
            return;
        }
        let settings = DsnSettings {
            reports: DsnSenderDomains::with_fixed_domain("queue.example"),
            ..DsnSettings::default()
        };
        let (now, seed) = (self.replica_clock(replica_idx), self.rng.next());
        let replica = &mut self.replicas[replica_idx];
        let config = LeaderConfig {
            group: SIMULATED_RAFT_GROUP,
            term,
            policy: RetryAndDsnPolicy {
                retry: self.knobs.retry,
                reports: Arc::new(settings),
            },
            applied: replica.applied,
            awaits_policy: false,
            seed,
            tickets: replica.serving.ticket_counter.clone(),
        };
        let (wall, others) = (
            replica.wall_clock_ms(self.now),
            replica.peer_wall_times(self.now),
        );
        let leader = Leader::new_elected(config, wall, &others, now);
        replica.serving.leader = Some(leader);
    }

    /// Returns whether the replica is the leader and has applied an entry of its own term.
    pub fn is_ready_leader(&self, replica_idx: usize) -> bool {
        let leader = self.replicas[replica_idx].serving.leader.as_ref();
        leader.is_some_and(Leader::is_ready)
    }

    /// Returns the current time on a replica's monotonic clock.
    fn replica_clock(&self, replica_idx: usize) -> Instant {
        self.origin
            + Duration::from_millis(self.replicas[replica_idx].monotonic_steps(self.now) * STEP_MS)
    }

    /// Calls `f` with the replica's leader and executes the output. Returns `false` if the replica
    /// is not the leader.
    pub fn with_leader(
        &mut self,
        replica_idx: usize,
        f: impl FnOnce(&mut Leader, &mut LeaderContext<'_, RowsWithLocations<'_>>),
    ) -> bool {
        let now = self.replica_clock(replica_idx);
        let replica = &mut self.replicas[replica_idx];
        let Some(leader) = replica.serving.leader.as_mut() else {
            return false;
        };
        let mut out = LeaderOutput::default();
        let mut rows = RowsWithLocations {
            rows: &mut replica.rows,
            live: &replica.live_entries,
        };
        let mut cx = LeaderContext {
            rows: &mut rows,
            streams: &mut replica.serving.streams,
            bodies: &mut replica.serving.bodies,
            now,
            out: &mut out,
        };
        f(leader, &mut cx);
        self.dispatch_leader_output(replica_idx, out);
        true
    }

    /// Runs the leader's periodic work and passes it the results of disk reads.
    pub fn run_leader(&mut self, replica_idx: usize) {
        while let Some(what) = self.replicas[replica_idx].serving.unreadable.pop_front() {
            let id = what.id;
            if !self.with_leader(replica_idx, |leader, cx| {
                leader.handle_unreadable_body(what, cx)
            }) {
                let streams = &mut self.replicas[replica_idx].serving.streams;
                streams.refund_credit(id.stream, id.bytes);
            }
        }
        if self.replicas[replica_idx].serving.leader.is_none()
            || !self.rng.one_in(LEADER_RUN_INTERVAL)
        {
            return;
        }
        let versions = self
            .replicas
            .iter()
            .map(|replica| replica.supported_version);
        let min_supported_version = versions.min().unwrap_or(NEWEST);
        let environment = LeaderEnvironment {
            slept_ms: 0,
            voters_supported_version: min_supported_version,
        };
        if self.rng.one_in(2) {
            self.serve_pending_header_reads(replica_idx);
        }
        let replica = &self.replicas[replica_idx];
        let (wall, others) = (
            replica.wall_clock_ms(self.now),
            replica.peer_wall_times(self.now),
        );
        self.with_leader(replica_idx, |leader, cx| {
            leader.run_pending_work(environment, cx);
            if leader.is_clock_check_due(cx.now) {
                leader.compare_wall_clocks(wall, &others, cx.now);
            }
        });
    }

    fn serve_pending_header_reads(&mut self, replica_idx: usize) {
        while let Some((pending, pieces)) = self.replicas[replica_idx]
            .serving
            .pending_header_reads
            .pop_front()
        {
            // If the header is unreadable, the DSN is sent without it.
            let header = self
                .read_body_pieces(replica_idx, &pieces)
                .unwrap_or_default();
            let request = match &pending {
                PendingHeaderRead::Settle(_, request) => Some(*request),
                PendingHeaderRead::Timer(..) | PendingHeaderRead::Report(..) => None,
            };
            let goes_on = self.with_leader(replica_idx, |leader, cx| {
                leader.on_header_read(pending, &header, cx);
            });
            if let Some(request) = request.filter(|_| !goes_on) {
                self.replicas[replica_idx].serving.requests.remove(&request);
            }
        }
    }

    /// Reads body bytes from the log, subject to injected read failures.
    pub(super) fn read_body_pieces(
        &mut self,
        replica_idx: usize,
        pieces: &[BodyExtentLocation],
    ) -> Option<Bytes> {
        if !self.faults_stopped && self.rng.one_in_or_never(self.faults.unreadable) {
            return None;
        }
        let mut all = Vec::new();
        for piece in pieces {
            let stored = self.replicas[replica_idx]
                .disk
                .read(piece.index, piece.location)?;
            let (from, length) = (piece.offset as usize, piece.length as usize);
            all.extend_from_slice(stored.data.get(from..from + length)?);
        }
        Some(all.into())
    }

    /// Checks and dispatches a leader's output.
    fn dispatch_leader_output(&mut self, replica_idx: usize, out: LeaderOutput) {
        if let Err(error) = self.check_leader_output(replica_idx, &out) {
            self.failure = Some(error);
        }
        let serving = &mut self.replicas[replica_idx].serving;
        serving.pending_header_reads.extend(out.reads);
        serving.at_commit.extend(out.at_commit);
        for mut proposal in out.proposals {
            // The simulated log stores a command's index instead of its encoding, so that entries
            // fit the small limits.
            let facts = match replica::wire::log::decode(&proposal.context, NEWEST) {
                Ok(facts) => facts,
                Err(error) => {
                    let text = format!("a leader proposes what cannot be read: {error}");
                    return self.failure = Some(text);
                }
            };
            self.model
                .recipients
                .record_composed_dsns(&facts, &proposal.data);
            let number = self.commands.len() as u64;
            self.commands.push(facts);
            proposal.context = Bytes::copy_from_slice(&number.to_be_bytes());
            let context = proposal.context.clone();
            let tickets = &mut self.replicas[replica_idx].serving.tickets;
            tickets.insert(proposal.ticket, context);
            self.proposals[replica_idx].push(proposal);
        }
        for (request, answer) in out.answers {
            self.answer_request(replica_idx, request, answer);
        }
        for (stream, event) in out.events {
            self.send_to_delivery(replica_idx, stream, event);
        }
    }

    fn answer_request(&mut self, replica_idx: usize, request: RequestId, answer: LeaderResponse) {
        match self.replicas[replica_idx].serving.requests.remove(&request) {
            Some((to, call)) => self.send_response(to, call, answer),
            None => {
                let text = format!("{answer:?} answers request {request}, for which nobody waits");
                self.failure = Some(text);
            }
        }
    }

    /// Responds to a request that was waiting for its proposal to commit.
    pub fn answer_at_commit(&mut self, replica_idx: usize, ticket: ProposalId) {
        if let Some(request) = self.replicas[replica_idx].serving.at_commit.remove(&ticket) {
            let created = LeaderResponse::Append(AppendOutcome::Created, String::new());
            self.answer_request(replica_idx, request, created);
        }
    }

    /// Handles a proposal that failed or whose outcome is unknown.
    pub fn fail_proposal(
        &mut self,
        replica_idx: usize,
        ticket: ProposalId,
        reason: ProposalFailure,
    ) {
        let address = self.leader_address(replica_idx);
        let serving = &mut self.replicas[replica_idx].serving;
        serving.tickets.remove(&ticket);
        if let Some(request) = serving.at_commit.remove(&ticket) {
            let outcome = reason.to_append_outcome();
            let answer = LeaderResponse::Append(outcome, address.clone());
            self.answer_request(replica_idx, request, answer);
        }
        let mut out = LeaderOutput::default();
        if let Some(leader) = self.replicas[replica_idx].serving.leader.as_mut() {
            leader.fail_proposal(ticket, reason, &address, &mut out);
        }
        self.dispatch_leader_output(replica_idx, out);
    }

    /// Submits the proposals of the current simulation step to the Raft group in one batch.
    pub fn flush_proposals(&mut self, replica_idx: usize) {
        let batch = std::mem::take(&mut self.proposals[replica_idx]);
        if let Some(group) = self.replicas[replica_idx].group.as_mut()
            && !batch.is_empty()
        {
            group.handle(replica::node::GroupInput::Propose(batch));
        }
    }

    /// Returns the known leader's replica index as an address for clients. Empty if the leader is
    /// unknown or is this replica.
    pub(super) fn leader_address(&self, replica_idx: usize) -> String {
        let leader = match &self.replicas[replica_idx].group {
            Some(group) => group
                .leader()
                .map(replica_index_of)
                .filter(|&leader| leader != replica_idx),
            None => self.gossiped_leader(),
        };
        leader.map(|leader| leader.to_string()).unwrap_or_default()
    }

    /// Returns the leader as a node without a replica would learn it from other nodes. During
    /// faults this is `None`, the harder case.
    fn gossiped_leader(&self) -> Option<usize> {
        let term =
            |&replica_idx: &usize| Some(self.replicas[replica_idx].group.as_ref()?.status().term);
        let leaders = (0..self.replicas.len())
            .filter(|&replica_idx| self.faults_stopped && self.is_ready_leader(replica_idx));
        leaders.max_by_key(term)
    }

    /// Handles a request on an Append or Settle stream.
    pub fn handle_client_request(
        &mut self,
        from: SimulatedClient,
        replica_idx: usize,
        call: ClientCallId,
        ask: ClientRequest,
    ) {
        let replica = &self.replicas[replica_idx];
        if replica.group.is_none() && replica.hosted.is_some() {
            return;
        }
        if replica.serving.leader.is_none() {
            let address = self.leader_address(replica_idx);
            let answer = match ask {
                ClientRequest::Append(_) => {
                    LeaderResponse::Append(AppendOutcome::NotLeader, address)
                }
                ClientRequest::Settle(_) => {
                    LeaderResponse::Settle(SettleOutcome::NotLeader, address)
                }
            };
            return self.send_response(from, call, answer);
        }
        let full = self.is_majority_disk_full();
        let request = self.replicas[replica_idx]
            .serving
            .register_request(from, call);
        self.with_leader(replica_idx, |leader, cx| match ask {
            ClientRequest::Append(what) => leader.handle_append_request(what, request, full, cx),
            ClientRequest::Settle(item) => leader.handle_delivery_result(*item, request, cx),
        });
    }

    /// Sends a response. A successful append is recorded as acknowledged.
    fn send_response(&mut self, to: SimulatedClient, call: ClientCallId, answer: LeaderResponse) {
        if let (ClientCallId::Append { id }, LeaderResponse::Append(outcome, _)) = (call, &answer) {
            match outcome {
                AppendOutcome::Created | AppendOutcome::AlreadyQueued => {
                    self.trace.hash_bytes(&id.to_bytes());
                    self.model.acked.insert(id);
                }
                AppendOutcome::Conflict | AppendOutcome::Invalid => {
                    self.failure = Some(format!("{id} is refused: {outcome:?}"));
                }
                _ => {}
            }
        }
        let packet = Packet::Response { to, call, answer };
        self.net.send(self.now, &mut self.rng, packet);
    }
}

/// Returns an entry's command, or `None` for a new leader's empty entry.
pub fn command_for_context<'a>(commands: &'a [LogEntry], context: &Bytes) -> Option<&'a LogEntry> {
    let number = <[u8; 8]>::try_from(&context[..]).ok()?;
    commands.get(u64::from_be_bytes(number) as usize)
}

/// Returns a retry policy fast enough for a short run. `lifetime_ms` is the time until a message
/// expires.
pub fn fast_retry_policy(lifetime_ms: u64, notice_ms: Option<u64>) -> Retry {
    Retry {
        first_delay_ms: 3_000,
        max_delay_ms: 48_000,
        unreached_first_ms: 3_000,
        unreached_max_ms: 48_000,
        ambiguous_ms: 6_000,
        jitter_percent: 50,
        lifetime_ms,
        notice_ms,
    }
}

/// Returns whether the active state machine version orders requests to open lease sessions.
pub fn orders_session_open_requests(rows: &impl Rows) -> bool {
    rows.shard_state().active_version() > 1
}
