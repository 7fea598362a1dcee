//! What a node does not work on goes back to the queue.

use super::*;

/// The first request to open was committed and its answer was lost, so a deferral under the old grant was refused; the second request
/// still named the item, and the queue kept it for this node until its deadline.
#[test]
fn what_the_queue_keeps_for_a_node_that_is_done_with_it_goes_back() {
    let mut world = World::open();
    world.hear(work(1, 7));
    world.leased.pass_dot(item(1), world.now).expect("live");
    assert_eq!(world.pass(FENCE), ["open [1@7!]"]);
    world.leased.begin_settle(item(1), false);
    world.leased.settled(item(1), 7);
    assert_eq!(
        world.hear(answered(2, 9, &[(1, 11)])),
        ["release 1@11", "credit 1"]
    );
}

#[test]
fn still_working_is_answered_for_what_is_in_hand_and_denied_for_the_rest() {
    let mut world = World::open();
    world.hear(work(1, 7));
    let asked = |number: u32, token: u64| {
        Event::StillWorking(v1::StillWorking {
            item: Some(item(number).to_wire()),
            token,
        })
    };
    assert_eq!(world.hear(asked(1, 7)), ["extend [1@7]"]);
    assert_eq!(world.hear(asked(1, 6)), ["release 1@6"]);
    assert_eq!(world.hear(asked(2, 9)), ["release 2@9"]);
    // A handout of it was on its way, or the node reattached meanwhile.
    assert_eq!(world.hear(work(2, 9)), ["credit 1"], "it went back");
    assert_eq!(world.hear(work(2, 10)), ["work 2@10"]);
}

#[test]
fn a_withdrawn_item_begins_no_transaction_but_finishes_one_that_has_begun() {
    let mut world = World::open();
    let withdraw = |number: u32, token: u64| {
        Event::Withdraw(v1::Withdraw {
            item: Some(item(number).to_wire()),
            token,
        })
    };
    world.hear(work(1, 7));
    world.hear(work(2, 7));
    world.leased.begin(item(2), world.now).expect("live");
    assert_eq!(world.hear(withdraw(1, 7)), [""; 0]);
    assert_eq!(world.hear(withdraw(2, 7)), [""; 0]);
    assert_eq!(world.leased.withdrawn(), [item(1)].into());
    assert_eq!(world.leased.begin(item(1), world.now), Err(Stop::Fenced));
    assert!(world.leased.pass_dot(item(2), world.now).is_ok());
    assert!(!world.leased.is_withdrawn(item(2)));

    assert_eq!(world.hear(withdraw(3, 9)), ["release 3@9"]);
    assert_eq!(world.hear(work(3, 9)), ["credit 1"], "a late handout");
}
