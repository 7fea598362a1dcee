//! Tests a leader that does not yet know it was deposed, and whose state lacks log entries that its
//! callers have seen.

use queue::{ItemDeliveryReport, LeaseSessionId, LeaseToken};

use super::*;

/// A delivery result for a lease the leader has not seen must be proposed to the log. Answering
/// from stale state would leave a delivered message in the queue, to be delivered again.
#[test]
fn settle_of_unknown_grant_goes_through_the_log() {
    let mut harness = LeaderHarness::new();
    let item = ItemId {
        message: Ulid::from_parts(START_WALL_MS, 1 << 8),
        number: 0,
    };
    let settle = ItemDeliveryReport {
        item,
        token: LeaseToken(50),
        session: LeaseSessionId(40),
        release: false,
        results: Vec::new(),
        retry_at: None,
        give_up: false,
        reports: Vec::new(),
        forward: None,
    };
    let request = harness.next_request_id();
    harness.with_context(|leader, cx| leader.handle_delivery_result(settle, request, cx));
    assert_eq!(harness.take_response(request), None);
    let commands = harness.run_and_apply();
    assert!(
        matches!(&commands[..], [Command::Settle(_)]),
        "{commands:?}"
    );
    let over = LeaderResponse::Settle(v1::SettleOutcome::AlreadyTerminal, String::new());
    assert_eq!(harness.take_response(request), Some(over));
}

#[test]
fn stale_leader_does_not_end_newer_sessions_or_leases() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    for (session, token) in [(50, 2), (session, 51)] {
        harness.take_events();
        harness.send_lease_request(reattach_request(session, item, token));
        let events = harness.take_events();
        assert!(matches!(&events[..], [What::NotLeader(_)]), "{events:?}");
    }
    harness.send_lease_request(Request::Keepalive(v1::Keepalive {
        shard: 0,
        session: 50,
        sequence: 1,
    }));
    assert!(harness.take_events().is_empty());
}
