//! Processes a raft-rs `Ready` in a crash-safe order.
//!
//! 1. Follower append responses and votes are sent only once their `Ready` is durable. A `Ready`
//!    without a write waits for the last one with a write.
//! 2. A leader may send messages before its own fsync, but not while its term or vote is not
//!    durable.
//! 3. Heartbeat responses say nothing about the log, so they also wait only for the term and vote.
//! 4. Entries are readable before `advance_append_async`.
//! 5. A proposal's commit is reported before its entry is dispatched to the state machine.

use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{
    ConfChange, ConfChangeV2, Entry, EntryType, HardState as RaftHardState, Message, MessageType,
    Snapshot,
};
use wal::{EntryKind, Location, WriteTask};

use super::group::{RoleState, Unpersisted, term_or_vote_changed};
use super::planted::Mutation;
use super::{AbortReason, Action, Committed, Group, Membership, Role};
use crate::storage::{hard_state_to_log, to_log};

impl Group {
    pub(super) fn process_readies(&mut self) {
        // A commit index can move without a Ready (a write that became durable): answers do not
        // wait for one.
        while !self.stopped && self.raw.has_ready() {
            self.process_ready();
        }
        if !self.stopped {
            self.update_role_state();
            self.collect_fetches();
            self.collect_snapshots();
        }
    }

    /// Between `ready()` and `advance_append_async` nothing else may touch Raft.
    fn process_ready(&mut self) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        let must_sync = ready.must_sync();
        let hard_state = ready.hs().cloned();
        let now = ready.take_messages();
        let later = ready.take_persisted_messages();
        let entries = ready.take_entries();
        let committed = ready.take_committed_entries();
        let snapshot = Some(ready.snapshot().clone()).filter(|s| !s.is_empty());

        let log = self.raw.mut_store();
        if let Some(new) = &hard_state {
            if term_or_vote_changed(log.hard_state(), new) {
                self.unsynced_vote = number;
            }
            log.set_hard_state(new.clone());
        }
        if let Some(snapshot) = &snapshot {
            self.members = log.reset_to(snapshot);
            self.dispatched_index = snapshot.get_metadata().index;
        }
        log.truncate_and_append(number, &entries);
        self.raw.advance_append_async(ready);
        if snapshot.is_some() {
            self.sync_peer_tracking();
        }

