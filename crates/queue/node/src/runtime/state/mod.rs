//! The state thread: applies committed entries, decides for the shards that this node leads,
//! flushes the state.
//!
//! Deciding and applying share a thread on purpose: a decision reads applied rows, and so needs no
//! lock and sees no half of an entry. Raft and the disk have threads of their own and never wait
//! for this one.

mod apply;
mod calls;
mod declared;
mod flush;
mod history;
mod lead;
mod moved;
mod placed;
mod records;
mod replies;
mod snapshot;

pub use apply::track_body_locations;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::control::{Control, ControlSettings};
use super::recover::RecoveredState;
use crate::config::{Config, Error};
use crate::directory::Directory;
use crate::event::{LogEvent, Mailboxes, RaftEvent, StateEvent};
use leader::ReportSettings;
use leader::Ticket;
use leader::{BodyCache, Leader, LeaderOutput, Policy, Streams};
use replica::node::Membership;
use replica::state::{GroupState, Store};
use replica::storage::CacheBudget;
use wal::LogReader;

/// Maximum events handled before leaders run. Requests in one batch share log entries.
const MAX_EVENTS_PER_BATCH: usize = 4096;

/// Flush interval. The state is also flushed on reaching [`FLUSH_BYTES`]. This bounds replay after
/// a restart, and shorter-lived messages never reach the metadata store.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// Estimated unflushed bytes that trigger a flush. See [`FLUSH_INTERVAL`].
const FLUSH_BYTES: usize = 64 << 20;

/// Size of the cache of recent bodies, used for lease handouts and DSNs. Shares its buffers with
/// the Raft entry cache while that still holds them.
const BODY_CACHE_BYTES: usize = 48 << 20;

/// How often cluster time is published to clients.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);

/// The longest sleep without events.
const MAX_IDLE_SLEEP: Duration = Duration::from_millis(500);

/// One shard on this node.
pub struct Shard {
    pub rows: GroupState,
    pub leader: Option<Leader>,
    pub record_feed: records::RecordFeed,
    /// Tickets whose entries are committed and not yet applied, by index.
    pub tickets: BTreeMap<u64, Ticket>,
    /// Membership changes waiting for their entry to be applied, by index.
    pub conf: BTreeMap<u64, Membership>,
}

impl Shard {
    /// Creates a shard from recovered rows.
    pub fn new(rows: GroupState) -> Shard {
        Shard {
            rows,
            leader: None,
            record_feed: records::RecordFeed::default(),
            tickets: BTreeMap::new(),
            conf: BTreeMap::new(),
        }
    }
}

/// All data owned by the state thread.
pub struct StateThread {
    pub store: Store,
    pub history: Arc<crate::history_service::History>,
    pub shards: BTreeMap<u32, Shard>,
    /// Present while this node has a replica of the control group.
    pub control: Option<Control>,
    pub control_settings: ControlSettings,
    /// Control group membership changes waiting for their entry to be applied.
    pub control_conf: BTreeMap<u64, Membership>,
    /// The placement version at which each replica was created, by log group ID.
    pub placement_versions: BTreeMap<u32, u64>,
    /// See [`replica::node::Limits::silent_ticks`].
    pub silent_ticks: u64,
    /// Groups whose replica is being removed.
    pub leaving: BTreeSet<u32>,
    /// Log group IDs of removed replicas, which must never be recreated.
    pub removed_replicas: BTreeSet<u32>,
    /// Removed replicas whose rows have yet to be deleted.
    pub to_sweep: BTreeSet<u32>,
    pub sweeping: bool,
    /// Whether rows replaced by snapshots are being deleted. `to_clean` is set if another pass is
    /// needed.
    pub cleaning: bool,
    pub to_clean: bool,
    pub budget: Arc<CacheBudget>,
    pub shard_count: u32,
    pub streams: Streams,
    pub replies: replies::Replies,
    pub bodies: BodyCache,
    pub inbox: Receiver<StateEvent>,
    pub mailboxes: Mailboxes,
    pub log: Sender<LogEvent>,
    pub reader: LogReader,
    pub headers: Sender<super::questions::HeaderRead>,
    pub directory: Directory,
    pub health: super::Health,
    pub policy: Policy,
    /// Updates to the retry policy.
    pub retry: watch::Receiver<queue::retry::Policy>,
    /// Updates to the DSN settings.
    pub report_settings: watch::Receiver<Option<Arc<ReportSettings>>>,
    /// Set while leaders wait for the initial config. `None` once it has arrived or timed out.
    pub config_wait: Option<declared::ConfigWait>,
    pub seed: u64,
    /// The highest state machine version that this binary advertises.
    pub supported_version: u32,
    pub tickets: Arc<AtomicU64>,
    pub snapshots: super::Snapshots,
    pub helpers: super::Helpers,
    /// Groups whose rows are being replaced by a snapshot. Holds the snapshot until the install
    /// starts.
    pub installing: BTreeMap<u32, Option<replica::node::SnapshotMeta>>,
    /// Replicas removed from Raft while a snapshot install is still running. Maps group to peer ID.
    pub removed_during_install: BTreeMap<u32, u64>,
    pub flushing: bool,
    /// Body relocations by the collector that are not yet durable.
    pub moved: moved::PendingRelocations,
    pub next_flush: Instant,
    pub next_publish: Instant,
    /// Segment pins of bodies repaired since the last freeze. `flushing_repair_pins` has the
    /// earlier ones.
    pub repair_pins: Vec<u64>,
    pub flushing_repair_pins: Vec<u64>,
}

