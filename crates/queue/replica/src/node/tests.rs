//! Scripted tests of one replica or a three-replica cluster. Randomized fault tests are in
//! `tests/sim`.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use wal::{HardState, RecordLocation};

use super::*;
use crate::storage::{CacheBudget, GroupLog};

mod cache;
mod campaign;
mod full;
mod snapshot;
mod transfer;

fn members(voters: &[u64]) -> Membership {
    Membership {
        voters: voters.to_vec(),
        ..Membership::default()
    }
}

pub(super) fn config(peer: u64, voters: &[u64]) -> GroupConfig {
    // Give lower peer IDs shorter election timeouts, so that peer 1 campaigns first.
    let timeout = 9 + peer as usize;
    GroupConfig {
        election_ticks: timeout..timeout + 1,
        ..GroupConfig::new(1, peer, members(voters))
    }
}

pub(super) fn group(config: GroupConfig, cache_bytes: usize) -> RaftGroup {
    let log = GroupLog::new(CacheBudget::new(cache_bytes));
    RaftGroup::new(config, log, HardState::default(), 0).expect("an empty disk is a good start")
}

pub(super) fn proposal(ticket: u64, size: usize) -> Proposal {
    Proposal {
        ticket,
        context: Bytes::from_static(b"command"),
        data: Bytes::from(vec![b'x'; size]),
        ack: AckMode::Commit,
        urgent: false,
    }
}

/// An in-memory cluster. By default every message arrives and every write is durable immediately.
pub(super) struct TestCluster {
    pub(super) groups: Vec<RaftGroup>,
    /// Index of the crashed replica, which no longer sends, receives or ticks.
    pub(super) crashed: Option<usize>,
    hung_disk: Option<usize>,
    dropping_inbound: Option<usize>,
    events: Vec<(usize, GroupAction)>,
    /// For each log write with entries: the index of the writing replica, and whether the write may
    /// use reserved disk space.
    written: Vec<(usize, bool)>,
}

impl TestCluster {
    pub(super) fn new(groups: Vec<RaftGroup>) -> TestCluster {
        TestCluster {
            groups,
            crashed: None,
            hung_disk: None,
            dropping_inbound: None,
            events: Vec::new(),
            written: Vec::new(),
        }
    }

    fn with_three_replicas() -> TestCluster {
        TestCluster::new(
            (1..=3)
                .map(|peer| group(config(peer, &[1, 2, 3]), 1 << 20))
                .collect(),
        )
    }

    pub(super) fn handle_and_run(&mut self, replica: usize, input: GroupInput) {
        self.groups[replica].handle(input);
        self.run_until_idle();
    }

    pub(super) fn tick(&mut self, times: usize) {
        for _ in 0..times {
            for (replica, group) in self.groups.iter_mut().enumerate() {
                if self.crashed != Some(replica) {
                    group.handle(GroupInput::Tick);
                }
            }
            self.run_until_idle();
        }
    }

    fn run_until_idle(&mut self) {
        loop {
            let actions: Vec<_> = (0..self.groups.len())
                .flat_map(|replica| {
                    self.groups[replica]
                        .drain_actions()
                        .into_iter()
                        .map(move |action| (replica, action))
                })
                .collect();
            if actions.is_empty() {
                return;
            }
            for (replica, action) in actions {
                self.perform_action(replica, action);
            }
        }
    }

    fn perform_action(&mut self, replica: usize, action: GroupAction) {
        match action {
            GroupAction::Send(messages) => {
                for message in messages {
                    let to = message.to as usize - 1;
                    let cut = self.crashed == Some(to) || self.crashed == Some(replica);
                    if !cut && self.dropping_inbound != Some(to) && to < self.groups.len() {
                        self.groups[to].handle(GroupInput::Step(message));
                    }
                }
            }
            GroupAction::Write(task) if self.hung_disk != Some(replica) => {
                let place = |entry: &wal::Entry| {
                    let location = RecordLocation {
                        segment: 1,
                        offset: entry.index as u32,
                        context_len: entry.context.len() as u32,
                        data_len: entry.data.len() as u32,
                    };
                    (entry.index, location)
                };
                let locations = task.entries.iter().map(place).collect();
                let number = task.number;
                if !task.entries.is_empty() {
                    self.written.push((replica, task.urgent));
                }
                self.groups[replica].handle(GroupInput::Persisted { number, locations });
            }
            GroupAction::Apply(entries) => {
                let index = entries.last().expect("an apply has entries").index;
                self.groups[replica].handle(GroupInput::Applied { index });
                self.events.push((replica, GroupAction::Apply(entries)));
            }
            other => self.events.push((replica, other)),
        }
    }

    pub(super) fn leader_index(&self) -> Option<usize> {
        (0..self.groups.len()).find(|&replica| self.groups[replica].role() == Role::Leader)
    }

    pub(super) fn is_proposal_committed(&self, ticket: u64) -> bool {
        self.events.iter().any(|(_, action)| match action {
            GroupAction::CommittedEntry { ticket: t, .. } => *t == ticket,
            _ => false,
        })
    }
}

