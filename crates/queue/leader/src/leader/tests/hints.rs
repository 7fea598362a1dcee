//! Tests delivery nodes' flow control hints and the backlog reported to them.

use super::*;

fn busy(lane: Option<(u32, &str)>, for_ms: u32) -> Request {
    let lane = lane.map(|(shard, tenant)| v1::LaneRef {
        shard,
        tenant: tenant.into(),
        class: "default".into(),
    });
    Request::Busy(v1::DestinationBusy {
        destination: "example.net".into(),
        for_ms,
        answers: false,
        reason: "enough in hand".into(),
        lane,
    })
}

impl LeaderHarness {
    /// Routes a hint as the driver of a node that leads only shard 0.
    fn send_hint(&mut self, request: Request) {
        let RouteAction::Hint(sessions, hint) = self.streams.route(1, request) else {
            panic!("it is no hint");
        };
        for (_, session) in sessions.into_iter().filter(|(shard, _)| *shard == 0) {
            self.leader.hint(session, &hint, self.now);
        }
    }

    /// Runs the leader and returns the backlog reported in each handout.
    fn backlogs(&mut self) -> Vec<u64> {
        self.run();
        let backlog = |what: What| match what {
            What::Handout(handout) => Some(handout.backlog),
            _ => None,
        };
        self.take_events().into_iter().filter_map(backlog).collect()
    }
}

#[test]
fn a_parked_lane_gets_no_grant_until_it_is_woken() {
    let mut world = LeaderHarness::new();
    world.open(1);
    world.send_hint(busy(Some((0, "default")), 60_000));
    let item = world.append(1);
    assert!(world.backlogs().is_empty());
    let row = world.rows.items().get(&item).unwrap();
    let message = world.rows.messages().get(&item.message).unwrap();
    let (_, why) = world.leader.item_pause(&row, &message).unwrap();
    assert_eq!(&*why, "enough in hand");
    assert_eq!(world.leader.destination_pause(&row.destination), None);
    assert!(!world.leader.scheduler.is_unreached_by_all(&row.destination));
    world.send_hint(busy(Some((0, "default")), 0));
    assert_eq!(world.backlogs().len(), 1);
}

#[test]
fn park_is_per_shard_and_tenant_but_busy_is_global() {
    let mut world = LeaderHarness::new();
    world.open(1);
    world.streams.attach(1, 1, LeaseSessionId(77));
    world.send_hint(busy(Some((1, "default")), 60_000));
    world.send_hint(busy(Some((0, "shop")), 60_000));
    world.append(1);
    assert_eq!(world.backlogs().len(), 1);
    world.send_hint(busy(None, 60_000));
    world.append(2);
    assert!(world.backlogs().is_empty());
}

/// The unpark request may have been lost on an old stream whose end the queue node has not noticed.
#[test]
fn parks_end_when_the_lease_session_is_attached_again() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    world.send_hint(busy(Some((0, "default")), 60_000));
    world.append(1);
    assert!(world.backlogs().is_empty());
    world.send_lease_request(Request::Reattach(v1::Reattach {
        shard: 0,
        session,
        holding: Vec::new(),
    }));
    assert_eq!(world.backlogs().len(), 1);
}

#[test]
fn park_with_oversized_names_is_ignored() {
    let mut world = LeaderHarness::new();
    world.open(1);
    let park = busy(Some((0, "x".repeat(1_000).as_str())), 60_000);
    assert_eq!(world.streams.route(1, park), RouteAction::Done);
}

#[test]
fn a_handout_names_the_backlog_while_mail_of_its_destination_is_due() {
    let mut world = LeaderHarness::new();
    world.open(1);
    world.append(1);
    assert_eq!(world.backlogs(), [0]);
    let window = |items| {
        let destination = "example.net".to_owned();
        Request::Window(v1::DestinationWindow { destination, items })
    };
    world.send_hint(window(1));
    for number in 2..=6 {
        world.append(number);
    }
    world.send_hint(window(3));
    assert_eq!(world.backlogs(), [3, 3]);
}
