//! The state thread: applies committed log entries, runs the leader logic of the shards that this
//! node leads, and flushes the state to disk.
//!
//! Leader logic and applying share a thread on purpose. The leader reads the applied state, so it
//! needs no lock and never sees a partly applied entry. Raft and the log writer have their own
//! threads and never wait for the state thread.

mod appends;
mod history;
mod replies;
mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use bytes::Bytes;
use leader::placement::{HostedReplica, ReplicaChange, decide_replica_change};
use leader::shares::DiskShares;
use leader::{
    BodyCache, DsnSettings, GroupPlacementOrder, Leader, LeaderConfig, LeaderContext,
    LeaderEnvironment, LeaderOutput, LeaseRequestRouting, LeaseStreamId, LeaseStreams,
    PendingHeaderRead, ProposalId, RetryAndDsnPolicy,
};
use proto::v1;
use proto::v1::lease_request::What as LeaseRequest;
use queue::control::{
    GroupPlacement, log_group, node_of_peer, peer_id_of_replica, raft_group_of_replica,
    raft_group_of_shard,
};
use queue::{Effect, Rows};
use replica::collect::{BodyMoveBatch, GcThreadEvent};
use replica::node::{
    CommittedEntry, GroupConfig, Membership, MembershipPlan, RaftGroup, SnapshotInput, SnapshotMeta,
};
use replica::state::{
    CompletedFlush, CompletedImport, GroupState, MetadataStore, SegmentLiveData, StaleRowCleaner,
    StoreError,
};
use replica::storage::{CacheBudget, GroupLog};
use tokio::sync::{broadcast, watch};
use util::clock::unix_ms;
use wal::{EntryKind, HardState, LogReader, RecordLocation};

use history::HistoryEventBatch;
use replies::ReplySender;
use shares::SharesUpkeep;

use super::control::{
    ControlGroupReplica, ControlGroupSettings, redirect_config_write, redirect_membership_request,
};
use super::recover::{RecoveredState, initial_membership};
use super::{NodeHealth, queries, snapshots};
use crate::cluster_view::ClusterView;
use crate::config::{Config, Error};
use crate::event::{
    ConfigWriteCall, DeliveryResultCall, IndexedRecordChanges, LeaseStreamEvent, LogThreadEvent,
    MembershipCall, RaftThreadEvent, RecordReadTime, RecordsCall, ShardRequest,
    SnapshotInstallError, SnapshotWork, StateThreadEvent, ThreadMailboxes,
};

/// Maximum number of events that the state thread handles before it runs the shard leaders.
/// Requests in one batch share log entries.
const MAX_EVENTS_PER_BATCH: usize = 4096;

/// Interval between flushes of the applied state to the metadata store. The state is also flushed
/// on reaching [`STATE_FLUSH_THRESHOLD_BYTES`]. The interval bounds log replay after a restart, and
/// messages that leave the queue sooner never reach the metadata store.
const STATE_FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// Estimated size in bytes of unflushed state that triggers an early flush to the metadata store.
/// See [`STATE_FLUSH_INTERVAL`].
const STATE_FLUSH_THRESHOLD_BYTES: usize = 64 << 20;

/// Size in bytes of the cache of recent message bodies, used to send leased messages to delivery
/// nodes and to build DSNs. The cache shares buffers with the Raft entry cache while both hold a
/// body.
const BODY_CACHE_BYTES: usize = 48 << 20;

/// How often cluster time is published to clients.
const CLUSTER_TIME_PUBLISH_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time that the state thread sleeps when no events arrive.
const MAX_IDLE_SLEEP: Duration = Duration::from_millis(500);

/// How long leaders wait for config at startup. A missing or unreachable config source must not
/// stop mail. Clients retry for longer than this.
const CONFIG_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of log entries that a record watcher may fall behind before its watch is ended.
/// Bounds the memory held by a stalled watcher.
const WATCH_LAG_ENTRIES_MAX: usize = 256;

/// The state thread's data for one queue shard that has a replica on this node.
pub struct LocalShard {
    pub rows: GroupState,
    pub leader: Option<Leader>,
    pub record_feed: RecordChangeFeed,
    /// Tickets (proposal IDs) of log entries that are committed but not yet applied, by entry
    /// index.
    pub tickets: BTreeMap<u64, ProposalId>,
    /// Membership changes waiting for their entry to be applied, by index.
    pub pending_memberships: BTreeMap<u64, Membership>,
}

impl LocalShard {
    /// Creates a shard from its stored state.
    pub fn new(rows: GroupState) -> LocalShard {
        LocalShard {
            rows,
            leader: None,
            record_feed: RecordChangeFeed::default(),
            tickets: BTreeMap::new(),
            pending_memberships: BTreeMap::new(),
        }
    }
}

