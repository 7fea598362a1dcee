//! [`Leader`] and all of its decisions, with one `impl` block for each kind of request or timer.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use message::dsn::{Dsn as Composer, DsnAction};
use message::{Destination, Digest, Ulid};
use proto::v1;
use proto::v1::lease_event::What;
use proto::v1::lease_request::What as Request;
use proto::v1::{AppendOutcome, SettleOutcome, WriteRecordsOutcome as Outcome};
use queue::retry::{AttemptHistory, RetryDecision};
use queue::scheduler::{Credit, Scheduler};
use queue::version::RECORDS;
use queue::{
    AdminAction, AdminItemsCommand, AdminOutcome, Append, Command, Effect, GrantBatch, Item,
    ItemEnvelope, ItemId, ItemState, ItemTimer, LaneKey, LeaseBatch, LeaseSessionId, LeaseToken,
    LogEntry, Message, MessageDsnCommand, MessageEnvelope, OpenSession, Origin, QueuedDsn,
    RECORDS_MAX, Recipient, RecipientId, RecipientResult, RecordBatch, RecordWrite, RecordsOutcome,
    ReportedItem, SettleItem, TimerKey, Timestamp, Verdict, retry, version,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use replica::node::{AckMode, Proposal};
use replica::wire::log::encode_with_offset;

use crate::availability::DeliveryAvailability;
use crate::chunks::{Chunk, ChunkQueue};
use crate::clock::{ClusterClock, OFFSET_KEY, TOLERANCE_MS};
use crate::depth::DepthGauges;
use crate::dsn::{
    DsnRecipient, HEADER_BYTES_MAX, ORIGINAL_ID_PREFIX, Reason, domain_of, log_undeliverable_dsn,
    returns_full_message, to_reported_recipient, warn_if_fallback_domain,
};
use crate::grants::{CreditLedger, CreditReservation};
use crate::planted::{Mutation as Bug, planted};
use crate::waiter::Waiter;
use crate::{
    Answer, AppendKind, BodyPiece, ClockOffset, Environment, FlowControlHint, HandoutId,
    HandoutReason, LeaderContext, LeaderOutput, LeaseStreams, Outgoing, PendingHeaderRead,
    ProposalFailure, ReportSettings, RequestId, ShardRows, StreamId, Ticket, UnreadableBody,
};

/// How long keepalives and urgent delivery results are batched before they are proposed to the Raft
/// log. Long enough that a busy shard writes few entries, and short compared to a network round
/// trip.
pub const BATCH_WINDOW: Duration = Duration::from_millis(2);

/// Maximum delay before a non-urgent delivery result is proposed. Until then it can share a disk
/// write with the shard's next append. Kept short: if this leader and the delivery node's journal
/// are both lost meanwhile, the item is delivered twice.
pub const SETTLE_WAIT: Duration = Duration::from_millis(25);

/// Poll interval for a leader that is not ready, since it may become ready without an event.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often delay notifications, expiries, uploads and lease sessions are checked. None needs
/// sub-second precision.
const TIMER_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum lease sessions scanned per shard. Far more than any delivery pool has.
const SESSIONS_MAX: usize = 10_000;

/// Maximum difference in milliseconds between a new message ID's timestamp and wall time. IDs
/// outside this range are rejected. Finished IDs are retained for 30 minutes, so a late retry can
/// never be mistaken for a new message.
pub const MESSAGE_ID_SKEW_MAX_MS: u64 = 15 * 60 * 1000;

/// Maximum bytes of incomplete uploads per shard, enough for ten of the largest messages. Further
/// chunks get `UPLOAD_GONE`. Disk space goes to accepted mail first.
pub const UPLOAD_BYTES_MAX: u64 = 512 << 20;

/// A chunked upload expires this many milliseconds after its last chunk. An edge node sends a chunk
/// at least every two minutes.
const UPLOAD_IDLE_MS: u64 = 10 * 60 * 1000;

/// Maximum number of incomplete uploads checked for expiry in one scan.
const UPLOADS_PER_SCAN_MAX: usize = 1_000;

/// Maximum lease grants per Raft log entry, which makes an entry of about 10 KiB.
const GRANTS_PER_ENTRY_MAX: usize = 256;

/// Bodies up to this many bytes are sent along with the leased item. Larger ones are fetched by
/// range.
pub const HANDOUT_BODY_MAX: u64 = 1 << 20;

/// Lease deadline for a small item, after which the leader checks that the node is still working on
/// it. RFC 5321 4.5.3.2.6 allows ten minutes after the final dot.
const LEASE_DEADLINE: Duration = Duration::from_secs(600);

/// Assumed throughput of a slow receiver, in bytes per second. Extends the deadline of large mail.
const SLOW_RECEIVER_BYTES_PER_SECOND: u64 = 20_000;

/// The `(reason, is_retry)` argument for sending a newly leased item to its delivery node for the
/// first time.
const FIRST_HANDOUT: (HandoutReason, bool) = (HandoutReason::Granted, false);

/// A lease session expires this long after its last applied keepalive or the leader's start. An
/// acknowledged keepalive is committed, so later leaders know of it. The node itself stops after 20
/// s.
pub const SESSION_TTL: Duration = Duration::from_secs(30);

/// Maximum rows read per scan of the table of leased items.
const INFLIGHT_SCAN_ROWS: usize = 1_000;

/// Maximum queue items that a delivery node may list as held when it opens a lease session. Twice
/// what a node holds across all shards, and about 120 KiB of the 256 KiB allowed for a log entry's
/// command.
const LISTED_ITEMS_MAX: usize = 4_000;

/// Maximum lease extensions per Raft log entry, so that the command stays within its size limit.
const EXTENDS_PER_ENTRY_MAX: usize = 4_000;

/// Maximum queue items whose delivery results are recorded in one Raft log entry.
const SETTLES_PER_ENTRY_MAX: usize = 256;

/// Approximate maximum bytes of delivery results per Raft log entry. One item has at most 100
/// results of 1 KB, so the entry's command stays below its 256 KiB limit.
const RESULT_BYTES_MAX: usize = 64 * 1024;

/// Maximum bytes of DSNs per entry, which keeps the entry below the 1 MiB of one Raft message.
const DSN_BYTES_PER_ENTRY_MAX: usize = 512 * 1024;

/// Number of timers (delay notifications and expiries) fetched per read of the timer table.
const TIMERS_PER_READ: usize = 2 * CONCURRENT_TIMERS_MAX;

/// Maximum reads of the timer table per scan, reached when every timer read is due. This costs a
/// few milliseconds per second.
const TIMER_READS_MAX: usize = 8;

/// Maximum timers processed concurrently. Each may need a header read and a log entry.
const CONCURRENT_TIMERS_MAX: usize = 64;

/// More timers are started once only this many are in progress. A large backlog is then limited by
/// log throughput, not to 64 per second.
const TIMERS_REFILL: usize = CONCURRENT_TIMERS_MAX / 2;

/// Maximum recipients per DSN. At 512 bytes of reply each, it stays below an entry's 1 MiB. The
/// rest go in the next DSN.
const DSN_RECIPIENTS_MAX: usize = 250;

const _: () = assert!(queue::RECIPIENTS_PER_ITEM_MAX <= DSN_RECIPIENTS_MAX);

/// Maximum queue items per admin action request, which keeps the log entry's command far below 256
/// KiB.
pub const ACT_ITEMS_MAX: usize = 1_000;

/// Maximum bytes in an actor's name. The name or the hold reason is stored in each held item's row,
/// which stays below 1 KiB.
const ACTOR_BYTES_MAX: usize = 100;

const ACT_REASON_BYTES_MAX: usize = queue::RESULT_TEXT_MAX;

/// The lowest key of the table of items.
const FIRST_ITEM: ItemId = ItemId {
    message: message::Ulid::nil(),
    number: 0,
};

const CRASH_HOLD_REASON: &str =
    "a delivery node crashed repeatedly while it processed this message";

/// A longer time between two Raft leader terms, in milliseconds, is logged. An idle shard writes a
/// log entry every ten minutes.
const TERM_GAP_LOG_THRESHOLD_MS: u64 = 60 * 60 * 1000;

/// How often a leader compares its wall clock with those of the other Raft voters.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of state rows hashed per digest when replicas are checked for consistency. Takes a
/// millisecond or two between log entries.
const DIGEST_ROWS: u32 = 500;

/// Delay between digests during a replica consistency check, so that they block log application for
/// at most about a thousandth of the time.
const DIGEST_PAUSE: Duration = Duration::from_secs(1);

/// Delay between full replica consistency checks.
const DIGEST_PASS_INTERVAL: Duration = Duration::from_secs(600);

/// Delay before a new leader's first replica consistency check, since an election leaves more
/// urgent work.
const FIRST_DIGEST_PASS_DELAY: Duration = Duration::from_secs(10);

/// The configurable policy for a leader's decisions.
#[derive(Clone, Debug)]
pub struct Policy {
    /// The retry schedule and lifetime of deferred mail.
    pub retry: queue::retry::RetryPolicy,
    /// Settings for composing DSNs.
    pub reports: Arc<ReportSettings>,
}

/// The leader's in-memory liveness state for a lease session.
struct Liveness {
    /// Time of the last applied keepalive, or of this leader's start.
    last_keepalive: Instant,
    /// Whether an ExpireSession has been proposed.
    ending: bool,
}

/// A shard's leader, for one term.
pub struct Leader {
    /// The Raft group.
    pub group: u32,
    /// The shard.
    pub shard: u32,
    /// The Raft term.
    pub term: u64,
    /// Index of the last applied entry.
    applied: u64,
    ready: bool,
    awaits_policy: bool,
    clock: ClusterClock,
    /// After an outage that cluster time did not count, all waiting items are retried page by page.
    /// This is the first item of the next page.
    retry_from: Option<ItemId>,
    policy: Policy,
    rng: SmallRng,
    next_ticket: Arc<std::sync::atomic::AtomicU64>,
    scheduler: Scheduler,
    in_flight: HashSet<Ulid>,
    waiters: BTreeMap<Ticket, Waiter>,
    sessions: BTreeMap<LeaseSessionId, Liveness>,
    keepalives: BTreeMap<LeaseSessionId, u64>,
    extends: Vec<queue::GrantBatch>,
    settles: Vec<(queue::SettleItem, RequestId)>,
    settle_data: Vec<Bytes>,
    probed_at: HashMap<ItemId, Instant>,
    timers_in_progress: HashSet<ItemId>,
    /// Whether more timers were due than can be processed at once.
    has_more_due_timers: bool,
    /// Where the next timer scan resumes. `None` starts at the beginning.
    timers_from: Option<queue::TimerKey>,
    availability: DeliveryAvailability,
    /// Leased items for which an admin or the delivery node requested an immediate retry. If the
    /// current attempt reaches no host, another follows at once.
    retry_requested: HashSet<ItemId>,
    /// Leases being revoked because their bodies are unreadable. They are not sent again meanwhile.
    revoking_leases: HashSet<(ItemId, queue::LeaseToken)>,
    /// Lease revocations whose log proposal failed and must be retried.
    failed_revocations: Vec<queue::SettleItem>,
    next_timer_scan: Instant,
    batch_started_at: Option<Instant>,
    /// Deadline for proposing the batched delivery results.
    settles_due: Option<Instant>,
    overdue_scan_cursor: Option<(LeaseSessionId, ItemId)>,
    grants: CreditLedger,
    chunks: ChunkQueue,
    digest_pass: DigestPass,
    depth: DepthGauges,
}

/// The parameters for creating a leader.
pub struct LeaderConfig {
    /// The Raft group.
    pub group: u32,
    /// The Raft term.
    pub term: u64,
    /// The retry and DSN policy.
    pub policy: Policy,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Whether the policy is still unknown. If so, the leader decides nothing before
    /// [`Leader::policy_ready`].
    pub awaits_policy: bool,
    /// Random seed for jitter and DSN IDs.
    pub seed: u64,
    /// Source of the IDs (tickets) that identify log proposals. They are unique within the process.
    pub tickets: Arc<std::sync::atomic::AtomicU64>,
}

/// Lifecycle, proposals and the effects of applied entries.
impl Leader {
    /// Creates a newly elected leader. `own_ms` and `others` are the wall clocks of this node and
    /// of the other voters.
    pub fn elected(config: LeaderConfig, own_ms: u64, others: &[u64], now: Instant) -> Leader {
        let shard = config.group.saturating_sub(1);
        Leader {
            group: config.group,
            shard,
            term: config.term,
            applied: config.applied,
            ready: false,
            awaits_policy: config.awaits_policy,
            clock: ClusterClock::new(own_ms, others, now),
            retry_from: None,
            policy: config.policy,
            rng: SmallRng::seed_from_u64(
                config.seed ^ (u64::from(config.group) << 48) ^ config.term,
            ),
            next_ticket: config.tickets,
            scheduler: Scheduler::default(),
            in_flight: HashSet::new(),
            waiters: BTreeMap::new(),
            sessions: BTreeMap::new(),
            keepalives: BTreeMap::new(),
            extends: Vec::new(),
            settles: Vec::new(),
            settle_data: Vec::new(),
            probed_at: HashMap::new(),
            timers_in_progress: HashSet::new(),
            has_more_due_timers: false,
            timers_from: None,
            availability: DeliveryAvailability::default(),
            retry_requested: HashSet::new(),
            revoking_leases: HashSet::new(),
            failed_revocations: Vec::new(),
            next_timer_scan: now,
            batch_started_at: None,
            settles_due: None,
            overdue_scan_cursor: None,
            grants: CreditLedger::default(),
            chunks: ChunkQueue::default(),
            digest_pass: DigestPass::new(now),
            depth: DepthGauges::new(config.group),
        }
    }

    /// Whether the leader has applied an entry of its own term.
    pub fn is_ready(&self) -> bool {
        self.ready
    }

    /// Replaces the retry policy.
    pub fn set_retry(&mut self, retry: queue::retry::RetryPolicy) {
        self.policy.retry = retry;
    }

    /// Replaces the DSN settings.
    pub fn set_report_settings(&mut self, reports: Arc<ReportSettings>) {
        self.policy.reports = reports;
    }

    /// Whether a caller has seen an entry at `index` that this leader has not applied. If so, this
    /// leader was deposed without knowing, and its rows may be stale.
    pub fn is_behind(&self, index: u64) -> bool {
        index > self.applied && !planted(Bug::TrustsOldRows)
    }

    /// Returns the current cluster time.
    pub fn time(&mut self, now: Instant) -> Timestamp {
        self.clock.now(now)
    }

    /// Stops waiting for the retry and DSN policy, because it is known or will not arrive.
    /// `applied` is the Raft term of the last applied entry.
    pub fn policy_ready(&mut self, applied: u64, cx: &mut LeaderContext<'_, impl ShardRows>) {
        self.awaits_policy = false;
        if applied == self.term && !self.ready {
            self.begin(cx);
        }
    }

    /// Starts serving requests. Called once the first entry of this term is applied, so the shard's
    /// state is up to date.
    pub fn begin(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        self.ready = true;
        self.resume_clock(cx);
        let time = self.time(cx.now);
        self.scheduler = Scheduler::start(cx.rows, queue::scheduler::CacheLimits::default());
        self.scheduler.load(cx.rows, time);
        for (id, _) in cx.rows.sessions().range(None, SESSIONS_MAX) {
            self.track_session(id, cx.now);
        }
        cx.streams.leader_changed(self.shard, cx.out);
    }

    fn track_session(&mut self, session: LeaseSessionId, now: Instant) {
        let liveness = Liveness {
            last_keepalive: now,
            ending: false,
        };
        self.sessions.insert(session, liveness);
    }

    fn ticket(&self) -> Ticket {
        self.next_ticket
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed)
    }

    /// Adds a Raft log proposal to `cx.out`. `waiter` is completed when the entry is applied.
    /// Entries with message bodies may wait to be batched; all others are urgent.
    fn propose<R>(
        &mut self,
        command: Command,
        data: Bytes,
        waiter: Waiter,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let urgent = !matches!(command, Command::Append(_) | Command::BodyChunk { .. });
        let ticket = self.ticket();
        let previous = self.waiters.insert(ticket, waiter);
        debug_assert!(previous.is_none(), "ticket {ticket} was issued twice");
        let time = self.time(cx.now);
        let context = encode_with_offset(&LogEntry { time, command }, self.clock_offset().0);
        cx.out.proposals.push(Proposal {
            ticket,
            context,
            data,
            ack: AckMode::Apply,
            urgent,
        });
    }

    /// Fails a proposal that was not assigned a known log index.
    pub fn fail_proposal(
        &mut self,
        ticket: Ticket,
        failure: ProposalFailure,
        leader_address: &str,
        out: &mut LeaderOutput,
    ) {
        if let Some(waiter) = self.waiters.remove(&ticket) {
            self.fail_waiter(waiter, failure, leader_address, out);
        }
    }

    /// Ends leadership. Pending proposals have an unknown outcome, and clients retry at the next
    /// leader.
    pub fn step_down(
        mut self,
        leader_address: &str,
        streams: &mut LeaseStreams,
        out: &mut LeaderOutput,
    ) {
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            self.fail_waiter(waiter, ProposalFailure::Unknown, leader_address, out);
        }
        for (stream, bytes) in self.grants.drain_unspent() {
            streams.refund(stream, bytes);
        }
        let settles = std::mem::take(&mut self.settles).into_iter();
        out.answers.extend(settles.map(|(_, request)| {
            let not_leader = proto::v1::SettleOutcome::NotLeader;
            (
                request,
                Answer::Settle(not_leader, leader_address.to_owned()),
            )
        }));
        let chunks = self.chunks.drain().into_iter();
        out.answers.extend(chunks.map(|chunk| {
            let not_leader = proto::v1::AppendOutcome::NotLeader;
            let answer = Answer::Append(not_leader, leader_address.to_owned());
            (chunk.request, answer)
        }));
    }

    /// Starts the timer for batching keepalives and lease extensions, unless it is already running.
    fn start_batch_window(&mut self, now: Instant) {
        self.batch_started_at.get_or_insert(now);
    }

    /// Returns when [`Leader::run`] must next be called if no event arrives.
    pub fn next_wake(&mut self, streams: &LeaseStreams, now: Instant) -> Instant {
        if !self.ready {
            return now + READY_POLL_INTERVAL;
        }
        let scan = self.next_timer_scan;
        let mut wake = self.settles_due.map_or(scan, |due| due.min(scan));
        if let Some(since) = self.batch_started_at {
            wake = wake.min(since + BATCH_WINDOW);
        }
        let due = if streams.has_credit() {
            self.scheduler.next_wake()
        } else {
            self.scheduler.next_survey()
        };
        if let Some(due) = due {
            let left = Duration::from_millis(due.0.saturating_sub(self.time(now).0));
            // A due time can be arbitrarily far away, so cap the sleep.
            wake = wake.min(now + left.min(TIMER_SCAN_INTERVAL));
        }
        wake
    }

    /// Does pending work: lease grants, keepalives, delivery results, body chunks, session expiry,
    /// delay notifications and item expiry. Call after each burst of events and at
    /// [`Leader::next_wake`].
    pub fn run(&mut self, environment: Environment, cx: &mut LeaderContext<'_, impl ShardRows>) {
        if !self.ready {
            return;
        }
        debug_assert_eq!(
            self.settles.is_empty(),
            self.settles_due.is_none(),
            "settles have a deadline exactly while some are batched"
        );
        self.clock.record_suspend_time(environment.slept_ms);
        let refunds = self.grants.refunds().into_iter();
        for (stream, bytes) in refunds.filter(|_| !planted(Bug::CreditForgotten)) {
            cx.streams.refund(stream, bytes);
        }
        let time = self.time(cx.now);
        self.scheduler.advance(time);
        if self.scheduler.wants_load() {
            self.scheduler.load(cx.rows, time);
        }
        self.run_settles(cx);
        self.run_chunks(cx);
        self.run_lease_batch(cx);
        if self.wants_timers() {
            self.run_timers(cx);
        }
        if cx.now >= self.next_timer_scan {
            self.next_timer_scan = cx.now + TIMER_SCAN_INTERVAL;
            self.store_clock_offset(cx);
            self.retry_after_gap(cx);
            self.depth.update(&cx.rows.shard());
            self.expire_sessions(cx);
            for settle in std::mem::take(&mut self.failed_revocations) {
                self.propose_revocation(settle, cx);
            }
            if !cx.streams.sessions_of(self.shard).is_empty() {
                let time = self.time(cx.now);
                self.availability.record_available(time);
            }
            self.run_timers(cx);
            self.expire_uploads(cx);
            self.expire_records(cx);
            self.probe_overdue_leases(cx);
            self.raise_version(environment.voters_supported_version, cx);
            self.compare_replicas(cx);
        }
    }

    /// Passes an applied log entry's effects to the scheduler and completes the request waiting on
    /// it. `index` and `term` are the entry's. `ticket` is the proposal ID, set if this node
    /// proposed the entry.
    pub fn applied(
        &mut self,
        (index, term): (u64, u64),
        ticket: Option<Ticket>,
        effects: &[Effect],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        self.applied = index;
        let own = term == self.term || planted(Bug::DecidesEarly);
        if own && !self.ready && !self.awaits_policy {
            self.begin(cx);
        }
        crate::planted::follow(effects);
        for effect in effects {
            self.on_effect(effect, cx);
        }
        if let Some(waiter) = ticket.and_then(|t| self.waiters.remove(&t)) {
            self.complete_waiter(waiter, effects, cx);
        }
    }

    fn on_effect(&mut self, effect: &Effect, cx: &mut LeaderContext<'_, impl ShardRows>) {
        self.scheduler.observe(effect);
        match effect {
            Effect::Created { message }
            | Effect::AlreadyQueued { message }
            | Effect::UploadGone { message } => {
                self.in_flight.remove(message);
            }
            Effect::Conflict { message } => {
                self.in_flight.remove(message);
                tracing::error!(%message, "two different bodies came under one message id; the first is kept");
            }
            Effect::Granted {
                item,
                session,
                token,
                deadline,
                ..
            } if self.ready => {
                self.grants.mark_spent(*item);
                let others = planted(Bug::HandedToAll).then(|| cx.streams.sessions_of(self.shard));
                for session in others.into_iter().flatten() {
                    self.hand_out(*item, session, (*token, *deadline), FIRST_HANDOUT, cx);
                }
                self.hand_out(*item, *session, (*token, *deadline), FIRST_HANDOUT, cx);
            }
            Effect::GrantSkipped { item, .. } => self.grants.refund_item(*item),
            Effect::ReportDue { message, due } if self.ready && *due <= self.time(cx.now) => {
                self.start_dsn(*message, false, cx);
            }
            Effect::LeaseEnded { item, .. } => {
                self.probed_at.remove(item);
                self.retry_requested.remove(item);
            }
            Effect::Revoke { item, session } => {
                let streams = &mut *cx.streams;
                streams.revoke(self.shard, *session, *item, cx.out);
            }
            Effect::SessionOpened { session, .. } => self.track_session(*session, cx.now),
            Effect::KeptAlive { session } => {
                if let Some(liveness) = self.sessions.get_mut(session) {
                    liveness.last_keepalive = cx.now;
                }
            }
            Effect::SessionEnded { session, reason } => {
                self.sessions.remove(session);
                let streams = &mut *cx.streams;
                streams.session_ended(self.shard, *session, reason, cx.out);
            }
            Effect::Finished { message } => cx.bodies.remove(message),
            Effect::PossibleDuplicate { item, cause: why } => {
                metrics::counter!("postroad_possible_duplicates_total", "why" => *why).increment(1);
                tracing::warn!(message = %item.message, number = item.number, why, "may be delivered twice");
            }
            _ => {}
        }
    }
}

