//! One simulation run: its phases and the checks at the end of each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use leader::LeaseStreamId;
use queue::{LogEntry, Rows};
use replica::node::Membership;

use crate::churn::{self, NodeChurnState};
use crate::delivery::DeliveryNode;
use crate::edge::SimulatedEdge;
use crate::model::ReferenceModel;
use crate::net::SimulatedNetwork;
use crate::planted::Planted;
use crate::profile::{FaultProfile, FaultRates};
use crate::replica::{ReplicaSettings, SimulatedReplica};
use crate::rng::Rng;
use crate::streams::SimulatedLeaseStream;
use crate::trace::EventTrace;

#[cfg(test)]
mod tests;

/// Milliseconds per step for leaders and their clients, so that 30 s lease sessions can expire
/// within a short run.
pub const STEP_MS: u64 = 100;
/// Milliseconds per step for Raft, the control group and the garbage collector. A Raft tick is
/// three steps, or 50 ms.
pub const TICK_STEP_MS: u64 = 17;
/// The simulated start time, in Unix milliseconds.
pub const START_TIME_UNIX_MS: u64 = 1_760_000_000_000;

/// Fault-free steps (200 ticks) within which a leader must exist and acknowledge mail.
const RECOVERY_STEPS_MAX: u64 = 600;
/// Raft messages of this size carry at most one entry with mail.
const SMALL_MESSAGE_BYTES: u64 = 400;
/// Fault-free steps within which an edge finishes or abandons every append: its two-minute timeout
/// plus slack.
const APPEND_TIMEOUT_STEPS: u64 = 7500;
/// Average fault-free steps to replicate one entry when each Raft message carries only one.
const STEPS_PER_REPLICATED_ENTRY: u64 = 12;
/// Fault-free steps within which the queue must drain, even with one entry per message and one
/// message in flight.
const QUEUE_DRAIN_STEPS_MAX: u64 = 16_000;
/// Maximum number of fault-free simulation steps that the first due queue item may wait for a
/// lease. Spans many keepalives, each of which tells the leader how many items a delivery node can
/// take.
const DUE_ITEM_WAIT_MAX: u64 = 1200;
/// Time skipped at the end of a run. Exceeds the retention of finished IDs and uploads.
const FINAL_FAST_FORWARD_DURATION: Duration = Duration::from_secs(45 * 60);
/// Fault-free steps after the time skip within which expired state must be removed.
const EXPIRED_STATE_CLEANUP_STEPS_MAX: u64 = 3000;
/// Maximum number of fault-free simulation steps until delivery nodes have lease sessions and the
/// leader knows their flow-control credit.
const CREDIT_SYNC_STEPS_MAX: u64 = 2000;
/// Maximum error of cluster time in ms: the leader's tolerance, a normal wall clock offset, and
/// monotonic drift.
const CLOCK_ERROR_MAX_MS: u64 = 60_000 + 3_000 + 30_000;

/// Statistics of a completed run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunStatistics {
    /// Number of messages that an edge started to send.
    pub attempted: u64,
    /// Number of messages that were answered with 250.
    pub acked: u64,
    /// Number of committed log entries.
    pub committed: u64,
    /// Number of lease grants.
    pub grants: u64,
    /// Number of messages that expired.
    pub expired: u64,
    /// Duplicate deliveries by cause: crash after the final dot, lost journal, expired lease
    /// session.
    pub duplicates: [u64; 3],
    /// Number of segments released by the production write-ahead logs.
    pub recycled: u64,
    /// Bytes copied by garbage collectors.
    pub copied: u64,
    /// Number of replicas that stopped permanently.
    pub dead: u64,
    /// Number of replicas that started on an older software version.
    pub old_version_replicas: u64,
    /// Version of the state machine at the end.
    pub version: u32,
    /// Number of log entries at which state digests were compared.
    pub digests: u64,
    /// Number of key-value record batches that took effect.
    pub record_batches: u64,
    /// Number of appends that were in flight together with the first use of their key.
    pub key_races: u64,
    /// Number of messages that were queued with a send time.
    pub scheduled: u64,
    /// Number of changes to the Raft group's replica placement.
    pub placement_changes: u64,
    /// Number of snapshots installed.
    pub snapshots: u64,
    /// Hash of all events, in order.
    pub hash: u64,
}