/// All data owned by the state thread.
pub struct StateThread {
    pub store: MetadataStore,
    pub history: Arc<crate::history_service::History>,
    pub shards: BTreeMap<u32, LocalShard>,
    /// The control group's state. `None` unless this node has a replica of the control group.
    pub control: Option<ControlGroupReplica>,
    pub control_settings: ControlGroupSettings,
    /// Control group membership changes waiting for their entry to be applied.
    pub pending_control_memberships: BTreeMap<u64, Membership>,
    /// The placement version at which each replica was created, by log group ID.
    pub placement_versions: BTreeMap<u32, u64>,
    /// Number of Raft ticks after which an unresponsive follower counts as silent. See
    /// `GroupLimits::silent_ticks`.
    pub silent_ticks: u64,
    /// Groups whose replica is being removed.
    pub groups_being_removed: BTreeSet<u32>,
    /// Log group IDs of removed replicas, which must never be recreated.
    pub removed_replicas: BTreeSet<u32>,
    /// Removed replicas whose rows have yet to be deleted.
    pub replicas_to_delete: BTreeSet<u32>,
    pub deleting_replica_rows: bool,
    /// Whether state rows that were replaced by snapshots are being deleted in the background.
    pub cleaning: bool,
    pub cleanup_requested: bool,
    pub cache_budget: Arc<CacheBudget>,
    pub shard_count: u32,
    pub streams: LeaseStreams,
    pub replies: replies::PendingReplies,
    pub bodies: BodyCache,
    pub shares: DiskShares,
    shares_upkeep: SharesUpkeep,
    pub inbox: Receiver<StateThreadEvent>,
    pub mailboxes: ThreadMailboxes,
    pub log: Sender<LogThreadEvent>,
    pub reader: LogReader,
    pub headers: Sender<super::queries::HeaderReadRequest>,
    pub directory: ClusterView,
    pub health: super::NodeHealth,
    pub policy: RetryAndDsnPolicy,
    /// Updates to the retry policy.
    pub retry: watch::Receiver<queue::retry::RetryPolicy>,
    /// Updates to the DSN settings.
    pub report_settings: watch::Receiver<Option<Arc<DsnSettings>>>,
    /// Set while leaders wait for the initial config. `None` once it has arrived or timed out.
    pub config_wait: Option<StartupConfigWait>,
    pub seed: u64,
    /// The highest state machine version that this binary advertises.
    pub supported_version: u32,
    pub tickets: Arc<AtomicU64>,
    pub snapshots: super::SnapshotCoordinator,
    pub helpers: super::HelperThreads,
    /// Groups whose rows are being replaced by a snapshot. Holds the snapshot until the install
    /// starts.
    pub installing: BTreeMap<u32, Option<replica::node::SnapshotMeta>>,
    /// Replicas removed from Raft while a snapshot install is still running. Maps group to peer ID.
    pub removed_during_install: BTreeMap<u32, u64>,
    pub flushing: bool,
    /// Moves of message bodies by the log garbage collector whose new locations are not yet
    /// durable.
    pub pending_relocations: PendingBodyRelocations,
    pub next_flush: Instant,
    pub next_publish: Instant,
    /// IDs of the pins that keep log segments from being recycled, for bodies repaired since the
    /// last flush started. Pins from before that are in `flushing_repair_pins`.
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
        mail: Receiver<StateThreadEvent>,
        to: ThreadMailboxes,
        log: Sender<LogThreadEvent>,
        reader: LogReader,
        headers: Sender<super::queries::HeaderReadRequest>,
        collect: Sender<replica::collect::GcThreadEvent>,
        directory: ClusterView,
        health: super::NodeHealth,
        control_settings: ControlGroupSettings,
        history: Arc<crate::history_service::History>,
        snapshots: super::SnapshotCoordinator,
        helpers: super::HelperThreads,
    ) -> Result<StateThread, Error> {
        let tickets = control_settings.tickets.clone();
        let damaged = |e| {
            Error::Recovered(format!(
                "the queue cluster's metadata on this node is \
         corrupt: {e}"
            ))
        };
        let control = state
            .control
            .map(|rows| ControlGroupReplica::new(rows, control_settings.clone()));
        let control = control.transpose().map_err(damaged)?;
        if let Some(control) = &control {
            control.publish_client_addresses(&directory);
        }
        for (group, rows) in &state.shards {
            check_state_machine_version(*group, rows, config.state_machine)?;
            // After a restart, clients must see that suppressions are supported even before the
            // control group has a leader.
            directory.set_allowed_version(queue::Rows::shard_state(rows).active_version());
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
                .map(|(id, rows)| (id, LocalShard::new(rows)))
                .collect(),
            control,
            control_settings,
            pending_control_memberships: BTreeMap::new(),
            placement_versions: state.placement_versions,
            silent_ticks: config.retention.max_silence_in_raft_ticks(),
            groups_being_removed: BTreeSet::new(),
            replicas_to_delete: state.removed_replicas.clone(),
            removed_replicas: state.removed_replicas,
            deleting_replica_rows: false,
            cleaning: false,
            cleanup_requested: false,
            cache_budget: state.budget,
            shard_count: config.shards,
            streams: LeaseStreams::default(),
            replies: replies::PendingReplies::default(),
            bodies: BodyCache::new(BODY_CACHE_BYTES),
            shares: DiskShares::new(config.segment_bytes),
            shares_upkeep: SharesUpkeep::new(now),
            inbox: mail,
            mailboxes: to,
            log,
            reader,
            headers,
            directory,
            health,
            policy: RetryAndDsnPolicy {
                retry: *config.retry.borrow(),
                reports: config.report_settings.borrow().clone().unwrap_or_default(),
            },
            retry: config.retry.clone(),
            report_settings: config.report_settings.clone(),
            config_wait: Some(StartupConfigWait::default())
                .filter(|_| config.report_settings.borrow().is_none()),
            seed: rand::random(),
            supported_version: config.state_machine,
            tickets,
            flushing: false,
            pending_relocations: PendingBodyRelocations::new(collect),
            next_flush: now + STATE_FLUSH_INTERVAL,
            next_publish: now,
            repair_pins: Vec::new(),
            flushing_repair_pins: Vec::new(),
        })
    }

    /// Runs the state thread's event loop until a stop event arrives or the metadata store fails.
    pub fn run(mut self) {
        self.start_stale_row_cleanup();
        self.recount_shares();
        loop {
            let now = Instant::now();
            let wake = self.next_wakeup_time(now);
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
                return self.shut_down();
            }
            self.apply_config_changes();
            self.maintain_shares();
            self.run_leaders();
            // Submit all leaders' proposals together so that they share one write.
            self.mailboxes.raft.process_pending();
            self.flush_if_due();
            self.delete_removed_replicas_if_due();
            if let Some(error) = self.shards.values().find_map(|s| s.rows.read_error()) {
                self.health
                    .stop_permanently(&format!("the metadata store failed: {error}"));
                self.mailboxes.raft.send(RaftThreadEvent::Stop);
                return;
            }
        }
    }

    fn next_wakeup_time(&mut self, now: Instant) -> Instant {
        let mut wake = now + MAX_IDLE_SLEEP;
        wake = self.next_count_time().map_or(wake, |at| wake.min(at));
        if !self.flushing {
            wake = wake.min(self.next_flush);
        }
        for shard in self.shards.values_mut() {
            if let Some(leader) = &mut shard.leader {
                wake = wake.min(leader.next_wakeup_time(&self.streams, now));
            }
        }
        wake
    }

    /// Handles an event. Returns `false` to stop the thread.
    fn handle_event(&mut self, event: StateThreadEvent) -> bool {
        match event {
            StateThreadEvent::Committed {
                group,
                tickets,
                entries,
            } => self.apply_committed_entries(group, tickets, entries),
            StateThreadEvent::Failed {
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
                    self.replies.send_leader_output(&mut out);
                }
            }
            StateThreadEvent::Role {
                group,
                leader,
                term,
            } => self.handle_role_change(group, leader, term),
            StateThreadEvent::ConfChanged {
                group,
                index,
                members,
            } => {
                if let Some(shard) = self.shards.get_mut(&group) {
                    shard.pending_memberships.insert(index, members);
                } else if group == queue::control::CONTROL_GROUP {
                    self.pending_control_memberships.insert(index, members);
                }
            }
            StateThreadEvent::Appends(calls) => self.handle_appends(calls),
            StateThreadEvent::Settles(calls) => self.handle_settles(calls),
            StateThreadEvent::Lease(stream, call) => self.handle_lease_call(stream, call),
            StateThreadEvent::ShardRequest(question) => self.handle_query(question),
            StateThreadEvent::Records(group, call) => self.handle_records_call(group, call),
            StateThreadEvent::HeaderRead(pending, header) => self.on_header_read(pending, &header),
            StateThreadEvent::Unreadable(what) => {
                let (group, id) = (raft_group_of_shard(what.shard), what.id);
                if !self.with_leader(group, |leader, cx| leader.handle_unreadable_body(what, cx)) {
                    self.streams.refund_credit(id.stream, id.bytes);
                }
            }
            StateThreadEvent::Orders(orders) => self.apply_placement_orders(orders),
            StateThreadEvent::Destroyed { group, peer } => self.finish_replica_removal(group, peer),
            StateThreadEvent::Needed { group } => self.cancel_replica_removal(group),
            StateThreadEvent::NodeReport { node, report } => {
                if let Some(control) = &mut self.control {
                    control.on_node_report(node, report, Instant::now());
                }
            }
            StateThreadEvent::Members(call) => self.handle_members_call(call),
            StateThreadEvent::Put(call) => self.handle_put_call(call),
            StateThreadEvent::ReplicaRowsDeleted(result) => self.on_replica_rows_deleted(result),
            StateThreadEvent::SnapshotRowsDeleted(result) => self.on_stale_rows_deleted(result),
            StateThreadEvent::Moved { moves, hurry } => self.apply_body_moves(moves, hurry),
            StateThreadEvent::LocateBody {
                group,
                index,
                reply,
            } => {
                let rows = self.shards.get(&group).map(|shard| &shard.rows);
                let found = rows.and_then(|rows| Some((rows.group_id(), rows.locate_body(index)?)));
                let _ = reply.send(found);
            }
            StateThreadEvent::BodyRepaired {
                replica,
                index,
                from,
                to,
                pin,
            } => {
                // Does nothing if the message was settled or its body was moved by garbage
                // collection in the meantime. The log segment is unpinned after the next flush
                // either way.
                self.update_body_location(replica, index, from, to);
                self.repair_pins.push(pin);
            }
            StateThreadEvent::Snapshot { group, work } => self.handle_snapshot_work(group, work),
            StateThreadEvent::Flushed(result) => return self.on_flush_finished(result),
            StateThreadEvent::Stop => return false,
        }
        true
    }
}

/// Methods that apply committed log entries and respond to waiting requests.
impl StateThread {
    /// Applies entries in order and responds to waiting requests.
    fn apply_committed_entries(
        &mut self,
        group: u32,
        tickets: Vec<(u64, ProposalId)>,
        entries: Vec<CommittedEntry>,
    ) {
        let Some(last) = entries.last().map(|e| e.index) else {
            if let Some(shard) = self.shards.get_mut(&group) {
                shard.tickets.extend(tickets);
            } else if let Some(control) = &mut self.control {
                control.record_committed_tickets(tickets);
            }
            return;
        };
        if group == queue::control::CONTROL_GROUP {
            let Some(mut control) = self.control.take() else {
                return;
            };
            control.record_committed_tickets(tickets);
            for entry in entries {
                let context = self.read_command(group, &entry);
                if self.health.stop_reason().is_some() {
                    return;
                }
                control.apply_entry(&entry, context, &self.directory, &self.health);
                if self.health.stop_reason().is_some() {
                    self.mailboxes.raft.send(RaftThreadEvent::Stop);
                }
                if let Some(members) = self.pending_control_memberships.remove(&entry.index) {
                    control.store_raft_membership(replica::wire::members::to_bytes(&members));
                }
            }
            self.control = Some(control);
        } else {
            let Some(mut shard) = self.shards.remove(&group) else {
                return;
            };
            shard.tickets.extend(tickets);
            // Read the clock once per batch. Reading it per entry costs a tenth of this thread's
            // time.
            let now = Instant::now();
            let mut out = LeaderOutput::default();
            let first = shard.rows.applied().0 + 1;
            let mut events = HistoryEventBatch::new(&self.history, group, shard.leader.is_some());
            for entry in entries {
                self.apply_shard_entry(group, &mut shard, &entry, now, &mut events, &mut out);
            }
            // Record the events only if all state reads succeeded, because they may be wrong
            // otherwise. The entries are applied again after the restart.
            if shard.rows.read_error().is_none() {
                events.commit_to_history(&self.history, first..=shard.rows.applied().0);
            }
            shard.tickets = shard.tickets.split_off(&(last + 1));
            self.shards.insert(group, shard);
            self.dispatch_leader_output(group, out);
        }
        let _ = self.mailboxes.applied.send((group, last));
    }