/// Handles Append and chunk requests: the checks before proposing, and the responses after `apply`.
impl Leader {
    /// Handles a message, chunk or abandon request. `full` means a majority of the group's disks is
    /// full.
    pub fn append(
        &mut self,
        kind: AppendKind,
        request: RequestId,
        full: bool,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if !self.ready {
            return cx.out.answer_append(request, AppendOutcome::Busy);
        }
        match kind {
            AppendKind::Message { facts, body } => {
                if let Some(known) = self.duplicate_outcome(facts.message, facts.digest, cx.rows) {
                    return cx.out.answer_append(request, known);
                }
                // The edge learned of the new version before this shard activated it. The edge will
                // retry.
                if facts.min_version() > cx.rows.shard().active_version()
                    && !planted(Bug::AppendsEarly)
                {
                    return cx.out.answer_append(request, AppendOutcome::Busy);
                }
                if full {
                    return cx.out.answer_append(request, AppendOutcome::Full);
                }
                if facts.chunks == 0 && self.is_stale(facts.message, cx.now) {
                    return cx.out.answer_append(request, AppendOutcome::Stale);
                }
                self.append_message(*facts, body, request, cx);
            }
            AppendKind::Chunk { message, seq, data } => {
                let rows = &mut *cx.rows;
                let known_upload = rows.uploads().get(&message).is_some();
                if rows.finished().get(&message).is_some()
                    || rows.messages().get(&message).is_some()
                {
                    // The message exists, so this is a retry of a stored chunk.
                    return cx.out.answer_append(request, AppendOutcome::ChunkStored);
                }
                if full {
                    return cx.out.answer_append(request, AppendOutcome::Full);
                }
                if !known_upload && (seq > 0 || self.is_stale(message, cx.now)) {
                    let gone = if seq > 0 {
                        AppendOutcome::UploadGone
                    } else {
                        AppendOutcome::Stale
                    };
                    return cx.out.answer_append(request, gone);
                }
                if cx.rows.shard().upload_bytes + data.len() as u64 > UPLOAD_BYTES_MAX {
                    return cx.out.answer_append(request, AppendOutcome::UploadGone);
                }
                let chunk = Chunk {
                    message,
                    seq,
                    data,
                    request,
                };
                self.chunks.push(chunk);
                self.run_chunks(cx);
            }
            AppendKind::Abandon(message) => self.abandon(message, request, cx),
        }
    }

    /// Discards an upload whose client disconnected. Otherwise it would count against
    /// [`UPLOAD_BYTES_MAX`] for [`UPLOAD_IDLE_MS`], and a few aborting clients could block all
    /// large mail.
    fn abandon(
        &mut self,
        message: Ulid,
        request: RequestId,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if cx.rows.uploads().get(&message).is_none() || self.in_flight.contains(&message) {
            return cx.out.answer_append(request, AppendOutcome::UploadGone);
        }
        // In every state machine version, an Append that does not match its chunks discards them.
        let facts = MessageEnvelope {
            message,
            tenant: "".into(),
            class: "".into(),
            priority: 0,
            return_path: "".into(),
            items: Vec::new(),
            size: 0,
            digest: message::Digest([0; 16]),
            head: None,
            header_size: 0,
            eight_bit: false,
            smtputf8: false,
            chunks: u32::MAX,
            origin: Default::default(),
            trace_context: "".into(),
            arrived: self.time(cx.now),
            dsn: None,
        };
        let append = Append {
            expires: facts.arrived,
            delay_notice_at: None,
            express_grants: Vec::new(),
            facts,
        };
        let command = Command::Append(Box::new(append));
        let waiter = Waiter::Append(request, message, CreditReservation::default());
        self.propose(command, Bytes::new(), waiter, cx);
    }

    /// Returns the outcome for an ID that is already queued, finished or in flight.
    fn duplicate_outcome(
        &self,
        message: Ulid,
        digest: message::Digest,
        rows: &mut impl ShardRows,
    ) -> Option<AppendOutcome> {
        if self.in_flight.contains(&message) {
            return Some(AppendOutcome::Busy);
        }
        let before = match rows.messages().get(&message) {
            Some(row) => Some(row.digest),
            None => rows.finished().get(&message).map(|row| row.digest),
        }?;
        Some(if before == digest {
            AppendOutcome::AlreadyQueued
        } else {
            AppendOutcome::Conflict
        })
    }

    fn is_stale(&mut self, message: Ulid, now: Instant) -> bool {
        let now_ms = if planted(Bug::StaleByClusterTime) {
            self.time(now).0
        } else {
            self.wall_ms(now)
        };
        message.timestamp_ms().abs_diff(now_ms) > MESSAGE_ID_SKEW_MAX_MS
    }

    fn append_message(
        &mut self,
        facts: MessageEnvelope,
        body: Bytes,
        request: RequestId,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let message = facts.message;
        if facts.chunks > 0
            && cx
                .rows
                .uploads()
                .get(&message)
                .is_none_or(|u| u.chunks.len() != facts.chunks as usize)
        {
            return cx.out.answer_append(request, AppendOutcome::UploadGone);
        }
        self.flush_settles(cx);
        let time = self.time(cx.now);
        let mut reserved = CreditReservation::default();
        let fast = facts.chunks == 0;
        let grant_to = self.express_grants(&facts, cx.streams, time, &mut reserved);
        let append = Append {
            expires: self.policy.retry.expires(time),
            delay_notice_at: self.policy.retry.delay_notice_at(time),
            express_grants: grant_to,
            facts,
        };
        self.in_flight.insert(message);
        if fast || planted(Bug::HeadForBody) {
            // Cache only unchunked bodies. For a chunked message, `body` holds only the start of
            // the message.
            cx.bodies.insert(message, body.clone());
        }
        let command = Command::Append(Box::new(append));
        if !fast {
            let waiter = Waiter::Append(request, message, reserved);
            return self.propose(command, body, waiter, cx);
        }
        // A single-entry Append can only end as Created or AlreadyQueued, both a 250. It is
        // therefore answered at commit, without waiting for this node's fsync or apply.
        let ticket = self.ticket();
        self.waiters
            .insert(ticket, Waiter::AnsweredAtCommit(message, reserved));
        let context = encode_with_offset(&LogEntry { time, command }, self.clock_offset().0);
        cx.out.proposals.push(Proposal {
            ticket,
            context,
            data: body,
            ack: AckMode::Commit,
            urgent: false,
        });
        if planted(Bug::AnsweredEarly) {
            cx.out.answer_append(request, AppendOutcome::Created)
        } else {
            cx.out.at_commit.push((ticket, request))
        }
    }

