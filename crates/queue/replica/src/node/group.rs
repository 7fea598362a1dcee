//! The `Group` type: its state, construction and input handling.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use raft::eraftpb::{ConfState, HardState as RaftHardState, Message, MessageType};
use raft::{Config, GetEntriesContext, RawNode, StateRole};
use wal::{HardState, Location};

use super::{AbortReason, Ack, Action, GroupConfig, Input, Membership, Role, StartError};
use crate::storage::{GroupLog, hard_state_from_log};
use crate::trace;

/// Number of applied entries kept in the cache. A follower is rarely further behind a new leader;
/// if it is, entries are read from disk.
const CACHED_APPLIED_ENTRIES: u64 = 32;

/// A proposal that is not committed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter {
    pub(super) term: u64,
    pub(super) ticket: u64,
    pub(super) ack: Ack,
    pub(super) urgent: bool,
}

/// A Ready with a write, and the Readys without one that came after it.
#[derive(Debug)]
pub(super) struct Unpersisted {
    pub(super) number: u64,
    /// Number of the last following `Ready` without a write. It counts as persisted together with
    /// this one.
    pub(super) last: u64,
    /// Messages to send once the write is durable.
    pub(super) messages: Vec<Message>,
    /// [`Group::ticks`] when it was submitted.
    pub(super) since: u64,
}

/// The last reported role, term and leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RoleState {
    pub(super) role: Role,
    pub(super) term: u64,
    pub(super) leader: Option<u64>,
}

/// One replica of one Raft group.
pub struct Group {
    pub(super) config: GroupConfig,
    pub(super) raw: RawNode<GroupLog>,
    pub(super) actions: Vec<Action>,
    /// Proposals by index.
    pub(super) waiters: BTreeMap<u64, Waiter>,
    pub(super) unpersisted: VecDeque<Unpersisted>,
    /// Number of the last `Ready` whose new term or vote is not yet durable, or 0.
    pub(super) unsynced_vote: u64,
    /// Leader messages held back until `unsynced_vote` is durable.
    pub(super) held_messages: Vec<Message>,
    /// A commit index update to piggyback on the next write. Nothing waits for it.
    pub(super) deferred_commit: Option<HardState>,
    pub(super) role_state: RoleState,
    /// This leader's first entry.
    pub(super) noop: Option<u64>,
    pub(super) ticks: u64,
    /// Last index dispatched to the state machine.
    pub(super) dispatched_index: u64,
    /// (index, bytes) of entries dispatched but not yet applied, oldest first.
    pub(super) unapplied: VecDeque<(u64, u64)>,
    pub(super) unapplied_bytes: u64,
    /// Tick of the last message from each peer.
    pub(super) last_heard: BTreeMap<u64, u64>,
    /// Tick of the last message from a current leader.
    pub(super) last_leader_contact: Option<u64>,
    pub(super) needs_snapshot: BTreeSet<u64>,
    /// Index persisted by every member that the log waits for. Truncation does not pass it.
    pub(super) truncation_floor: u64,
    /// Peers with a full disk, possibly including this one.
    pub(super) full: BTreeSet<u64>,
    /// Each peer's matched index and the tick at which it was first seen.
    pub(super) last_progress: BTreeMap<u64, (u64, u64)>,
    pub(super) fetches: BTreeMap<u64, PendingFetch>,
    pub(super) next_fetch: u64,
    pub(super) members: Membership,
    pub(super) steps: super::steps::MembershipReconciler,
    pub(super) snapshots: super::snapshot::Snapshots,
    pub(super) stopped: bool,
    #[cfg(feature = "planted-bugs")]
    pub(super) mutation: Option<super::Mutation>,
    #[cfg(feature = "planted-bugs")]
    pub(super) answered: u64,
}

/// A read for lagging followers that is under way.
#[derive(Debug)]
pub(super) struct PendingFetch {
    pub(super) low: u64,
    /// (index, term, location) of the requested entries.
    pub(super) entries: Vec<(u64, u64, Location)>,
    /// The raft-rs contexts waiting for these entries.
    pub(super) contexts: Vec<GetEntriesContext>,
}