    fn apply_shard_entry(
        &mut self,
        group: u32,
        shard: &mut LocalShard,
        entry: &CommittedEntry,
        now: Instant,
        events: &mut HistoryEventBatch,
        out: &mut LeaderOutput,
    ) {
        // After an unreadable or undecodable entry stops the node, later entries must not be
        // applied and nothing is flushed.
        if entry.index <= shard.rows.applied().0 || self.health.stop_reason().is_some() {
            return;
        }
        let mut effects = Vec::new();
        if entry.kind == EntryKind::Normal {
            let context = self.read_command(group, entry);
            if self.health.stop_reason().is_some() {
                return;
            }
            if !context.is_empty() {
                match replica::wire::log::decode_with_offset(&context, self.supported_version) {
                    Ok((facts, offset_ms)) => {
                        let offset = leader::ClockOffset(offset_ms);
                        effects = events.apply_entry(&mut shard.rows, entry.index, &facts, offset);
                    }
                    Err(error) => {
                        let text = format!(
                            "failed to decode log entry {} of Raft group {group}: {error}. \
                             Stopping this queue node; restart it with the postroad version that \
                             the rest of the cluster runs",
                            entry.index
                        );
                        self.health.stop_permanently(&text);
                        self.mailboxes.raft.send(RaftThreadEvent::Stop);
                        return;
                    }
                }
            }
        }
        track_body_locations(&mut shard.rows, entry.index, entry.location, &effects);
        self.shares.apply_effects(group, &effects, now);
        shard.rows.set_applied(entry.index, entry.term);
        if let Some(members) = shard.pending_memberships.remove(&entry.index) {
            shard
                .rows
                .set_conf_state(replica::wire::members::to_bytes(&members));
        }
        let digested = self.check_state_digest(group, shard, entry.index, &effects);
        shard.record_feed.publish(entry.index, &effects);
        let ticket = shard.tickets.remove(&entry.index);
        let Some(leader) = &mut shard.leader else {
            return;
        };
        let mut cx = LeaderContext {
            rows: &mut shard.rows,
            streams: &mut self.streams,
            bodies: &mut self.bodies,
            now,
            out,
        };
        leader.applied((entry.index, entry.term), ticket, &effects, &mut cx);
        if let Some(next) = digested {
            leader.on_digest_computed(&next, now);
        }
        // Respond as each entry is applied, not at the end of the batch.
        self.replies.send_leader_output(out);
    }

    /// If the applied entry requests it, computes a digest over a range of state rows and compares
    /// it with other replicas' digests to detect divergence. Returns the key at which the next
    /// digest starts.
    fn check_state_digest(
        &mut self,
        group: u32,
        shard: &mut LocalShard,
        index: u64,
        effects: &[Effect],
    ) -> Option<Vec<u8>> {
        let (from, rows) = effects.iter().find_map(|effect| match effect {
            Effect::DigestRequested { from, rows } => Some((from, *rows)),
            _ => None,
        })?;
        let start = Instant::now();
        let found = replica::state::digest(&mut shard.rows, from, rows);
        metrics::histogram!("postroad_digest_seconds").record(start.elapsed());
        // Skip the digest comparison if a state row could not be read, because that error stops
        // this replica anyway.
        if shard.rows.read_error().is_none() {
            let own = self.directory.own_node_id();
            let judgement = self
                .directory
                .record_state_digest(group, index, own, found.digest.0);
            if self.health.handle_digest_comparison(group, &judgement) {
                self.mailboxes.raft.send(RaftThreadEvent::Stop);
            }
        }
        Some(found.next)
    }

    /// Returns an entry's encoded command, reading it from the log if it is not cached (after a
    /// restart).
    fn read_command(&self, group: u32, entry: &CommittedEntry) -> Bytes {
        if let Some(context) = &entry.context {
            return context.clone();
        }
        let read = match entry.location {
            Some(location) => self
                .reader
                .read_entry(location, group, entry.index)
                .map_err(|e| e.to_string()),
            None => Err("the entry's position in the Raft log files is unknown".to_owned()),
        };
        match read {
            Ok(entry) => entry.context,
            Err(error) => {
                let text = format!(
                    "failed to read log entry {} of Raft group {group}: {error}",
                    entry.index
                );
                self.health.stop_permanently(&text);
                self.mailboxes.raft.send(RaftThreadEvent::Stop);
                Bytes::new()
            }
        }
    }
}

/// Handles client requests to the shards that this node leads: lease, settle and queries.
impl StateThread {
    fn handle_settles(&mut self, calls: Vec<DeliveryResultCall>) {
        for call in calls {
            let group = raft_group_of_shard(call.shard);
            let leads = self.shards.get(&group).is_some_and(|s| s.leader.is_some());
            if !leads {
                let address = self.directory.leader_address(group);
                call.reply
                    .send(proto::v1::SettleOutcome::NotLeader, address);
                continue;
            }
            let request = self.replies.add_request(ReplySender::Settle(call.reply));
            self.with_leader(group, |leader, cx| {
                leader.handle_delivery_result(call.item, request, cx);
            });
        }
    }

    fn handle_lease_call(&mut self, id: LeaseStreamId, call: LeaseStreamEvent) {
        let request = match call {
            LeaseStreamEvent::Connected { hello, to } => {
                self.replies.add_lease_stream(id, to);
                return self.streams.register_stream(id, &hello);
            }
            LeaseStreamEvent::Disconnected => {
                self.replies.remove_lease_stream(id);
                for (shard, session) in self.streams.remove_stream(id) {
                    self.with_leader(raft_group_of_shard(shard), |leader, _| {
                        leader.on_session_detached(session)
                    });
                }
                return;
            }
            LeaseStreamEvent::Request(request, _permit) => request,
        };
        let Some(what) = request.what else { return };
        match self.streams.route_request(id, what) {
            LeaseRequestRouting::Done => {}
            LeaseRequestRouting::Request(shard, what) => {
                self.handle_shard_lease_request(id, shard, what)
            }
            LeaseRequestRouting::FlowControlHint(sessions, hint) => {
                for (shard, session) in sessions {
                    self.with_leader(raft_group_of_shard(shard), |leader, cx| {
                        leader.apply_flow_control_hint(session, &hint, cx.now)
                    });
                }
            }
        }
    }

    fn handle_shard_lease_request(&mut self, id: LeaseStreamId, shard: u32, what: LeaseRequest) {
        let group = raft_group_of_shard(shard);
        if self.shards.get(&group).is_none_or(|s| s.leader.is_none()) {
            let leader_address = self.directory.leader_address(group);
            let not_leader = proto::v1::NotLeader { leader_address };
            let not_leader = proto::v1::lease_event::What::NotLeader(not_leader);
            let mut out = LeaderOutput::default();
            out.push_lease_event(id, shard, not_leader);
            return self.replies.send_leader_output(&mut out);
        }
        self.with_leader(group, |leader, cx| {
            leader.handle_lease_request(id, what, cx)
        });
    }

    fn handle_query(&mut self, query: ShardRequest) {
        let Some(query) = self.answer_if_about_shares(query, None) else {
            return;
        };
        let group = raft_group_of_shard(query.shard());
        let address = self.directory.leader_address(group);
        let shard = self.shards.get_mut(&group);
        let led =
            shard.and_then(|s| Some((s.leader.as_mut().filter(|l| l.is_ready())?, &mut s.rows)));
        let Some((leader, rows)) = led else {
            return query.reply_not_leader(address);
        };
        let time = queue::Timestamp(leader.wall_ms(Instant::now()));
        let live = queries::LeaderView {
            leader,
            streams: &self.streams,
            time,
        };
        match query {
            ShardRequest::TenantScoped(tenant, asked) => {
                if let Some(act) =
                    queries::tenant::answer_tenant_query(&tenant, *asked, rows, &live)
                {
                    self.handle_query(act);
                }
            }
            ShardRequest::Act(mut request, reply) => {
                queries::cut_action(&mut request, queries::ACTION_RECIPIENTS_MAX, rows);
                let id = self.replies.add_request(ReplySender::Act(reply));
                self.with_leader(group, |leader, cx| {
                    leader.propose_admin_action(id, &request, cx)
                });
            }
            other => queries::answer_query(other, rows, &live),
        }
    }