    /// Proposes waiting chunks, up to the in-flight limit.
    fn run_chunks<R>(&mut self, cx: &mut LeaderContext<'_, R>) {
        while let Some(chunk) = self.chunks.next() {
            let command = Command::BodyChunk {
                message: chunk.message,
                seq: chunk.seq,
                size: chunk.data.len() as u32,
            };
            self.propose(command, chunk.data, Waiter::Chunk(chunk.request), cx);
        }
    }

    /// Proposes the expiry of idle uploads.
    fn expire_uploads(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        if cx.rows.shard().upload_bytes == 0 {
            return;
        }
        let time = self.time(cx.now);
        let idle = |u: &queue::Upload| time.0.saturating_sub(u.last_chunk_at.0) > UPLOAD_IDLE_MS;
        let uploads = cx.rows.uploads().range(None, UPLOADS_PER_SCAN_MAX);
        let messages: Vec<Ulid> = uploads
            .into_iter()
            .filter(|(_, u)| idle(u))
            .map(|(id, _)| id)
            .collect();
        if !messages.is_empty() {
            let command = Command::ExpireUpload { messages };
            self.propose(command, Bytes::new(), Waiter::Internal, cx);
        }
    }
}

/// Grants leases and sends leased items (handouts) to delivery nodes.
///
/// An item is sent only after its lease grant is applied. A deposed leader cannot commit a grant,
/// so the log never gives an item to two nodes, and no Raft leader lease is needed.
impl Leader {
    /// Picks queue items to lease to sessions that have flow-control credit, and proposes the
    /// grants together with the batched keepalives and lease extensions.
    fn run_lease_batch(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let mut reserved = CreditReservation::default();
        let grants = self.pick_grants(&mut reserved, cx);
        let due = self
            .batch_started_at
            .is_some_and(|since| cx.now >= since + super::BATCH_WINDOW);
        if grants.is_empty() && !due {
            return self.grants.refund_unspent(reserved);
        }
        self.batch_started_at = None;
        let keepalives: Vec<_> = std::mem::take(&mut self.keepalives).into_iter().collect();
        let window = LeaseBatch {
            keepalives: keepalives.iter().map(|(s, _)| *s).collect(),
            grants,
            extends: std::mem::take(&mut self.extends),
        };
        if window.keepalives.is_empty() && window.grants.is_empty() && window.extends.is_empty() {
            return self.grants.refund_unspent(reserved);
        }
        let early = planted(Bug::HandOutEarly).then(|| window.grants.clone());
        let waiter = Waiter::LeaseBatch(keepalives, reserved);
        self.propose(Command::LeaseBatch(window), Bytes::new(), waiter, cx);
        for batch in early.into_iter().flatten() {
            let token = crate::planted::guess(self.waiters.len());
            for (item, deadline) in batch.items {
                self.hand_out(item, batch.session, (token, deadline), FIRST_HANDOUT, cx);
            }
        }
    }

