//! Drives the Raft groups of a node. The code runs on the Raft thread or inline on the thread that
//! sends an event ([`crate::mailbox`]), and never blocks on disk.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Instant;

use leader::{ProposalFailure, ProposalId};
use proto::v1;
use proto::v1::AppendOutcome;
use queue::control::{CONTROL_GROUP, node_of_peer, raft_group_of_replica};
use replica::node::{
    AckMode, GroupAction, GroupInput, GroupStatus, RaftGroup, Role, SnapshotAction,
};

use super::SnapshotCoordinator;
use super::heartbeats::HeartbeatBuffer;
use super::state_outbox::StateEventBuffer;
use super::ticks::{TICKS_PER_HEARTBEAT, Tick, TickScheduler};
use crate::cluster_view::ClusterView;
use crate::event::{
    AppendResponder, LogThreadEvent, RaftThreadEvent, SnapshotWork, StateThreadEvent,
};
use crate::mailbox::MailboxWorker;
use crate::peer::RaftTransport;

/// State of the Raft thread.
pub struct RaftThread {
    pub groups: BTreeMap<u32, RaftGroup>,
    pub ticks: TickScheduler,
    pub heartbeats: HeartbeatBuffer,
    /// Receives `(group, applied index)` updates from the state thread. Polled before each event
    /// and tick. An update does not wake the Raft thread.
    pub applied_updates: Receiver<(u32, u64)>,
    /// Whether to stop after the current batch of events.
    pub stopping: bool,
    pub state_outbox: StateEventBuffer,
    /// The groups that this node leads.
    pub led_groups: BTreeSet<u32>,
    pub log: Sender<LogThreadEvent>,
    pub peers: RaftTransport,
    pub snapshots: SnapshotCoordinator,
    pub directory: ClusterView,
    pub health: super::NodeHealth,
    /// Durable applied index per group, as of the last state flush.
    pub durable_applied: BTreeMap<u32, u64>,
    /// Nodes with a full disk.
    pub disk_full_nodes: BTreeSet<u64>,
    /// Reply channels for proposals that are acknowledged at commit.
    pub replies: HashMap<ProposalId, AppendResponder>,
}

impl MailboxWorker<RaftThreadEvent> for RaftThread {
    fn process_events(&mut self, events: Vec<RaftThreadEvent>) -> ControlFlow<(), Instant> {
        let overdue = self.ticks.take_overdue_ticks(Instant::now());
        (0..overdue).for_each(|_| self.tick());
        for event in events {
            self.handle_event(event);
        }
        let tick = self.ticks.take_due_tick(Instant::now());
        if tick.is_some() {
            self.tick();
        }
        self.process_group_actions();
        if tick == Some(Tick::Heartbeat) {
            self.peers.send(self.heartbeats.take_buffered());
            let mut groups = self.groups.values();
            if !groups.any(|group| group.may_campaign_within(TICKS_PER_HEARTBEAT)) {
                self.ticks.defer_until_heartbeat();
            }
        }
        if tick.is_some() || overdue > 0 {
            self.state_outbox.flush();
        }
        if self.stopping {
            self.stop();
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(self.ticks.next_wakeup())
    }
}

impl RaftThread {
    fn tick(&mut self) {
        self.poll_applied_indexes();
        for group in self.groups.values_mut() {
            group.handle(GroupInput::Tick);
        }
    }

    fn poll_applied_indexes(&mut self) {
        while let Ok((group, index)) = self.applied_updates.try_recv() {
            self.send_to_group(group, GroupInput::Applied { index });
        }
    }

