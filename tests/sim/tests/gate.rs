//! Tests that a leader sends nothing until its own vote is durable. Three voters never expose this,
//! because a candidate's vote is durable before others count. One voter and a learner do, because
//! the voter wins with its own vote alone.

use replica::node::{GroupAction, GroupConfig, GroupInput, Membership, RaftGroup};
use replica::storage::{CacheBudget, GroupLog};
use wal::HardState;

fn group_with_one_voter_and_learner() -> RaftGroup {
    let members = Membership {
        voters: vec![1],
        learners: vec![2],
        ..Membership::default()
    };
    let config = GroupConfig {
        election_ticks: 10..11,
        ..GroupConfig::new(1, 1, members)
    };
    let log = GroupLog::new(CacheBudget::new(1 << 20));
    RaftGroup::new(config, log, HardState::default(), 0).expect("an empty disk is a good start")
}

/// Runs an election. Returns the number of messages sent before and after the first write is
/// durable.
fn run_election(group: &mut RaftGroup) -> (usize, usize) {
    let mut numbers = Vec::new();
    let mut count = |actions: Vec<GroupAction>| {
        let mut sent = 0;
        for action in actions {
            match action {
                GroupAction::Write(task) => numbers.push((task.number, task.entries.len())),
                GroupAction::Send(messages) => sent += messages.len(),
                _ => {}
            }
        }
        sent
    };
    let mut before = 0;
    for _ in 0..15 {
        group.handle(GroupInput::Tick);
        before += count(group.drain_actions());
    }
    let &(number, _) = numbers.last().expect("a new term and vote are written");
    group.handle(GroupInput::Persisted {
        number,
        locations: Vec::new(),
    });
    let after = group
        .drain_actions()
        .into_iter()
        .map(|action| match action {
            GroupAction::Send(messages) => messages.len(),
            _ => 0,
        });
    (before, after.sum())
}

#[test]
fn leader_sends_nothing_before_its_own_vote_is_durable() {
    let (before, after) = run_election(&mut group_with_one_voter_and_learner());
    assert_eq!(
        before, 0,
        "the learner hears of a term that a crash would undo"
    );
    assert!(after > 0, "what was held must leave");
}

#[cfg(feature = "planted-bugs")]
#[test]
fn no_gate_bug_sends_term_before_it_is_durable() {
    let mut group = group_with_one_voter_and_learner();
    group.plant(Some(replica::node::PlantedBug::NoGate));
    assert!(
        run_election(&mut group).0 > 0,
        "the bug does not show: the scenario proves nothing"
    );
}