    fn pick_grants(
        &mut self,
        reserved: &mut CreditReservation,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> Vec<GrantBatch> {
        let time = self.due_until(cx.now);
        let mut grants = Vec::new();
        for session in cx.streams.sessions_of(self.shard) {
            let Some(stream) = cx.streams.for_session(self.shard, session) else {
                continue;
            };
            if stream.credit_items == 0 || stream.credit_bytes <= 0 || self.is_ending(session) {
                continue;
            }
            let credit = Credit {
                items: (stream.credit_items as usize).min(GRANTS_PER_ENTRY_MAX),
                bytes: u64::try_from(stream.credit_bytes).unwrap_or(0),
            };
            let rows = &mut *cx.rows;
            let picked = self.scheduler.pick(time, session, credit, |item| {
                rows.messages()
                    .get(&item.message)
                    .map_or(0, |m| m.size.min(HANDOUT_BODY_MAX))
            });
            let mut items = Vec::with_capacity(picked.len());
            for item in picked {
                let size = rows.messages().get(&item.message).map_or(0, |m| m.size);
                stream.credit_items = stream.credit_items.saturating_sub(1);
                let bytes = size.min(HANDOUT_BODY_MAX);
                stream.credit_bytes -= bytes as i64;
                self.grants.reserve(reserved, item, stream.id, bytes);
                items.push((item, lease_deadline(time, size)));
            }
            if !items.is_empty() {
                grants.push(GrantBatch { session, items });
            }
        }
        grants
    }

    /// Returns the time up to which items count as due or expired.
    fn due_until(&mut self, now: Instant) -> Timestamp {
        let early_ms = u64::from(planted(Bug::Hasty)) * 3_000;
        self.time(now).plus(early_ms)
    }

    fn is_ending(&self, session: LeaseSessionId) -> bool {
        self.sessions.get(&session).is_none_or(|l| l.ending)
    }

    /// Chooses which of a new message's items to lease immediately, in the same log entry as the
    /// append. Only items with no backlog for their destination, class and tenant qualify.
    fn express_grants(
        &mut self,
        facts: &MessageEnvelope,
        streams: &mut LeaseStreams,
        time: Timestamp,
        reserved: &mut CreditReservation,
    ) -> Vec<queue::ExpressGrant> {
        let mut grants = Vec::new();
        let sessions = streams.sessions_of(self.shard);
        if sessions.is_empty() {
            return grants;
        }
        // Start at a random session, to spread messages across delivery nodes.
        let first = (facts.message.random() >> 8) as usize % sessions.len();
        for (number, item) in facts.items.iter().enumerate() {
            if item.hold.is_some() {
                continue;
            }
            let (class, tenant) = match &item.owner {
                Some(owner) => (&owner.class, &owner.tenant),
                None => (&facts.class, &facts.tenant),
            };
            let lane = LaneKey {
                destination: item.destination.clone(),
                class: class.clone(),
                tenant: tenant.clone(),
            };
            for n in 0..sessions.len() {
                let session = sessions[(first + n) % sessions.len()];
                if self.is_ending(session) {
                    continue;
                }
                let Some(stream) = streams.for_session(self.shard, session) else {
                    continue;
                };
                let room = stream.credit_items > 0 && stream.credit_bytes > 0;
                let left = Credit {
                    items: stream.credit_items as usize,
                    bytes: u64::try_from(stream.credit_bytes).unwrap_or(0),
                };
                if room
                    && self
                        .scheduler
                        .can_grant_on_append(session, &lane, time, left)
                {
                    let id = ItemId {
                        message: facts.message,
                        number: number as u32,
                    };
                    let bytes = facts.size.min(HANDOUT_BODY_MAX);
                    self.scheduler.reserve(session, id, lane, bytes);
                    stream.credit_items -= 1;
                    stream.credit_bytes -= bytes as i64;
                    self.grants.reserve(reserved, id, stream.id, bytes);
                    let deadline = lease_deadline(time, facts.size);
                    grants.push(queue::ExpressGrant {
                        number: number as u32,
                        session,
                        deadline,
                    });
                    break;
                }
            }
        }
        grants
    }

    /// Sends a leased item, with envelope and body, to the delivery node that holds the lease.
    /// `grant` is the lease token and deadline. `is_retry` is true for a retry after a failed body
    /// read.
    fn hand_out(
        &mut self,
        item: ItemId,
        session: LeaseSessionId,
        grant: (LeaseToken, Timestamp),
        (occasion, is_retry): (HandoutReason, bool),
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let wall_ms = self.wall_ms(cx.now);
        let Some((stream, attachment)) = self.attachment(session, cx.streams) else {
            return;
        };
        let rows = &mut *cx.rows;
        let Some(message) = rows.messages().get(&item.message) else {
            return;
        };
        let Some(row) = rows.items().get(&item) else {
            return;
        };
        let recipients = open_recipients(rows, item, &row);
        let inline = message.size <= HANDOUT_BODY_MAX;
        let body = cx.bodies.get(&item.message).filter(|_| inline);
        let read = body.is_none() && inline && message.size > 0;
        let head = message
            .head
            .as_ref()
            .filter(|_| !planted(Bug::HeadNotHandedOut));
        let dsn = message
            .dsn
            .as_deref()
            .filter(|_| !planted(Bug::MessageDsnDropped));
        let (tenant, has_principal) = if planted(Bug::OwnerOfMessage) {
            (
                message.tenant.to_string(),
                !message.origin.principal.is_empty(),
            )
        } else {
            (
                row.tenant(&message).to_string(),
                !row.principal(&message).is_empty(),
            )
        };
        // Look up the backlog only if there is one, so that ordinary mail costs no lookup.
        let counts = if self.scheduler.has_due(&row.destination) {
            rows.destinations().get(&row.destination)
        } else {
            None
        };
        let handout = v1::Handout {
            item: Some(item_ref(item)),
            token: grant.0.0,
            session: session.0,
            deadline_ms: self.clock_offset().to_wall(grant.1),
            cluster_time_ms: wall_ms,
            attempts: row.attempts,
            unreached: row.unreached_attempts,
            lost_attempts: row.lost_attempts,
            backlog: counts.map_or(0, |counts| counts.waiting),
            recipients,
            body: body.unwrap_or_default(),
            message: Some(v1::HandoutMessage {
                tenant,
                class: row.class(&message).to_string(),
                priority: message.priority.into(),
                return_path: message.return_path.to_string(),
                destination: row.destination.to_string(),
                size: message.size,
                digest: Bytes::copy_from_slice(&message.digest.0),
                eight_bit: message.eight_bit,
                smtputf8: message.smtputf8,
                trace_context: message.trace_context.to_string(),
                arrived_ms: message.arrived.0,
                has_principal,
                is_report: message.is_dsn,
                head: head.map(Into::into),
                dsn: dsn.map(Into::into),
            }),
        };
        let event = Box::new(v1::LeaseEvent {
            shard: self.shard,
            what: Some(What::Handout(handout)),
        });
        let outgoing = if read {
            let pieces = body_pieces(rows, &message.body);
            let term = self.term;
            let id = HandoutId {
                stream,
                term,
                attachment,
                reason: occasion,
                is_retry,
                bytes: message.size.min(HANDOUT_BODY_MAX),
            };
            Outgoing::Read { event, pieces, id }
        } else {
            Outgoing::Event(event)
        };
        cx.out.events.push((stream, outgoing));
    }

    /// Handles a failure to read the body of a leased item that was about to be sent to its
    /// delivery node. The read is retried once, since the body may have moved after the lookup.
    /// Then the lease is revoked and counted as a lost attempt: the item is due immediately the
    /// first time, later by the retry schedule, and is eventually held. A corrupt body therefore
    /// never causes a loop.
    ///
    /// The failure is ignored if the lease session has since reattached, to any stream or leader.
    /// The session was then resent every item that its node did not list, so the node may be
    /// working on this one.
    pub fn handle_unreadable_body(
        &mut self,
        failure: UnreadableBody,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let deadline = self.pending_handout_deadline(&failure, cx);
        if let Some(deadline) = deadline
            && !failure.id.is_retry
        {
            let grant = (failure.token, deadline);
            let occasion = (failure.id.reason, true);
            return self.hand_out(failure.item, failure.session, grant, occasion, cx);
        }
        // The delivery node never received the item, so refund its flow-control credit.
        cx.streams.refund(failure.id.stream, failure.id.bytes);
        if deadline.is_none() {
            return;
        }
        // An earlier send of this lease on the same stream may have reached the node after it
        // listed its items. Ask the node instead of revoking the lease.
        let repeated = failure.id.reason == HandoutReason::Unlisted && failure.id.attachment > 1;
        if repeated && !planted(Bug::TakesBackBlindly) {
            return self.probe_lease(failure.item, failure.token, failure.session, cx);
        }
        tracing::error!(message = %failure.item.message, number = failure.item.number, shard = self.shard, reason = failure.reason,
            "the body cannot be read for its handout; the item is tried again later, and held after some times. \
             Look at this node's disk; moving the shard's leader to another node lets that one's copy be used");
        metrics::counter!("postroad_bodies_unreadable_total").increment(1);
        let settle = SettleItem {
            item: failure.item,
            token: failure.token,
            session: failure.session,
            release: true,
            results: Vec::new(),
            retry_at: Some(self.lost_attempt_retry_time(cx.now)),
            give_up: false,
            reports: Vec::new(),
        };
        if !planted(Bug::TakesBackBlindly) {
            self.revoking_leases.insert((failure.item, failure.token));
        }
        self.propose_revocation(settle, cx);
    }

    /// Returns the lease deadline of the item whose body read failed, or `None` if its delivery
    /// node no longer expects the item.
    fn pending_handout_deadline(
        &self,
        failure: &UnreadableBody,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> Option<Timestamp> {
        let row = cx.rows.items().get(&failure.item)?;
        let ItemState::Leased {
            session,
            token,
            deadline,
        } = row.state
        else {
            return None;
        };
        let attached = self.attachment(session, cx.streams);
        let void = attached != Some((failure.id.stream, failure.id.attachment))
            || self.term != failure.id.term;
        let granted = (token, session) == (failure.token, failure.session) && self.ready;
        let counts = granted && (!void || planted(Bug::TakesBackBlindly));
        counts.then_some(deadline)
    }

    /// Returns a lease session's stream, and how many times this shard's sessions have attached to
    /// it.
    fn attachment(
        &self,
        session: LeaseSessionId,
        streams: &mut LeaseStreams,
    ) -> Option<(StreamId, u64)> {
        let stream = streams.for_session(self.shard, session)?;
        Some((stream.id, *stream.attachments.get(&self.shard)?))
    }

    fn propose_revocation<R>(&mut self, settle: SettleItem, cx: &mut LeaderContext<'_, R>) {
        let command = Command::Settle(vec![settle.clone()]);
        let waiter = Waiter::RevokeLease(Box::new(settle));
        self.propose(command, Bytes::new(), waiter, cx);
    }
}

/// Opens, attaches, keeps alive and expires lease sessions, and checks the deadlines of their
/// leases.
impl Leader {
    /// Handles a Lease stream request that [`LeaseStreams::route`] assigned to this shard.
    pub fn lease_request(
        &mut self,
        id: StreamId,
        request: Request,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        match request {
            Request::Open(open) => self.open_session(id, &open, cx),
            Request::Reattach(r) => self.reattach(id, &r, cx),
            Request::Keepalive(k) => self.keepalive(id, &k, cx),
            Request::Extend(e) => self.extend(&e, cx.now),
            Request::Retry(r) => self.retry(id, &r, cx),
            // These are handled per stream, not per shard.
            Request::Hello(_)
            | Request::Credit(_)
            | Request::Window(_)
            | Request::Busy(_)
            | Request::Limited(_) => {}
        }
    }

    fn open_session(
        &mut self,
        id: StreamId,
        open: &v1::OpenSession,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let Some(stream) = cx.streams.get(id) else {
            return;
        };
        if !self.ready {
            let not_leader = What::NotLeader(v1::NotLeader::default());
            return cx.out.event(id, self.shard, not_leader);
        }
        let in_force = cx.rows.shard().active_version();
        let is_old = stream.supported_version < in_force && !planted(Bug::OldNodeServed);
        if in_force >= queue::version::ALLOWED_BY_CONTROL && is_old {
            tracing::warn!(node = %stream.node, shard = self.shard, knows = stream.supported_version, in_force,
                "a delivery node gets no mail: its program does not know the stored format that is in force; upgrade it");
            let refused = v1::SessionNotOpened {
                sequence: open.sequence,
                leader_address: String::new(),
            };
            return cx.out.event(id, self.shard, What::NotOpened(refused));
        }
        if open.holding.len() > LISTED_ITEMS_MAX {
            tracing::error!(node = %stream.node, shard = self.shard, items = open.holding.len(), HOLDING_MAX = LISTED_ITEMS_MAX,
                "a delivery node lists too many items for its new lease session; the excess counts as lost");
        }
        let ids = |past_dot: bool| {
            let held = open.holding.iter().take(LISTED_ITEMS_MAX);
            held.filter(|h| h.past_dot == past_dot)
                .filter_map(|h| item_id(h.item.as_ref()?))
                .collect()
        };
        let retry = self.lost_attempt_retry_time(cx.now);
        let mut command = OpenSession {
            node: stream.node.clone(),
            incarnation: stream.incarnation,
            sequence: open.sequence,
            boot_id: stream.boot_id.clone(),
            final_dot_sent: ids(true),
            handed_back: ids(false),
            retry_at: retry,
        };
        // Propose pending delivery results before the node's previous session ends, or its
        // delivered items would become due again.
        self.flush_settles(cx);
        if let Some(message) = proto::ulid(&open.crashed_on) {
            self.hold_after_crash(message, &mut command, cx);
        }
        let command = Command::OpenSession(command);
        self.propose(command, Bytes::new(), Waiter::Open(id, open.sequence), cx);
    }

    /// Returns the retry time, with jitter, for items whose delivery attempt was lost for at least
    /// the second time.
    fn lost_attempt_retry_time(&mut self, now: Instant) -> Timestamp {
        let jitter = self.rng.random_range(0.0..=1.0);
        let time = self.time(now);
        self.policy.retry.lost_attempt_retry_at(time, jitter)
    }

    /// Responds to an applied OpenSession with the new session, or with a rejection if a later
    /// request from the node came first.
    fn on_session_opened<R>(
        &mut self,
        id: StreamId,
        sequence: u64,
        effects: &[Effect],
        cx: &mut LeaderContext<'_, R>,
    ) {
        for effect in effects {
            match effect {
                Effect::SessionOpened { session, kept, .. } => {
                    self.attach(id, *session, cx.streams, cx.now);
                    let kept = kept
                        .iter()
                        .map(|kept| v1::HeldItem {
                            item: Some(item_ref(kept.item)),
                            token: kept.token.0,
                            past_dot: true,
                        })
                        .collect();
                    let opened = v1::SessionOpened {
                        session: session.0,
                        ttl_ms: SESSION_TTL.as_millis() as u32,
                        kept,
                        sequence,
                        delivery_nodes: self.delivery_node_count(),
                    };
                    let opened = What::Opened(opened);
                    cx.streams.send(self.shard, *session, opened, cx.out);
                }
                Effect::OpenRefused { node } => {
                    tracing::info!(%node, shard = self.shard, sequence,
                        "ignoring an OpenSession that arrived after a newer one from the same node");
                    let refused = v1::SessionNotOpened {
                        sequence,
                        leader_address: String::new(),
                    };
                    cx.out.event(id, self.shard, What::NotOpened(refused));
                }
                _ => {}
            }
        }
    }

    /// Attaches a lease session to a stream.
    fn attach(
        &mut self,
        id: StreamId,
        session: LeaseSessionId,
        streams: &mut LeaseStreams,
        now: Instant,
    ) {
        streams.attach(id, self.shard, session);
        let time = self.time(now);
        self.availability.record_available(time);
        let Some(stream) = streams.get(id) else {
            return;
        };
        // Clear the session's per-tenant destination pauses. A request to resume may have been lost
        // on an earlier stream whose end has not been noticed yet.
        self.scheduler.unpark_all(session);
        self.scheduler.connect(session, stream.classes.clone());
        for (destination, items) in &stream.windows {
            self.scheduler.set_window(session, destination, *items);
        }
    }

    /// Handles the loss of a lease session's stream.
    pub fn detached(&mut self, session: LeaseSessionId) {
        self.scheduler.disconnect(session);
    }

    /// Reattaches a lease session on a new stream. Resends leased items that the node does not
    /// list, or lists under an old token, so that a grant committed just before a leader change is
    /// not stuck. Revokes listed items that the session no longer holds.
    fn reattach(
        &mut self,
        id: StreamId,
        request: &v1::Reattach,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let session = LeaseSessionId(request.session);
        let Some(stream) = cx.streams.get(id) else {
            return;
        };
        let mut known = request.holding.iter().map(|held| held.token);
        let behind = self.is_behind(session.0) || known.any(|token| self.is_behind(token));
        if !self.ready || behind {
            let not_leader = What::NotLeader(v1::NotLeader::default());
            return cx.out.event(id, self.shard, not_leader);
        }
        let row = cx.rows.sessions().get(&session);
        if row.is_none_or(|row| row.incarnation != stream.incarnation) {
            let reason = "the queue does not know this lease session (any more)";
            return cx
                .out
                .event(id, self.shard, session_ended_event(session, reason));
        }
        self.attach(id, session, cx.streams, cx.now);
        let listed: BTreeMap<ItemId, LeaseToken> = request
            .holding
            .iter()
            .filter_map(|h| Some((item_id(h.item.as_ref()?)?, LeaseToken(h.token))))
            .collect();
        let granted = self.hand_out_unlisted(session, &listed, cx);
        for item in listed.keys().filter(|item| !granted.contains(item)) {
            cx.streams.revoke(self.shard, session, *item, cx.out);
        }
        // Resend requests to release items with a pending hold or drop. They may have been lost
        // with the previous stream or leader.
        for item in granted {
            self.withdraw_if_action_pending(item, cx);
        }
    }

    /// Resends a session's leased items that its node did not list. Returns all items the session
    /// holds.
    fn hand_out_unlisted(
        &mut self,
        session: LeaseSessionId,
        listed: &BTreeMap<ItemId, LeaseToken>,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> BTreeSet<ItemId> {
        let mut granted = BTreeSet::new();
        let first = ItemId {
            message: message::Ulid::nil(),
            number: 0,
        };
        let mut from = (session, first);
        loop {
            let page = cx.rows.inflight().range(Some(&from), INFLIGHT_SCAN_ROWS);
            let full = page.len() == INFLIGHT_SCAN_ROWS;
            let mut others = false;
            for ((of, item), row) in page {
                if of != session {
                    others = true;
                    break;
                }
                from.1 = ItemId {
                    message: item.message,
                    number: item.number.saturating_add(1),
                };
                granted.insert(item);
                let wanted = listed.get(&item) != Some(&row.token)
                    && !self.revoking_leases.contains(&(item, row.token));
                if wanted && !planted(Bug::ReattachSilent) {
                    let grant = (row.token, row.deadline);
                    self.hand_out(item, session, grant, (HandoutReason::Unlisted, false), cx);
                }
            }
            if !full || others {
                return granted;
            }
        }
    }

    fn keepalive<R>(
        &mut self,
        id: StreamId,
        keepalive: &v1::Keepalive,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let session = LeaseSessionId(keepalive.session);
        if !self.ready || self.is_behind(session.0) {
            return;
        }
        if !self.sessions.contains_key(&session) {
            let expired = session_ended_event(session, "the lease session has expired");
            return cx.out.event(id, self.shard, expired);
        }
        if planted(Bug::KeptAliveEarly) {
            let kept = self.keepalive_response(session, keepalive.sequence);
            cx.out.event(id, self.shard, kept);
        }
        // The latest keepalive in a batch also acknowledges the earlier ones.
        self.keepalives.insert(session, keepalive.sequence);
        self.start_batch_window(cx.now);
    }

    fn acknowledge_keepalives<R>(
        &mut self,
        keepalives: &[(LeaseSessionId, u64)],
        effects: &[Effect],
        cx: &mut LeaderContext<'_, R>,
    ) {
        for (session, sequence) in keepalives {
            let applied = effects
                .iter()
                .any(|e| matches!(e, Effect::KeptAlive { session: s } if s == session));
            if applied {
                let kept = self.keepalive_response(*session, *sequence);
                cx.streams.send(self.shard, *session, kept, cx.out);
            }
        }
    }

    fn keepalive_response(&self, session: LeaseSessionId, sequence: u64) -> What {
        What::KeptAlive(v1::KeptAlive {
            session: session.0,
            sequence,
            delivery_nodes: self.delivery_node_count(),
        })
    }

    /// Returns the number of delivery nodes sharing the work. Each has one lease session on this
    /// shard.
    fn delivery_node_count(&self) -> u32 {
        let live = self.sessions.values().filter(|session| !session.ending);
        live.count() as u32
    }

    fn extend(&mut self, extend: &v1::ExtendItems, now: Instant) {
        let gathered: usize = self.extends.iter().map(|batch| batch.items.len()).sum();
        let deadline = Timestamp(self.time(now).0 + LEASE_DEADLINE.as_millis() as u64);
        // Extensions that do not fit in this entry are requested again later. A missed deadline
        // does not end a lease.
        let items: Vec<_> = extend
            .items
            .iter()
            .filter_map(|h| Some((item_id(h.item.as_ref()?)?, deadline)))
            .take(EXTENDS_PER_ENTRY_MAX.saturating_sub(gathered))
            .collect();
        if !items.is_empty() && self.ready {
            self.extends.push(GrantBatch {
                session: LeaseSessionId(extend.session),
                items,
            });
            self.start_batch_window(now);
        }
    }

    /// Proposes the expiry of lease sessions whose keepalives have stopped.
    fn expire_sessions(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let now = cx.now;
        let short = u32::from(planted(Bug::SessionsShort)) * 2;
        let ttl = SESSION_TTL / (1 + short);
        let silent =
            |l: &Liveness| !l.ending && now.saturating_duration_since(l.last_keepalive) > ttl;
        let silent: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, l)| silent(l))
            .map(|(s, _)| *s)
            .collect();
        for session in silent {
            if let Some(liveness) = self.sessions.get_mut(&session) {
                liveness.ending = true;
            }
            let retry = self.lost_attempt_retry_time(now);
            let command = Command::ExpireSession { session, retry };
            self.flush_settles(cx);
            self.propose(command, Bytes::new(), Waiter::Expire(session), cx);
        }
    }

    /// Probes the nodes whose leases are past their deadline. The lease is not revoked, because a
    /// slow but live SMTP transaction must not be duplicated.
    fn probe_overdue_leases(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let (time, now) = (self.time(cx.now), cx.now);
        let page = cx
            .rows
            .inflight()
            .range(self.overdue_scan_cursor.as_ref(), INFLIGHT_SCAN_ROWS);
        let last = page.last().map(|(key, _)| *key);
        self.overdue_scan_cursor = if page.len() == INFLIGHT_SCAN_ROWS {
            last
        } else {
            None
        };
        for ((session, item), row) in page {
            let probed_at = self.probed_at.get(&item);
            if row.deadline > time || probed_at.is_some_and(|at| now < *at + LEASE_DEADLINE / 10) {
                continue;
            }
            self.probed_at.insert(item, now);
            tracing::warn!(message = %item.message, number = item.number, "an attempt has passed its deadline; asking its node");
            metrics::counter!("postroad_deadlines_passed_total").increment(1);
            self.probe_lease(item, row.token, session, cx);
        }
    }

    /// Asks a session's node whether it is still working on an item. If not, the node returns the
    /// lease.
    fn probe_lease<R>(
        &self,
        item: ItemId,
        token: LeaseToken,
        session: LeaseSessionId,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let probe = What::StillWorking(v1::StillWorking {
            item: Some(item_ref(item)),
            token: token.0,
        });
        cx.streams.send(self.shard, session, probe, cx.out);
    }
}

/// Interprets the results of a delivery attempt. Delivery nodes only report replies. The leader
/// decides whether the remaining recipients are retried or fail, and writes any bounce into the
/// same entry.
impl Leader {
    /// Decides from one delivery attempt's results whether the item's recipients are finished,
    /// retried or bounced, and queues the decision for the Raft log.
    pub fn decide_settle(
        &mut self,
        mut item: SettleItem,
        request: RequestId,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if !self.ready {
            return cx.out.answer_settle(request, SettleOutcome::Busy);
        }
        // This leader is stale, so let the log decide. The proposal will fail and the node retries
        // at the next leader.
        if self.is_behind(item.token.0) {
            return self.batch_settle(item, Bytes::new(), request, cx.now);
        }
        let Some(row) = cx.rows.items().get(&item.item) else {
            return cx
                .out
                .answer_settle(request, SettleOutcome::AlreadyTerminal);
        };
        let success = item.results.iter().any(|r| r.verdict == Verdict::Delivered);
        let refused = !is_granted(&row.state, item.token) && !success;
        if refused && !planted(Bug::PassesStale) {
            return cx.out.answer_settle(request, SettleOutcome::Fenced);
        }
        if item.release {
            return self.batch_settle(item, Bytes::new(), request, cx.now);
        }
        let Some(message) = cx.rows.messages().get(&item.item.message) else {
            return cx
                .out
                .answer_settle(request, SettleOutcome::AlreadyTerminal);
        };
        self.decide_retry(&mut item, &row, &message, cx.now);
        if item.give_up && is_granted(&row.state, item.token) {
            self.log_given_up(item.item, &row, &message, &item.results, cx);
        }
        if message.is_dsn && self.fails_any_recipient(&item, &row.state) {
            log_undeliverable_dsn(item.item, &message, item.results.first());
        }
        let can_receive_dsn = !message.is_dsn && !message.return_path.is_empty();
        let wanted = can_receive_dsn
            && !Leader::batches_dsns(cx.rows)
            && self.fails_any_recipient(&item, &row.state);
        if !self.is_urgent(&item, &row, cx) {
            return self.batch_settle_until(
                item,
                Bytes::new(),
                request,
                cx.now + super::SETTLE_WAIT,
            );
        }
        if !wanted {
            return self.batch_settle(item, Bytes::new(), request, cx.now);
        }
        let pending = PendingHeaderRead::Settle(Box::new(item), request);
        self.with_header(pending, &message, cx);
    }

    /// Returns whether a delivery result must be proposed promptly because something depends on it:
    /// a retry, a DSN, revoking a later lease, or other mail waiting for the node's capacity.
    fn is_urgent<R>(
        &self,
        item: &SettleItem,
        row: &queue::Item,
        cx: &LeaderContext<'_, R>,
    ) -> bool {
        let delivered = |result: &RecipientResult| result.verdict == Verdict::Delivered;
        let is_done =
            item.retry_at.is_none() && !item.give_up && item.results.iter().all(delivered);
        let is_late = !is_granted(&row.state, item.token);
        !is_done || is_late || self.scheduler.has_due(&row.destination) || !cx.streams.has_credit()
    }