#[test]
fn three_replicas_elect_leader_and_commit() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    assert_eq!(cluster.leader_index(), Some(0));
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(7, 10)]));
    assert!(cluster.is_proposal_committed(7));
    cluster.tick(3);
    assert!(
        cluster
            .groups
            .iter()
            .all(|group| group.status().applied == 2)
    );
    assert_eq!(cluster.groups[0].status().peers.len(), 2);
}

#[test]
fn a_follower_refuses_and_names_the_leader() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    cluster.handle_and_run(1, GroupInput::Propose(vec![proposal(1, 0)]));
    let rejection = ProposalRejection::NotLeader { leader: Some(1) };
    let refused = |event: &(usize, GroupAction)| matches!(event.1, GroupAction::Refused { ticket: 1, reason: w } if w == rejection);
    assert!(cluster.events.iter().any(refused));
}

#[test]
fn local_message_types_from_network_are_ignored() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    let last = cluster.groups[0].status().last;
    for kind in [
        MessageType::MsgPropose,
        MessageType::MsgHup,
        MessageType::MsgBeat,
        MessageType::MsgReadIndex,
        MessageType::MsgTransferLeader,
        MessageType::MsgCheckQuorum,
    ] {
        let mut message = Message {
            from: 2,
            to: 1,
            ..Message::default()
        };
        message.set_msg_type(kind);
        message.set_entries(vec![raft::eraftpb::Entry::default()].into());
        cluster.handle_and_run(0, GroupInput::Step(message));
    }
    assert_eq!(cluster.groups[0].status().last, last);
    assert_eq!(cluster.leader_index(), Some(0));
}

#[test]
fn heartbeat_commit_beyond_log_aborts_replica() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    let mut heartbeat = Message {
        from: 1,
        to: 2,
        term: cluster.groups[0].term(),
        commit: 50,
        ..Message::default()
    };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    cluster.handle_and_run(1, GroupInput::Step(heartbeat));
    let lost = AbortReason::LostEntries {
        group: 1,
        last: 1,
        known_index: 50,
    };
    let stops = |event: &(usize, GroupAction)| matches!(event.1, GroupAction::Abort { reason } if reason == lost);
    assert!(cluster.events.iter().any(stops));
    assert!(cluster.groups[1].drain_actions().is_empty());
}

#[test]
fn leader_with_hung_disk_transfers_leadership_then_aborts() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    cluster.hung_disk = Some(0);
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(1, 10)]));
    cluster.tick(2 * 10 + 5);
    let next = cluster.leader_index().expect("somebody leads");
    assert_ne!(next, 0, "a leader that cannot apply must not stay");
    // Run past the hung-disk timeout, after which the old leader must abort.
    cluster.tick(700);
    let hung = |event: &(usize, GroupAction)| {
        matches!(
            event,
            (
                0,
                GroupAction::Abort {
                    reason: AbortReason::DiskHung { .. }
                }
            )
        )
    };
    assert!(cluster.events.iter().any(hung));
}

#[test]
fn proposals_wait_while_too_much_is_unapplied() {
    let mut config = config(1, &[1]);
    config.limits.unapplied_bytes = 1000;
    let mut leader = group(config, 1 << 20);
    let apply = |leader: &mut RaftGroup| {
        let mut refused = 0;
        loop {
            let actions = leader.drain_actions();
            if actions.is_empty() {
                return refused;
            }
            for action in actions {
                match action {
                    GroupAction::Write(task) => {
                        let locations = Vec::new();
                        leader.handle(GroupInput::Persisted {
                            number: task.number,
                            locations,
                        });
                    }
                    GroupAction::Refused {
                        reason: ProposalRejection::Busy,
                        ..
                    } => refused += 1,
                    _ => {}
                }
            }
        }
    };
    for _ in 0..12 {
        leader.handle(GroupInput::Tick);
        apply(&mut leader);
    }
    leader.handle(GroupInput::Propose(vec![proposal(1, 2000)]));
    assert_eq!(apply(&mut leader), 0);
    leader.handle(GroupInput::Propose(vec![proposal(2, 10)]));
    assert_eq!(apply(&mut leader), 1, "the bound must show as Busy");
    leader.handle(GroupInput::Applied { index: 2 });
    leader.handle(GroupInput::Propose(vec![proposal(3, 10)]));
    assert_eq!(apply(&mut leader), 0);
}