pub struct Simulation {
    pub now: u64,
    pub rng: Rng,
    pub net: SimulatedNetwork,
    pub replicas: Vec<SimulatedReplica>,
    pub edges: Vec<SimulatedEdge>,
    pub delivery_nodes: Vec<DeliveryNode>,
    pub model: ReferenceModel,
    /// All proposed commands. An entry's context is an index into this list.
    pub commands: Vec<LogEntry>,
    pub proposals: Vec<Vec<replica::node::Proposal>>,
    pub faults_stopped: bool,
    /// The step at which faults stopped.
    pub healed_at: Option<u64>,
    pub no_new_mail: bool,
    pub faults: FaultRates,
    pub knobs: ReplicaSettings,
    pub planted: Planted,
    pub trace: EventTrace,
    /// Origin of all monotonic clocks. Only differences matter.
    pub origin: Instant,
    /// Number of simulation steps by which all clocks were fast-forwarded.
    pub skipped_steps: u64,
    /// Replicas whose disk will fail. Always a minority.
    pub failing_disks: BTreeSet<usize>,
    pub skewed_replica: Option<usize>,
    /// Offset of all wall clocks from true time, in ms.
    pub wall_shift: i64,
    pub attempted: u64,
    /// Random source for upgrades, separate from the rest of the simulation.
    pub upgrade_rng: Rng,
    /// Random source for idempotency keys, labels and send times.
    pub options_rng: Rng,
    mixed: u64,
    pub churn: Option<NodeChurnState>,
    /// All Lease streams, including broken ones.
    pub streams: BTreeMap<LeaseStreamId, SimulatedLeaseStream>,
    pub next_stream: LeaseStreamId,
    /// Number of snapshots installed so far.
    pub snapshots: u64,
    /// The queue node addresses that clients are configured with.
    pub addresses: Vec<String>,
    /// The queue item that is first in line for a lease, the step since which it has been first,
    /// and the number of expired items at that step.
    first_due_item: Option<(queue::ItemId, u64, u64)>,
    /// An invariant violation, reported at the end of the step.
    pub failure: Option<String>,
}

impl Simulation {
    pub fn new(seed: u64, profile: FaultProfile, planted: Planted, trace: bool) -> Simulation {
        let mut rng = Rng::new(seed ^ (profile as u64) << 48);
        let faults = FaultRates::for_profile(profile, &mut rng);
        let origin = Instant::now();
        let churn = (faults.churn > 0).then(|| NodeChurnState::new(seed, origin));
        let members = match &churn {
            Some(_) => NodeChurnState::initial_members(),
            None => Membership {
                voters: (1..=if seed % 4 == 3 { 5 } else { 3 }).collect(),
                ..Membership::default()
            },
        };
        let mut peers = members.voters.clone();
        if churn.is_some() {
            // Reserve slots for nodes that may be added later.
            peers.resize(churn::NODES_PER_RUN_MAX as usize, 0);
        }
        let count = peers.len();
        let knobs = ReplicaSettings::random(&mut rng, &faults);
        let replicas = peers.into_iter();
        let mut replicas: Vec<_> = replicas
            .map(|peer| SimulatedReplica::new(peer, &members, &faults, &mut rng))
            .collect();
        let mut upgrades = Rng::new(seed ^ 0x7665_7273_696F_6E73);
        // In two of three seeds, some replicas start on an older version: 1, 3 (the first release),
        // 4 or 5 (the second release).
        let old = match seed % 6 {
            1 => 1,
            2 => 3,
            4 => 4,
            _ => 5,
        };
        let mut mixed = 0;
        for replica in &mut replicas {
            if faults.versions && !seed.is_multiple_of(3) && upgrades.one_in(2) {
                replica.supported_version = old;
                mixed += 1;
            }
        }
        let rate = |rng: &mut Rng| rng.in_range_inclusive(1000 - faults.drift, 1000 + faults.drift);
        let deliveries = (0..2)
            .map(|_| DeliveryNode::new(rate(&mut rng), count))
            .collect();
        planted.enable();
        Simulation {
            now: 0,
            net: SimulatedNetwork::new(faults.clone()),
            replicas,
            edges: (0..2).map(|_| SimulatedEdge::default()).collect(),
            delivery_nodes: deliveries,
            model: ReferenceModel::default(),
            commands: Vec::new(),
            proposals: (0..count).map(|_| Vec::new()).collect(),
            faults_stopped: false,
            healed_at: None,
            no_new_mail: false,
            faults,
            churn,
            streams: BTreeMap::new(),
            next_stream: 1,
            snapshots: 0,
            knobs,
            planted,
            trace: EventTrace::new(seed, trace),
            origin,
            skipped_steps: 0,
            wall_shift: 0,
            failing_disks: BTreeSet::new(),
            skewed_replica: None,
            attempted: 0,
            upgrade_rng: upgrades,
            options_rng: Rng::new(seed ^ 0x6F_7074_696F_6E73),
            mixed,
            addresses: (0..count)
                .map(|replica_idx| replica_idx.to_string())
                .collect(),
            first_due_item: None,
            failure: None,
            rng,
        }
    }