        self.send_early(now);
        let later = self.split_heartbeat_responses(later);
        if must_sync {
            self.submit(number, entries, hard_state, later, snapshot);
        } else {
            self.advance_without_write(number, hard_state, later);
        }
        self.update_role_state();
        self.dispatch_committed(committed);
    }

    /// Sends a leader's messages without waiting for fsync, unless its term or vote is not yet
    /// durable.
    fn send_early(&mut self, messages: Vec<Message>) {
        if self.unsynced_vote > 0 && !self.planted(Mutation::NoGate) {
            self.held_messages.extend(messages);
        } else {
            self.send(messages);
        }
    }

    fn split_heartbeat_responses(&mut self, messages: Vec<Message>) -> Vec<Message> {
        if self.unsynced_vote > 0 {
            return messages;
        }
        let (responses, rest) = messages
            .into_iter()
            .partition(|message| message.get_msg_type() == MessageType::MsgHeartbeatResponse);
        self.send(responses);
        rest
    }

    /// Submits the write of a `Ready`, holding its messages until it is durable.
    fn submit(
        &mut self,
        number: u64,
        entries: Vec<Entry>,
        hard_state: Option<RaftHardState>,
        messages: Vec<Message>,
        snapshot: Option<Snapshot>,
    ) {
        let late_commit = self.deferred_commit.take();
        let early = self.planted(Mutation::FollowerEarly)
            || (self.planted(Mutation::TermVoteNotWaited) && entries.is_empty());
        let messages = if early {
            self.send(messages);
            Vec::new()
        } else {
            messages
        };
        self.unpersisted.push_back(Unpersisted {
            number,
            last: number,
            messages,
            since: self.ticks,
        });
        let task = WriteTask {
            group: self.config.log_group,
            number,
            reset: snapshot.as_ref().map(|snapshot| {
                let of = snapshot.get_metadata();
                (of.index, of.term)
            }),
            urgent: entries.iter().all(|entry| self.is_urgent(entry)),
            entries: entries.iter().map(to_log).collect(),
            hard_state: hard_state.as_ref().map(hard_state_to_log).or(late_commit),
        };
        self.write_or_install(task, snapshot);
    }

    /// Returns whether an entry may use reserved disk space. A leader knows from the proposal; a
    /// follower inspects the entry. Membership changes are urgent, because replacing a replica
    /// relieves a full disk.
    fn is_urgent(&self, entry: &Entry) -> bool {
        match self.waiters.get(&entry.index) {
            Some(waiter) => waiter.urgent,
            None => {
                entry.data.is_empty()
                    || entry.get_entry_type() != EntryType::EntryNormal
                    || !(self.config.carries_mail)(&entry.context)
            }
        }
    }

    /// Handles a `Ready` without a write. Its hard state can only carry a new commit index, which
    /// is deferred to the next write.
    fn advance_without_write(
        &mut self,
        number: u64,
        hard_state: Option<RaftHardState>,
        messages: Vec<Message>,
    ) {
        if let Some(hard_state) = hard_state {
            self.deferred_commit = Some(hard_state_to_log(&hard_state));
        }
        let overtake = self.planted(Mutation::EmptyEarly);
        match self.unpersisted.back_mut() {
            None => {
                self.send(messages);
                self.raw.on_persist_ready(number);
            }
            Some(before) => {
                before.last = number;
                if overtake {
                    self.send(messages);
                } else {
                    before.messages.extend(messages);
                }
            }
        }
    }

    pub(super) fn persisted(&mut self, number: u64, locations: &[(u64, Location)]) {
        self.raw.mut_store().set_locations(number, locations);
        let mut reached = 0;
        let mut messages = Vec::new();
        while let Some(first) = self
            .unpersisted
            .pop_front_if(|first| first.number <= number)
        {
            reached = first.last;
            messages.extend(first.messages);
        }
        if reached > 0 {
            self.raw.on_persist_ready(reached);
        }
        if self.unsynced_vote > 0 && self.unsynced_vote <= number {
            self.unsynced_vote = 0;
            messages.append(&mut self.held_messages);
        }
        self.send(messages);
        self.end_install(number);
    }

    fn send(&mut self, mut messages: Vec<Message>) {
        self.hold_snapshots(&mut messages);
        if messages.is_empty() {
            return;
        }
        for message in &mut messages {
            self.attach_floor(message);
        }
        match self.actions.last_mut() {
            Some(Action::Send(before)) => before.extend(messages),
            _ => self.actions.push(Action::Send(messages)),
        }
    }

    /// Responds to committed proposals and reports any change of role, term or leader.
    fn update_role_state(&mut self) {
        self.answer_waiters();
        let raft = &self.raw.raft;
        let now = RoleState {
            role: match raft.state {
                StateRole::Leader => Role::Leader,
                StateRole::Follower => Role::Follower,
                StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            },
            term: raft.term,
            leader: Some(raft.leader_id).filter(|&leader| leader != 0),
        };
        if now == self.role_state {
            return;
        }
        let led = self.role_state.role == Role::Leader;
        let leads = now.role == Role::Leader;
        if led && (!leads || now.term != self.role_state.term) {
            self.step_down();
        }
        if leads && (!led || now.term != self.role_state.term) {
            self.on_become_leader();
        }
        self.role_state = now;
        let RoleState { role, term, leader } = now;
        self.actions.push(Action::Role {
            role,
            term,
            leader,
            noop: self.noop,
        });
    }

    fn step_down(&mut self) {
        self.noop = None;
        self.drop_snapshots(|_| true);
        self.raw.mut_store().pin_from(u64::MAX);
        if !self.planted(Mutation::NoTermCheck) && !self.planted(Mutation::Fifo) {
            self.fail_waiters();
        }
    }

    fn on_become_leader(&mut self) {
        // Proposals from the same batch of inputs may already follow the no-op entry.
        let term = self.raw.raft.term;
        let last = self.raw.raft.raft_log.last_index();
        let own = |index: &u64| {
            self.raw
                .raft
                .raft_log
                .term(*index)
                .is_ok_and(|of| of == term)
        };
        self.noop = (self.dispatched_index + 1..=last)
            .rev()
            .take_while(own)
            .last();
        self.raw.mut_store().pin_from(self.dispatched_index + 1);
        self.init_leader_state();
    }

    fn dispatch_committed(&mut self, entries: Vec<Entry>) {
        let Some(last) = entries.last() else { return };
        self.dispatched_index = last.index;
        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.get_entry_type() != EntryType::EntryNormal && !self.change_members(&entry) {
                let (group, index) = (self.config.group, entry.index);
                return self.abort(AbortReason::BadConfChange { group, index });
            }
            committed.push(self.committed(entry));
        }
        if self.is_leader() {
            self.raw.mut_store().pin_from(self.dispatched_index + 1);
        }
        self.actions.push(Action::Apply(committed));
    }

    fn committed(&mut self, entry: Entry) -> Committed {
        let log = self.raw.store();
        let slot = log.slot(entry.index);
        let bytes = slot.map_or(0, |slot| slot.bytes());
        let payload = log.cached(entry.index);
        let (context, data) =
            payload.map_or((None, None), |(context, data)| (Some(context), Some(data)));
        let committed = Committed {
            index: entry.index,
            term: entry.term,
            kind: slot.map_or(EntryKind::Normal, |slot| slot.kind),
            context,
            data,
            data_len: slot.map_or(0, |slot| slot.data_len),
            location: log.location(entry.index),
        };
        self.unapplied.push_back((entry.index, bytes));
        self.unapplied_bytes += bytes;
        committed
    }

    /// Applies a committed membership change to raft-rs on dispatch. The driver persists it with
    /// the applied index, so a restart either has it or replays it.
    fn change_members(&mut self, entry: &Entry) -> bool {
        let outcome = match entry.get_entry_type() {
            EntryType::EntryConfChange => ConfChange::parse_from_bytes(&entry.data)
                .map(|change| self.raw.apply_conf_change(&change)),
            _ => ConfChangeV2::parse_from_bytes(&entry.data)
                .map(|change| self.raw.apply_conf_change(&change)),
        };
        let Ok(Ok(state)) = outcome else { return false };
        self.members = Membership::from(&state);
        self.raw.mut_store().set_conf_state(state);
        self.sync_peer_tracking();
        let members = self.members.clone();
        self.actions.push(Action::ConfChanged {
            index: entry.index,
            members,
        });
        true
    }
}