    fn handle_event(&mut self, event: RaftThreadEvent) {
        // Update applied indexes first, because the state thread may have sent the event after
        // applying.
        self.poll_applied_indexes();
        match event {
            RaftThreadEvent::Peer(messages) => {
                for (group, message) in messages {
                    self.send_to_group(group, GroupInput::Step(message));
                }
            }
            RaftThreadEvent::Propose {
                group,
                proposals,
                replies,
            } => {
                self.replies.extend(replies);
                self.send_to_group(group, GroupInput::Propose(proposals));
            }
            RaftThreadEvent::Persisted(written) => {
                for w in written {
                    let (number, locations) = (w.number, w.locations);
                    // Ignore writes made by an earlier replica of the same group.
                    let group = self.groups.get_mut(&raft_group_of_replica(w.group));
                    if let Some(group) = group.filter(|group| group.log_group_id() == w.group) {
                        group.handle(GroupInput::Persisted { number, locations });
                    }
                }
            }
            RaftThreadEvent::Fetched { group, id, entries } => {
                self.send_to_group(group, GroupInput::Fetched { id, entries })
            }
            RaftThreadEvent::Durable { group, applied } => {
                self.durable_applied.insert(group, applied);
                let over_budget = self.health.is_follower_log_over_budget();
                self.send_to_group(
                    group,
                    GroupInput::Truncate {
                        upto: applied,
                        over_budget,
                    },
                );
            }
            RaftThreadEvent::Full { node, full } => {
                if full {
                    self.disk_full_nodes.insert(node)
                } else {
                    self.disk_full_nodes.remove(&node)
                };
                for group in self.groups.values_mut() {
                    super::replicas::set_disk_full(group, node, full);
                }
            }
            RaftThreadEvent::Create(group) => self.create(*group),
            RaftThreadEvent::Destroy { group, peer } => self.destroy_replica(group, peer),
            RaftThreadEvent::Plans(plans) => {
                for (group, plan) in plans {
                    self.send_to_group(group, GroupInput::Plan(plan));
                }
            }
            RaftThreadEvent::Report(reply) => {
                let reports = self
                    .groups
                    .values()
                    .map(|g| super::replicas::build_replica_report(&g.status()));
                let _ = reply.send(reports.collect());
            }
            RaftThreadEvent::Locate {
                group,
                index,
                reply,
            } => {
                let group = self.groups.get(&group);
                let _ = reply.send(group.and_then(|group| group.committed_entry_location(index)));
            }
            RaftThreadEvent::Snapshot { group, input } => {
                if self.groups.contains_key(&group) {
                    self.send_to_group(group, GroupInput::Snapshot(input))
                } else {
                    self.snapshots.handle_input_for_removed_group(group, input)
                }
            }
            RaftThreadEvent::Status(reply) => {
                let durable =
                    |s: &GroupStatus| self.durable_applied.get(&s.group).copied().unwrap_or(0);
                let status = |g: &RaftGroup| {
                    let s = g.status();
                    status(&s, durable(&s), &self.snapshots)
                };
                let _ = reply.send(self.groups.values().map(status).collect());
            }
            RaftThreadEvent::HandOver => {
                for group in self.groups.values_mut() {
                    group.handle(GroupInput::TransferLeader { to: None });
                }
            }
            RaftThreadEvent::Failed(reason) => {
                self.health.stop_permanently(&reason);
                self.stopping = true;
            }
            RaftThreadEvent::Stop => self.stopping = true,
        }
    }

    fn send_to_group(&mut self, group: u32, input: GroupInput) {
        if let Some(group) = self.groups.get_mut(&group) {
            group.handle(input);
        }
    }