    /// Resumes a leader operation that was waiting for a message header to be read from disk. If
    /// leadership was lost, the request's outcome is unknown.
    fn on_header_read(&mut self, pending: PendingHeaderRead, header: &Bytes) {
        let group = pending.raft_group(self.shard_count);
        if self.shards.get(&group).is_none_or(|s| s.leader.is_none()) {
            if let PendingHeaderRead::Settle(_, request) = pending {
                self.replies.drop_request(request);
            }
            return;
        }
        self.with_leader(group, |leader, cx| {
            leader.on_header_read(pending, header, cx);
        });
    }

    /// Runs `f` on a shard's leader and dispatches its output. Returns `false` if this node is not
    /// the leader.
    fn with_leader(
        &mut self,
        group: u32,
        f: impl FnOnce(&mut Leader, &mut LeaderContext<'_, GroupState>),
    ) -> bool {
        let Some(shard) = self.shards.get_mut(&group) else {
            return false;
        };
        let Some(leader) = &mut shard.leader else {
            return false;
        };
        let mut out = LeaderOutput::default();
        let mut cx = LeaderContext {
            rows: &mut shard.rows,
            streams: &mut self.streams,
            bodies: &mut self.bodies,
            now: Instant::now(),
            out: &mut out,
        };
        f(leader, &mut cx);
        self.dispatch_leader_output(group, out);
        true
    }
}

/// Lifecycle of the shard leaders on this node. A leader lives for one term and runs after each
/// batch of events.
impl StateThread {
    fn handle_role_change(&mut self, group: u32, leads: bool, term: u64) {
        let now = Instant::now();
        let own_ms = unix_ms();
        let others = self.directory.peer_wall_clocks(group, now);
        if group == queue::control::CONTROL_GROUP {
            if let Some(control) = &mut self.control {
                control.on_role_change(leads, term, own_ms);
            }
            return;
        }
        let Some(shard) = self.shards.get_mut(&group) else {
            return;
        };
        if shard
            .leader
            .as_ref()
            .is_some_and(|l| leads && l.term == term)
        {
            return;
        }
        if shard.leader.is_some() {
            shard.tickets.clear();
            self.step_down_leader(group);
        }
        let Some(shard) = self.shards.get_mut(&group).filter(|_| leads) else {
            return;
        };
        tracing::debug!(group, term, "leads");
        let config = LeaderConfig {
            group,
            term,
            policy: self.policy.clone(),
            applied: shard.rows.applied().0,
            awaits_policy: self.config_wait.is_some(),
            seed: self.seed,
            tickets: self.tickets.clone(),
        };
        let mut leader = Leader::new_elected(config, own_ms, &others, now);
        let mut out = LeaderOutput::default();
        if self.config_wait.is_none() && shard.rows.applied().1 == term {
            leader.start_serving(&mut LeaderContext {
                rows: &mut shard.rows,
                streams: &mut self.streams,
                bodies: &mut self.bodies,
                now,
                out: &mut out,
            });
        }
        shard.leader = Some(leader);
        self.dispatch_leader_output(group, out);
    }

    /// Stops this node's leader of a group, if any, and redirects waiting clients to the next
    /// leader.
    fn step_down_leader(&mut self, group: u32) {
        let Some(shard) = self.shards.get_mut(&group) else {
            return;
        };
        shard.record_feed = Default::default();
        let Some(leader) = shard.leader.take() else {
            return;
        };
        let (address, mut out) = (
            self.directory.leader_address(group),
            LeaderOutput::default(),
        );
        leader.step_down(&address, &mut self.streams, &mut out);
        self.streams.on_leader_change(group - 1, &mut out);
        self.replies.send_leader_output(&mut out);
    }

    fn run_leaders(&mut self) {
        let (now, wall, slept) = (Instant::now(), unix_ms(), slept_ms());
        let (mut outs, mut agreed_ms) = (Vec::new(), 0);
        for (group, shard) in &mut self.shards {
            let Some(leader) = &mut shard.leader else {
                continue;
            };
            let mut out = LeaderOutput::default();
            let mut cx = LeaderContext {
                rows: &mut shard.rows,
                streams: &mut self.streams,
                bodies: &mut self.bodies,
                now,
                out: &mut out,
            };
            let environment = LeaderEnvironment {
                slept_ms: slept,
                voters_supported_version: self
                    .directory
                    .min_voter_version(*group)
                    .min(self.directory.allowed_state_machine_version())
                    .min(self.supported_version),
            };
            leader.run_pending_work(environment, &mut cx);
            outs.push((*group, out));
            if leader.is_clock_check_due(now) {
                leader.compare_wall_clocks(
                    wall,
                    &self.directory.peer_wall_clocks(*group, now),
                    now,
                );
            }
            agreed_ms = leader.wall_ms(now);
        }
        for (group, out) in outs {
            self.dispatch_leader_output(group, out);
        }
        if let Some(control) = &mut self.control {
            let know = self
                .directory
                .min_voter_version(queue::control::CONTROL_GROUP);
            let proposals =
                control.plan_proposals(now, unix_ms(), know.min(self.supported_version));
            self.propose_to_control_group(proposals);
        }
        if now >= self.next_publish {
            self.next_publish = now + CLUSTER_TIME_PUBLISH_INTERVAL;
            self.directory.set_cluster_time(agreed_ms);
            self.directory.publish_topology();
        }
    }

    /// Dispatches a leader's output: responses, proposals and header reads.
    fn dispatch_leader_output(&mut self, group: u32, mut out: LeaderOutput) {
        self.replies.send_leader_output(&mut out);
        if !out.proposals.is_empty() {
            let replies = self.replies.take_commit_replies(out.at_commit);
            let proposals = out.proposals;
            self.mailboxes
                .raft
                .enqueue_without_waking(RaftThreadEvent::Propose {
                    group,
                    proposals,
                    replies,
                });
        }
        for (pending, pieces) in out.reads {
            let _ = self.headers.send((group, pending, pieces));
        }
    }
}

/// Methods that flush the applied state to the metadata store, which allows the Raft log to be
/// truncated.
impl StateThread {
    fn flush_if_due(&mut self) {
        let now = Instant::now();
        let bytes: usize = self.shards.values().map(|s| s.rows.overlay_bytes()).sum();
        if self.flushing
            || self.health.stop_reason().is_some()
            || (now < self.next_flush && bytes < STATE_FLUSH_THRESHOLD_BYTES)
        {
            return;
        }
        self.next_flush = now + STATE_FLUSH_INTERVAL;
        // Segment pins of relocated bodies are not tracked per group, so keep them all while a
        // snapshot install excludes any group from the flush.
        if self.installing.is_empty() {
            self.pending_relocations.assign_to_flush();
        }
        let Some(flush) = self.prepare_state_flush() else {
            // Nothing to flush, but a follower may have caught up, allowing further truncation.
            return self.publish_durable_state();
        };
        self.flushing = true;
        let state = self.mailboxes.state.clone();
        let history = self.history.clone();
        // Run the flush on a short-lived thread. Only one flush runs at a time.
        let spawned = self.helpers.spawn("flush", move |_| {
            history.sync();
            let _ = state.send(StateThreadEvent::Flushed(flush.run()));
        });
        if let Err(error) = spawned {
            // The rows taken for this flush were dropped with the closure. Reopen the node, so that
            // recovery replays them from the log.
            self.health.reopen(&format!(
                "failed to start a thread to flush the metadata store: {error}"
            ));
            self.mailboxes.raft.send(RaftThreadEvent::Stop);
        }
    }

    fn prepare_state_flush(&mut self) -> Option<replica::state::PendingFlush> {
        // Skip groups whose rows are being replaced by a snapshot.
        let installing = &self.installing;
        let shards = self.shards.values_mut().map(|s| &mut s.rows);
        let control = self.control.as_mut().map(|control| control.rows());
        let groups = shards.chain(control);
        let flush =
            self.store.prepare_flush(groups.filter(|rows| {
                !installing.contains_key(&raft_group_of_replica(rows.group_id()))
            }))?;
        if self.installing.is_empty() {
            self.flushing_repair_pins.append(&mut self.repair_pins);
        }
        Some(flush)
    }