impl Group {
    /// Restores a replica from its log, its hard state and the state store's applied index, which
    /// must not be ahead of the log.
    pub fn new(
        config: GroupConfig,
        mut log: GroupLog,
        hard_state: HardState,
        applied: u64,
    ) -> Result<Group, StartError> {
        let (group, last) = (config.group, log.last());
        for (what, known) in [
            ("the hard state", hard_state.commit),
            ("the state store", applied),
        ] {
            if known > last {
                return Err(StartError::LogTooShort {
                    group,
                    last,
                    what,
                    known,
                });
            }
        }
        if applied + 1 < log.first() {
            return Err(StartError::StateTooOld {
                group,
                applied,
                first: log.first(),
            });
        }
        // Applied entries are committed, even if the commit index was not yet persisted.
        let commit = hard_state.commit.max(applied);
        log.set_hard_state(hard_state_from_log(&HardState {
            commit,
            ..hard_state
        }));
        log.set_conf_state(ConfState::from(&config.members));
        let logger = trace::logger(group, config.peer_id);
        let raw = RawNode::new(&raft_config(&config, applied), log, &logger)
            .map_err(|source| StartError::Raft { group, source })?;
        let members = config.members.clone();
        let standing = RoleState {
            role: Role::Follower,
            term: hard_state.term,
            leader: None,
        };
        Ok(Group {
            config,
            raw,
            actions: Vec::new(),
            waiters: BTreeMap::new(),
            unpersisted: VecDeque::new(),
            unsynced_vote: 0,
            held_messages: Vec::new(),
            deferred_commit: None,
            role_state: standing,
            noop: None,
            ticks: 0,
            dispatched_index: applied,
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
            last_heard: BTreeMap::new(),
            last_leader_contact: None,
            needs_snapshot: BTreeSet::new(),
            truncation_floor: 0,
            full: BTreeSet::new(),
            last_progress: BTreeMap::new(),
            fetches: BTreeMap::new(),
            next_fetch: 0,
            members,
            steps: super::steps::MembershipReconciler::default(),
            snapshots: super::snapshot::Snapshots::default(),
            stopped: false,
            #[cfg(feature = "planted-bugs")]
            mutation: None,
            #[cfg(feature = "planted-bugs")]
            answered: hard_state.commit,
        })
    }

    /// Handles an input. Inputs handled before one [`Group::drain`] share writes and messages.
    pub fn handle(&mut self, input: Input) {
        if self.stopped {
            return;
        }
        match input {
            Input::Tick => self.tick(),
            Input::Step(message) => self.step(message),
            Input::Propose(proposals) => self.propose(proposals),
            Input::Persisted { number, locations } => self.persisted(number, &locations),
            Input::Applied { index } => self.applied(index),
            Input::Fetched { id, entries } => self.fetched(id, entries),
            Input::Relocated(moves) => {
                for (index, old, new) in moves {
                    self.raw.mut_store().relocated(index, old, new);
                }
            }
            Input::TransferLeader { to } => self.transfer_leader(to),
            Input::Plan(plan) => self.plan(plan),
            Input::PeerFull { peer, full } => self.peer_full(peer, full),
            Input::Truncate { upto, over_budget } => self.truncate(upto, over_budget),
            Input::Snapshot(input) => self.snapshot(input),
            Input::Stop => self.stop(),
        }
    }

    /// Returns the pending actions, to be performed in order.
    pub fn drain(&mut self) -> Vec<Action> {
        self.process_readies();
        std::mem::take(&mut self.actions)
    }

    /// Context and data of an entry of the log, while they are in RAM.
    pub fn cached(&self, index: u64) -> Option<(Bytes, Bytes)> {
        self.raw.store().cached(index)
    }

    /// Returns an entry's location in the log, once it is durable.
    pub fn location(&self, index: u64) -> Option<Location> {
        self.raw.store().location(index)
    }

    /// Returns an entry's location only if it is committed, and therefore identical on every
    /// replica.
    pub fn committed_location(&self, index: u64) -> Option<Location> {
        let committed = self.raw.raft.raft_log.committed;
        self.location(index).filter(|_| index <= committed)
    }

    /// Returns the index and term of the last truncated entry.
    pub fn truncated(&self) -> (u64, u64) {
        let log = self.raw.store();
        let index = log.first() - 1;
        (index, log.term_of(index).unwrap_or(0))
    }

    /// Raft peer id of this replica.
    pub fn peer(&self) -> u64 {
        self.config.peer_id
    }

    /// See [`GroupConfig::log_group`].
    pub fn log_group(&self) -> u32 {
        self.config.log_group
    }

    /// Returns the current membership.
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// Returns this replica's role.
    pub fn role(&self) -> Role {
        self.role_state.role
    }

    /// Peer id of the leader, when known.
    pub fn leader(&self) -> Option<u64> {
        self.role_state.leader
    }