    /// Runs all phases: inject faults, heal, stop new mail, drain, and skip ahead in time.
    pub fn run(mut self, fault_steps: u64) -> Result<RunStatistics, String> {
        let outcome = self.run_phases(fault_steps);
        self.planted.clear();
        match outcome {
            Ok(()) => Ok(self.run_statistics()),
            Err(error) => Err(format!("step {}: {error}", self.now)),
        }
    }

    fn run_statistics(&self) -> RunStatistics {
        use crate::duplicates::DuplicateCause::*;
        let of = |window| {
            let duplicates = &self.model.deliveries.duplicates;
            duplicates.get(&window).copied().unwrap_or(0)
        };
        let recycled = |replica: &SimulatedReplica| {
            replica.disk.real_log.as_ref().map_or(0, |log| log.recycled)
        };
        let copied = |replica: &SimulatedReplica| {
            replica
                .disk
                .real_log
                .as_ref()
                .map_or(0, |log| log.gc_copied_bytes())
        };
        RunStatistics {
            attempted: self.attempted,
            acked: self.model.acked.len() as u64,
            committed: self.model.committed_index(),
            grants: self.model.grants,
            expired: self.model.expired,
            duplicates: [of(DiedAfterFinalDot), of(LostJournal), of(SessionExpired)],
            copied: self.replicas.iter().map(copied).sum(),
            recycled: self.replicas.iter().map(recycled).sum(),
            dead: self.replicas.iter().filter(|replica| replica.dead).count() as u64,
            old_version_replicas: self.mixed,
            version: self.model.rows.shard_state().active_version(),
            digests: self.model.digests.len() as u64,
            record_batches: self.model.records.applied.len() as u64,
            key_races: self.model.send_options.races,
            scheduled: self.model.send_options.send_times.len() as u64,
            placement_changes: self.churn.as_ref().map_or(0, |churn| churn.moves),
            snapshots: self.snapshots,
            hash: self.trace.hash(),
        }
    }

