//! A shard leader's decision logic, which turns requests into log commands.
//!
//! A [`Leader`] exists for each shard that this node leads, for one term. It answers from applied
//! rows and its own proposals. Anything that depends on time, policy or randomness is decided here
//! and written into the command. It does no I/O; each call leaves its output in [`LeaderOutput`].
//!
//! Until it has applied an entry of its own term, its rows may be incomplete, so it answers
//! `UnresponsiveReviewer`.

mod admin;
mod append;
mod availability;
mod bodies;
mod chunks;
mod clock;
mod context;
mod crash;
mod depth;
mod gathered;
mod given_up;
mod grants;
mod hints;
mod lease;
mod out;
pub mod placement;
mod planted;
mod records;
mod report;
mod request;
mod rows;
mod session;
mod settle;
mod streams;
#[cfg(test)]
mod tests;
mod timer;
mod upgrade;
mod upkeep;
mod waiter;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use message::Ulid;
use queue::scheduler::Scheduler;
use queue::{Command, Effect, ItemId, LeaseSessionId, LogEntry, Timestamp};
use rand::SeedableRng;
use rand::rngs::SmallRng;

pub use admin::ACT_ITEMS_MAX;
pub use bodies::BodyCache;
pub use clock::{ClockOffset, WALL_TOLERANCE};
pub use context::{Environment, LeaderContext};
pub use hints::{Hint, RouteAction};
pub use lease::{item_id, item_ref};
pub use out::{Answer, LeaderOutput};
#[cfg(feature = "planted-bugs")]
pub use planted::{Mutation, plant};
pub use report::PendingHeaderRead;
pub use request::{
    AppendKind, BodyPiece, GroupOrder, HandoutId, HandoutReason, Outgoing, ProposalFailure,
    ReportSettings, RequestId, StreamId, Ticket, UnreadableBody,
};
pub use rows::ShardRows;
pub use streams::{LeaseStream, Streams};
pub use upgrade::{KnownVersions, UpgradeChoice, UpgradeGate, UpgradeStatus};

use availability::DeliveryAvailability;
use chunks::ChunkQueue;
use clock::ClusterClock;
use grants::CreditLedger;
use lease::GRANTED;
use planted::{Mutation as Bug, planted};
use waiter::Waiter;

use replica::node::{Ack, Proposal};
use replica::wire::log::encode_with_offset;

/// The configurable policy for a leader's decisions.
#[derive(Clone, Debug)]
pub struct Policy {
    /// When deferred mail is due again, and when it is given up.
    pub retry: queue::retry::Policy,
    /// Settings for composing DSNs.
    pub reports: Arc<ReportSettings>,
}

/// How long keepalives and urgent settles are batched before they are proposed. Long enough that a
/// busy shard writes few entries, and short compared to a network round trip.
pub const BATCH_WINDOW: Duration = Duration::from_millis(2);

