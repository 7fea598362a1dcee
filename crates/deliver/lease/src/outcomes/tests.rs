//! Tests the order of journal writes and settle requests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use super::*;
use crate::leased::tests::{item_id, now, sample_handout};
use crate::{KEEPALIVE_INTERVAL, LEASE_CONFIRMATION_TIMEOUT, LEASED_ITEMS_MAX, LeaseGrantOutcome};

/// An in-memory journal and the items of lease session 5.
struct FakeDeliveryNode {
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

impl LeaseAndJournalAccess for FakeDeliveryNode {
    type Journal = BTreeMap<ItemId, v1::SettleRequest>;

    fn leased(&mut self) -> impl DerefMut<Target = LeasedItems> {
        &mut self.leased
    }

    fn journal(&mut self) -> impl DerefMut<Target = Self::Journal> {
        &mut self.journal
    }
}

impl FakeDeliveryNode {
    /// Creates a node with items 1 to `count` in a transaction, under token 7.
    fn with_items_in_transaction(count: u32) -> FakeDeliveryNode {
        let now = now();
        let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
        leased.open_session(0, 5, now);
        for number in 1..=count {
            let taken = leased.register_lease_grant(
                item_id(number),
                0,
                1,
                &sample_handout(number, 7, 5, &[0, 1]),
            );
            assert_eq!(taken, LeaseGrantOutcome::New);
            assert_eq!(leased.begin_transaction(item_id(number), now), Ok(()));
        }
        FakeDeliveryNode {
            leased,
            journal: BTreeMap::new(),
            now,
        }
    }
}

fn settle_request(number: u32, verdicts: &[v1::Verdict]) -> v1::SettleRequest {
    let results = verdicts.iter().zip(0..).map(|(verdict, recipient)| {
        let mut result = v1::RecipientResult {
            recipient,
            ..Default::default()
        };
        result.set_verdict(*verdict);
        result
    });
    v1::SettleRequest {
        item: Some(item_id(number).to_wire()),
        results: results.collect(),
        ..Default::default()
    }
}

const ALL_DEFERRED: [v1::Verdict; 2] = [v1::Verdict::Deferred; 2];
const PARTLY_DELIVERED: [v1::Verdict; 2] = [v1::Verdict::Delivered, v1::Verdict::Deferred];

#[test]
fn item_is_journaled_from_final_dot_until_settled() {
    let mut node = FakeDeliveryNode::with_items_in_transaction(1);
    let now = node.now;
    let grant = prepare_final_dot(&mut node, item_id(1), settle_request(1, &ALL_DEFERRED), now);
    assert_eq!(grant, Ok((7, 5)));
    assert_eq!(node.journal[&item_id(1)].token, 7);
    assert_eq!(
        begin_next_transaction(
            &mut node,
            item_id(1),
            settle_request(1, &PARTLY_DELIVERED),
            now
        ),
        Ok(())
    );
    assert!(any_delivered(&node.journal[&item_id(1)].results));

    let request =
        finish_attempt(&mut node, item_id(1), settle_request(1, &PARTLY_DELIVERED)).unwrap();
    assert_eq!((request.token, request.session), (7, 5));
    assert_eq!(node.journal[&item_id(1)], request);
    assert_eq!(
        handle_settle_response(&mut node, request),
        SettleFollowUp::Over {
            was_recovered: false
        }
    );
    assert!(node.journal.is_empty() && node.leased.is_empty());
}

#[test]
fn fenced_final_dot_is_not_journaled() {
    let mut node = FakeDeliveryNode::with_items_in_transaction(1);
    let late = node.now + LEASE_CONFIRMATION_TIMEOUT;
    let held_back = prepare_final_dot(
        &mut node,
        item_id(1),
        settle_request(1, &ALL_DEFERRED),
        late,
    );
    assert_eq!(
        held_back,
        Err(FinalDotError::Stop(AttemptStopReason::Fenced))
    );
    assert!(node.journal.is_empty());
}

#[test]
fn shutdown_releases_only_items_before_final_dot() {
    let mut node = FakeDeliveryNode::with_items_in_transaction(2);
    let now = node.now;
    prepare_final_dot(&mut node, item_id(1), settle_request(1, &ALL_DEFERRED), now).unwrap();
    let last = prepare_shutdown(&mut node);
    assert_eq!((last.releases.len(), last.in_doubt.len()), (1, 1));
    let in_doubt = &last.in_doubt[0];
    assert!(!in_doubt.release && in_doubt.results.len() == 2);
    let untried = &last.releases[0];
    assert!(untried.release && untried.token == 7);
}

#[test]
fn next_host_clears_journal_and_requires_live_session() {
    let mut node = FakeDeliveryNode::with_items_in_transaction(1);
    let now = node.now;
    prepare_final_dot(&mut node, item_id(1), settle_request(1, &ALL_DEFERRED), now).unwrap();
    assert_eq!(begin_next_host(&mut node, item_id(1), now), Ok(()));
    assert!(node.journal.is_empty());
    let late = now + LEASE_CONFIRMATION_TIMEOUT + Duration::from_secs(1);
    assert_eq!(
        begin_next_host(&mut node, item_id(1), late),
        Err(AttemptStopReason::Fenced)
    );
}

#[test]
fn recovered_results_are_flagged_when_settled() {
    let mut node = FakeDeliveryNode::with_items_in_transaction(0);
    let mut leases = LeaseManager::new(KEEPALIVE_INTERVAL, LEASED_ITEMS_MAX);
    let (got, unknown) = (
        settle_request(1, &PARTLY_DELIVERED),
        settle_request(2, &ALL_DEFERRED),
    );
    let first = restore_journal(
        &mut node.leased,
        &mut leases,
        vec![got.clone()],
        vec![unknown],
    );
    assert_eq!(first[..], *std::slice::from_ref(&got));
    assert_eq!(node.leased.ambiguous_items(), [item_id(2)]);
    assert_eq!(
        handle_settle_response(&mut node, got.clone()),
        SettleFollowUp::Over {
            was_recovered: true
        }
    );
    assert_eq!(
        handle_settle_response(&mut node, got),
        SettleFollowUp::Over {
            was_recovered: false
        }
    );
}

#[test]
fn results_are_settled_when_another_transaction_may_not_begin() {
    let mut node = FakeDeliveryNode::with_items_in_transaction(1);
    let (now, part) = (node.now, settle_request(1, &PARTLY_DELIVERED));
    let more = TransactionEnd::Answered {
        has_more_recipients: true,
    };
    for (at, expected) in [
        (now, StepAfterTransaction::NextTransaction),
        (
            now + LEASE_CONFIRMATION_TIMEOUT,
            StepAfterTransaction::Settle,
        ),
    ] {
        let next = step_after_transaction(
            &mut node,
            item_id(1),
            more,
            &part.results,
            || part.clone(),
            at,
        );
        assert_eq!(next, expected);
        assert!(any_delivered(&node.journal[&item_id(1)].results));
    }
}