    /// Decides when the remaining recipients are retried, or that they are given up.
    fn decide_retry(
        &mut self,
        item: &mut SettleItem,
        row: &queue::Item,
        message: &Message,
        now: Instant,
    ) {
        let deferred = item.results.iter().any(|r| r.verdict == Verdict::Deferred);
        let named = item
            .results
            .iter()
            .filter(|r| r.verdict != Verdict::Deferred)
            .count() as u32;
        // Recipients without a result stay unfinished.
        let silent = row.recipients_left > named && !deferred;
        if !(deferred || silent) {
            return;
        }
        let reached = item.results.iter().any(|r| !r.never_reached);
        let history = AttemptHistory {
            attempts: row.attempts + u32::from(reached),
            unreached: if reached {
                0
            } else {
                row.unreached_attempts + 1
            },
            ambiguous: item.results.iter().any(|r| r.ambiguous),
        };
        let time = self.time(now);
        // An immediate retry is only for hosts that did not reply. A host's deferral is respected.
        let answered = item.results.iter().any(|r| r.code > 0);
        if !reached && !answered && self.retry_requested.remove(&item.item) {
            item.retry_at = Some(time);
            return;
        }
        let jitter = self.rng.random_range(0.0..=1.0);
        let policy = &self.policy.retry;
        let next = match self
            .availability
            .overdue(message, policy.overdue_ms(), time)
        {
            Some(since) => retry::decide_overdue_retry(policy, history, time, since, jitter),
            None => retry::decide_retry(policy, history, time, message.expires, jitter),
        };
        match next {
            RetryDecision::Retry(at) if at <= message.expires || self.postpone(item, row, at) => {
                item.retry_at = Some(at);
            }
            // Also give up if the retry falls after the message's expiry and the scheduler has no
            // room to postpone the item.
            RetryDecision::Retry(_) | RetryDecision::GiveUp => item.give_up = true,
        }
    }

    /// Postpones an expired item in the scheduler's memory until `at`, since its stored state marks
    /// it as due now. Returns false if there is no room. A result reported under a stale lease
    /// postpones nothing.
    fn postpone(&mut self, item: &SettleItem, row: &queue::Item, at: Timestamp) -> bool {
        !is_granted(&row.state, item.token) || self.scheduler.postpone(item.item, at)
    }

    /// Returns whether this delivery result will mark at least one recipient as permanently failed.
    fn fails_any_recipient(&self, item: &SettleItem, state: &ItemState) -> bool {
        let current = is_granted(state, item.token);
        current && (item.give_up || item.results.iter().any(|r| r.verdict == Verdict::Failed))
    }

    /// Composes the bounce once the original message's header is available, and queues the delivery
    /// result for proposal.
    fn settle_with_header(
        &mut self,
        mut item: SettleItem,
        request: RequestId,
        header: &Bytes,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let (rows, now) = (&mut *cx.rows, cx.now);
        let (Some(row), Some(message)) = (
            rows.items().get(&item.item),
            rows.messages().get(&item.item.message),
        ) else {
            return cx
                .out
                .answer_settle(request, SettleOutcome::AlreadyTerminal);
        };
        let time = self.time(now);
        let failed = failed_recipients(&item, &row, rows, time);
        let report = self.compose_dsn(
            item.item.message,
            &message,
            &failed,
            Reason::Failed,
            header,
            now,
        );
        let mut data = Bytes::new();
        if let Some((report, body)) = report.filter(|_| !planted(Bug::FailsSilently)) {
            item.reports = vec![report];
            data = body;
        }
        self.batch_settle(item, data, request, now);
    }

    fn batch_settle(&mut self, item: SettleItem, report: Bytes, request: RequestId, now: Instant) {
        self.batch_settle_until(item, report, request, now + super::BATCH_WINDOW);
    }

    fn batch_settle_until(
        &mut self,
        item: SettleItem,
        report: Bytes,
        request: RequestId,
        until: Instant,
    ) {
        self.settles.push((item, request));
        self.settle_data.push(report);
        self.settles_due = Some(self.settles_due.map_or(until, |due| due.min(until)));
    }

    /// Proposes the batched delivery results when one is due, the batch is full or the keepalive
    /// batching window ends.
    fn run_settles<R>(&mut self, cx: &mut LeaderContext<'_, R>) {
        let window_ends = self
            .batch_started_at
            .map(|since| since + super::BATCH_WINDOW);
        let due = [self.settles_due, window_ends]
            .into_iter()
            .flatten()
            .any(|due| cx.now >= due);
        if !due && self.settles.len() < SETTLES_PER_ENTRY_MAX {
            return;
        }
        self.flush_settles(cx);
    }

    /// Proposes the batched delivery results immediately.
    fn flush_settles<R>(&mut self, cx: &mut LeaderContext<'_, R>) {
        debug_assert_eq!(
            self.settles.len(),
            self.settle_data.len(),
            "each batched settle has its DSN data"
        );
        self.settles_due = None;
        let mut batch = SettleBatch::default();
        let gathered = std::mem::take(&mut self.settles)
            .into_iter()
            .zip(std::mem::take(&mut self.settle_data));
        for ((item, request), report) in gathered {
            batch.push(item, request, &report);
            if batch.is_full() {
                self.propose_settles(std::mem::take(&mut batch), cx);
            }
        }
        if !batch.items.is_empty() {
            self.propose_settles(batch, cx);
        }
    }

    fn propose_settles<R>(&mut self, mut batch: SettleBatch, cx: &mut LeaderContext<'_, R>) {
        if planted(Bug::SettledEarly) {
            let requests = std::mem::take(&mut batch.requests).into_iter();
            requests.for_each(|id| cx.out.answer_settle(id, SettleOutcome::Applied));
        }
        let command = Command::Settle(batch.items);
        let waiter = Waiter::Settle(batch.requests);
        self.propose(command, batch.data.freeze(), waiter, cx);
    }
}

/// Delay notifications and expiry of waiting items. A leased item expires when its next delivery
/// result arrives, and a held one never expires.
///
/// Mail bounces only after an attempt. An expired item that can still be leased gets its last
/// attempt, and no DSN is sent for mail that could not be tried yet. Such items stay in the timer
/// table, so each scan resumes where the previous one ended to keep them from blocking others.
impl Leader {
    fn run_timers(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let time = self.due_until(cx.now);
        self.has_more_due_timers = false;
        let mut from = self.timers_from.take();
        // Without delivery nodes, no mail can be attempted and no DSN can be sent.
        let Some(since) = self.availability.since(time) else {
            return;
        };
        for _ in 0..TIMER_READS_MAX {
            let page = cx.rows.timers().range(from.as_ref(), TIMERS_PER_READ);
            let whole = page.len() == TIMERS_PER_READ;
            for (key, _) in page {
                if key.at > time {
                    return;
                }
                if self.timers_in_progress.len() >= CONCURRENT_TIMERS_MAX {
                    (self.has_more_due_timers, self.timers_from) = (true, Some(key));
                    return;
                }
                self.run_timer(key.item, since, time, cx);
                from = Some(next_timer_key(key));
            }
            if !whole {
                return;
            }
        }
        self.timers_from = from;
    }

    fn run_timer(
        &mut self,
        item: ItemId,
        since: Timestamp,
        time: Timestamp,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if item.number == ItemId::DSN_TIMER {
            return self.start_dsn(item.message, false, cx);
        }
        if self.timers_in_progress.contains(&item) {
            return;
        }
        let Some(row) = cx.rows.items().get(&item) else {
            return;
        };
        let Some(message) = cx.rows.messages().get(&item.message) else {
            return;
        };
        let waits = matches!(row.state, ItemState::Waiting { .. });
        let tried = self.awaits_attempt(&row, &message, since, time);
        if !waits || (tried && !planted(Bug::Hasty)) {
            return;
        }
        let expire = time >= message.expires;
        let can_receive_dsn = !message.is_dsn && !message.return_path.is_empty();
        let gathers = Leader::batches_dsns(cx.rows);
        if can_receive_dsn && gathers && !expire {
            return self.start_dsn(item.message, true, cx);
        }
        self.timers_in_progress.insert(item);
        if expire {
            self.log_given_up(item, &row, &message, &[], cx);
            if message.is_dsn {
                log_undeliverable_dsn(item, &message, None);
            }
        }
        if !can_receive_dsn || gathers {
            self.propose_timer(item, expire, Vec::new(), Bytes::new(), cx);
        } else {
            self.with_header(PendingHeaderRead::Timer(item, expire), &message, cx);
        }
    }

    /// Whether a waiting item with a due timer should get an attempt first. `since` is when
    /// delivery nodes became available.
    fn awaits_attempt(
        &self,
        row: &Item,
        message: &Message,
        since: Timestamp,
        time: Timestamp,
    ) -> bool {
        let policy = &self.policy.retry;
        if message.appended < since && time < since.plus(policy.overdue_ms()) {
            return true;
        }
        if time < message.expires {
            return false;
        }
        // If all hosts of the destination were just found unreachable, no further attempt is
        // needed. Any other destination gets an attempt, even one that is deferring. An item with
        // no attempt in one further lifetime (no node takes its class) expires anyway.
        let end = message.expires.max(since).plus(policy.lifetime_ms);
        time < end && !self.scheduler.is_unreached_by_all(&row.destination)
    }

    /// Whether due timers remain and there is capacity to start them.
    fn wants_timers(&self) -> bool {
        self.has_more_due_timers && self.timers_in_progress.len() <= TIMERS_REFILL
    }

    /// Composes the delay notification or expiry bounce once the original message's header is
    /// available, and proposes it to the log.
    fn timer_with_header(
        &mut self,
        item: ItemId,
        expire: bool,
        header: &Bytes,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let (rows, now) = (&mut *cx.rows, cx.now);
        let (Some(row), Some(message)) =
            (rows.items().get(&item), rows.messages().get(&item.message))
        else {
            self.timers_in_progress.remove(&item);
            return;
        };
        let from = RecipientId { item, number: 0 };
        let recipients = rows
            .recipients()
            .range(Some(&from), row.recipients as usize);
        let terminal = |v: Option<Verdict>| matches!(v, Some(Verdict::Delivered | Verdict::Failed));
        let open = recipients
            .into_iter()
            .filter(|(id, r)| id.item == item && !terminal(r.result.as_ref().map(|r| r.verdict)));
        let open: Vec<_> = open
            .map(|(_, recipient)| DsnRecipient::from_rows(&recipient, &row))
            .collect();
        let reason = if expire {
            Reason::Expired
        } else {
            Reason::Delayed
        };
        match self.compose_dsn(item.message, &message, &open, reason, header, now) {
            Some((report, data)) => self.propose_timer(item, expire, vec![report], data, cx),
            None => self.propose_timer(item, expire, Vec::new(), Bytes::new(), cx),
        }
    }

    fn propose_timer<R>(
        &mut self,
        item: ItemId,
        expire: bool,
        reports: Vec<queue::QueuedDsn>,
        data: Bytes,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let command = Command::ItemTimer(ItemTimer {
            item,
            expire,
            reports,
        });
        self.propose(command, data, Waiter::Timer(item), cx);
    }
}

/// Logs the final line for each expired recipient. Expiry is decided by time, so no attempt logs
/// it.
impl Leader {
    /// Logs one line per recipient that is neither delivered nor rejected. `results` are those of
    /// an attempt that just ended.
    fn log_given_up(
        &mut self,
        item: ItemId,
        row: &Item,
        message: &Message,
        results: &[RecipientResult],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let waited = self.wall_ms(cx.now).saturating_sub(message.arrived.0);
        let detail = self.policy.reports.log_addresses;
        let from = RecipientId { item, number: 0 };
        let recipients = cx.rows.recipients();
        let recipients = recipients.range(Some(&from), row.recipients as usize);
        let own = recipients.into_iter().filter(|(of, _)| of.item == item);
        for (to, reply) in last_replies(own, &row.reason, results) {
            tracing::info!(
                id = %item.message,
                to = %detail.redact(&to),
                reply = %detail.redact_reply(&reply, &to),
                tries = row.attempts + row.unreached_attempts + u32::from(!results.is_empty()),
                delay_seconds = waited / 1000,
                "given up"
            );
        }
    }
}

/// Composes DSNs, after reading the header of the original message if it is not cached.
impl Leader {
    /// Continues `pending` immediately if the body is cached, and otherwise requests a read of the
    /// header block.
    fn with_header(
        &mut self,
        pending: PendingHeaderRead,
        message: &Message,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let id = match &pending {
            PendingHeaderRead::Settle(item, _) => item.item.message,
            PendingHeaderRead::Timer(item, _) => item.message,
            PendingHeaderRead::Report(message, _) => *message,
        };
        let wanted = if returns_full_message(message) {
            message.size
        } else {
            u64::from(message.header_size).min(HEADER_BYTES_MAX)
        };
        if let Some(body) = cx.bodies.get(&id) {
            let header = body.slice(..(wanted as usize).min(body.len()));
            return self.on_header_read(pending, &header, cx);
        }
        let mut left = wanted;
        let mut pieces: Vec<BodyPiece> = Vec::new();
        for mut piece in body_pieces(cx.rows, &message.body) {
            if left == 0 {
                break;
            }
            piece.length = piece.length.min(left);
            left -= piece.length;
            pieces.push(piece);
        }
        cx.out.reads.push((pending, pieces));
    }

    /// Resumes a pending decision with its header block. An empty header means the read failed, and
    /// the DSN omits it. An earlier leader on this node may have requested the read, so nothing is
    /// decided until this leader is ready.
    pub fn on_header_read(
        &mut self,
        pending: PendingHeaderRead,
        header: &Bytes,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        match pending {
            PendingHeaderRead::Settle(_, request) if !self.ready => {
                cx.out.answer_settle(request, SettleOutcome::Busy);
            }
            // Drop the request while the leader is not ready. The next timer scan finds the item
            // again.
            PendingHeaderRead::Timer(..) | PendingHeaderRead::Report(..) if !self.ready => {}
            PendingHeaderRead::Settle(item, request) => {
                self.settle_with_header(*item, request, header, cx)
            }
            PendingHeaderRead::Timer(item, expire) => {
                self.timer_with_header(item, expire, header, cx)
            }
            PendingHeaderRead::Report(message, delayed) => {
                self.propose_dsn_with_header(message, delayed, header, cx);
            }
        }
    }

