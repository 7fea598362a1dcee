//! One simulated queue node: a production Raft `RaftGroup`, a simulated disk, in-memory queue
//! state, and the shard leader logic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use leader::placement::HostedReplica;
use queue::MemoryRows;
use queue::control::log_group;
use replica::node::{CommittedEntry, GroupConfig, GroupLimits, Membership, RaftGroup};
use replica::storage::{CacheBudget, GroupLog, LogGapError};
use wal::{HardState, RecordLocation};

use crate::churn::SIMULATED_RAFT_GROUP;
use crate::disk::{DiskError, SimulatedDisk};
use crate::planted::Planted;
use crate::profile::FaultRates;
use crate::real_log::ProductionWal;
use crate::rng::Rng;
use crate::serve::{ServingState, fast_retry_policy};
use crate::snapshots::ReplicaSnapshotState;

/// Per-seed replica settings, small enough that a short run reaches every limit.
#[derive(Clone)]
pub struct ReplicaSettings {
    pub limits: GroupLimits,
    pub cache_bytes: usize,
    /// The apply worker runs once in this many steps, on average.
    pub apply_interval: u64,
    pub flush_state_interval: u64,
    /// Retry and expiry policy for mail.
    pub retry: queue::retry::RetryPolicy,
}

impl ReplicaSettings {
    pub fn random(rng: &mut Rng, faults: &FaultRates) -> ReplicaSettings {
        const FIVE_DAYS_MS: u64 = 5 * 24 * 3600 * 1000;
        let pick = |rng: &mut Rng, of: [u64; 3]| of[rng.below(3) as usize];
        let mut limits = GroupLimits {
            message_bytes: pick(rng, [0, 400, 2048]),
            inflight_messages: pick(rng, [1, 4, 16]) as usize,
            uncommitted_bytes: pick(rng, [2048, 8192, 1 << 20]),
            committed_bytes_per_ready: pick(rng, [0, 2048, 1 << 20]),
            unapplied_bytes: pick(rng, [2048, 16384, 1 << 20]),
            proposal_entries: pick(rng, [1, 8, 64]) as usize,
            proposal_bytes: pick(rng, [256, 4096, 1 << 20]) as usize,
            hung_disk_ticks: pick(rng, [100, 300, 600]),
            ..GroupLimits::default()
        };
        if faults.churn > 0 {
            limits.silent_ticks = 60;
            limits.caught_up_entries = 8;
        }
        ReplicaSettings {
            limits,
            cache_bytes: pick(rng, [0, 4096, 1 << 20]) as usize,
            apply_interval: pick(rng, [1, 2, 6]),
            flush_state_interval: pick(rng, [40, 150, 400]),
            retry: {
                let lifetime_ms = pick(rng, [FIVE_DAYS_MS, FIVE_DAYS_MS, 36_000]);
                fast_retry_policy(lifetime_ms, rng.one_in(8).then_some(30_000))
            },
        }
    }
}

/// The log location of an entry that holds bodies of still-queued messages, and the total size of
/// those bodies.
#[derive(Clone, Copy, Debug)]
pub struct LiveBodyLocation {
    pub live_bytes: u64,
    pub at: RecordLocation,
}

/// The state store's contents, persisted atomically: queue state, applied index and body locations.
#[derive(Clone, Default)]
pub struct FlushedState {
    pub rows: MemoryRows,
    pub applied: u64,
    pub live: BTreeMap<u64, LiveBodyLocation>,
    /// The Raft membership as of the applied index.
    pub members: Membership,
    /// Index and term of the last snapshot that was installed.
    pub installed: Option<(u64, u64)>,
}

