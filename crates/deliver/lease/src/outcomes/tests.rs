//! Tests the order of journal writes and settle requests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use super::*;
use crate::leased::tests::{handout, item, now};
use crate::{FENCE_TIMEOUT, HandoutOutcome, KEEPALIVE_INTERVAL, LEASED_ITEMS_MAX};

/// An in-memory journal and the items of lease session 5.
struct Node {
    leased: LeasedItems,
    journal: BTreeMap<ItemId, v1::SettleRequest>,
    now: Instant,
}

impl Journal for BTreeMap<ItemId, v1::SettleRequest> {
    type Error = Infallible;

    fn record_final_dot(&mut self, if_lost: &v1::SettleRequest) -> Result<(), Infallible> {
        self.record_results(if_lost)
    }

    fn contains_item(&self, item: ItemId) -> bool {
        self.contains_key(&item)
    }

    fn stored_results(&self, item: ItemId) -> Option<v1::SettleRequest> {
        self.get(&item).cloned()
    }

    fn record_results(&mut self, results: &v1::SettleRequest) -> Result<(), Infallible> {
        let item = ItemId::from_wire(results.item.as_ref());
        self.extend(item.map(|item| (item, results.clone())));
        Ok(())
    }

    fn remove_item(&mut self, item: ItemId) -> Result<(), Infallible> {
        self.remove(&item);
        Ok(())
    }
}

impl Stores for Node {
    type Journal = BTreeMap<ItemId, v1::SettleRequest>;

    fn leased(&mut self) -> impl DerefMut<Target = LeasedItems> {
        &mut self.leased
    }

    fn journal(&mut self) -> impl DerefMut<Target = Self::Journal> {
        &mut self.journal
    }
}

impl Node {
    /// Creates a node with items 1 to `count` in a transaction, under token 7.
    fn sending(count: u32) -> Node {
        let now = now();
        let mut leased = LeasedItems::new(FENCE_TIMEOUT);
        leased.open_session(0, 5, now);
        for number in 1..=count {
            let taken = leased.accept_handout(item(number), 0, 1, &handout(number, 7, 5, &[0, 1]));
            assert_eq!(taken, HandoutOutcome::New);
            assert_eq!(leased.begin(item(number), now), Ok(()));
        }
        Node {
            leased,
            journal: BTreeMap::new(),
            now,
        }
    }
}

fn results(number: u32, verdicts: &[v1::Verdict]) -> v1::SettleRequest {
    let results = verdicts.iter().zip(0..).map(|(verdict, recipient)| {
        let mut result = v1::RecipientResult {
            recipient,
            ..Default::default()
        };
        result.set_verdict(*verdict);
        result
    });
    v1::SettleRequest {
        item: Some(item(number).to_wire()),
        results: results.collect(),
        ..Default::default()
    }
}

const LATER: [v1::Verdict; 2] = [v1::Verdict::Deferred; 2];
const PART: [v1::Verdict; 2] = [v1::Verdict::Delivered, v1::Verdict::Deferred];

#[test]
fn item_is_journaled_from_final_dot_until_settled() {
    let mut node = Node::sending(1);
    let now = node.now;
    let grant = pass_dot(&mut node, item(1), results(1, &LATER), now);
    assert_eq!(grant, Ok((7, 5)));
    assert_eq!(node.journal[&item(1)].token, 7);
    assert_eq!(
        begin_next_transaction(&mut node, item(1), results(1, &PART), now),
        Ok(())
    );
    assert!(any_delivered(&node.journal[&item(1)].results));

    let asked = finish(&mut node, item(1), results(1, &PART)).unwrap();
    assert_eq!((asked.token, asked.session), (7, 5));
    assert_eq!(node.journal[&item(1)], asked);
    assert_eq!(
        handle_settle_response(&mut node, asked),
        SettleFollowUp::Over { first: false }
    );
    assert!(node.journal.is_empty() && node.leased.is_empty());
}

#[test]
fn fenced_final_dot_is_not_journaled() {
    let mut node = Node::sending(1);
    let late = node.now + FENCE_TIMEOUT;
    let held_back = pass_dot(&mut node, item(1), results(1, &LATER), late);
    assert_eq!(held_back, Err(FinalDotError::Stop(StopReason::Fenced)));
    assert!(node.journal.is_empty());
}

#[test]
fn shutdown_releases_only_items_before_final_dot() {
    let mut node = Node::sending(2);
    let now = node.now;
    pass_dot(&mut node, item(1), results(1, &LATER), now).unwrap();
    let last = leave(&mut node);
    assert_eq!((last.releases.len(), last.in_doubt.len()), (1, 1));
    let in_doubt = &last.in_doubt[0];
    assert!(!in_doubt.release && in_doubt.results.len() == 2);
    let untried = &last.releases[0];
    assert!(untried.release && untried.token == 7);
}

#[test]
fn next_host_clears_journal_and_requires_live_session() {
    let mut node = Node::sending(1);
    let now = node.now;
    pass_dot(&mut node, item(1), results(1, &LATER), now).unwrap();
    assert_eq!(begin_next_host(&mut node, item(1), now), Ok(()));
    assert!(node.journal.is_empty());
    let late = now + FENCE_TIMEOUT + Duration::from_secs(1);
    assert_eq!(
        begin_next_host(&mut node, item(1), late),
        Err(StopReason::Fenced)
    );
}

#[test]
fn recovered_results_are_flagged_when_settled() {
    let mut node = Node::sending(0);
    let mut leases = Leases::new(KEEPALIVE_INTERVAL, LEASED_ITEMS_MAX);
    let (got, unknown) = (results(1, &PART), results(2, &LATER));
    let first = restore_journal(
        &mut node.leased,
        &mut leases,
        vec![got.clone()],
        vec![unknown],
    );
    assert_eq!(first[..], *std::slice::from_ref(&got));
    assert_eq!(node.leased.in_doubt(), [item(2)]);
    assert_eq!(
        handle_settle_response(&mut node, got.clone()),
        SettleFollowUp::Over { first: true }
    );
    assert_eq!(
        handle_settle_response(&mut node, got),
        SettleFollowUp::Over { first: false }
    );
}

#[test]
fn results_are_settled_when_another_transaction_may_not_begin() {
    let mut node = Node::sending(1);
    let (now, part) = (node.now, results(1, &PART));
    let more = TransactionEnd::Answered { more: true };
    for (at, expected) in [
        (now, NextStep::NextTransaction),
        (now + FENCE_TIMEOUT, NextStep::Settle),
    ] {
        let next = after_transaction(&mut node, item(1), more, &part.results, || part.clone(), at);
        assert_eq!(next, expected);
        assert!(any_delivered(&node.journal[&item(1)].results));
    }
}