    /// Composes a DSN and its body. Returns `None` if no DSN may be sent or there are no
    /// recipients.
    fn compose_dsn(
        &mut self,
        original_id: Ulid,
        message: &Message,
        recipients: &[DsnRecipient],
        reason: Reason,
        header: &Bytes,
        now: Instant,
    ) -> Option<(QueuedDsn, Bytes)> {
        let to = message::Mailbox::parse(&message.return_path, true).ok()?;
        if message.is_dsn {
            return None;
        }
        // The tenant determines the DSN's route and signing key. A tenant that let the sender relay
        // is preferred over one that only receives.
        let relayed = recipients.iter().find(|told| told.has_principal(message));
        let chosen = relayed.or(recipients.first())?;
        let owner = chosen.owner.as_ref();
        let (tenant, class) = match owner.filter(|_| !planted(Bug::ReportOfFirstOwner)) {
            Some(owner) => (&owner.tenant, &owner.class),
            None => (&message.tenant, &message.class),
        };
        let near @ [sender, recipient] =
            [domain_of(&message.return_path), domain_of(&chosen.address)];
        // Relayed mail was accepted for the sender's domain, all other mail for the recipient's.
        let admitted = if relayed.is_none() { recipient } else { sender };
        let told = self.policy.reports.clone();
        let from = told.reports.choose(tenant, &near, admitted);
        warn_if_fallback_domain(from);
        let (time, offset) = (self.time(now), self.clock_offset());
        let wall_ms = offset.to_wall(time);
        let random = self.rng.random::<u128>();
        let id = message::in_shard_of(Ulid::from_parts(wall_ms, random), original_id);
        let (id_text, queue_id) = (id.to_string(), original_id.to_string());
        let until = (reason == Reason::Delayed).then_some(offset.to_wall(message.expires));
        let reported: Vec<_> = recipients
            .iter()
            .map(|told| {
                let mut reported = to_reported_recipient(told, reason, until);
                reported.last_attempt_millis = told.attempt.map(|at| offset.to_wall(at));
                reported
            })
            .collect();
        let (header, content) = if returns_full_message(message) && reason == Reason::Failed {
            let end = (message.header_size as usize).min(header.len());
            (&header[..end], Some(&header[end..]))
        } else {
            (
                &header[..(message.header_size as usize).min(header.len())],
                None,
            )
        };
        let dsn = message.dsn.as_ref().filter(|_| !planted(Bug::EnvidIgnored));
        let envid = dsn.map_or("", |dsn| &dsn.envid);
        let envid = message::notify::from_xtext(envid);
        let composed = Composer {
            action: match reason {
                Reason::Failed | Reason::Expired => DsnAction::Failed,
                Reason::Delayed => DsnAction::Delayed,
                Reason::Relayed => DsnAction::Relayed,
            },
            reporting_mta: from.domain,
            id: &id_text,
            now_millis: wall_ms,
            return_path: &message.return_path,
            queue_id: &queue_id,
            arrival_millis: message.arrived.0,
            recipients: &reported,
            original_header: header,
            original_content: content,
            envelope_id: &envid,
        }
        .compose();
        let body = Bytes::from(composed.bytes);
        let facts = MessageEnvelope {
            message: id,
            tenant: tenant.clone(),
            class: class.clone(),
            priority: message.priority,
            return_path: "".into(),
            items: vec![ItemEnvelope {
                destination: to.destination(),
                recipients: vec![message.return_path.clone()],
                owner: None,
                hold: None,
                dsn: Vec::new(),
            }],
            size: body.len() as u64,
            digest: Digest::compute(&body),
            head: None,
            header_size: composed.header_size as u32,
            // The only non-ASCII part of a DSN is the address it is sent to.
            eight_bit: composed.smtputf8,
            smtputf8: composed.smtputf8,
            chunks: 0,
            origin: Arc::new(Origin {
                message_id: composed.message_id,
                meta: format!("{ORIGINAL_ID_PREFIX}{queue_id}"),
                ..Origin::default()
            }),
            trace_context: message.trace_context.clone(),
            arrived: Timestamp(wall_ms),
            dsn: None,
        };
        metrics::counter!("postroad_reports_total", "kind" => reason.label(recipients))
            .increment(1);
        Some((
            QueuedDsn {
                facts,
                offset: 0,
                expires: self.policy.retry.expires(time),
            },
            body,
        ))
    }
}

/// Composes batched DSNs: one for all of a message's recipients that ended since the last DSN, and
/// one delay notification for all delayed ones.
///
/// The state machine tracks the recipients and due time (`queue::PendingDsn`). The proposed entry
/// queues the DSN and marks the recipients as reported.
impl Leader {
    /// Whether the active state machine version batches DSNs.
    fn batches_dsns(rows: &impl ShardRows) -> bool {
        rows.shard().active_version() >= version::BATCHED_DSNS
    }

    /// Starts a DSN for a message's ended recipients or, if `delayed`, for its delayed ones.
    fn start_dsn(&mut self, id: Ulid, delayed: bool, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let Some(message) = cx.rows.messages().get(&id) else {
            return;
        };
        // One DSN at a time per message. The next one covers the remainder.
        if self.timers_in_progress.insert(report_timer_id(id)) {
            self.with_header(PendingHeaderRead::Report(id, delayed), &message, cx);
        }
    }

    /// Composes and proposes the DSN once the message's header block is available.
    fn propose_dsn_with_header(
        &mut self,
        id: Ulid,
        delayed: bool,
        header: &Bytes,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let Some(message) = cx.rows.messages().get(&id) else {
            self.timers_in_progress.remove(&report_timer_id(id));
            return;
        };
        let batch = if delayed {
            self.collect_delayed(id, &message, cx)
        } else {
            collect_ended(id, &message, cx.rows)
        };
        if batch.items.is_empty() {
            self.timers_in_progress.remove(&report_timer_id(id));
            return;
        }
        let (reports, data) = self.compose_batch_dsns(id, &message, &batch, header, cx.now);
        let command = Command::Report(MessageDsnCommand {
            message: id,
            delayed,
            items: batch.items,
            reports,
        });
        self.propose(command, data, Waiter::Timer(report_timer_id(id)), cx);
    }

    fn compose_batch_dsns(
        &mut self,
        id: Ulid,
        message: &Message,
        batch: &DsnBatch,
        header: &Bytes,
        now: Instant,
    ) -> (Vec<queue::QueuedDsn>, Bytes) {
        let (mut reports, mut data) = (Vec::new(), BytesMut::new());
        for (recipients, reason) in [
            (&batch.failed, Reason::Failed),
            (&batch.relayed, Reason::Relayed),
            (&batch.delayed, Reason::Delayed),
        ] {
            let composed = self.compose_dsn(id, message, recipients, reason, header, now);
            let Some((report, body)) = composed.filter(|_| !planted(Bug::FailsSilently)) else {
                continue;
            };
            let offset = data.len() as u64;
            data.extend_from_slice(&body);
            reports.push(queue::QueuedDsn { offset, ..report });
        }
        (reports, data.freeze())
    }

    /// Collects the waiting items whose delay notification is due.
    fn collect_delayed(
        &mut self,
        id: Ulid,
        message: &Message,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> DsnBatch {
        let time = self.due_until(cx.now);
        let mut batch = DsnBatch::default();
        let Some(since) = self.availability.since(time) else {
            return batch;
        };
        for (item, row) in items_of(id, message, cx.rows) {
            let waits = matches!(row.state, ItemState::Waiting { .. });
            let due = waits && !row.notice_sent && time >= row.timer && time < message.expires;
            if !due || self.awaits_attempt(&row, message, since, time) {
                continue;
            }
            let mut late = Vec::new();
            for (_, recipient) in recipients_of(item, &row, cx.rows) {
                let notify = recipient.dsn.as_ref().and_then(|dsn| dsn.notify);
                let wanted =
                    notify.is_none_or(|notify| notify.delay) || planted(Bug::NoticeUnwanted);
                if !recipient.is_ended() && wanted {
                    late.push(DsnRecipient::from_rows(&recipient, &row));
                }
            }
            // The entry marks whole items. An item that does not fit stays due, and the next notice
            // names it.
            if batch.delayed.len() + late.len() > DSN_RECIPIENTS_MAX {
                break;
            }
            batch.delayed.extend(late);
            let number = item.number;
            let recipients = Vec::new();
            batch.items.push(ReportedItem { number, recipients });
            if planted(Bug::NoticePerItem) {
                break;
            }
        }
        batch
    }
}

/// Handles admin actions and retry requests for a shard's items.
impl Leader {
    /// Proposes a log entry for an admin action.
    pub fn act(
        &mut self,
        id: RequestId,
        request: &v1::ActRequest,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let action = match request.action() {
            v1::AdminAction::Hold => AdminAction::Hold,
            v1::AdminAction::Release => AdminAction::Release,
            v1::AdminAction::Retry => AdminAction::Retry,
            v1::AdminAction::Drop => AdminAction::Drop,
            v1::AdminAction::Unspecified => {
                let nothing = Answer::Act(v1::ActResponse::default());
                return cx.out.answers.push((id, nothing));
            }
        };
        let items: Vec<ItemId> = request
            .items
            .iter()
            .take(ACT_ITEMS_MAX)
            .filter_map(item_id)
            .collect();
        if matches!(action, AdminAction::Retry | AdminAction::Release) {
            self.clear_backoff(&items, cx);
        }
        let command = Command::Admin(AdminItemsCommand {
            action,
            items,
            actor: truncate_utf8(&request.actor, ACTOR_BYTES_MAX).into(),
            reason: truncate_utf8(&request.reason, ACT_REASON_BYTES_MAX).into(),
        });
        self.propose(command, Bytes::new(), Waiter::Admin(id), cx);
    }

    /// If a hold or drop is pending for a leased item, asks its delivery node to release the lease
    /// so that the action takes effect.
    fn withdraw_if_action_pending(&self, item: ItemId, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let marked = cx
            .rows
            .items()
            .get(&item)
            .filter(|row| row.pending_action.is_some());
        if let Some(ItemState::Leased { session, token, .. }) =
            marked.as_ref().map(|row| &row.state)
        {
            let withdraw = What::Withdraw(v1::Withdraw {
                item: Some(item_ref(item)),
                token: token.0,
            });
            cx.streams.send(self.shard, *session, withdraw, cx.out);
        }
    }

    /// Makes deferred items due now because the delivery node has obtained something they needed,
    /// such as a smart host password. The request may overtake an item's delivery result, so it
    /// also covers items still leased to that node. Destination pauses are unaffected, since the
    /// request carries no information about the host.
    fn retry(
        &mut self,
        id: StreamId,
        request: &v1::RetryItems,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let Some(stream) = cx.streams.get(id) else {
            return;
        };
        let (actor, own) = (
            stream.node.clone(),
            stream.sessions.get(&self.shard).copied(),
        );
        let named = request.items.iter().take(ACT_ITEMS_MAX);
        let mut items: Vec<ItemId> = named.filter_map(item_id).collect();
        items.retain(
            |item| match cx.rows.items().get(item).map(|row| row.state.clone()) {
                Some(ItemState::Leased { session, .. }) => Some(session) == own,
                state => matches!(state, Some(ItemState::Waiting { .. })),
            },
        );
        if items.is_empty() || !self.ready {
            return;
        }
        self.prepare_immediate_retry(&items, cx);
        let command = Command::Admin(AdminItemsCommand {
            action: AdminAction::Retry,
            items,
            actor: truncate_utf8(&actor, ACTOR_BYTES_MAX).into(),
            reason: "".into(),
        });
        self.propose(command, Bytes::new(), Waiter::Internal, cx);
    }

    /// Makes the next page of waiting items due. After a long outage mail is retried at once,
    /// although cluster time has not advanced.
    fn retry_after_gap(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let Some(from) = self.retry_from else {
            return;
        };
        let mut page = cx.rows.items().range(Some(&from), ACT_ITEMS_MAX + 1);
        self.retry_from = page.get(ACT_ITEMS_MAX).map(|(id, _)| *id);
        page.truncate(ACT_ITEMS_MAX);
        let time = self.time(cx.now);
        page.retain(|(_, item)| matches!(item.state, ItemState::Waiting { due } if due > time));
        if page.is_empty() {
            return;
        }
        let command = Command::Admin(AdminItemsCommand {
            action: AdminAction::Retry,
            items: page.into_iter().map(|(id, _)| id).collect(),
            actor: "".into(),
            reason: "".into(),
        });
        self.propose(command, Bytes::new(), Waiter::Internal, cx);
    }

    /// Prepares for a log entry that makes these items due. Pending delivery results must precede
    /// that entry in the log, and results still to come must not set a later retry time.
    fn prepare_immediate_retry(
        &mut self,
        items: &[ItemId],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        self.flush_settles(cx);
        for item in items {
            self.scheduler.cancel_postponement(*item);
            let row = cx.rows.items().get(item);
            if row.is_some_and(|row| matches!(row.state, ItemState::Leased { .. })) {
                self.retry_requested.insert(*item);
            }
        }
    }

    /// Clears everything that would delay these items: leader postponements and delivery nodes'
    /// connection backoff. The nodes are notified before they get the items, on the same streams.
    fn clear_backoff(&mut self, items: &[ItemId], cx: &mut LeaderContext<'_, impl ShardRows>) {
        self.prepare_immediate_retry(items, cx);
        let rows = items.iter().filter_map(|item| cx.rows.items().get(item));
        let destinations: BTreeSet<_> = rows.map(|row| row.destination.clone()).collect();
        for destination in &destinations {
            self.scheduler.end_busy(destination);
        }
        let destinations: Vec<String> = destinations.iter().map(ToString::to_string).collect();
        for session in cx.streams.sessions_of(self.shard) {
            let destinations = destinations.clone();
            let try_now = What::TryNow(v1::TryNow { destinations });
            cx.streams.send(self.shard, session, try_now, cx.out);
        }
    }
}

/// A restarted delivery node names the message that it crashed on. That message is held, and the
/// other items that the node had leased are not charged with a lost attempt.
impl Leader {
    /// Proposes a hold on the message that crashed a delivery node, and adds the node's other
    /// leased items to `open` so they are not charged a lost attempt. Call this before `open` is
    /// proposed, so that the hold takes effect when the old leases end.
    fn hold_after_crash(
        &mut self,
        message: Ulid,
        open: &mut OpenSession,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        // The node's journal has survived, so only the items that it lists can have been sent.
        let listed: BTreeSet<_> = open
            .final_dot_sent
            .iter()
            .chain(&open.handed_back)
            .collect();
        let mut others = leased_to_node(open, cx.rows);
        others.retain(|item| item.message != message && !listed.contains(item));
        others.truncate(LISTED_ITEMS_MAX.saturating_sub(listed.len()));
        open.handed_back.extend(others);

        // Hold all of the message's items, or each destination would cause another crash.
        let first = ItemId { message, number: 0 };
        let mut items = cx.rows.items().range(Some(&first), ACT_ITEMS_MAX);
        items.retain(|(id, _)| id.message == message);
        // No item has a lost attempt, so there is nothing to hold: the message is in another shard,
        // or has since been released or attempted successfully.
        if items.iter().all(|(_, item)| item.lost_attempts == 0) {
            return;
        }
        tracing::error!(
            %message,
            node = %open.node,
            "{CRASH_HOLD_REASON}; it is put on hold. Inspect it with `postroad queue show`, then drop or \
             release it"
        );
        let hold = Command::Admin(AdminItemsCommand {
            action: AdminAction::Hold,
            items: items.into_iter().map(|(id, _)| id).collect(),
            actor: open.node.clone(),
            reason: CRASH_HOLD_REASON.into(),
        });
        self.propose(hold, Bytes::new(), Waiter::Internal, cx);
    }
}

/// Proposes writes of key-value records (suppressions, webhook cursors) and the removal of expired
/// ones.
impl Leader {
    /// Proposes a validated batch. `full` means too many of the shard's disks are full. Records can
    /// then still be deleted and replaced, so that users can free space and webhooks keep their
    /// cursors.
    pub fn write_records(
        &mut self,
        mut batch: RecordBatch,
        request: RequestId,
        full: bool,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        // Clients give expiries in wall time.
        for write in &mut batch.writes {
            write.expires = write.expires.map(|at| self.clock_offset().to_cluster(at.0));
        }
        match self.refuse_records(&batch, full, cx.rows) {
            Some(answer) => cx.out.answers.push((request, answer)),
            None => self.propose(
                Command::Records(batch),
                Bytes::new(),
                Waiter::Records(request),
                cx,
            ),
        }
    }

