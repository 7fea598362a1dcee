//! Drives the Raft groups of a node. The code runs on the Raft thread or inline on the thread that
//! sends an event ([`crate::mailbox`]), and never blocks on disk.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Instant;

use leader::{ProposalFailure, Ticket};
use proto::v1;
use proto::v1::AppendOutcome;
use queue::control::{CONTROL_GROUP, group_of, node_of};
use replica::node::{AckMode, Action, Group, GroupStatus, Input, Role, SnapshotAction};

use super::Snapshots;
use super::heartbeats::Heartbeats;
use super::state_outbox::StateOutbox;
use super::ticks::{TICKS_PER_HEARTBEAT, Tick, TickScheduler};
use crate::directory::Directory;
use crate::event::{AppendReply, LogEvent, RaftEvent, SnapshotWork, StateEvent};
use crate::mailbox::Worker;
use crate::peer::Peers;

/// State of the Raft thread.
pub struct RaftThread {
    pub groups: BTreeMap<u32, Group>,
    pub ticks: TickScheduler,
    pub heartbeats: Heartbeats,
    /// Receives `(group, applied index)` updates from the state thread. Polled before each event
    /// and tick. An update does not wake the Raft thread.
    pub applied_updates: Receiver<(u32, u64)>,
    /// Whether to stop after the current batch of events.
    pub stopping: bool,
    pub state_outbox: StateOutbox,
    /// The groups that this node leads.
    pub led_groups: BTreeSet<u32>,
    pub log: Sender<LogEvent>,
    pub peers: Peers,
    pub snapshots: Snapshots,
    pub directory: Directory,
    pub health: super::Health,
    /// Durable applied index per group, as of the last state flush.
    pub durable_applied: BTreeMap<u32, u64>,
    /// Nodes with a full disk.
    pub disk_full_nodes: BTreeSet<u64>,
    /// Reply channels for proposals that are acknowledged at commit.
    pub replies: HashMap<Ticket, AppendReply>,
}