    fn run_phases(&mut self, fault_steps: u64) -> Result<(), String> {
        self.run_steps(fault_steps)?;
        self.log_trace(|| "heal".into());
        self.stop_all_faults();
        let (committed, acked) = (self.model.committed_index(), self.model.acked.len());
        let behind = self.max_voter_lag();
        let takes_mail = |world: &Simulation| {
            world.model.committed_index() > committed && world.model.acked.len() > acked
        };
        self.run_steps(RECOVERY_STEPS_MAX)?;
        // With a small Raft message limit, each message carries only one entry with mail, so allow
        // lagging voters extra time to catch up.
        let is_slow = self.knobs.limits.message_bytes <= SMALL_MESSAGE_BYTES;
        for _ in 0..u64::from(is_slow) * STEPS_PER_REPLICATED_ENTRY * behind / 20 {
            if !takes_mail(self) {
                self.run_steps(20)?;
            }
        }
        if !takes_mail(self) {
            return Err(format!(
                "nothing is acknowledged after the network healed{}",
                self.describe_replicas()
            ));
        }
        self.log_trace(|| "quiesce".into());
        self.no_new_mail = true;
        self.run_until(APPEND_TIMEOUT_STEPS, "edges still wait", |world| {
            world.edges.iter().all(SimulatedEdge::is_idle)
        })?;
        self.log_trace(|| "settle".into());
        self.run_until(QUEUE_DRAIN_STEPS_MAX, "the queue does not drain", |world| {
            // An acknowledged append may not be applied yet, in which case its item is not visible.
            world.model.applied_index() == world.model.committed_index()
                && world.model.undelivered_count() == 0
        })
        .map_err(|error| format!("{error}\n    {}", self.model.describe_first_undelivered()))?;
        // A learner that replicates no faster than mail arrives catches up only after the mail
        // stops.
        self.run_until_membership_converges()?;
        self.check_replicas_converge()?;
        self.log_trace(|| "leap".into());
        self.skip_time();
        self.run_until(
            EXPIRED_STATE_CLEANUP_STEPS_MAX,
            "something outlasts its time",
            |world| {
                world
                    .model
                    .describe_leaked_state(world.delivery_nodes.len())
                    .is_none()
            },
        )
        .map_err(|error| format!("{error}: {:?}", self.model.describe_leaked_state(2)))?;
        self.check_replicas_converge()?;
        self.run_until(
            CREDIT_SYNC_STEPS_MAX,
            "a leader has forgotten credit that a delivery node gave",
            Simulation::credit_is_known,
        )?;
        self.hash_final_state();
        self.model.check_no_message_lost()
    }

    /// Stops all faults. Failed disks stay dead.
    fn stop_all_faults(&mut self) {
        self.faults_stopped = true;
        self.healed_at = Some(self.now);
        self.net.heal();
        for replica_idx in 0..self.replicas.len() {
            self.free_disk_space(replica_idx);
            let replica = &mut self.replicas[replica_idx];
            (replica.hung_until, replica.slow_until) = (0, 0);
            replica.paused_until = replica.paused_until.min(self.now);
            replica.down_until = replica.down_until.min(self.now + 60);
            // Complete the rolling upgrade.
            replica.supported_version = queue::version::NEWEST;
        }
        for delivery in &mut self.delivery_nodes {
            delivery.clear_faults(self.now);
        }
    }

    /// Fast-forwards all clocks, as after a long idle period.
    fn skip_time(&mut self) {
        self.skipped_steps += FINAL_FAST_FORWARD_DURATION.as_millis() as u64 / STEP_MS;
        for replica in &mut self.replicas {
            replica.skipped_steps = self.skipped_steps;
        }
        for delivery in &mut self.delivery_nodes {
            delivery.skipped_steps = self.skipped_steps;
        }
    }

    /// Checks that all live replicas converge to the same state.
    fn check_replicas_converge(&mut self) -> Result<(), String> {
        self.run_until(QUEUE_DRAIN_STEPS_MAX, "replicas stay behind", |world| {
            let end = world.model.applied_index();
            let replicas = world.replicas.iter();
            let mut alive = replicas.filter(|it| !it.dead && it.hosted.is_some());
            alive.all(|replica| replica.applied == end)
        })?;
        for replica_idx in 0..self.replicas.len() {
            if self.replicas[replica_idx].dead || self.replicas[replica_idx].hosted.is_none() {
                continue;
            }
            if self.replicas[replica_idx].rows != self.model.rows && !self.planted.drift {
                return Err(format!("the rows of replica {} differ", replica_idx + 1));
            }
            self.check_stored_bodies_intact(replica_idx, usize::MAX)?;
        }
        Ok(())
    }

