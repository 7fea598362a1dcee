//! Tests for lane parking hints.

use super::*;
use crate::parks::PENDING_PARKS_MAX;

fn lane(shard: u32, tenant: &str) -> Lane {
    Lane {
        shard,
        destination: "big.example".into(),
        tenant: tenant.into(),
        class: "bulk".into(),
    }
}

impl Harness {
    fn busy_hints(&mut self, address: &str, room: usize) -> Vec<v1::DestinationBusy> {
        let hints = self.leases.hints(address, room, self.now);
        let word = |effect: Effect| match effect {
            Effect::Send(_, Request::Busy(busy)) => busy,
            other => panic!("{other:?}"),
        };
        hints.into_iter().map(word).collect()
    }
}

#[test]
fn park_is_sent_once_to_shard_leader_only() {
    let mut world = Harness::open();
    let leaders = [(0, Some(QUEUE.to_owned())), (1, Some(OTHER.to_owned()))];
    world.leases.topology(&leaders, 2);
    world.link(OTHER);
    let full = Pause {
        text: "enough in hand".into(),
        ..pause(2 * SECOND)
    };
    world.leases.park(lane(1, "news"), Some(full));
    world.leases.park(lane(9, "news"), Some(pause(SECOND)));
    assert!(world.busy_hints(QUEUE, 9).is_empty());
    let told = v1::DestinationBusy {
        destination: "big.example".into(),
        for_ms: 2_000,
        answers: true,
        reason: "enough in hand".into(),
        lane: Some(v1::LaneRef {
            shard: 1,
            tenant: "news".into(),
            class: "bulk".into(),
        }),
    };
    assert_eq!(world.busy_hints(OTHER, 9), [told]);
    assert!(world.leases.links[OTHER].parks.is_empty());
    world.link(OTHER);
    assert!(world.busy_hints(OTHER, 9).is_empty());
}

#[test]
fn latest_lane_hint_wins_and_waits_for_capacity() {
    let mut world = Harness::open();
    world.leases.park(lane(0, "news"), Some(pause(SECOND)));
    world.leases.park(lane(0, "shop"), None);
    world.leases.park(lane(0, "news"), None);
    world.leases.park(lane(0, "shop"), Some(pause(3 * SECOND)));
    assert_eq!(world.hints(1), ["busy big.example 0 answers"]);
    assert_eq!(world.hints(9), ["busy big.example 3000 answers"]);
}

#[test]
fn parks_that_wait_are_bounded_and_leave_room_for_wakes() {
    let mut world = Harness::open();
    for n in 0..=PENDING_PARKS_MAX {
        let lane = lane(0, &n.to_string());
        world.leases.park(lane, Some(pause(SECOND)));
    }
    world.leases.park(lane(0, "news"), None);
    let busy_hints = world.busy_hints(QUEUE, usize::MAX);
    assert_eq!(busy_hints.len(), PENDING_PARKS_MAX + 1);
    assert_eq!(busy_hints[PENDING_PARKS_MAX].for_ms, 0);
}
