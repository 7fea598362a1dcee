//! Tests the limits used by the simulator's own checks.

use queue::{DueKey, ItemId, Timestamp};

use super::*;

/// Returns whether the progress check passes when the first due item waits `steps` simulation steps
/// while `expired` other items expire. `message_bytes` is the Raft message size limit.
fn may_wait(message_bytes: u64, expired: u64, steps: u64) -> bool {
    let mut world = Simulation::new(1, Profile::Calm, Planted::default(), false);
    world.knobs.limits.message_bytes = message_bytes;
    let item = ItemId {
        message: message::Ulid::from_parts(1, 1),
        number: 0,
    };
    let destination = message::Destination::from_canonical("example.org");
    let key = DueKey::new(item, &"bulk".into(), &destination, 0, Timestamp(0));
    world.model.rows.due().put(key, ());
    // Start with a nonzero expiry count: expiries from before the item became the first due item
    // must not extend its allowed wait.
    world.model.expired = 44;
    world.check_due_item_progress().expect("it begins to wait");
    world.now += steps;
    world.model.expired += expired;
    world.check_due_item_progress().is_ok()
}

#[test]
fn a_due_item_may_wait_for_expiries_only_in_a_slow_log() {
    assert!(may_wait(0, 130, 1420));
    assert!(!may_wait(0, 130, DUE_ITEM_WAIT_MAX + 130 * ENTRY_STEPS + 1));
    assert!(
        !may_wait(0, 0, DUE_ITEM_WAIT_MAX + 1),
        "nothing was before it"
    );
    assert!(
        !may_wait(400, 130, DUE_ITEM_WAIT_MAX + 1),
        "the log is quick"
    );
}