    /// Raft term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns whether this replica leads, or heard from a leader within two election timeouts.
    /// Leaders contact only members, so such a replica is still relied on.
    pub fn is_needed(&self) -> bool {
        let lately = 2 * self.config.election_ticks.end as u64;
        self.is_leader()
            || self
                .last_leader_contact
                .is_some_and(|at| self.ticks - at <= lately)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    fn step(&mut self, mut message: Message) {
        use MessageType::*;
        let from = message.from;
        if message.to != self.config.peer_id || from == self.config.peer_id {
            return;
        }
        match message.get_msg_type() {
            // raft-rs would accept these from any peer, but they must originate locally. ReadIndex
            // is unused, and snapshots arrive only through `SnapshotInput::Staged`.
            MsgHup | MsgBeat | MsgPropose | MsgUnreachable | MsgSnapStatus | MsgCheckQuorum
            | MsgTransferLeader | MsgReadIndex | MsgReadIndexResp | MsgSnapshot => return,
            MsgAppend if self.unapplied_bytes > self.config.limits.unapplied_bytes => return,
            // Raft sends it again.
            MsgAppend if !message.entries.is_empty() && self.raw.store().is_exhausted() => return,
            // Writes are already waiting for disk space, so more appends would only fill memory.
            MsgAppend if self.disk_stalled() && self.full.contains(&self.config.peer_id) => return,
            // A replica whose disk does not answer must not lead.
            MsgTimeoutNow if self.disk_stalled() || self.is_installing() => return,
            MsgHeartbeat => {
                let (known, last) = (message.commit, self.raw.raft.raft_log.last_index());
                if known > last && message.term >= self.raw.raft.term {
                    let group = self.config.group;
                    return self.abort(AbortReason::LostEntries { group, last, known });
                }
                self.extract_floor(&mut message);
            }
            _ => {}
        }
        self.last_heard.insert(from, self.ticks);
        let leads = matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat);
        if leads && message.term >= self.raw.raft.term {
            self.last_leader_contact = Some(self.ticks);
        }
        // raft-rs rejects stale messages and unknown peers. The sender needs no response.
        let _ = self.raw.step(message);
        if self.is_leader() {
            self.never_send_below_match(from);
        }
    }

    fn applied(&mut self, index: u64) {
        if index <= self.raw.raft.raft_log.applied() || index > self.dispatched_index {
            return;
        }
        while let Some(&(first, bytes)) = self.unapplied.front() {
            if first > index {
                break;
            }
            self.unapplied_bytes -= bytes;
            self.unapplied.pop_front();
        }
        self.raw.advance_apply_to(index);
        // Evict early: memory reused soon is still in the CPU cache and is not returned to the OS
        // in between.
        let peers = self.raw.raft.prs().iter().filter(|_| self.is_leader());
        let used = peers.fold(index, |least, (_, peer)| least.min(peer.matched));
        self.raw
            .mut_store()
            .evict_to(used.saturating_sub(CACHED_APPLIED_ENTRIES));
    }

    fn fetched(&mut self, id: u64, entries: Vec<(u64, Bytes, Bytes)>) {
        let Some(fetching) = self.fetches.remove(&id) else {
            return;
        };
        let log = self.raw.mut_store();
        for (index, context, data) in entries {
            // Skip entries that were overwritten during the read.
            let requested = fetching.entries.iter().find(|entry| entry.0 == index);
            if requested.is_some_and(|requested| log.term_of(index) == Some(requested.1)) {
                log.add_fetched(index, context, data);
            }
        }
        if log.has_fetched() {
            for context in fetching.contexts {
                self.raw.on_entries_fetched(context);
            }
            // The calls above may have requested more entries.
            self.collect_fetches();
            self.raw.mut_store().clear_fetched();
        }
    }

    /// Fails all pending proposals and stops the group.
    fn stop(&mut self) {
        self.fail_waiters();
        self.drop_snapshots(|_| true);
        self.stopped = true;
    }

    pub(super) fn abort(&mut self, reason: AbortReason) {
        tracing::error!(
            group = self.config.group,
            peer = self.config.peer_id,
            "{reason}"
        );
        self.stop();
        self.actions.push(Action::Abort { reason });
    }

    pub(super) fn fail_waiters(&mut self) {
        let waiters = std::mem::take(&mut self.waiters);
        self.actions
            .extend(waiters.into_values().map(|waiter| Action::Unknown {
                ticket: waiter.ticket,
            }));
    }
}

fn raft_config(config: &GroupConfig, applied: u64) -> Config {
    let limits = &config.limits;
    Config {
        id: config.peer_id,
        election_tick: config.election_ticks.start,
        min_election_tick: config.election_ticks.start,
        max_election_tick: config.election_ticks.end,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        pre_vote: true,
        check_quorum: true,
        max_size_per_msg: limits.message_bytes,
        max_inflight_msgs: limits.inflight_messages,
        max_uncommitted_size: limits.uncommitted_bytes,
        max_committed_size_per_ready: limits.committed_bytes_per_ready,
        // Append batching has no byte limit, so it is off. Followers serve no reads, so the commit
        // index can piggyback on other messages.
        batch_append: false,
        skip_bcast_commit: true,
        priority: 0,
        ..Config::default()
    }
}

/// Returns whether the term or vote changed. Both must be durable before dependent messages are
/// sent.
pub(super) fn term_or_vote_changed(old: &RaftHardState, new: &RaftHardState) -> bool {
    (old.term, old.vote) != (new.term, new.vote)
}