    pub(super) fn process_group_actions(&mut self) {
        let mut writes = Vec::new();
        let mut aborted = None;
        let groups: Vec<u32> = self.groups.keys().copied().collect();
        for id in groups {
            let Some(group) = self.groups.get_mut(&id) else {
                continue;
            };
            let actions = group.drain_actions();
            if actions.is_empty() {
                continue;
            }
            let mut tickets = Vec::new();
            let mut entries = Vec::new();
            for action in actions {
                match action {
                    GroupAction::Write(task) => writes.push(task),
                    GroupAction::Apply(committed) => entries.extend(committed),
                    GroupAction::CommittedEntry { ticket, index, ack } => {
                        if ack == AckMode::Commit {
                            self.send_append_reply(ticket, AppendOutcome::Created, id);
                        }
                        tickets.push((index, ticket));
                    }
                    GroupAction::Abort { reason } => aborted = Some(reason.to_string()),
                    other => self.handle_action(id, other, &mut tickets, &mut entries),
                }
            }
            self.forward_committed_entries(id, &mut tickets, &mut entries);
        }
        if !writes.is_empty() {
            let _ = self.log.send(LogThreadEvent::Write(writes));
        }
        if let Some(reason) = aborted {
            self.health.stop_permanently(&reason);
            self.stopping = true;
        }
    }

    fn forward_committed_entries(
        &mut self,
        group: u32,
        tickets: &mut Vec<(u64, ProposalId)>,
        entries: &mut Vec<replica::node::CommittedEntry>,
    ) {
        if tickets.is_empty() && entries.is_empty() {
            return;
        }
        // Forward membership changes immediately, because Raft does not start an election until
        // they are applied.
        let changes_members = entries
            .iter()
            .any(|entry| entry.kind != wal::EntryKind::Normal);
        let is_awaited = changes_members
            || !tickets.is_empty()
            || group == CONTROL_GROUP
            || self.led_groups.contains(&group);
        let size = |entry: &replica::node::CommittedEntry| {
            entry
                .context
                .as_ref()
                .map_or(0, |context| context.len() as u64)
                + u64::from(entry.data_len)
        };
        let bytes = entries.iter().map(size).sum();
        let event = StateThreadEvent::Committed {
            group,
            tickets: std::mem::take(tickets),
            entries: std::mem::take(entries),
        };
        // A follower's entries are not urgent. They are sent to the state thread with the next
        // event, or at the next heartbeat at the latest.
        if is_awaited {
            self.state_outbox.send(event)
        } else {
            self.state_outbox.buffer(event, bytes)
        }
    }

    fn handle_action(
        &mut self,
        id: u32,
        action: GroupAction,
        tickets: &mut Vec<(u64, ProposalId)>,
        entries: &mut Vec<replica::node::CommittedEntry>,
    ) {
        match action {
            GroupAction::Send(mut messages) => {
                self.heartbeats.extract_heartbeats(id, &mut messages);
                self.peers.send(messages.into_iter().map(|m| (id, m)));
            }
            GroupAction::Unknown { ticket } => {
                self.fail_proposal(id, ticket, ProposalFailure::Unknown)
            }
            GroupAction::Refused {
                ticket,
                reason: failure,
            } => self.fail_proposal(id, ticket, failure.into()),
            GroupAction::Role {
                role, term, leader, ..
            } => {
                // Forward entries committed under the previous role first.
                self.forward_committed_entries(id, tickets, entries);
                self.directory
                    .set_leader(id, term, leader.map_or(0, node_of_peer));
                let leader = role == Role::Leader;
                if leader {
                    self.led_groups.insert(id)
                } else {
                    self.led_groups.remove(&id)
                };
                self.state_outbox.send(StateThreadEvent::Role {
                    group: id,
                    leader,
                    term,
                });
            }
            GroupAction::Fetch { id: fetch, entries } => {
                let _ = self.log.send(LogThreadEvent::Fetch {
                    group: id,
                    id: fetch,
                    entries,
                });
            }
            GroupAction::ConfChanged { index, members } => {
                self.forward_committed_entries(id, tickets, entries);
                self.directory.set_voters(
                    id,
                    members.voters.iter().map(|p| node_of_peer(*p)).collect(),
                );
                self.notify_full_disks(id);
                self.state_outbox.send(StateThreadEvent::ConfChanged {
                    group: id,
                    index,
                    members,
                });
            }
            GroupAction::Truncated { .. } => {
                if let Some(group) = self.groups.get(&id) {
                    let (index, term) = group.last_truncated_index_and_term();
                    let _ = self.log.send(LogThreadEvent::Truncated {
                        group: group.log_group_id(),
                        index,
                        term,
                    });
                }
            }
            GroupAction::Snapshot(action) => {
                self.forward_committed_entries(id, tickets, entries);
                self.handle_snapshot_action(id, action);
            }
            // `process_group_actions` handles these actions before it calls this function.
            GroupAction::Write(_)
            | GroupAction::Apply(_)
            | GroupAction::CommittedEntry { .. }
            | GroupAction::Abort { .. } => {}
        }
    }