    pub(super) fn run_until(
        &mut self,
        max_steps: u64,
        what: &str,
        done: impl Fn(&mut Simulation) -> bool,
    ) -> Result<(), String> {
        for _ in 0..max_steps / 20 {
            if done(self) {
                return Ok(());
            }
            self.run_steps(20)?;
            self.check_due_item_progress()?;
        }
        Err(format!(
            "{what} after {max_steps} calm steps{}",
            self.describe_replicas()
        ))
    }

    /// Returns how many entries the slowest voter lags by. A new leader cannot commit until a
    /// majority has them.
    fn max_voter_lag(&self) -> u64 {
        let voters = self.model.latest_voters();
        let votes = |it: &&SimulatedReplica| self.churn.is_none() || voters.contains(&it.peer);
        let voters = self.replicas.iter().filter(votes);
        let lasts = || {
            voters
                .clone()
                .filter(|it| !it.dead)
                .map(|it| it.disk.last_index())
        };
        lasts().max().unwrap_or(0) - lasts().min().unwrap_or(0)
    }

    /// Returns the extra steps needed for `entries` when each Raft message carries only one entry.
    pub(super) fn extra_steps_to_replicate(&self, entries: u64) -> u64 {
        match self.knobs.limits.message_bytes {
            0 => STEPS_PER_REPLICATED_ENTRY * entries,
            _ => 0,
        }
    }

    /// Describes each replica's status and the replication limits, for failure messages.
    fn describe_replicas(&self) -> String {
        let groups = self
            .replicas
            .iter()
            .filter_map(|replica| replica.group.as_ref());
        let lines: String = groups
            .map(|group| format!("\n    {:?}", group.status()))
            .collect();
        format!("{lines}\n    {:?}", self.knobs.limits)
    }

    /// Checks that the first due item is leased within a bound once faults have stopped.
    fn check_due_item_progress(&mut self) -> Result<(), String> {
        let time = self.model.rows.shard_state().time;
        let first = self.model.rows.due_index().range(None, 1).pop();
        let first = first.filter(|(key, _)| key.due <= time);
        let Some((key, _)) = first else {
            self.first_due_item = None;
            return Ok(());
        };
        match self.first_due_item {
            Some((item, since, expired)) if item == key.item => {
                // Each expiry takes a log entry, and lease sessions and grants queue behind them.
                let most =
                    DUE_ITEM_WAIT_MAX + self.extra_steps_to_replicate(self.model.expired - expired);
                if self.now - since > most {
                    return Err(format!(
                        "{item:?} is due, and not granted for {most} calm steps"
                    ));
                }
            }
            _ => self.first_due_item = Some((key.item, self.now, self.model.expired)),
        }
        Ok(())
    }

    pub fn run_steps(&mut self, count: u64) -> Result<(), String> {
        for _ in 0..count {
            self.now += 1;
            let true_ms = START_TIME_UNIX_MS + (self.now + self.skipped_steps) * STEP_MS;
            self.model.latest_clock =
                true_ms + CLOCK_ERROR_MAX_MS + self.skipped_steps * STEP_MS / 40;
            if !self.faults_stopped {
                self.inject_faults();
            }
            self.step_control_group()?;
            for replica_idx in 0..self.replicas.len() {
                self.step_replica(replica_idx)?;
            }
            self.step_edges();
            self.hold_or_release_items();
            self.maybe_write_random_records();
            self.step_delivery_nodes()?;
            while let Some(packet) = self.net.receive(self.now) {
                self.deliver_packet(packet)?;
            }
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
        }
        Ok(())
    }

    pub fn log_trace(&self, text: impl FnOnce() -> String) {
        self.trace.print_if_enabled(self.now, text);
    }

    /// Adds the final state to the trace hash.
    fn hash_final_state(&mut self) {
        let state = self.model.rows.shard_state();
        let words = [
            state.time.0,
            state.messages,
            state.bytes,
            state.held,
            self.model.committed_index(),
        ];
        self.trace.hash_words(&words);
    }
}