pub struct SimulatedReplica {
    pub peer: u64,
    /// The last index on disk at startup. Entries up to it are read from disk when applied.
    pub replays_to: u64,
    /// The Raft group, or `None` while the process is down.
    pub group: Option<RaftGroup>,
    pub disk: SimulatedDisk,
    pub rows: MemoryRows,
    /// Newest state machine version that the node's binary supports.
    pub supported_version: u32,
    pub applied: u64,
    /// Locations of the log entries that hold bodies of still-queued messages, by log index.
    pub live_entries: BTreeMap<u64, LiveBodyLocation>,
    /// The state store as of its last flush.
    pub flushed: FlushedState,
    /// Membership as of the applied index. `pending_memberships` has the later changes.
    pub members: Membership,
    pub pending_memberships: BTreeMap<u64, Membership>,
    /// The latest membership emitted by the Raft group.
    pub latest_members: Option<Membership>,
    /// The replica that is durably assigned to the node, if any.
    pub hosted: Option<HostedReplica>,
    /// Log IDs of the node's former replicas.
    pub former_replica_ids: BTreeSet<u32>,
    /// Process generation, incremented at each restart.
    pub process_generation: u64,
    /// Highest Raft term of the control group seen since startup, in the orders that tell this node
    /// which replicas to host.
    pub control_term: u64,
    pub snapshots: ReplicaSnapshotState,
    pub to_apply: VecDeque<CommittedEntry>,
    pub fetching: VecDeque<(u64, Vec<replica::node::EntryToFetch>)>,
    pub down_until: u64,
    /// The process is paused until this step.
    pub paused_until: u64,
    pub slow_until: u64,
    /// A slow disk flushes once in this many steps.
    pub slow_flush_interval: u64,
    /// The disk hangs until this step.
    pub hung_until: u64,
    /// Unrelated data fills the disk until this step.
    pub full_until: u64,
    /// The disk-full status last reported to peers.
    pub reported_full: bool,
    /// The step since which a write has been blocked on a full disk.
    pub out_of_space_since: Option<u64>,
    /// Whether the node has stopped permanently, because its disk failed or it was removed.
    pub dead: bool,
    pub next_tick: u64,
    /// Clock speed, in thousandths of a step per step.
    pub clock_rate: u64,
    /// Wall clock offset in ms.
    pub wall_offset: i64,
    /// Each peer's last wall clock reading, with the local monotonic time (in steps) at which it
    /// arrived.
    pub peer_wall_clocks: BTreeMap<u64, (u64, u64)>,
    /// Number of simulation steps by which the node's clocks were fast-forwarded.
    pub skipped_steps: u64,
    pub serving: ServingState,
}

impl SimulatedReplica {
    /// Creates a node. It hosts a replica only if `peer` is one of the initial `members`.
    pub fn new(
        peer: u64,
        members: &Membership,
        faults: &FaultRates,
        rng: &mut Rng,
    ) -> SimulatedReplica {
        let seed = rng.next();
        let mut disk = SimulatedDisk::default();
        let group = log_group(SIMULATED_RAFT_GROUP, peer);
        disk.real_log = faults
            .real_log
            .then(|| ProductionWal::new(seed, group, faults.collect));
        SimulatedReplica {
            peer,
            group: None,
            disk,
            rows: MemoryRows::default(),
            supported_version: queue::version::NEWEST,
            applied: 0,
            replays_to: 0,
            live_entries: BTreeMap::new(),
            flushed: FlushedState {
                members: members.clone(),
                ..FlushedState::default()
            },
            members: members.clone(),
            pending_memberships: BTreeMap::new(),
            latest_members: None,
            hosted: members.voters.contains(&peer).then_some(HostedReplica {
                peer,
                created_at_version: 0,
                leaving: false,
            }),
            former_replica_ids: BTreeSet::new(),
            process_generation: 1,
            control_term: 0,
            snapshots: ReplicaSnapshotState::default(),
            to_apply: VecDeque::new(),
            fetching: VecDeque::new(),
            down_until: 0,
            paused_until: 0,
            slow_until: 0,
            slow_flush_interval: 30,
            hung_until: 0,
            full_until: 0,
            reported_full: false,
            out_of_space_since: None,
            dead: false,
            next_tick: 0,
            clock_rate: rng.in_range_inclusive(1000 - faults.drift, 1000 + faults.drift),
            wall_offset: rng.below(3000) as i64,
            peer_wall_clocks: BTreeMap::new(),
            skipped_steps: 0,
            serving: ServingState::default(),
        }
    }