    fn refuse_records(
        &self,
        batch: &RecordBatch,
        full: bool,
        rows: &mut impl ShardRows,
    ) -> Option<Answer> {
        if !self.ready {
            return Some(records_retry_answer(""));
        }
        let (shard, in_force) = (self.shard, rows.shard().active_version());
        if in_force < RECORDS && !planted(Bug::RecordsEarly) {
            let text = format!(
                "suppressions, webhooks and late bounces need version {RECORDS} of the stored format, and shard {shard} has \
                 version {in_force}; `postroad upgrade` shows what the new version waits for"
            );
            return Some(records_refusal(Outcome::OldFormat, text));
        }
        let creates =
            |write: &RecordWrite| write.value.is_some() && rows.records().get(&write.key).is_none();
        if full && (batch.writes.iter().any(creates) || planted(Bug::FullRefusesDeletes)) {
            let text = format!(
                "the disks of shard {shard} are full, so no record can be added; enlarge the volumes, or wait until queued mail is \
                 delivered"
            );
            return Some(records_refusal(Outcome::Full, text));
        }
        None
    }

    /// Proposes an empty batch if records have expired. Every batch removes some expired records.
    fn expire_records(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let time = self.time(cx.now);
        if cx.rows.shard().records_due(time) && !planted(Bug::ExpiredRecordsStay) {
            let command = Command::Records(RecordBatch::default());
            self.propose(command, Bytes::new(), Waiter::Internal, cx);
        }
    }
}

/// Applies a delivery node's flow control hints to the scheduler.
impl Leader {
    /// Applies a delivery node's flow-control hint to one of this shard's lease sessions.
    pub fn apply_hint(&mut self, session: LeaseSessionId, hint: &FlowControlHint, now: Instant) {
        match hint {
            FlowControlHint::Classes(classes) => self.scheduler.connect(session, classes.clone()),
            FlowControlHint::Window(destination, items) => {
                self.scheduler.set_window(session, destination, *items)
            }
            FlowControlHint::Busy {
                destination,
                for_ms,
                is_reachable,
                reason: why,
            } => {
                self.pause_destination(session, destination, *for_ms, now);
                if *is_reachable {
                    self.scheduler.mark_reachable(session, destination);
                }
                if !why.is_empty() {
                    self.scheduler.set_busy_reason(session, destination, why);
                }
            }
            FlowControlHint::Park {
                lane, for_ms: 0, ..
            } => self.scheduler.unpark(session, lane),
            FlowControlHint::Park {
                lane,
                for_ms,
                reason: why,
            } => {
                let until = self.time(now).plus(u64::from(*for_ms));
                self.scheduler.park(session, lane, until, why.clone());
            }
        }
    }

    /// Stops leasing a destination's items to a session for `for_ms`, while its node backs off.
    pub(super) fn pause_destination(
        &mut self,
        session: LeaseSessionId,
        destination: &Destination,
        for_ms: u32,
        now: Instant,
    ) {
        let until = self.time(now).plus(u64::from(for_ms));
        self.scheduler.busy(session, destination, until);
    }

    /// If the destination is paused for all delivery nodes, returns until when and why.
    pub fn destination_pause(&self, destination: &Destination) -> Option<(Timestamp, Arc<str>)> {
        self.scheduler.destination_pause(destination)
    }

    /// If the item's destination, or its tenant's mail of that class to the destination, is paused
    /// for all delivery nodes, returns the pause's end time and reason.
    pub fn item_pause(&self, item: &Item, message: &Message) -> Option<(Timestamp, Arc<str>)> {
        self.scheduler.lane_pause(&item.lane(message))
    }
}

/// Keeps cluster time, and compares it with the wall clocks of the voters.
impl Leader {
    /// Cluster time minus wall time.
    pub fn clock_offset(&self) -> ClockOffset {
        self.clock.offset
    }

    /// The wall time that the voters agree on, in milliseconds since the epoch.
    pub fn wall_ms(&mut self, now: Instant) -> u64 {
        self.clock.wall_ms(now)
    }

    /// Whether it is time for [`Leader::check_clock`].
    pub fn is_clock_check_due(&self, now: Instant) -> bool {
        self.ready && now >= self.clock.next_check
    }

    /// Compares the wall clocks of this node and of the other voters with the leader's wall time.
    pub fn check_clock(&mut self, own_ms: u64, others: &[u64], now: Instant) {
        self.clock.next_check = now + CLOCK_CHECK_INTERVAL;
        let (group, before_ms) = (self.group, self.wall_ms(now));
        self.clock.update_offset(own_ms, others, now);
        let used_ms = self.wall_ms(now);
        if used_ms != before_ms {
            tracing::warn!(
                group,
                seconds = seconds_between(before_ms, used_ms),
                "the system clock jumped; nothing expires because of it. Check the clock (NTP)"
            );
        }
        let outvoted = own_ms.abs_diff(used_ms) > TOLERANCE_MS;
        if self.clock.outvoted.replace(outvoted) == Some(outvoted) {
            return;
        }
        let gauge = metrics::gauge!("postroad_clock_ignored", "group" => group.to_string());
        gauge.set(f64::from(u8::from(outvoted)));
        if outvoted {
            tracing::error!(
                group,
                own_ms,
                used_ms,
                "this node's clock is ignored: it differs from the other queue nodes by more than \
                 a minute. Check their clocks (NTP)"
            );
        }
    }

    /// Resumes cluster time from the shard's last log entry. Call only once all earlier entries are
    /// applied, because older state would make it look as if more time had passed between terms.
    fn resume_clock(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let (previous, stored) = (cx.rows.shard().time, ClockOffset::stored(cx.rows));
        self.clock.resume(previous, stored, cx.now);
        debug_assert!(
            self.clock.clone().now(cx.now) >= previous,
            "cluster time went back between terms"
        );
        if previous.0 == 0 {
            return;
        }
        let (last_ms, wall_ms) = (stored.to_wall(previous), self.wall_ms(cx.now));
        let (group, seconds) = (self.group, seconds_between(last_ms, wall_ms));
        let counted_ms = self.time(cx.now).0 - previous.0;
        if wall_ms > last_ms.saturating_add(counted_ms + TERM_GAP_LOG_THRESHOLD_MS) {
            tracing::warn!(
                group,
                seconds,
                "the system clock jumped forward, or the queue was stopped for long; nothing \
                 expires because of it. If it was not stopped for so long, check the clock (NTP)"
            );
            self.retry_from = Some(FIRST_ITEM);
        } else if wall_ms > last_ms.saturating_add(TERM_GAP_LOG_THRESHOLD_MS) {
            tracing::info!(
                group,
                seconds,
                "the queue was stopped for a while, or the system clock jumped forward"
            );
        } else if last_ms > wall_ms.saturating_add(TOLERANCE_MS) {
            tracing::warn!(
                group,
                seconds,
                "the system clock jumped back since the queue last ran; mail is not affected. \
                 Unless it was corrected, check the clock (NTP)"
            );
        }
    }

    /// Stores the clock offset for the next leader if it has changed. The offset is not stored
    /// while the voters' clocks have no majority, because the next leader would count its error as
    /// elapsed time.
    fn store_clock_offset(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let offset = self.clock.offset;
        if self.clock.is_disputed
            || cx.rows.shard().active_version() < RECORDS
            || ClockOffset::stored(cx.rows) == offset
        {
            return;
        }
        let batch = RecordBatch {
            writes: vec![RecordWrite {
                key: OFFSET_KEY,
                value: (offset.0 != 0).then(|| Bytes::copy_from_slice(&offset.0.to_be_bytes())),
                expected: None,
                expires: None,
            }],
            events: Vec::new(),
        };
        self.propose(Command::Records(batch), Bytes::new(), Waiter::Internal, cx);
    }
}

/// State machine maintenance by the leader: raising the version and comparing replicas.
impl Leader {
    /// Proposes a newer state machine version once every voter supports it. `supported_version` is
    /// the newest version they all support. A duplicate entry is harmless.
    fn raise_version(
        &mut self,
        supported_version: u32,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let in_force = cx.rows.shard().active_version();
        let supported_version = if planted(Bug::VersionEarly) {
            queue::version::NEWEST
        } else {
            supported_version
        };
        if supported_version > in_force {
            tracing::debug!(
                group = self.group,
                in_force,
                members_know = supported_version,
                "every voter's program knows a newer state machine"
            );
            let command = Command::SetVersion {
                version: supported_version,
            };
            self.propose(command, Bytes::new(), Waiter::Internal, cx);
        }
    }

    /// Proposes the next digest of the replica consistency check, if one is due.
    fn compare_replicas(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let command = Command::VerifyDigest {
            from: self.digest_pass.from.as_slice().into(),
            rows: DIGEST_ROWS,
        };
        let known = cx.rows.shard().active_version() >= command.min_version();
        if known && !self.digest_pass.in_flight && cx.now >= self.digest_pass.next_at {
            self.digest_pass.in_flight = true;
            self.propose(command, Bytes::new(), Waiter::Digest, cx);
        }
    }

    /// Records that a digest for the replica consistency check was computed. The next digest starts
    /// at key `next`, which is empty once all rows are covered.
    pub fn on_digest_computed(&mut self, next: &[u8], now: Instant) {
        self.digest_pass.from = next.to_vec();
        self.digest_pass.next_at = now
            + if next.is_empty() {
                DIGEST_PASS_INTERVAL
            } else {
                DIGEST_PAUSE
            };
    }
}

/// Completes the work that waits on a proposal, when its entry is applied or the proposal fails.
impl Leader {
    /// Completes the request or internal work that was waiting for a log entry to be applied.
    fn complete_waiter(
        &mut self,
        waiter: Waiter,
        effects: &[Effect],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        match waiter {
            Waiter::AnsweredAtCommit(_, reserved) => self.grants.refund_unspent(reserved),
            Waiter::Internal | Waiter::Expire(_) => {}
            Waiter::Digest => self.digest_pass.in_flight = false,
            Waiter::RevokeLease(settle) => {
                self.revoking_leases.remove(&(settle.item, settle.token));
            }
            Waiter::Append(request, _, reserved) => {
                self.grants.refund_unspent(reserved);
                cx.out.answer_append(request, append_outcome(effects));
            }
            Waiter::Chunk(request) => {
                self.chunks.complete_one();
                cx.out.answer_append(request, chunk_outcome(effects));
            }
            Waiter::Settle(requests) => answer_settles(requests, effects, cx.out),
            Waiter::Open(stream, sequence) => {
                self.on_session_opened(stream, sequence, effects, cx);
            }
            Waiter::LeaseBatch(keepalives, reserved) => {
                self.grants.refund_unspent(reserved);
                self.acknowledge_keepalives(&keepalives, effects, cx);
            }
            Waiter::Admin(request) => {
                let outcome = act_response(effects);
                for item in outcome.marked_items.iter().filter_map(item_id) {
                    self.withdraw_if_action_pending(item, cx);
                }
                cx.out.answers.push((request, Answer::Act(outcome)));
            }
            Waiter::Records(request) => {
                let answer = records_answer(self.shard, effects);
                cx.out.answers.push((request, answer));
            }
            Waiter::Timer(item) => {
                self.timers_in_progress.remove(&item);
            }
        }
    }

    /// Fails the request or internal work that was waiting for a log entry that was not written or
    /// has an unknown outcome.
    fn fail_waiter(
        &mut self,
        waiter: Waiter,
        failure: ProposalFailure,
        leader_address: &str,
        out: &mut LeaderOutput,
    ) {
        let append = failure.append_outcome();
        let settle = match failure {
            ProposalFailure::NotLeader => v1::SettleOutcome::NotLeader,
            ProposalFailure::Busy => v1::SettleOutcome::Busy,
            ProposalFailure::Unknown => v1::SettleOutcome::Unknown,
        };
        let address = || leader_address.to_owned();
        match waiter {
            Waiter::AnsweredAtCommit(message, reserved) => {
                self.in_flight.remove(&message);
                self.grants.roll_back(reserved, &mut self.scheduler);
            }
            Waiter::Append(request, message, reserved) => {
                self.in_flight.remove(&message);
                self.grants.roll_back(reserved, &mut self.scheduler);
                let answer = Answer::Append(append, address());
                out.answers.push((request, answer));
            }
            Waiter::Chunk(request) => {
                self.chunks.complete_one();
                let answer = Answer::Append(append, address());
                out.answers.push((request, answer));
            }
            Waiter::Settle(requests) => {
                let answers = requests.into_iter();
                let answers = answers.map(|id| (id, Answer::Settle(settle, address())));
                out.answers.extend(answers);
            }
            // The node retries immediately with a later sequence number instead of waiting for its
            // timeout.
            Waiter::Open(stream, sequence) => {
                let failed = v1::SessionNotOpened {
                    sequence,
                    leader_address: address(),
                };
                let failed = v1::lease_event::What::NotOpened(failed);
                out.event(stream, self.shard, failed);
            }
            // Nothing to do: the next periodic scan proposes the command again.
            Waiter::Internal => {}
            // Retry in the next scan, or the item would stay leased until its deadline.
            Waiter::RevokeLease(settle) => self.failed_revocations.push(*settle),
            Waiter::Digest => self.digest_pass.in_flight = false,
            // Roll back the batch's grants. The nodes resend their keepalives.
            Waiter::LeaseBatch(_, reserved) => self.grants.roll_back(reserved, &mut self.scheduler),
            Waiter::Timer(item) => {
                self.timers_in_progress.remove(&item);
            }
            Waiter::Records(request) => {
                let answer = records_retry_answer(leader_address);
                out.answers.push((request, answer));
            }
            Waiter::Expire(session) => {
                if let Some(liveness) = self.sessions.get_mut(&session) {
                    liveness.ending = false;
                }
            }
            Waiter::Admin(request) => {
                let response = v1::ActResponse {
                    not_leader: Some(v1::NotLeader {
                        leader_address: address(),
                    }),
                    ..Default::default()
                };
                out.answers.push((request, Answer::Act(response)));
            }
        }
    }
}

/// The delivery results collected for one Raft log entry.
#[derive(Default)]
struct SettleBatch {
    items: Vec<SettleItem>,
    requests: Vec<RequestId>,
    /// The concatenated DSN bodies.
    data: BytesMut,
    /// Approximate size of the results, in bytes.
    result_bytes: usize,
}

impl SettleBatch {
    fn push(&mut self, mut item: SettleItem, request: RequestId, report: &Bytes) {
        for r in &mut item.reports {
            r.offset += self.data.len() as u64;
        }
        self.data.extend_from_slice(report);
        self.result_bytes += item.results.iter().map(result_bytes).sum::<usize>();
        self.items.push(item);
        self.requests.push(request);
    }

