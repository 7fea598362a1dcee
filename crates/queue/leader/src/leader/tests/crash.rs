//! Tests how the leader handles a restarted delivery node that reports which message it crashed on.

use super::*;

impl LeaderHarness {
    /// Simulates a delivery node restart, optionally blaming the crash on the item `on`, and leases
    /// whatever is due. Returns each item's count of lost attempts, or `None` if the item is held.
    fn simulate_delivery_node_crash(
        &mut self,
        sequence: u64,
        on: Option<ItemId>,
        items: [ItemId; 2],
    ) -> [Option<u32>; 2] {
        self.send_lease_request(Request::Open(v1::OpenSession {
            sequence,
            crashed_on: on
                .map(|it| proto::ulid_bytes(it.message))
                .unwrap_or_default(),
            ..Default::default()
        }));
        self.apply_proposals();
        self.run_and_apply();
        items.map(|item| {
            let row = self.rows.items().get(&item).unwrap();
            (!matches!(row.state, ItemState::Held { .. })).then_some(row.lost_attempts)
        })
    }
}

#[test]
fn crashing_message_is_held_without_penalizing_others() {
    let mut harness = LeaderHarness::new();
    harness.open_session(1);
    let items = [
        harness.append_test_message(1),
        harness.append_test_message(2),
    ];
    assert_eq!(
        harness.simulate_delivery_node_crash(2, None, items),
        [Some(1), Some(1)]
    );
    assert_eq!(
        harness.simulate_delivery_node_crash(3, Some(items[0]), items),
        [None, Some(1)]
    );
}

#[test]
fn first_crash_does_not_hold_the_message() {
    let mut harness = LeaderHarness::new();
    harness.open_session(1);
    let items = [
        harness.append_test_message(1),
        harness.append_test_message(2),
    ];
    assert_eq!(
        harness.simulate_delivery_node_crash(2, Some(items[0]), items),
        [Some(1), Some(0)]
    );
}