    /// Returns the node's monotonic time in steps.
    pub fn monotonic_steps(&self, now: u64) -> u64 {
        (now + self.skipped_steps) * self.clock_rate / 1000
    }

    /// Returns the node's wall clock in ms. Replica clocks differ by seconds or more.
    pub fn wall_clock_ms(&self, now: u64) -> u64 {
        let true_ms =
            crate::world::START_TIME_UNIX_MS + (now + self.skipped_steps) * crate::world::STEP_MS;
        true_ms.saturating_add_signed(self.wall_offset)
    }

    /// Returns the peers' wall clocks, extrapolated to now.
    pub fn peer_wall_times(&self, now: u64) -> Vec<u64> {
        let clock = self.monotonic_steps(now);
        let peer_wall_clocks = self.peer_wall_clocks.values();
        let elapsed = |heard: u64| (clock - heard) * crate::world::STEP_MS;
        peer_wall_clocks
            .map(|(wall_clock_ms, heard)| wall_clock_ms + elapsed(*heard))
            .collect()
    }

    /// Starts the process from the state on disk.
    pub fn start(
        &mut self,
        knobs: &ReplicaSettings,
        planted: &Planted,
        rng: &mut Rng,
    ) -> Result<(), DiskError> {
        let mut found = self.disk.recover(rng, &self.flushed.live)?;
        if let Some(begin) = self.flushed.installed
            && begin.0 == self.flushed.applied
            && !planted.half_installed
        {
            self.disk.finish_snapshot_install(begin, &mut found)?;
        }
        let hard_state: HardState = found.hard_state;
        let budget = CacheBudget::new(knobs.cache_bytes);
        let disk = &self.disk;
        // Only membership changes are read eagerly; other entries stay on disk.
        let log = GroupLog::from_recovered(&found, Arc::clone(&budget), |entry| {
            let hole = LogGapError {
                index: entry.index,
                last: 0,
            };
            let stored = disk.read(entry.index, entry.location).ok_or(hole)?;
            Ok::<_, LogGapError>((stored.context, stored.data))
        })
        .map_err(|error| DiskError::InvariantViolated(error.to_string()))?;
        FlushedState {
            rows: self.rows,
            applied: self.applied,
            live: self.live_entries,
            members: self.members,
            ..
        } = self.flushed.clone();
        let timeout = rng.in_range_inclusive(10, 17) as usize;
        let config = GroupConfig {
            election_ticks: timeout..timeout + 1,
            limits: knobs.limits.clone(),
            log_group: log_group(SIMULATED_RAFT_GROUP, self.peer),
            ..GroupConfig::new(SIMULATED_RAFT_GROUP, self.peer, self.members.clone())
        };
        self.replays_to = log.last_entry_index();
        let group = RaftGroup::new(config, log, hard_state, self.applied);
        self.group = Some(group.map_err(|error| DiskError::InvariantViolated(error.to_string()))?);
        Ok(())
    }

    /// Crashes the process, discarding all unflushed state.
    pub fn crash(&mut self, until: u64, rng: &mut Rng, power: bool, in_write: bool) {
        self.group = None;
        self.disk.crash(rng, power, in_write);
        self.out_of_space_since = None;
        self.reported_full = false;
        self.peer_wall_clocks.clear();
        self.paused_until = 0;
        self.to_apply.clear();
        self.pending_memberships.clear();
        self.latest_members = None;
        self.snapshots = ReplicaSnapshotState::default();
        self.process_generation += 1;
        self.control_term = 0;
        self.fetching.clear();
        self.serving = ServingState::default();
        self.down_until = until;
    }
}