    fn is_full(&self) -> bool {
        self.items.len() >= SETTLES_PER_ENTRY_MAX
            || self.data.len() >= DSN_BYTES_PER_ENTRY_MAX
            || self.result_bytes >= RESULT_BYTES_MAX
    }
}

/// The recipients that one DSN entry covers.
#[derive(Default)]
struct DsnBatch {
    items: Vec<ReportedItem>,
    /// Recipients that failed permanently.
    failed: Vec<DsnRecipient>,
    /// Recipients relayed to a server that will not send a DSN.
    relayed: Vec<DsnRecipient>,
    delayed: Vec<DsnRecipient>,
}

/// Progress of the replica consistency check, which compares digests of the state rows. A new
/// leader starts at the first row.
struct DigestPass {
    from: Vec<u8>,
    next_at: Instant,
    in_flight: bool,
}

impl DigestPass {
    pub(super) fn new(now: Instant) -> DigestPass {
        DigestPass {
            from: Vec::new(),
            next_at: now + FIRST_DIGEST_PASS_DELAY,
            in_flight: false,
        }
    }
}

/// Returns the outcome of an applied Append for a chunked message.
pub(super) fn append_outcome(effects: &[Effect]) -> AppendOutcome {
    let outcome_of = |effect: &Effect| match effect {
        Effect::Created { .. } => Some(AppendOutcome::Created),
        Effect::AlreadyQueued { .. } => Some(AppendOutcome::AlreadyQueued),
        Effect::Conflict { .. } => Some(AppendOutcome::Conflict),
        Effect::UploadGone { .. } => Some(AppendOutcome::UploadGone),
        _ => None,
    };
    effects
        .iter()
        .find_map(outcome_of)
        .unwrap_or(AppendOutcome::Unknown)
}

/// Returns the outcome of an applied chunk.
fn chunk_outcome(effects: &[Effect]) -> AppendOutcome {
    let stored = effects
        .iter()
        .any(|e| matches!(e, Effect::ChunkStored { .. }));
    if stored {
        AppendOutcome::ChunkStored
    } else {
        AppendOutcome::UploadGone
    }
}

/// The recipients of an item that are neither delivered nor failed.
fn open_recipients(
    rows: &mut impl ShardRows,
    item: ItemId,
    row: &queue::Item,
) -> Vec<v1::HandoutRecipient> {
    let from = RecipientId { item, number: 0 };
    let all = rows
        .recipients()
        .range(Some(&from), row.recipients as usize);
    let with_dsn = !planted(Bug::RecipientDsnDropped);
    all.into_iter()
        .filter(|(id, r)| id.item == item && !r.is_ended())
        .map(|(id, r)| v1::HandoutRecipient {
            recipient: id.number,
            address: r.address.to_string(),
            dsn: r.dsn.as_deref().filter(|_| with_dsn).map(Into::into),
        })
        .collect()
}

/// Returns the Raft log locations of a body's extents. Missing extents are omitted, so the read
/// returns too few bytes and fails.
fn body_pieces(rows: &mut impl ShardRows, body: &[queue::Extent]) -> Vec<BodyPiece> {
    let at = |e: &queue::Extent| {
        Some(BodyPiece {
            index: e.index,
            location: rows.locate(e.index)?,
            offset: e.offset,
            length: e.length,
        })
    };
    body.iter().filter_map(at).collect()
}

fn lease_deadline(time: Timestamp, size: u64) -> Timestamp {
    Timestamp(
        time.0 + LEASE_DEADLINE.as_millis() as u64 + size * 1000 / SLOW_RECEIVER_BYTES_PER_SECOND,
    )
}

/// Converts an item ID to its wire form.
pub fn item_ref(item: ItemId) -> v1::ItemRef {
    v1::ItemRef {
        message: proto::ulid_bytes(item.message),
        number: item.number,
    }
}

/// Parses an item ID from its wire form. Returns `None` if the message ID is not 16 bytes long.
pub fn item_id(item: &v1::ItemRef) -> Option<ItemId> {
    Some(ItemId {
        message: proto::ulid(&item.message)?,
        number: item.number,
    })
}

/// Whether an item is leased under this token.
fn is_granted(state: &ItemState, token: LeaseToken) -> bool {
    matches!(state, ItemState::Leased { token: t, .. } if *t == token)
}

fn session_ended_event(session: LeaseSessionId, reason: &str) -> What {
    What::Ended(v1::SessionEnded {
        session: session.0,
        reason: reason.to_owned(),
    })
}

/// Returns a result's approximate encoded size, in bytes.
fn result_bytes(result: &RecipientResult) -> usize {
    64 + result.text.len() + result.enhanced.len() + result.remote_host.len()
}

/// Returns the recipients that fail permanently with this delivery result: those rejected by a
/// reply and, if the item is given up, all unfinished ones.
fn failed_recipients(
    item: &SettleItem,
    row: &queue::Item,
    rows: &mut impl ShardRows,
    now: Timestamp,
) -> Vec<DsnRecipient> {
    let from = RecipientId {
        item: item.item,
        number: 0,
    };
    let recipients = rows
        .recipients()
        .range(Some(&from), row.recipients as usize);
    let mut failed = Vec::new();
    for (id, recipient) in recipients {
        if id.item != item.item {
            break;
        }
        let before = recipient.result.as_ref().map(|r| r.verdict);
        if matches!(before, Some(Verdict::Delivered | Verdict::Failed)) {
            continue;
        }
        let result = item.results.iter().find(|r| r.recipient == id.number);
        match result.map(|r| r.verdict) {
            Some(Verdict::Delivered) => {}
            verdict if verdict == Some(Verdict::Failed) || item.give_up => {
                let last = result.or(recipient.result.as_ref()).cloned();
                failed.push(DsnRecipient {
                    // The failure is reported immediately, so the last attempt time is now.
                    attempt: last.as_ref().map(|_| now),
                    result: last,
                    ..DsnRecipient::from_rows(&recipient, row)
                });
            }
            _ => {}
        }
    }
    failed
}

/// Answers the requests of an applied Settle entry, in the order of its items.
fn answer_settles(requests: Vec<RequestId>, effects: &[Effect], out: &mut LeaderOutput) {
    let outcomes = effects.iter().filter_map(|e| match e {
        Effect::Settled { outcome, .. } => Some(match outcome {
            queue::SettleOutcome::Applied => SettleOutcome::Applied,
            queue::SettleOutcome::AlreadyTerminal => SettleOutcome::AlreadyTerminal,
            queue::SettleOutcome::Fenced => SettleOutcome::Fenced,
        }),
        _ => None,
    });
    let mut outcomes = outcomes.chain(std::iter::repeat(SettleOutcome::Unknown));
    for request in requests {
        out.answer_settle(request, outcomes.next().unwrap_or(SettleOutcome::Unknown));
    }
}

/// Returns the first key after `key`.
fn next_timer_key(key: TimerKey) -> TimerKey {
    let number = key.item.number.saturating_add(1);
    let item = ItemId { number, ..key.item };
    TimerKey { item, ..key }
}

/// Returns the recipients that are still waiting, each with its last reply.
fn last_replies(
    recipients: impl Iterator<Item = (RecipientId, Arc<Recipient>)>,
    reason: &Arc<str>,
    results: &[RecipientResult],
) -> Vec<(Arc<str>, Arc<str>)> {
    let mut open = Vec::new();
    for (id, recipient) in recipients {
        let now = results.iter().find(|result| result.recipient == id.number);
        let last = now.or(recipient.result.as_ref());
        if last.is_none_or(|last| last.verdict == Verdict::Deferred) {
            let reply = last.map_or(reason, |last| &last.text);
            open.push((recipient.address.clone(), reply.clone()));
        }
    }
    open
}

/// Collects the ended recipients not yet reported to the sender.
fn collect_ended(id: Ulid, message: &Message, rows: &mut impl ShardRows) -> DsnBatch {
    let mut batch = DsnBatch::default();
    let mut left = DSN_RECIPIENTS_MAX;
    for (item, row) in items_of(id, message, rows) {
        if row.unreported == 0 || left == 0 {
            continue;
        }
        let mut recipients = Vec::new();
        for (of, recipient) in recipients_of(item, &row, rows) {
            let Some(at) = recipient.unreported_since.filter(|_| left > 0) else {
                continue;
            };
            let verdict = recipient.result.as_ref().map(|result| result.verdict);
            let one = match verdict {
                Some(Verdict::Delivered) => &mut batch.relayed,
                _ => &mut batch.failed,
            };
            // The last attempt time of expired recipients is not stored.
            let attempt = (verdict == Some(Verdict::Failed)).then_some(at);
            let batch = DsnRecipient::from_rows(&recipient, &row);
            one.push(DsnRecipient { attempt, ..batch });
            recipients.push(of.number);
            left -= 1;
        }
        let number = item.number;
        batch.items.push(ReportedItem { number, recipients });
    }
    if planted(Bug::NamesOne) {
        batch.failed.truncate(1);
    }
    batch
}

fn items_of(id: Ulid, message: &Message, rows: &mut impl ShardRows) -> Vec<(ItemId, Arc<Item>)> {
    let first = ItemId {
        message: id,
        number: 0,
    };
    let items = rows.items();
    let mut items = items.range(Some(&first), message.items_left as usize);
    items.retain(|(item, _)| item.message == id);
    items
}

fn recipients_of(
    item: ItemId,
    row: &Item,
    rows: &mut impl ShardRows,
) -> Vec<(RecipientId, Arc<Recipient>)> {
    let first = RecipientId { item, number: 0 };
    let recipients = rows.recipients();
    let mut recipients = recipients.range(Some(&first), row.recipients as usize);
    recipients.retain(|(id, _)| id.item == item);
    recipients
}

/// Returns the pseudo item ID that represents a message's DSN among the timers in progress.
fn report_timer_id(message: Ulid) -> ItemId {
    let number = ItemId::DSN_TIMER;
    ItemId { message, number }
}

/// Truncates text to at most `max_bytes` bytes, on a character boundary.
fn truncate_utf8(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Builds the response for an applied Admin entry.
fn act_response(effects: &[Effect]) -> v1::ActResponse {
    let mut response = v1::ActResponse::default();
    for effect in effects {
        let Effect::Administered {
            item,
            outcome: done,
        } = effect
        else {
            continue;
        };
        match done {
            AdminOutcome::Done => response.done += 1,
            AdminOutcome::Marked => {
                response.marked += 1;
                response.marked_items.push(item_ref(*item));
            }
            AdminOutcome::Missing => response.missing += 1,
        }
    }
    response
}

/// Returns the items leased to the node's earlier sessions, which `open` supersedes.
fn leased_to_node(open: &OpenSession, rows: &mut impl ShardRows) -> Vec<ItemId> {
    let mut items = Vec::new();
    for (session, row) in rows.sessions().range(None, SESSIONS_MAX) {
        if row.node == open.node && row.boot_id == open.boot_id {
            let leases = rows
                .inflight()
                .range(Some(&(session, FIRST_ITEM)), LISTED_ITEMS_MAX);
            let own = leases.into_iter().filter(|((of, _), _)| *of == session);
            items.extend(own.map(|((_, item), _)| item));
        }
    }
    items
}

/// Builds the response for an applied batch of record writes.
fn records_answer(shard: u32, effects: &[Effect]) -> Answer {
    let outcome = effects.iter().find_map(|effect| match effect {
        Effect::Records { outcome, .. } => Some(*outcome),
        _ => None,
    });
    match outcome {
        Some(RecordsOutcome::Applied(revision)) => Answer::Records(v1::WriteRecordsResponse {
            outcome: Outcome::Applied.into(),
            revision,
            ..Default::default()
        }),
        Some(RecordsOutcome::Conflict) => records_refusal(Outcome::Conflict, String::new()),
        Some(RecordsOutcome::Full) => {
            let text = format!(
                "shard {shard} would exceed its limit of {RECORDS_MAX} records; remove suppressions or dead letters"
            );
            records_refusal(Outcome::Full, text)
        }
        None => records_retry_answer(""),
    }
}

/// Builds a Records response that makes the client retry, at `leader_address` unless that is empty.
fn records_retry_answer(leader_address: &str) -> Answer {
    let leader_address = leader_address.to_owned();
    Answer::Records(v1::WriteRecordsResponse {
        not_leader: Some(v1::NotLeader { leader_address }),
        ..Default::default()
    })
}

fn records_refusal(outcome: Outcome, text: String) -> Answer {
    Answer::Records(v1::WriteRecordsResponse {
        outcome: outcome.into(),
        text,
        ..Default::default()
    })
}

fn seconds_between(from_ms: u64, to_ms: u64) -> i64 {
    to_ms.wrapping_sub(from_ms) as i64 / 1000
}

#[cfg(test)]
mod given_up_tests {
    use super::*;

    #[test]
    fn only_unfinished_recipients_are_given_up() {
        let item = ItemId {
            message: message::Ulid::from_parts(1, 1),
            number: 0,
        };
        let result = |number, verdict, text: &str| RecipientResult {
            recipient: number,
            verdict,
            code: 0,
            enhanced: "".into(),
            text: text.into(),
            remote_host: "".into(),
            remote_address: "".into(),
            tls: "".into(),
            connect_ms: 0,
            total_ms: 0,
            dkim_selectors: Vec::new(),
            never_reached: false,
            ambiguous: false,
            dsn_passed: false,
            smart_host: false,
            reason: None,
            suppressed: false,
        };
        let before = [
            None,
            Some(result(1, Verdict::Delivered, "250")),
            Some(result(2, Verdict::Deferred, "450 before")),
            Some(result(3, Verdict::Deferred, "450 before")),
            Some(result(4, Verdict::Deferred, "450 before")),
        ];
        let recipients = before.into_iter().zip(0..).map(|(result, number)| {
            let recipient = Recipient {
                address: format!("{number}@a.example").into(),
                result,
                dsn: None,
                unreported_since: None,
            };
            (RecipientId { item, number }, Arc::new(recipient))
        });
        let now = [
            result(3, Verdict::Failed, "550"),
            result(4, Verdict::Deferred, "450 now"),
        ];
        let open = last_replies(recipients, &"never tried".into(), &now);
        let open: Vec<_> = open.iter().map(|(to, why)| (&**to, &**why)).collect();
        assert_eq!(
            open,
            [
                ("0@a.example", "never tried"),
                ("2@a.example", "450 before"),
                ("4@a.example", "450 now"),
            ]
        );
    }
}
