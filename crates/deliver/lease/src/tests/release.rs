//! Tests that a node releases leases it is not working on.

use super::*;

/// The first `OpenSession` commits but its response is lost, so a deferral under the old lease
/// grant is rejected. The second `OpenSession` still claims the item, which would stay leased until
/// its deadline unless released.
#[test]
fn finished_item_kept_by_new_session_is_released() {
    let mut harness = Harness::open();
    harness.receive(handout_event(1, 7));
    harness
        .leased
        .authorize_final_dot(item_id(1), harness.now)
        .expect("live");
    assert_eq!(
        harness.advance_clock(LEASE_CONFIRMATION_TIMEOUT),
        ["open [1@7!]"]
    );
    harness.leased.begin_settle(item_id(1), false);
    harness.leased.handle_settle_ack(item_id(1), 7);
    assert_eq!(
        harness.receive(session_opened_event(2, 9, &[(1, 11)])),
        ["release 1@11", "credit 1"]
    );
}

#[test]
fn still_working_extends_leased_items_and_releases_others() {
    let mut harness = Harness::open();
    harness.receive(handout_event(1, 7));
    let probe = |number: u32, token: u64| {
        Event::StillWorking(v1::StillWorking {
            item: Some(item_id(number).to_wire()),
            token,
        })
    };
    assert_eq!(harness.receive(probe(1, 7)), ["extend [1@7]"]);
    assert_eq!(harness.receive(probe(1, 6)), ["release 1@6"]);
    assert_eq!(harness.receive(probe(2, 9)), ["release 2@9"]);
    // The lease grant for the released item arrives late (it was in flight, or the node reattached)
    // and is ignored. A newer grant is accepted.
    assert_eq!(
        harness.receive(handout_event(2, 9)),
        ["credit 1"],
        "it went back"
    );
    assert_eq!(harness.receive(handout_event(2, 10)), ["work 2@10"]);
}

#[test]
fn withdrawal_blocks_new_transactions_only() {
    let mut harness = Harness::open();
    let withdraw = |number: u32, token: u64| {
        Event::Withdraw(v1::Withdraw {
            item: Some(item_id(number).to_wire()),
            token,
        })
    };
    harness.receive(handout_event(1, 7));
    harness.receive(handout_event(2, 7));
    harness
        .leased
        .begin_transaction(item_id(2), harness.now)
        .expect("live");
    assert_eq!(harness.receive(withdraw(1, 7)), [""; 0]);
    assert_eq!(harness.receive(withdraw(2, 7)), [""; 0]);
    assert_eq!(
        harness.leased.waiting_withdrawn_items(),
        [item_id(1)].into()
    );
    assert_eq!(
        harness.leased.begin_transaction(item_id(1), harness.now),
        Err(AttemptStopReason::Fenced)
    );
    assert!(
        harness
            .leased
            .authorize_final_dot(item_id(2), harness.now)
            .is_ok()
    );
    assert!(!harness.leased.is_withdrawn(item_id(2)));

    assert_eq!(harness.receive(withdraw(3, 9)), ["release 3@9"]);
    assert_eq!(
        harness.receive(handout_event(3, 9)),
        ["credit 1"],
        "a late handout"
    );
}