    fn handle_snapshot_action(&mut self, group: u32, action: SnapshotAction) {
        let work = match action {
            SnapshotAction::Make { to } => SnapshotWork::Make { to },
            SnapshotAction::Install(made) => {
                let voters = made
                    .members
                    .voters
                    .iter()
                    .map(|p| node_of_peer(*p))
                    .collect();
                self.directory.set_voters(group, voters);
                self.notify_full_disks(group);
                SnapshotWork::Install(made)
            }
            SnapshotAction::Send { to, id, message } => {
                return self.snapshots.send(group, to, id, *message);
            }
            SnapshotAction::Drop { id } => return self.snapshots.cancel_outgoing(id),
            SnapshotAction::Discard { id } => {
                return self.snapshots.discard_staged_in_background(group, id);
            }
        };
        self.state_outbox
            .send(StateThreadEvent::Snapshot { group, work });
    }

    fn fail_proposal(&mut self, group: u32, ticket: ProposalId, failure: ProposalFailure) {
        self.send_append_reply(ticket, failure.to_append_outcome(), group);
        self.state_outbox.send(StateThreadEvent::Failed {
            group,
            ticket,
            reason: failure,
        });
    }

    fn send_append_reply(&mut self, ticket: ProposalId, outcome: AppendOutcome, group: u32) {
        if let Some(reply) = self.replies.remove(&ticket) {
            let address = match outcome {
                AppendOutcome::NotLeader | AppendOutcome::Unknown => {
                    self.directory.leader_address(group)
                }
                _ => String::new(),
            };
            reply.send_with_details(outcome, address, String::new());
        }
    }

    fn stop(&mut self) {
        for group in self.groups.values_mut() {
            group.handle(GroupInput::Stop);
        }
        self.process_group_actions();
        let _ = self.log.send(LogThreadEvent::Stop);
        self.state_outbox.send(StateThreadEvent::Stop);
    }
}

fn status(
    s: &GroupStatus,
    durable_applied: u64,
    snapshots: &SnapshotCoordinator,
) -> v1::GroupStatus {
    let role = match s.role {
        Role::Leader => "Leader",
        Role::Follower => "Follower",
        Role::Candidate => "Candidate",
    };
    let progress = s.peers.iter().map(|p| v1::ReplicaProgress {
        node: node_of_peer(p.peer),
        matched: p.matched,
        state: match p.snapshot {
            Some(id) => snapshots.describe_send_progress(id),
            None if p.needs_snapshot => "needs snapshot".to_owned(),
            None => p.state.to_owned(),
        },
        recent_active: p.silent_ticks < 2 * replica::node::ELECTION_TIMEOUT_TICKS.end as u64,
    });
    v1::GroupStatus {
        group: s.group,
        role: role.to_owned(),
        term: s.term,
        leader_node: s.leader.map_or(0, node_of_peer),
        first_index: s.first,
        last_index: s.last,
        committed: s.committed,
        applied: s.applied,
        durable_applied,
        progress: progress.collect(),
        voters: s.members.voters.iter().map(|p| node_of_peer(*p)).collect(),
        learners: s
            .members
            .learners
            .iter()
            .map(|p| node_of_peer(*p))
            .collect(),
        outgoing: s
            .members
            .voters_outgoing
            .iter()
            .map(|p| node_of_peer(*p))
            .collect(),
    }
}