impl StateThread {
    /// Creates the state thread from recovered state.
    ///
    /// # Errors
    /// [`Error::Recovered`]: the control group's row is corrupt.
    #[expect(
        clippy::too_many_arguments,
        reason = "the parts of a node meet here, once"
    )]
    pub fn new(
        state: RecoveredState,
        config: &Config,
        mail: Receiver<StateEvent>,
        to: Mailboxes,
        log: Sender<LogEvent>,
        reader: LogReader,
        headers: Sender<super::questions::HeaderRead>,
        collect: Sender<replica::collect::CollectEvent>,
        directory: Directory,
        health: super::Health,
        control_settings: ControlSettings,
        history: Arc<crate::history_service::History>,
        snapshots: super::Snapshots,
        helpers: super::Helpers,
    ) -> Result<StateThread, Error> {
        let tickets = control_settings.tickets.clone();
        let damaged = |e| Error::Recovered(format!("the control group's state is damaged: {e}"));
        let control = state
            .control
            .map(|rows| Control::new(rows, control_settings.clone()));
        let control = control.transpose().map_err(damaged)?;
        if let Some(control) = &control {
            control.publish(&directory);
        }
        for (group, rows) in &state.shards {
            check_version(*group, rows, config.state_machine)?;
            // After a restart, clients must see that suppressions are supported even before the
            // control group has a leader.
            directory.set_allowed_version(queue::Rows::shard(rows).version_in_force());
        }
        let now = Instant::now();
        Ok(StateThread {
            snapshots,
            helpers,
            installing: BTreeMap::new(),
            removed_during_install: BTreeMap::new(),
            store: state.store,
            history,
            shards: state
                .shards
                .into_iter()
                .map(|(id, rows)| (id, Shard::new(rows)))
                .collect(),
            control,
            control_settings,
            control_conf: BTreeMap::new(),
            placement_versions: state.placement_versions,
            silent_ticks: config.retention.silent_ticks(),
            leaving: BTreeSet::new(),
            to_sweep: state.removed_replicas.clone(),
            removed_replicas: state.removed_replicas,
            sweeping: false,
            cleaning: false,
            to_clean: false,
            budget: state.budget,
            shard_count: config.shards,
            streams: Streams::default(),
            replies: replies::Replies::default(),
            bodies: BodyCache::new(BODY_CACHE_BYTES),
            inbox: mail,
            mailboxes: to,
            log,
            reader,
            headers,
            directory,
            health,
            policy: Policy {
                retry: *config.retry.borrow(),
                reports: config.report_settings.borrow().clone().unwrap_or_default(),
            },
            retry: config.retry.clone(),
            report_settings: config.report_settings.clone(),
            config_wait: Some(declared::ConfigWait::default())
                .filter(|_| config.report_settings.borrow().is_none()),
            seed: rand::random(),
            supported_version: config.state_machine,
            tickets,
            flushing: false,
            moved: moved::PendingRelocations::new(collect),
            next_flush: now + FLUSH_INTERVAL,
            next_publish: now,
            repair_pins: Vec::new(),
            flushing_repair_pins: Vec::new(),
        })
    }

    /// Runs until told to stop.
    pub fn run(mut self) {
        self.start_cleanup();
        loop {
            let now = Instant::now();
            let wake = self.next_wake(now);
            let mut more = match self.inbox.recv_timeout(wake.saturating_duration_since(now)) {
                Ok(event) => self.handle_event(event),
                Err(RecvTimeoutError::Timeout) => true,
                Err(RecvTimeoutError::Disconnected) => false,
            };
            for _ in 0..MAX_EVENTS_PER_BATCH {
                let Ok(event) = self.inbox.try_recv() else {
                    break;
                };
                more &= self.handle_event(event);
            }
            if !more {
                return self.finish();
            }
            self.apply_config_changes();
            self.run_leaders();
            // Submit all leaders' proposals together so that they share one write.
            self.mailboxes.raft.work();
            self.flush_if_due();
            self.sweep_if_due();
            if let Some(error) = self.shards.values().find_map(|s| s.rows.error()) {
                self.health
                    .stop_permanently(&format!("the metadata store failed: {error}"));
                self.mailboxes.raft.send(RaftEvent::Stop);
                return;
            }
        }
    }

    fn next_wake(&mut self, now: Instant) -> Instant {
        let mut wake = now + MAX_IDLE_SLEEP;
        if !self.flushing {
            wake = wake.min(self.next_flush);
        }
        for shard in self.shards.values_mut() {
            if let Some(leader) = &mut shard.leader {
                wake = wake.min(leader.next_wake(&self.streams, now));
            }
        }
        wake
    }

    /// Handles an event. Returns `false` to stop the thread.
    fn handle_event(&mut self, event: StateEvent) -> bool {
        match event {
            StateEvent::Committed {
                group,
                tickets,
                entries,
            } => self.apply_committed(group, tickets, entries),
            StateEvent::Failed {
                group,
                ticket,
                reason: why,
            } => {
                let address = self.directory.leader_address(group);
                if group == queue::control::CONTROL_GROUP {
                    if let Some(control) = &mut self.control {
                        control.on_proposal_failed(ticket);
                    }
                } else if let Some(leader) =
                    self.shards.get_mut(&group).and_then(|s| s.leader.as_mut())
                {
                    let mut out = LeaderOutput::default();
                    leader.fail_proposal(ticket, why, &address, &mut out);
                    self.replies.deliver(&mut out);
                }
            }
            StateEvent::Role {
                group,
                leader,
                term,
            } => self.handle_role_change(group, leader, term),
            StateEvent::ConfChanged {
                group,
                index,
                members,
            } => {
                if let Some(shard) = self.shards.get_mut(&group) {
                    shard.conf.insert(index, members);
                } else if group == queue::control::CONTROL_GROUP {
                    self.control_conf.insert(index, members);
                }
            }
            StateEvent::Appends(calls) => self.handle_appends(calls),
            StateEvent::Settles(calls) => self.handle_settles(calls),
            StateEvent::Lease(stream, call) => self.lease(stream, call),
            StateEvent::Ask(question) => self.handle_query(question),
            StateEvent::Records(group, call) => self.records_call(group, call),
            StateEvent::HeaderRead(pending, header) => self.header_read(pending, &header),
            StateEvent::Unreadable(what) => {
                let (group, id) = (what.shard + 1, what.id);
                if !self.with_leader(group, |leader, cx| leader.handle_unreadable_body(what, cx)) {
                    self.streams.refund(id.stream, id.bytes);
                }
            }
            StateEvent::Orders(orders) => self.apply_orders(orders),
            StateEvent::Destroyed { group, peer } => self.finish_removal(group, peer),
            StateEvent::Needed { group } => self.cancel_removal(group),
            StateEvent::NodeReport { node, report } => {
                if let Some(control) = &mut self.control {
                    control.on_node_report(node, report, Instant::now());
                }
            }
            StateEvent::Members(call) => self.members_call(call),
            StateEvent::Put(call) => self.put_call(call),
            StateEvent::Swept(result) => self.swept(result),
            StateEvent::Cleaned(result) => self.cleanup_finished(result),
            StateEvent::Moved { moves, hurry } => self.relocate(moves, hurry),
            StateEvent::LocateBody {
                group,
                index,
                reply,
            } => {
                let rows = self.shards.get(&group).map(|shard| &shard.rows);
                let found = rows.and_then(|rows| Some((rows.group(), rows.locate(index)?)));
                let _ = reply.send(found);
            }
            StateEvent::BodyRepaired {
                replica,
                index,
                from,
                to,
                pin,
            } => {
                // A no-op if the body was settled or collected meanwhile. The pin is released with
                // the next flush either way.
                self.move_row(replica, index, from, to);
                self.repair_pins.push(pin);
            }
            StateEvent::Snapshot { group, work } => self.snapshot(group, work),
            StateEvent::Flushed(result) => return self.flushed(result),
            StateEvent::Stop => return false,
        }
        true
    }
}

/// Checks that this binary supports the group's state machine version.
fn check_version(group: u32, rows: &GroupState, supported_version: u32) -> Result<(), Error> {
    let in_force = queue::Rows::shard(rows).version_in_force();
    match in_force <= supported_version {
        true => Ok(()),
        false => Err(Error::Recovered(format!(
            "group {group} has come to version {in_force} of the state machine, and this program knows those up to {supported_version}: \
             start the version of postroad that ran here before, or a newer one"
        ))),
    }
}

/// Returns the milliseconds this machine has been suspended since boot.
#[cfg(target_os = "linux")]
fn slept_ms() -> u64 {
    use rustix::time::{ClockId, clock_gettime};
    let ms = |clock| {
        let time = clock_gettime(clock);
        time.tv_sec * 1_000 + time.tv_nsec / 1_000_000
    };
    u64::try_from(ms(ClockId::Boottime) - ms(ClockId::Monotonic)).unwrap_or(0)
}

/// Only Linux reports the time spent suspended.
#[cfg(not(target_os = "linux"))]
fn slept_ms() -> u64 {
    0
}