impl Worker<RaftEvent> for RaftThread {
    fn round(&mut self, events: Vec<RaftEvent>) -> ControlFlow<(), Instant> {
        let overdue = self.ticks.take_overdue(Instant::now());
        (0..overdue).for_each(|_| self.tick());
        for event in events {
            self.handle_event(event);
        }
        let tick = self.ticks.take_due(Instant::now());
        if tick.is_some() {
            self.tick();
        }
        self.drain();
        if tick == Some(Tick::Heartbeat) {
            self.peers.send(self.heartbeats.take());
            let mut groups = self.groups.values();
            if !groups.any(|group| group.may_campaign_within(TICKS_PER_HEARTBEAT)) {
                self.ticks.defer();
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
        self.poll_applied();
        for group in self.groups.values_mut() {
            group.handle(Input::Tick);
        }
    }

    fn poll_applied(&mut self) {
        while let Ok((group, index)) = self.applied_updates.try_recv() {
            self.input(group, Input::Applied { index });
        }
    }

    fn handle_event(&mut self, event: RaftEvent) {
        // Update applied indexes first, because the state thread may have sent the event after
        // applying.
        self.poll_applied();
        match event {
            RaftEvent::Peer(messages) => {
                for (group, message) in messages {
                    self.input(group, Input::Step(message));
                }
            }
            RaftEvent::Propose {
                group,
                proposals,
                replies,
            } => {
                self.replies.extend(replies);
                self.input(group, Input::Propose(proposals));
            }
            RaftEvent::Persisted(written) => {
                for w in written {
                    let (number, locations) = (w.number, w.locations);
                    // Ignore writes made by an earlier replica of the same group.
                    let group = self.groups.get_mut(&group_of(w.group));
                    if let Some(group) = group.filter(|group| group.log_group() == w.group) {
                        group.handle(Input::Persisted { number, locations });
                    }
                }
            }
            RaftEvent::Fetched { group, id, entries } => {
                self.input(group, Input::Fetched { id, entries })
            }
            RaftEvent::Durable { group, applied } => {
                self.durable_applied.insert(group, applied);
                let over_budget = self.health.over_budget();
                self.input(
                    group,
                    Input::Truncate {
                        upto: applied,
                        over_budget,
                    },
                );
            }
            RaftEvent::Full { node, full } => {
                if full {
                    self.disk_full_nodes.insert(node)
                } else {
                    self.disk_full_nodes.remove(&node)
                };
                for group in self.groups.values_mut() {
                    super::replicas::set_disk_full(group, node, full);
                }
            }
            RaftEvent::Create(group) => self.create(*group),
            RaftEvent::Destroy { group, peer } => self.destroy(group, peer),
            RaftEvent::Plans(plans) => {
                for (group, plan) in plans {
                    self.input(group, Input::Plan(plan));
                }
            }
            RaftEvent::Report(reply) => {
                let reports = self
                    .groups
                    .values()
                    .map(|g| super::replicas::build_replica_report(&g.status()));
                let _ = reply.send(reports.collect());
            }
            RaftEvent::Locate {
                group,
                index,
                reply,
            } => {
                let group = self.groups.get(&group);
                let _ = reply.send(group.and_then(|group| group.committed_location(index)));
            }
            RaftEvent::Snapshot { group, input } => {
                if self.groups.contains_key(&group) {
                    self.input(group, Input::Snapshot(input))
                } else {
                    self.snapshots.handle_orphaned(group, input)
                }
            }
            RaftEvent::Status(reply) => {
                let durable =
                    |s: &GroupStatus| self.durable_applied.get(&s.group).copied().unwrap_or(0);
                let status = |g: &Group| {
                    let s = g.status();
                    status(&s, durable(&s), &self.snapshots)
                };
                let _ = reply.send(self.groups.values().map(status).collect());
            }
            RaftEvent::HandOver => {
                for group in self.groups.values_mut() {
                    group.handle(Input::TransferLeader { to: None });
                }
            }
            RaftEvent::Failed(reason) => {
                self.health.stop_permanently(&reason);
                self.stopping = true;
            }
            RaftEvent::Stop => self.stopping = true,
        }
    }

    fn input(&mut self, group: u32, input: Input) {
        if let Some(group) = self.groups.get_mut(&group) {
            group.handle(input);
        }
    }

    pub(super) fn drain(&mut self) {
        let mut writes = Vec::new();
        let mut aborted = None;
        let groups: Vec<u32> = self.groups.keys().copied().collect();
        for id in groups {
            let Some(group) = self.groups.get_mut(&id) else {
                continue;
            };
            let actions = group.drain();
            if actions.is_empty() {
                continue;
            }
            let mut tickets = Vec::new();
            let mut entries = Vec::new();
            for action in actions {
                match action {
                    Action::Write(task) => writes.push(task),
                    Action::Apply(committed) => entries.extend(committed),
                    Action::CommittedEntry { ticket, index, ack } => {
                        if ack == AckMode::Commit {
                            self.reply(ticket, AppendOutcome::Created, id);
                        }
                        tickets.push((index, ticket));
                    }
                    Action::Abort { reason } => aborted = Some(reason.to_string()),
                    other => self.handle_action(id, other, &mut tickets, &mut entries),
                }
            }
            self.forward_committed(id, &mut tickets, &mut entries);
        }
        if !writes.is_empty() {
            let _ = self.log.send(LogEvent::Write(writes));
        }
        if let Some(reason) = aborted {
            self.health.stop_permanently(&reason);
            self.stopping = true;
        }
    }

    fn forward_committed(
        &mut self,
        group: u32,
        tickets: &mut Vec<(u64, Ticket)>,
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
        let event = StateEvent::Committed {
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
        action: Action,
        tickets: &mut Vec<(u64, Ticket)>,
        entries: &mut Vec<replica::node::CommittedEntry>,
    ) {
        match action {
            Action::Send(mut messages) => {
                self.heartbeats.hold(id, &mut messages);
                self.peers.send(messages.into_iter().map(|m| (id, m)));
            }
            Action::Unknown { ticket } => self.fail_proposal(id, ticket, ProposalFailure::Unknown),
            Action::Refused {
                ticket,
                reason: failure,
            } => self.fail_proposal(id, ticket, failure.into()),
            Action::Role {
                role, term, leader, ..
            } => {
                // Forward entries committed under the previous role first.
                self.forward_committed(id, tickets, entries);
                self.directory
                    .set_leader(id, term, leader.map_or(0, node_of));
                let leader = role == Role::Leader;
                if leader {
                    self.led_groups.insert(id)
                } else {
                    self.led_groups.remove(&id)
                };
                self.state_outbox.send(StateEvent::Role {
                    group: id,
                    leader,
                    term,
                });
            }
            Action::Fetch { id: fetch, entries } => {
                let _ = self.log.send(LogEvent::Fetch {
                    group: id,
                    id: fetch,
                    entries,
                });
            }
            Action::ConfChanged { index, members } => {
                self.forward_committed(id, tickets, entries);
                self.directory
                    .set_voters(id, members.voters.iter().map(|p| node_of(*p)).collect());
                self.notify_full_disks(id);
                self.state_outbox.send(StateEvent::ConfChanged {
                    group: id,
                    index,
                    members,
                });
            }
            Action::Truncated { .. } => {
                if let Some(group) = self.groups.get(&id) {
                    let (index, term) = group.truncated();
                    let _ = self.log.send(LogEvent::Truncated {
                        group: group.log_group(),
                        index,
                        term,
                    });
                }
            }
            Action::Snapshot(action) => {
                self.forward_committed(id, tickets, entries);
                self.snapshot(id, action);
            }
            // Handled by the caller.
            Action::Write(_)
            | Action::Apply(_)
            | Action::CommittedEntry { .. }
            | Action::Abort { .. } => {}
        }
    }

    fn snapshot(&mut self, group: u32, action: SnapshotAction) {
        let work = match action {
            SnapshotAction::Make { to } => SnapshotWork::Make { to },
            SnapshotAction::Install(made) => {
                let voters = made.members.voters.iter().map(|p| node_of(*p)).collect();
                self.directory.set_voters(group, voters);
                self.notify_full_disks(group);
                SnapshotWork::Install(made)
            }
            SnapshotAction::Send { to, id, message } => {
                return self.snapshots.send(group, to, id, *message);
            }
            SnapshotAction::Drop { id } => return self.snapshots.cancel_outgoing(id),
            SnapshotAction::Discard { id } => return self.snapshots.discard_later(group, id),
        };
        self.state_outbox.send(StateEvent::Snapshot { group, work });
    }

    fn fail_proposal(&mut self, group: u32, ticket: Ticket, failure: ProposalFailure) {
        self.reply(ticket, failure.append_outcome(), group);
        self.state_outbox.send(StateEvent::Failed {
            group,
            ticket,
            reason: failure,
        });
    }

    fn reply(&mut self, ticket: Ticket, outcome: AppendOutcome, group: u32) {
        if let Some(reply) = self.replies.remove(&ticket) {
            let address = match outcome {
                AppendOutcome::NotLeader | AppendOutcome::Unknown => {
                    self.directory.leader_address(group)
                }
                _ => String::new(),
            };
            reply.send_with(outcome, address, String::new());
        }
    }

    fn stop(&mut self) {
        for group in self.groups.values_mut() {
            group.handle(Input::Stop);
        }
        self.drain();
        let _ = self.log.send(LogEvent::Stop);
        self.state_outbox.send(StateEvent::Stop);
    }
}

fn status(s: &GroupStatus, durable_applied: u64, snapshots: &Snapshots) -> v1::GroupStatus {
    let role = match s.role {
        Role::Leader => "Leader",
        Role::Follower => "Follower",
        Role::Candidate => "Candidate",
    };
    let progress = s.peers.iter().map(|p| v1::ReplicaProgress {
        node: node_of(p.peer),
        matched: p.matched,
        state: match p.snapshot {
            Some(id) => snapshots.progress(id),
            None if p.needs_snapshot => "needs snapshot".to_owned(),
            None => p.state.to_owned(),
        },
        recent_active: p.silent_ticks < 2 * replica::node::ELECTION_TICKS.end as u64,
    });
    v1::GroupStatus {
        group: s.group,
        role: role.to_owned(),
        term: s.term,
        leader_node: s.leader.map_or(0, node_of),
        first_index: s.first,
        last_index: s.last,
        committed: s.committed,
        applied: s.applied,
        durable_applied,
        progress: progress.collect(),
        voters: s.members.voters.iter().map(|p| node_of(*p)).collect(),
        learners: s.members.learners.iter().map(|p| node_of(*p)).collect(),
        outgoing: s
            .members
            .voters_outgoing
            .iter()
            .map(|p| node_of(*p))
            .collect(),
    }
}