    /// Sends the state of the last durable flush to the log and Raft threads, so that they can
    /// release log segments and truncate the log.
    fn publish_durable_state(&mut self) {
        // Send the set of log segments still in use before the log truncation points. The log
        // thread uses both to release a segment, and must not combine this flush's truncation
        // points with the previous flush's set.
        let (live, applied) = (
            self.store.live_data_by_segment(),
            self.store.durable_applied_indexes(),
        );
        let _ = self.log.send(LogThreadEvent::Durable {
            live: live.clone(),
            applied,
        });
        self.pending_relocations.on_flush_durable(&self.log, live);
        let shards = self
            .shards
            .iter()
            .map(|(group, shard)| (*group, shard.rows.group_id()));
        let control = self.control.as_ref();
        let control =
            control.map(|control| (queue::control::CONTROL_GROUP, control.replica_storage_id()));
        for (group, replica) in shards.chain(control) {
            let applied = self.store.durable_applied_index(replica);
            self.mailboxes
                .raft
                .send(RaftThreadEvent::Durable { group, applied });
        }
    }

    fn on_flush_finished(&mut self, result: Result<CompletedFlush, StoreError>) -> bool {
        self.flushing = false;
        match result {
            Ok(on_flush_finished) => {
                let shards = self.shards.values_mut().map(|s| &mut s.rows);
                let control = self.control.as_mut().map(|control| control.rows());
                self.store
                    .finish_flush(on_flush_finished, shards.chain(control));
                self.publish_durable_state();
                if !self.flushing_repair_pins.is_empty() {
                    let pins = std::mem::take(&mut self.flushing_repair_pins);
                    let _ = self.log.send(LogThreadEvent::Unpin(pins));
                }
                if let Ok(bytes) = self.store.disk_bytes() {
                    let bytes = bytes + self.snapshots.staged_bytes();
                    let _ = self.log.send(LogThreadEvent::MetadataBytes(bytes));
                }
                self.start_snapshot_installs();
                true
            }
            Err(error) => self.handle_store_error("failed to flush the metadata store", &error),
        }
    }

    /// Handles a failed store write, after which the store rejects all writes. If the disk is full,
    /// the node closes and reopens in 5 s. Otherwise it stops permanently and `false` is returned.
    fn handle_store_error(&self, what: &str, error: &StoreError) -> bool {
        let reopens = stop_or_reopen(&self.health, what, error);
        self.mailboxes.raft.send(RaftThreadEvent::Stop);
        reopens
    }

    fn shut_down(mut self) {
        let mut out = LeaderOutput::default();
        for (group, shard) in &mut self.shards {
            if let Some(leader) = shard.leader.take() {
                let address = self.directory.leader_address(*group);
                leader.step_down(&address, &mut self.streams, &mut out);
            }
        }
        self.replies.send_leader_output(&mut out);
        if self.flushing || self.health.stop_reason().is_some() {
            return;
        }
        self.history.sync();
        if let Some(flush) = self.prepare_state_flush()
            && let Err(error) = flush.run()
        {
            tracing::warn!(%error, "the final metadata flush failed; no data is lost, because the Raft log is replayed at the next start");
        }
    }
}

/// Config shared by all leaders on this node: retry policy and DSN settings. At startup, leaders
/// wait until it arrives.
impl StateThread {
    /// Applies changes to the retry policy and DSN settings. The changes affect only the shard
    /// leaders' future decisions.
    fn apply_config_changes(&mut self) {
        // Check for the DSN settings first. The retry policy is published before them, so it has
        // arrived if they have.
        let has_config = self.config_wait.is_some() && self.report_settings.borrow().is_some();
        self.update_retry_policy();
        self.update_report_settings();
        let Some(config_wait) = &mut self.config_wait else {
            return;
        };
        let leads = self.shards.values().any(|shard| shard.leader.is_some());
        if config_wait.is_over(has_config, leads, Instant::now()) {
            self.config_wait = None;
            self.start_waiting_leaders();
        }
    }

    fn update_retry_policy(&mut self) {
        // If the config channel is closed, keep the last retry policy.
        if !self.retry.has_changed().unwrap_or(false) {
            return;
        }
        let retry = *self.retry.borrow_and_update();
        if let Err(error) = retry.validate() {
            tracing::error!(%error, "the configured retry schedule is invalid; keeping the previous schedule");
            return;
        }
        self.policy.retry = retry;
        let leaders = self.shards.values_mut().filter_map(|s| s.leader.as_mut());
        leaders.for_each(|leader| leader.set_retry_policy(retry));
    }

    fn update_report_settings(&mut self) {
        if !self.report_settings.has_changed().unwrap_or(false) {
            return;
        }
        let Some(report_settings) = self.report_settings.borrow_and_update().clone() else {
            return;
        };
        self.policy.reports = report_settings.clone();
        let leaders = self.shards.values_mut().filter_map(|s| s.leader.as_mut());
        leaders.for_each(|leader| leader.set_dsn_settings(report_settings.clone()));
    }

    /// Starts the leaders that were waiting for config.
    fn start_waiting_leaders(&mut self) {
        let mut outs = Vec::new();
        for (group, shard) in &mut self.shards {
            let Some(leader) = &mut shard.leader else {
                continue;
            };
            let applied = shard.rows.applied().1;
            let mut out = LeaderOutput::default();
            let mut cx = LeaderContext {
                rows: &mut shard.rows,
                streams: &mut self.streams,
                bodies: &mut self.bodies,
                now: Instant::now(),
                out: &mut out,
            };
            leader.stop_waiting_for_policy(applied, &mut cx);
            outs.push((*group, out));
        }
        for (group, out) in outs {
            self.dispatch_leader_output(group, out);
        }
    }
}

/// The state thread's part of the Records gRPC service. A scan is only prepared here, and the
/// service performs the read.
impl StateThread {
    fn handle_records_call(&mut self, group: u32, call: RecordsCall) {
        let Some(shard) = self.shards.get_mut(&group) else {
            return;
        };
        let Some(leader) = shard.leader.as_mut().filter(|leader| leader.is_ready()) else {
            return;
        };
        let clock = RecordReadTime {
            time: leader.cluster_time(Instant::now()),
            offset: leader.clock_offset(),
        };
        match call {
            RecordsCall::Write(batch, quota, reply) => {
                if let Some(tenant) = batch.tenant_over_quota(&mut shard.rows, quota) {
                    let _ = reply.send(suppression_list_full_response(&tenant));
                    return;
                }
                let full = self.directory.is_majority_disk_full(group);
                let request = self.replies.add_request(ReplySender::Records(reply));
                self.with_leader(group, |leader, cx| {
                    leader.write_records(batch, request, full, cx)
                });
            }
            RecordsCall::Get(keys, reply) => {
                let found = keys.into_iter().filter_map(|key| {
                    let record = shard.rows.records().get(&key)?;
                    clock.to_wire_if_live(key, &record)
                });
                let found = found.collect();
                // An unreadable row must not be reported as absent.
                if shard.rows.read_error().is_none() {
                    let _ = reply.send(found);
                }
            }
            RecordsCall::Scan(page, reply) => {
                let (rows, limit) = (&shard.rows, page.limit as usize);
                let scan = self
                    .store
                    .scan_records(rows, &page.prefix, &page.after, limit);
                let _ = reply.send((scan, rows.applied().0, clock));
            }
            RecordsCall::Subscribe(reply) => {
                let _ = reply.send(shard.record_feed.subscribe());
            }
        }
    }
}

/// Creates and removes this node's replicas as directed by the control group.
impl StateThread {
    /// Creates, removes and reconfigures local replicas according to the placement orders from the
    /// control group's leader. The orders are resent periodically, so they are not stored.
    fn apply_placement_orders(&mut self, orders: Vec<GroupPlacementOrder>) {
        let own = self.directory.own_node_id();
        let mut plans = Vec::new();
        for order in orders {
            let hosted = self
                .local_replica_id(order.group)
                .map(|replica| HostedReplica {
                    peer: peer_id_of_replica(own, replica),
                    created_at_version: self.placement_versions.get(&replica).copied().unwrap_or(0),
                    leaving: self.groups_being_removed.contains(&order.group),
                });
            match decide_replica_change(own, &order, hosted, &self.removed_replicas) {
                Some(ReplicaChange::Create(peer)) => self.create_replica(peer, &order),
                Some(ReplicaChange::Destroy(peer)) => self.start_replica_removal(order.group, peer),
                None => {}
            }
            if self.local_peer_id(order.group).is_some() {
                plans.push((order.group, placement_to_plan(&order.placement)));
            }
        }
        self.mailboxes
            .raft
            .enqueue_without_waking(RaftThreadEvent::Plans(plans));
    }

