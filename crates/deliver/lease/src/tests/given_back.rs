//! Tests that a node releases leases it is not working on.

use super::*;

/// The first `OpenSession` commits but its response is lost, so a deferral under the old grant is
/// rejected. The second still claims the item, which would stay leased until its deadline unless
/// released.
#[test]
fn finished_item_kept_by_new_session_is_released() {
    let mut world = Harness::open();
    world.receive(work(1, 7));
    world.leased.pass_dot(item(1), world.now).expect("live");
    assert_eq!(world.advance(FENCE_TIMEOUT), ["open [1@7!]"]);
    world.leased.begin_settle(item(1), false);
    world.leased.settled(item(1), 7);
    assert_eq!(
        world.receive(answered(2, 9, &[(1, 11)])),
        ["release 1@11", "credit 1"]
    );
}

#[test]
fn still_working_extends_leased_items_and_releases_others() {
    let mut world = Harness::open();
    world.receive(work(1, 7));
    let asked = |number: u32, token: u64| {
        Event::StillWorking(v1::StillWorking {
            item: Some(item(number).to_wire()),
            token,
        })
    };
    assert_eq!(world.receive(asked(1, 7)), ["extend [1@7]"]);
    assert_eq!(world.receive(asked(1, 6)), ["release 1@6"]);
    assert_eq!(world.receive(asked(2, 9)), ["release 2@9"]);
    // A handout for the item was in flight, or the node reattached meanwhile.
    assert_eq!(world.receive(work(2, 9)), ["credit 1"], "it went back");
    assert_eq!(world.receive(work(2, 10)), ["work 2@10"]);
}

#[test]
fn withdrawal_blocks_new_transactions_only() {
    let mut world = Harness::open();
    let withdraw = |number: u32, token: u64| {
        Event::Withdraw(v1::Withdraw {
            item: Some(item(number).to_wire()),
            token,
        })
    };
    world.receive(work(1, 7));
    world.receive(work(2, 7));
    world.leased.begin(item(2), world.now).expect("live");
    assert_eq!(world.receive(withdraw(1, 7)), [""; 0]);
    assert_eq!(world.receive(withdraw(2, 7)), [""; 0]);
    assert_eq!(world.leased.withdrawn(), [item(1)].into());
    assert_eq!(
        world.leased.begin(item(1), world.now),
        Err(StopReason::Fenced)
    );
    assert!(world.leased.pass_dot(item(2), world.now).is_ok());
    assert!(!world.leased.is_withdrawn(item(2)));

    assert_eq!(world.receive(withdraw(3, 9)), ["release 3@9"]);
    assert_eq!(world.receive(work(3, 9)), ["credit 1"], "a late handout");
}
