//! Tests when batched settles are proposed.

use queue::{LeaseSessionId, RecipientResult, SettleItem, Verdict};

use super::*;

/// Returns a leader that has just received the result of a leased item.
fn leader_with_result(verdict: Verdict, with_credit: bool) -> LeaderHarness {
    let mut world = LeaderHarness::new();
    let session = LeaseSessionId(world.open(1));
    let item = world.append(1);
    let ItemState::Leased { token, .. } = world.rows.items().get(&item).unwrap().state else {
        panic!("it has no express grant");
    };
    while !with_credit && world.streams.has_credit() {
        world.append(2 + u128::from(world.index));
    }
    world.run();
    let result = RecipientResult {
        recipient: 0,
        verdict,
        code: 0,
        enhanced: "".into(),
        text: "".into(),
        remote_host: "".into(),
        remote_address: "".into(),
        tls: "".into(),
        connect_ms: 0,
        total_ms: 0,
        dkim_selectors: Vec::new(),
        never_reached: false,
        ambiguous: false,
        dsn_passed: false,
        smart_host: false,
        reason: None,
        suppressed: false,
    };
    let settle = SettleItem {
        item,
        token,
        session,
        release: false,
        results: vec![result],
        retry: None,
        give_up: false,
        reports: Vec::new(),
    };
    let request = world.request();
    world.turn(|leader, cx| leader.decide_settle(settle, request, cx));
    world
}

fn has_settle(commands: &[Command]) -> bool {
    commands.iter().any(|one| matches!(one, Command::Settle(_)))
}

#[test]
fn a_success_goes_with_the_next_append() {
    let mut world = leader_with_result(Verdict::Delivered, true);
    assert!(!has_settle(&world.run()));
    let body = Bytes::from_static(b"\r\n");
    let facts = Box::new(facts(Ulid::from_parts(WALL, 2 << 8), &body));
    world.send_append(AppendKind::Message { facts, body });
    assert!(matches!(
        world.apply()[..],
        [Command::Settle(_), Command::Append(_)]
    ));
}

#[test]
fn a_success_goes_alone_when_no_append_comes() {
    let mut world = leader_with_result(Verdict::Delivered, true);
    let wake = world.leader.next_wake(&world.streams, world.now);
    assert_eq!(wake, world.now + SETTLE_WAIT);
    world.now = wake;
    assert!(has_settle(&world.run()));
}

#[test]
fn urgent_settles_wait_only_one_window() {
    assert!(has_settle(
        &leader_with_result(Verdict::Deferred, true).run()
    ));
    assert!(has_settle(
        &leader_with_result(Verdict::Delivered, false).run()
    ));
}

#[test]
fn a_success_is_applied_before_its_lease_session_is_replaced() {
    let mut world = leader_with_result(Verdict::Delivered, true);
    world.send_lease_request(open(2));
    assert!(matches!(
        world.apply()[..],
        [Command::Settle(_), Command::OpenSession(_)]
    ));
}