    /// Returns the log group ID of this node's replica of a group.
    fn local_replica_id(&self, group: u32) -> Option<u32> {
        match group {
            queue::control::CONTROL_GROUP => Some(self.control.as_ref()?.replica_storage_id()),
            _ => Some(self.shards.get(&group)?.rows.group_id()),
        }
    }

    /// Returns the Raft peer ID of this node's replica of a group.
    fn local_peer_id(&self, group: u32) -> Option<u64> {
        let replica = self.local_replica_id(group)?;
        Some(peer_id_of_replica(self.directory.own_node_id(), replica))
    }

    fn create_replica(&mut self, peer: u64, order: &GroupPlacementOrder) {
        let group = order.group;
        let first = GroupPlacement {
            voters: order.initial_voters.iter().copied().collect(),
            ..GroupPlacement::default()
        };
        match self.create_empty_replica(group, peer, &first, order.placement.version) {
            Ok(snapshot) => {
                tracing::info!(
                    group,
                    peer,
                    "created a replica of a Raft group on this node"
                );
                self.mailboxes
                    .raft
                    .send(RaftThreadEvent::Create(Box::new(snapshot)));
            }
            Err(Error::Store(error)) => {
                self.handle_store_error(
                    &format!("failed to create a replica of Raft group {group}"),
                    &error,
                );
            }
            Err(error) => {
                self.health.stop_permanently(&format!(
                    "failed to create a replica of Raft group {group}: {error}"
                ));
                self.mailboxes.raft.send(RaftThreadEvent::Stop);
            }
        }
    }

    /// Creates an empty replica with the group's initial membership, in case it replays the log
    /// from the start. A snapshot carries its own membership.
    fn create_empty_replica(
        &mut self,
        group: u32,
        peer: u64,
        first: &GroupPlacement,
        version: u64,
    ) -> Result<RaftGroup, Error> {
        let replica = log_group(group, peer);
        let members = initial_membership(first);
        let row = replica::wire::members::to_bytes(&members);
        self.store.create(replica, &row, version)?;
        self.placement_versions.insert(replica, version);
        let rows = self.store.load_group_state(replica)?;
        let voters = members
            .voters
            .iter()
            .map(|peer| node_of_peer(*peer))
            .collect();
        self.directory.set_voters(group, voters);
        let mut config = GroupConfig::new(group, peer, members);
        config.log_group = replica;
        config.limits.silent_ticks = self.silent_ticks;
        config.carries_mail = replica::wire::log::carries_mail;
        let log = GroupLog::new(self.cache_budget.clone());
        let snapshot = RaftGroup::new(config, log, HardState::default(), 0)?;
        if group == queue::control::CONTROL_GROUP {
            let control = ControlGroupReplica::new(rows, self.control_settings.clone());
            self.control = Some(control.map_err(|e| Error::Recovered(e.to_string()))?);
        } else {
            self.history.register_replica(group - 1, 0);
            self.shards.insert(group, LocalShard::new(rows));
        }
        Ok(snapshot)
    }

    fn start_replica_removal(&mut self, group: u32, peer: u64) {
        if self.groups_being_removed.insert(group) {
            self.mailboxes
                .raft
                .send(RaftThreadEvent::Destroy { group, peer });
        }
    }

    /// Cancels the removal of a replica that a leader still depends on.
    fn cancel_replica_removal(&mut self, group: u32) {
        self.groups_being_removed.remove(&group);
        tracing::debug!(
            group,
            "keeping a replica that was due to be removed from this node, because its Raft leader \
             still treats it as a member"
        );
    }

    /// Finishes removing a replica after the Raft thread has dropped it. It produces no more events
    /// and must never be recreated.
    fn finish_replica_removal(&mut self, group: u32, peer: u64) {
        if self.local_peer_id(group) != Some(peer) {
            self.groups_being_removed.remove(&group);
            return;
        }
        match self.installing.remove(&group) {
            // A snapshot install is running. Finish the removal when it ends, and create no
            // replacement until then.
            Some(None) => {
                self.installing.insert(group, None);
                self.removed_during_install.insert(group, peer);
                return;
            }
            Some(Some(snapshot)) => self.snapshots.discard_staged(group, snapshot.id),
            None => {}
        }
        tracing::info!(
            group,
            peer,
            "removed a replica from this node because it is no longer a member of its Raft group"
        );
        self.groups_being_removed.remove(&group);
        let replica = log_group(group, peer);
        if let Err(error) = self.store.mark_replica_removed(replica) {
            self.handle_store_error(
                &format!("failed to remove the replica of Raft group {group}"),
                &error,
            );
            return;
        }
        if group == queue::control::CONTROL_GROUP {
            self.control = None;
        } else {
            self.step_down_leader(group);
            self.history.unregister_replica(group - 1);
            self.shards.remove(&group);
            self.recount_shares();
        }
        self.placement_versions.remove(&replica);
        self.removed_replicas.insert(replica);
        self.replicas_to_delete.insert(replica);
        let _ = self.log.send(LogThreadEvent::ReplicaRemoved(replica));
    }

    /// Deletes the rows of removed replicas on a helper thread, unless a flush or snapshot install
    /// may still write them.
    fn delete_removed_replicas_if_due(&mut self) {
        if self.flushing
            || self.deleting_replica_rows
            || !self.installing.is_empty()
            || self.health.stop_reason().is_some()
        {
            return;
        }
        let Some(replica) = self.replicas_to_delete.pop_first() else {
            return;
        };
        let sweep = self.store.delete_replica_rows(replica);
        self.publish_durable_state();
        self.deleting_replica_rows = true;
        let state = self.mailboxes.state.clone();
        let spawned = self.helpers.spawn("sweep", move |helper| {
            let _ = state.send(StateThreadEvent::ReplicaRowsDeleted(
                sweep.run(|| helper.should_stop()),
            ));
        });
        if let Err(error) = spawned {
            // The rows are deleted at the next start instead.
            tracing::warn!(%error, "failed to start a thread to delete the metadata of a removed replica");
            self.deleting_replica_rows = false;
        }
    }

    fn on_replica_rows_deleted(&mut self, result: Result<usize, replica::state::StoreError>) {
        self.deleting_replica_rows = false;
        match result {
            Ok(rows) => tracing::debug!(rows, "deleted the metadata of a removed replica"),
            Err(error) => tracing::warn!(
                %error,
                "failed to delete the metadata of a removed replica; retrying at the next start"
            ),
        }
    }

    fn handle_members_call(&mut self, call: MembershipCall) {
        let leader = self.directory.leader_address(queue::control::CONTROL_GROUP);
        let Some(control) = &mut self.control else {
            return redirect_membership_request(call, &leader);
        };
        let proposal = control.handle_members_call(call, &leader, std::time::Instant::now());
        self.propose_to_control_group(proposal.into_iter().collect());
    }

    fn handle_put_call(&mut self, call: ConfigWriteCall) {
        let leader = self.directory.leader_address(queue::control::CONTROL_GROUP);
        let proposal = match &mut self.control {
            Some(control) => control.handle_config_write(call, leader),
            None => {
                redirect_config_write(call, leader);
                None
            }
        };
        self.propose_to_control_group(proposal.into_iter().collect());
    }

    fn propose_to_control_group(&self, proposals: Vec<replica::node::Proposal>) {
        if !proposals.is_empty() {
            self.mailboxes.raft.send(RaftThreadEvent::Propose {
                group: queue::control::CONTROL_GROUP,
                proposals,
                replies: Vec::new(),
            });
        }
    }
}

/// Updates the stored locations of message bodies that log garbage collection has copied. This runs
/// only on the thread that applies entries, so it cannot race with a settle: if the message was
/// settled after the copy, its row is gone and the copy is garbage.
impl StateThread {
    fn apply_body_moves(&mut self, moves: BodyMoveBatch, flush_now: bool) {
        for it in moves.moves {
            self.update_body_location(it.replica, it.index, it.from, it.to);
        }
        self.pending_relocations.unflushed_pins.push(moves.pin);
        self.pending_relocations.last_batch = moves.number;
        if flush_now {
            self.next_flush = Instant::now();
        }
    }