#[test]
fn truncation_waits_for_follower_until_over_budget() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    cluster.dropping_inbound = Some(2);
    for ticket in 0..10 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 10)]));
    }
    let truncate = |over_budget| GroupInput::Truncate {
        upto: 11,
        over_budget,
    };
    cluster.handle_and_run(0, truncate(true));
    let first = cluster.groups[0].status().first;
    assert!(first <= 2, "a follower that lags a moment holds the log");
    // The follower's messages still arrive, so remove it to make it silent.
    let silent = cluster.groups.remove(2);
    cluster.tick(12_001);
    cluster.handle_and_run(0, truncate(false));
    assert_eq!(
        cluster.groups[0].status().first,
        first,
        "there is room: the log waits"
    );
    cluster.handle_and_run(0, truncate(true));
    let status = cluster.groups[0].status();
    assert_eq!(status.first, 12);
    assert!(
        status
            .peers
            .iter()
            .any(|peer| peer.peer == 3 && peer.needs_snapshot)
    );
    // Followers learn from heartbeats how far they may truncate.
    cluster.tick(4);
    cluster.handle_and_run(1, truncate(false));
    assert_eq!(cluster.groups[1].status().first, 12);
    drop(silent);
}

#[test]
fn lagging_follower_is_served_from_disk_on_cache_miss() {
    let mut cluster = TestCluster::new(
        (1..=3)
            .map(|peer| group(config(peer, &[1, 2, 3]), 0))
            .collect(),
    );
    cluster.tick(12);
    cluster.dropping_inbound = Some(2);
    for ticket in 0..10 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 100)]));
    }
    assert!(
        cluster.groups[0].cached_entry(5).is_none(),
        "the budget is nothing"
    );
    cluster.dropping_inbound = None;
    for _ in 0..20 {
        cluster.tick(1);
        let fetches: Vec<_> = cluster
            .events
            .extract_if(.., |event| matches!(event, (0, GroupAction::Fetch { .. })))
            .collect();
        for (_, fetch) in fetches {
            let GroupAction::Fetch { id, entries } = fetch else {
                continue;
            };
            let read = |entry: &EntryToFetch| {
                let RecordLocation {
                    context_len,
                    data_len,
                    ..
                } = entry.location;
                let context = if context_len == 0 {
                    Bytes::new()
                } else {
                    Bytes::from_static(b"command")
                };
                (
                    entry.index,
                    context,
                    Bytes::from(vec![b'x'; data_len as usize]),
                )
            };
            let entries = entries.iter().map(read).collect();
            cluster.handle_and_run(0, GroupInput::Fetched { id, entries });
        }
    }
    assert_eq!(cluster.groups[2].status().applied, 11);
}

#[test]
fn start_fails_if_log_ends_before_applied_index() {
    let log = GroupLog::new(CacheBudget::new(1 << 20));
    let error = RaftGroup::new(config(1, &[1]), log, HardState::default(), 5).err();
    assert!(matches!(
        error,
        Some(StartError::LogTooShort {
            known_index: 5,
            last: 0,
            ..
        })
    ));
}

#[test]
fn conf_change_scan_omits_entry_data() {
    use raft::{GetEntriesContext, Storage};
    let mut log = GroupLog::new(CacheBudget::new(1 << 20));
    let entries: Vec<_> = (1..=100)
        .map(|index| raft::eraftpb::Entry {
            index,
            term: 1,
            data: vec![0; 1000].into(),
            ..Default::default()
        })
        .collect();
    log.truncate_and_append(1, &entries);
    let all = log
        .entries(1, 101, None, GetEntriesContext::empty(false))
        .expect("all are there");
    assert_eq!(all.len(), 100, "a prefix would hide a change of membership");
    assert!(all.iter().all(|entry| entry.data.is_empty()));
}

#[test]
fn late_location_of_replaced_entry_is_ignored() {
    let entry = |index, term| raft::eraftpb::Entry {
        index,
        term,
        context: Bytes::from_static(b"c"),
        ..Default::default()
    };
    let place = |segment| RecordLocation {
        segment,
        offset: 0,
        context_len: 1,
        data_len: 0,
    };
    let mut log = GroupLog::new(CacheBudget::new(1 << 20));
    log.truncate_and_append(1, &[entry(1, 1), entry(2, 1)]);
    log.truncate_and_append(2, &[entry(2, 2)]);
    log.set_locations(1, &[(1, place(10)), (2, place(10))]);
    assert_eq!(log.entry_location(1), Some(place(10)));
    assert_eq!(
        log.entry_location(2),
        None,
        "the write that replaced it is not durable yet"
    );
    log.set_locations(2, &[(2, place(20))]);
    assert_eq!(log.entry_location(2), Some(place(20)));
}

#[test]
fn late_rejection_keeps_next_index_above_match() {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(1, 10)]));
    let leader = &mut cluster.groups[0];
    let progress = leader
        .raw_node
        .raft
        .mut_prs()
        .get_mut(2)
        .expect("peer 2 is a member");
    progress.become_probe();
    let matched = progress.matched;
    assert_eq!(progress.next_idx, matched + 1);
    let mut rejection = Message {
        from: 2,
        to: 1,
        term: leader.term(),
        index: matched,
        reject: true,
        reject_hint: matched - 1,
        ..Message::default()
    };
    rejection.set_msg_type(MessageType::MsgAppendResponse);
    leader.handle(GroupInput::Step(rejection));
    let progress = leader
        .raw_node
        .raft
        .prs()
        .get(2)
        .expect("peer 2 is a member");
    assert!(progress.next_idx > progress.matched);
}
