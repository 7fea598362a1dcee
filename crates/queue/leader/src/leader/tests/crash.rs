//! A delivery node that restarts names the message that it crashed on.

use super::*;

impl LeaderHarness {
    /// Restarts the node and leases what is due. Returns the lost attempts of `items`, or `None`
    /// for one that is held.
    fn crash(&mut self, sequence: u64, on: Option<ItemId>, items: [ItemId; 2]) -> [Option<u32>; 2] {
        self.send_lease_request(Request::Open(v1::OpenSession {
            sequence,
            crashed_on: on
                .map(|it| proto::ulid_bytes(it.message))
                .unwrap_or_default(),
            ..Default::default()
        }));
        self.apply();
        self.run();
        items.map(|item| {
            let row = self.rows.items().get(&item).unwrap();
            (!matches!(row.state, ItemState::Held { .. })).then_some(row.lost_attempts)
        })
    }
}

#[test]
fn the_named_message_is_held_and_the_others_lose_no_attempt() {
    let mut world = LeaderHarness::new();
    world.open(1);
    let items = [world.append(1), world.append(2)];
    assert_eq!(world.crash(2, None, items), [Some(1), Some(1)]);
    assert_eq!(world.crash(3, Some(items[0]), items), [None, Some(1)]);
}

#[test]
fn one_crash_holds_nothing() {
    let mut world = LeaderHarness::new();
    world.open(1);
    let items = [world.append(1), world.append(2)];
    assert_eq!(world.crash(2, Some(items[0]), items), [Some(1), Some(0)]);
}