    /// Updates a message body's stored location in the log. Does nothing if the message was settled
    /// or the body moved meanwhile, the replica was removed, or a snapshot (which has its own copy)
    /// is replacing the group's state. Either way, the log segment is unpinned with the next full
    /// flush.
    fn update_body_location(
        &mut self,
        replica: u32,
        index: u64,
        from: RecordLocation,
        to: RecordLocation,
    ) {
        let group = raft_group_of_replica(replica);
        if self.installing.contains_key(&group) || self.local_replica_id(group) != Some(replica) {
            return;
        }
        if let Some(shard) = self.shards.get_mut(&group) {
            shard.rows.relocate_body(index, from, to);
        } else if let Some(control) = &mut self.control {
            control.rows().relocate_body(index, from, to);
        }
    }
}

/// Snapshot handling on the state thread: exports durable state and switches to installed rows.
impl StateThread {
    fn handle_snapshot_work(&mut self, group: u32, work: SnapshotWork) {
        match work {
            SnapshotWork::Make { to } => {
                let snapshot = self.make_snapshot(group, to).unwrap_or_else(|error| {
                    tracing::error!(group, %error, "failed to create a Raft snapshot");
                    None
                });
                let input = SnapshotInput::Made { to, snapshot };
                self.mailboxes
                    .raft
                    .send(RaftThreadEvent::Snapshot { group, input });
            }
            SnapshotWork::Install(snapshot) => {
                self.installing.insert(group, Some(snapshot));
                self.start_snapshot_installs();
            }
            SnapshotWork::Installed(snapshot, outcome) => {
                self.on_snapshot_installed(group, &snapshot, *outcome)
            }
        }
    }

    /// Creates a snapshot from the last durable flush. The log is never truncated past that flush,
    /// so it is always recent enough. A member added since then must wait for the next flush.
    fn make_snapshot(&mut self, group: u32, to: u64) -> Result<Option<SnapshotMeta>, StoreError> {
        if !self.snapshots.can_create_outgoing() {
            return Ok(None);
        }
        let Some(replica) = self.local_replica_id(group) else {
            return Ok(None);
        };
        let Some(export) = self.store.export_snapshot(replica)? else {
            return Ok(None);
        };
        let members = replica::wire::members::from_bytes(&export.conf_state).map_err(|e| {
            StoreError::Fatal(format!(
                "failed to decode the member list of Raft group {group}: {e}"
            ))
        })?;
        if !is_member(&members, to) {
            return Ok(None);
        }
        let snapshot = SnapshotMeta {
            id: rand::random(),
            index: export.applied.0,
            term: export.applied.1,
            members,
            body_bytes: export.body_bytes,
        };
        self.snapshots.register_outgoing(snapshot.id, export);
        Ok(Some(snapshot))
    }

    /// Starts pending snapshot installs. A running state flush would overwrite the installed rows,
    /// so installs start between flushes, and their groups are not flushed until the install
    /// finishes.
    fn start_snapshot_installs(&mut self) {
        if self.flushing || self.health.stop_reason().is_some() {
            return;
        }
        let begin: Vec<_> = self
            .installing
            .iter_mut()
            .filter_map(|(group, snapshot)| Some((*group, snapshot.take()?)))
            .collect();
        for (group, snapshot) in begin {
            let Some(replica) = self.local_replica_id(group) else {
                self.installing.remove(&group);
                self.snapshots.discard_staged(group, snapshot.id);
                continue;
            };
            let (coordinator, importer) = (self.snapshots.clone(), self.store.snapshot_importer());
            let (log, state) = (self.log.clone(), self.mailboxes.state.clone());
            let spawned = self.helpers.spawn("install", move |helper| {
                let outcome = snapshots::install(
                    coordinator.staging_area(),
                    helper,
                    replica,
                    &snapshot,
                    &importer,
                    &log,
                );
                let work = SnapshotWork::Installed(snapshot, Box::new(outcome));
                let _ = state.send(StateThreadEvent::Snapshot { group, work });
            });
            if let Err(error) = spawned {
                self.request_node_reopen(&format!(
                    "failed to start a thread to install a snapshot: {error}"
                ));
            }
        }
    }

    fn on_snapshot_installed(
        &mut self,
        group: u32,
        snapshot: &SnapshotMeta,
        outcome: Result<CompletedImport, SnapshotInstallError>,
    ) {
        self.installing.remove(&group);
        if let Some(peer) = self.removed_during_install.remove(&group) {
            if let Ok(switched) = outcome {
                // Register the installed rows so that the removal finds them.
                self.store.finish_import(switched);
            }
            self.snapshots.discard_staged(group, snapshot.id);
            self.finish_replica_removal(group, peer);
            let _ = self.log.send(LogThreadEvent::Unpin(vec![snapshot.id]));
            return;
        }
        let replaced = match outcome {
            Ok(switched) => {
                let replica = switched.replica_id();
                self.store.finish_import(switched);
                self.store.load_group_state(replica)
            }
            Err(SnapshotInstallError::ShuttingDown) => return,
            Err(SnapshotInstallError::Store(error)) => Err(error),
            // Raft has the snapshot in memory but the disk has the old state. Reopen to continue
            // from the disk state.
            Err(other) => {
                return self.request_node_reopen(&format!(
                    "failed to install a snapshot of Raft group {group}: {other}"
                ));
            }
        };
        match replaced {
            Ok(rows) => self.replace_group_state(group, rows, snapshot.index),
            Err(error) => {
                self.handle_store_error(
                    &format!("failed to install a snapshot of Raft group {group}"),
                    &error,
                );
                return;
            }
        }
        tracing::info!(group, index = snapshot.index, "installed a Raft snapshot");
        metrics::counter!("postroad_snapshots_total", "outcome" => "installed").increment(1);
        // Publish the set of log segments in use before unpinning the snapshot's segments, so that
        // they are not recycled.
        self.publish_durable_state();
        let _ = self.log.send(LogThreadEvent::Unpin(vec![snapshot.id]));
        self.snapshots.discard_staged(group, snapshot.id);
        let input = SnapshotInput::Installed {
            index: snapshot.index,
        };
        self.mailboxes
            .raft
            .send(RaftThreadEvent::Snapshot { group, input });
        self.start_stale_row_cleanup();
    }

    fn replace_group_state(&mut self, group: u32, rows: GroupState, index: u64) {
        if group != queue::control::CONTROL_GROUP {
            let known = check_state_machine_version(group, &rows, self.supported_version);
            self.step_down_leader(group);
            self.history.register_replica(group - 1, index);
            self.shards.insert(group, LocalShard::new(rows));
            self.recount_shares();
            if let Err(error) = known {
                // The rows are durable, so a binary that supports the version can continue with
                // them.
                self.health.stop_permanently(&error.to_string());
                self.mailboxes.raft.send(RaftThreadEvent::Stop);
            }
            return;
        }
        self.pending_control_memberships.retain(|of, _| *of > index);
        let Some(control) = &mut self.control else {
            return;
        };
        if let Err(error) = control.restore_from_snapshot(rows, &self.directory) {
            self.health.stop_permanently(&format!(
                "failed to decode the queue cluster's metadata in a snapshot: {error}; run the same \
                 postroad version as the other queue nodes"
            ));
            self.mailboxes.raft.send(RaftThreadEvent::Stop);
        }
    }

    fn request_node_reopen(&self, reason: &str) {
        self.health.reopen(reason);
        self.mailboxes.raft.send(RaftThreadEvent::Stop);
    }

    /// Deletes state rows that were replaced by snapshots, on a thread started while no install is
    /// running. Only one cleaner may run at a time, because the store reuses the storage slots that
    /// were cleaned, and a second cleaner could delete their new contents.
    fn start_stale_row_cleanup(&mut self) {
        self.cleanup_requested = true;
        if !self.installing.is_empty() || self.cleaning {
            return;
        }
        let cleaner = match StaleRowCleaner::new(&self.store, self.helpers.stop_flag()) {
            Ok(cleaner) => cleaner,
            Err(error) => {
                return tracing::warn!(%error, "failed to delete old metadata that a snapshot replaced; retrying at the next start");
            }
        };
        let state = self.mailboxes.state.clone();
        let spawned = self.helpers.spawn("clean", move |_| {
            let _ = state.send(StateThreadEvent::SnapshotRowsDeleted(cleaner.run()));
        });
        // If the thread could not be spawned, the old rows remain until the next start.
        (self.cleaning, self.cleanup_requested) = (spawned.is_ok(), false);
    }

