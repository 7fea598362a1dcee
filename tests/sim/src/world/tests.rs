//! Tests the limits used by the simulator's own checks.

use queue::{DueIndexKey, ItemId, Timestamp};

use super::*;

/// Returns whether the progress check passes when the first due item waits `steps` simulation steps
/// while `expired` other items expire. `message_bytes` is the Raft message size limit.
fn is_due_item_wait_allowed(message_bytes: u64, expired: u64, steps: u64) -> bool {
    let mut world = Simulation::new(1, FaultProfile::Calm, Planted::default(), false);
    world.knobs.limits.message_bytes = message_bytes;
    let item = ItemId {
        message: message::Ulid::from_parts(1, 1),
        number: 0,
    };
    let destination = message::Destination::from_canonical("example.org");
    let key = DueIndexKey::new(item, &"bulk".into(), &destination, 0, Timestamp(0));
    world.model.rows.due_index().put(key, ());
    // Start with a nonzero expiry count: expiries from before the item became the first due item
    // must not extend its allowed wait.
    world.model.expired = 44;
    world.check_due_item_progress().expect("it begins to wait");
    world.now += steps;
    world.model.expired += expired;
    world.check_due_item_progress().is_ok()
}

#[test]
fn expiries_extend_allowed_wait_only_with_slow_replication() {
    assert!(is_due_item_wait_allowed(0, 130, 1420));
    assert!(!is_due_item_wait_allowed(
        0,
        130,
        DUE_ITEM_WAIT_MAX + 130 * STEPS_PER_REPLICATED_ENTRY + 1
    ));
    assert!(
        !is_due_item_wait_allowed(0, 0, DUE_ITEM_WAIT_MAX + 1),
        "nothing was before it"
    );
    assert!(
        !is_due_item_wait_allowed(400, 130, DUE_ITEM_WAIT_MAX + 1),
        "the log is quick"
    );
}