/// Maximum delay of a non-urgent settle, which otherwise shares a write with the shard's next
/// append. Kept short: if this leader and the delivery node's journal are both lost meanwhile, the
/// item is delivered twice.
pub const SETTLE_WAIT: Duration = Duration::from_millis(25);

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
    /// The next item to make due after an outage that cluster time did not count.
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
    timers_busy: HashSet<ItemId>,
    /// Whether more timers were due than can be processed at once.
    timers_left: bool,
    /// Where the next timer scan resumes. `None` starts at the beginning.
    timers_from: Option<queue::TimerKey>,
    availability: DeliveryAvailability,
    /// Leased items for which an admin or their node requested an immediate retry. If the current
    /// attempt reaches no host, another follows at once.
    retry_requested: HashSet<ItemId>,
    /// Leases being revoked because their bodies are unreadable. They are not sent again meanwhile.
    taken_back: HashSet<(ItemId, queue::LeaseToken)>,
    /// Revocations whose proposal failed and must be retried.
    to_take_back: Vec<queue::SettleItem>,
    next_timer_scan: Instant,
    window_since: Option<Instant>,
    /// Deadline for proposing the batched settles.
    settles_due: Option<Instant>,
    slow_cursor: Option<(LeaseSessionId, ItemId)>,
    grants: CreditLedger,
    chunks: ChunkQueue,
    pass: upkeep::DigestPass,
    depth: depth::DepthGauges,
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
    /// Counter for proposal tickets, which are unique within the process.
    pub tickets: Arc<std::sync::atomic::AtomicU64>,
}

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
            clock: ClusterClock::elected(own_ms, others, now),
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
            timers_busy: HashSet::new(),
            timers_left: false,
            timers_from: None,
            availability: DeliveryAvailability::default(),
            retry_requested: HashSet::new(),
            taken_back: HashSet::new(),
            to_take_back: Vec::new(),
            next_timer_scan: now,
            window_since: None,
            settles_due: None,
            slow_cursor: None,
            grants: CreditLedger::default(),
            chunks: ChunkQueue::default(),
            pass: upkeep::DigestPass::new(now),
            depth: depth::DepthGauges::new(config.group),
        }
    }

    /// Whether the leader has applied an entry of its own term.
    pub fn is_ready(&self) -> bool {
        self.ready
    }

    /// Replaces the retry policy.
    pub fn set_retry(&mut self, retry: queue::retry::Policy) {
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

    /// Cluster time.
    pub fn time(&mut self, now: Instant) -> Timestamp {
        self.clock.now(now)
    }

    /// Stops waiting for the policy, because it is known or will not arrive. `applied` is the term
    /// of the last applied entry.
    pub fn policy_ready(&mut self, applied: u64, cx: &mut LeaderContext<'_, impl ShardRows>) {
        self.awaits_policy = false;
        if applied == self.term && !self.ready {
            self.begin(cx);
        }
    }

    /// Starts serving once the first entry of this term is applied and the rows are complete.
    pub fn begin(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        self.ready = true;
        self.resume_clock(cx);
        let time = self.time(cx.now);
        self.scheduler = Scheduler::start(cx.rows, queue::scheduler::Limits::default());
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

    /// Adds a proposal to `out` that is answered when applied. Entries with bodies wait to be
    /// batched; all others are urgent.
    fn propose<R>(
        &mut self,
        command: Command,
        data: Bytes,
        waiter: Waiter,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let urgent = !matches!(command, Command::Append(_) | Command::BodyChunk { .. });
        let ticket = self.ticket();
        self.waiters.insert(ticket, waiter);
        let time = self.time(cx.now);
        let context = encode_with_offset(&LogEntry { time, command }, self.clock_offset().0);
        cx.out.proposals.push(Proposal {
            ticket,
            context,
            data,
            ack: Ack::Apply,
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
            self.fail(waiter, failure, leader_address, out);
        }
    }

    /// Ends leadership. Pending proposals have an unknown outcome, and clients retry at the next
    /// leader.
    pub fn step_down(
        mut self,
        leader_address: &str,
        streams: &mut Streams,
        out: &mut LeaderOutput,
    ) {
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            self.fail(waiter, ProposalFailure::Unknown, leader_address, out);
        }
        for (stream, bytes) in self.grants.end() {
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

    /// Starts the batching window if it is not already open.
    fn open_window(&mut self, now: Instant) {
        self.window_since.get_or_insert(now);
    }

    /// Returns when [`Leader::run`] must next be called if no event arrives.
    pub fn next_wake(&mut self, streams: &Streams, now: Instant) -> Instant {
        if !self.ready {
            return now + READY_POLL_INTERVAL;
        }
        let scan = self.next_timer_scan;
        let mut wake = self.settles_due.map_or(scan, |due| due.min(scan));
        if let Some(since) = self.window_since {
            wake = wake.min(since + BATCH_WINDOW);
        }
        let due = match streams.has_credit() {
            true => self.scheduler.next_wake(),
            false => self.scheduler.next_survey(),
        };
        if let Some(due) = due {
            let left = Duration::from_millis(due.0.saturating_sub(self.time(now).0));
            // A due time can be arbitrarily far away, so cap the sleep.
            wake = wake.min(now + left.min(TIMER_SCAN_INTERVAL));
        }
        wake
    }

    /// Does pending work: grants, keepalives, settles, chunks, session expiry, delay notifications
    /// and item expiry. Call after each burst of events and at [`Leader::next_wake`].
    pub fn run(&mut self, environment: Environment, cx: &mut LeaderContext<'_, impl ShardRows>) {
        if !self.ready {
            return;
        }
        self.clock.slept(environment.slept_ms);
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
        self.run_window(cx);
        if self.wants_timers() {
            self.run_timers(cx);
        }
        if cx.now >= self.next_timer_scan {
            self.next_timer_scan = cx.now + TIMER_SCAN_INTERVAL;
            self.store_clock_offset(cx);
            self.retry_after_gap(cx);
            self.depth.update(&cx.rows.shard());
            self.expire_sessions(cx);
            for settle in std::mem::take(&mut self.to_take_back) {
                self.take_back(settle, cx);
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

    /// Passes an applied entry's effects to the scheduler and to its waiter. `index` and `term` are
    /// the entry's. `ticket` is set if this node proposed it.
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
        planted::follow(effects);
        for effect in effects {
            self.on_effect(effect, cx);
        }
        if let Some(waiter) = ticket.and_then(|t| self.waiters.remove(&t)) {
            self.answer(waiter, effects, cx);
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
                self.grants.granted(*item);
                let others = planted(Bug::HandedToAll).then(|| cx.streams.sessions_of(self.shard));
                for session in others.into_iter().flatten() {
                    self.hand_out(*item, session, (*token, *deadline), GRANTED, cx);
                }
                self.hand_out(*item, *session, (*token, *deadline), GRANTED, cx);
            }
            Effect::GrantSkipped { item, .. } => self.grants.skipped(*item),
            Effect::ReportDue { message, due } if self.ready && *due <= self.time(cx.now) => {
                self.run_report(*message, false, cx);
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
            Effect::PossibleDuplicate { item, why } => {
                metrics::counter!("postroad_possible_duplicates_total", "why" => *why).increment(1);
                tracing::warn!(message = %item.message, number = item.number, why, "may be delivered twice");
            }
            _ => {}
        }
    }
}

/// Poll interval for a leader that is not ready, since it may become ready without an event.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often delay notifications, expiries, uploads and lease sessions are checked. None needs
/// sub-second precision.
const TIMER_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum lease sessions scanned per shard. Far more than any delivery pool has.
const SESSIONS_MAX: usize = 10_000;