    fn on_stale_rows_deleted(&mut self, result: Result<(), replica::state::StoreError>) {
        self.cleaning = false;
        match result {
            Ok(()) if self.cleanup_requested => self.start_stale_row_cleanup(),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to delete old metadata that a snapshot replaced; retrying at the next start");
            }
        }
    }
}

/// Tracks how long shard leaders wait for the initial config at startup.
#[derive(Debug, Default)]
pub struct StartupConfigWait {
    /// The deadline, or `None` until the node first leads. After a power failure the other nodes
    /// may start minutes later, and no config can arrive before then.
    deadline: Option<Instant>,
}

impl StartupConfigWait {
    /// Returns whether the config has arrived, or the timeout has elapsed since the node first
    /// became a leader.
    fn is_over(&mut self, has_config: bool, leads: bool, now: Instant) -> bool {
        if leads {
            self.deadline.get_or_insert(now + CONFIG_WAIT_TIMEOUT);
        }
        has_config || self.deadline.is_some_and(|until| now >= until)
    }
}

/// Broadcasts a shard's changed record keys to watchers. Dropping the feed ends all watches.
#[derive(Default)]
pub struct RecordChangeFeed(Option<broadcast::Sender<IndexedRecordChanges>>);

impl RecordChangeFeed {
    /// Publishes the changes made by the entry at `index`.
    pub fn publish(&self, index: u64, effects: &[Effect]) {
        let Some(feed) = &self.0 else { return };
        for effect in effects {
            if let Effect::Records { changes, .. } = effect
                && !(changes.added.is_empty() && changes.removed.is_empty())
            {
                let _ = feed.send((index, Arc::new(changes.clone())));
            }
        }
    }

    fn subscribe(&mut self) -> broadcast::Receiver<IndexedRecordChanges> {
        let new = || broadcast::Sender::new(WATCH_LAG_ENTRIES_MAX);
        self.0.get_or_insert_with(new).subscribe()
    }
}

/// Tracks the message bodies that the log garbage collector has moved, until their new locations
/// are durable.
pub struct PendingBodyRelocations {
    collect: Sender<GcThreadEvent>,
    /// IDs of the log segment pins for bodies relocated since the last flush started.
    unflushed_pins: Vec<u64>,
    /// IDs of the log segment pins for relocations that are part of the running flush.
    flushing_pins: Vec<u64>,
    /// Sequence number of the latest relocation batch. `last_frozen_batch` is the latest one
    /// included in a flush.
    last_batch: u64,
    last_frozen_batch: u64,
}

impl PendingBodyRelocations {
    /// Creates an empty tracker.
    pub fn new(collect: Sender<GcThreadEvent>) -> PendingBodyRelocations {
        PendingBodyRelocations {
            collect,
            unflushed_pins: Vec::new(),
            flushing_pins: Vec::new(),
            last_batch: 0,
            last_frozen_batch: 0,
        }
    }

    /// Assigns the pending body relocations to the state flush that is starting.
    ///
    /// Must not be called while a snapshot install excludes a group from flushes. That group's
    /// relocations would count as durable, and if the install failed, a later flush would reference
    /// unpinned copies.
    fn assign_to_flush(&mut self) {
        self.flushing_pins.append(&mut self.unflushed_pins);
        self.last_frozen_batch = self.last_batch;
    }

    /// Unpins the log segments of the relocations that a flush has made durable. The log thread
    /// must already have received the new set of live segments.
    fn on_flush_durable(
        &mut self,
        log: &Sender<LogThreadEvent>,
        live: BTreeMap<u64, SegmentLiveData>,
    ) {
        if !self.flushing_pins.is_empty() {
            let _ = log.send(LogThreadEvent::Unpin(std::mem::take(
                &mut self.flushing_pins,
            )));
        }
        let moves = self.last_frozen_batch;
        let _ = self.collect.send(GcThreadEvent::Durable { moves, live });
    }
}

/// Checks that this binary supports the group's state machine version.
fn check_state_machine_version(
    group: u32,
    rows: &GroupState,
    supported_version: u32,
) -> Result<(), Error> {
    let in_force = queue::Rows::shard_state(rows).active_version();
    if in_force <= supported_version {
        Ok(())
    } else {
        Err(Error::Recovered(format!(
            "Raft group {group} uses storage format version {in_force}, but this release only \
             supports versions up to {supported_version}; start the postroad version that last ran \
             on this node, or a newer one"
        )))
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

/// Returns 0, because only Linux reports how long the machine has been suspended.
#[cfg(not(target_os = "linux"))]
fn slept_ms() -> u64 {
    0
}

/// Records which message bodies are in use in which log segment, based on an applied entry's
/// effects. This data is local to the replica, so it is outside the replicated state machine.
pub fn track_body_locations(
    rows: &mut GroupState,
    index: u64,
    location: Option<RecordLocation>,
    effects: &[Effect],
) {
    for effect in effects {
        match effect {
            Effect::BodyKept(extent) if extent.index == index => {
                if let Some(location) = location {
                    rows.add_body_extent(*extent, location);
                }
            }
            Effect::BodyKept(extent) => {
                if let Some(location) = rows.locate_body(extent.index) {
                    rows.add_body_extent(*extent, location);
                }
            }
            Effect::BodyDropped(extent) => rows.remove_body_extent(*extent),
            _ => {}
        }
    }
}

fn stop_or_reopen(health: &NodeHealth, what: &str, error: &StoreError) -> bool {
    let reason = format!("{what}: {error}");
    match error {
        StoreError::NoSpace(_) => health.reopen(&reason),
        _ => health.stop_permanently(&reason),
    }
    matches!(error, StoreError::NoSpace(_))
}

fn suppression_list_full_response(tenant: &str) -> v1::WriteRecordsResponse {
    v1::WriteRecordsResponse {
        outcome: v1::WriteRecordsOutcome::Full.into(),
        text: format!(
            "the suppression list of tenant {tenant} has reached its limit of {} MiB, or of a \
             quarter of the queue's disk; remove entries first",
            queue::SUPPRESSION_LIST_BYTES_MAX >> 20
        ),
        ..Default::default()
    }
}

fn placement_to_plan(placement: &GroupPlacement) -> MembershipPlan {
    let voters: BTreeSet<u64> = placement.voters.clone();
    let leader = placement.peer_on_node(placement.leader).unwrap_or(0);
    MembershipPlan {
        version: placement.version,
        voters,
        leader,
    }
}

fn is_member(members: &Membership, peer: u64) -> bool {
    let all = [&members.voters, &members.learners, &members.voters_outgoing];
    all.into_iter().any(|peers| peers.contains(&peer))
}

#[cfg(test)]
mod flush_tests {
    use super::*;

    /// A full disk while adding or removing a replica must not stop the node permanently.
    #[test]
    fn store_reopens_after_no_space_but_not_after_fatal_error() {
        let (full, failed) = (NodeHealth::new(), NodeHealth::new());
        assert!(stop_or_reopen(
            &full,
            "a replica of group 3 cannot be made",
            &StoreError::NoSpace("no space left on device".to_owned())
        ));
        assert!(full.wants_reopen());
        let reason = full.stop_reason().expect("it closes");
        assert!(reason.contains("a replica of group 3"), "{reason}");
        let error = StoreError::Fatal("input/output error".to_owned());
        assert!(!stop_or_reopen(
            &failed,
            "a replica is not given up",
            &error
        ));
        assert!(failed.stop_reason().is_some() && !failed.wants_reopen());
    }
}

#[cfg(test)]
mod declared_tests {
    use super::*;

    /// The startup wait for config must not time out before the other nodes start, or the first
    /// mail would use the default retry policy.
    #[test]
    fn config_wait_starts_when_node_first_leads() {
        let (mut config_wait, begun) = (StartupConfigWait::default(), Instant::now());
        let late = begun + 60 * CONFIG_WAIT_TIMEOUT;
        assert!(!config_wait.is_over(false, false, late));
        assert!(!config_wait.is_over(false, true, late));
        assert!(config_wait.is_over(true, true, late));
        // Regaining leadership does not restart the wait.
        assert!(!config_wait.is_over(false, false, late + CONFIG_WAIT_TIMEOUT / 2));
        assert!(config_wait.is_over(false, true, late + CONFIG_WAIT_TIMEOUT));
    }
}
