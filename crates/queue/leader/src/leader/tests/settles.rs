//! Tests when batched delivery results (settles) are proposed to the log.

use queue::{DeliveryVerdict, ItemDeliveryReport, LeaseSessionId, RecipientResult};

use super::*;

/// Returns a leader that has just received the result of a leased item.
fn leader_with_result(verdict: DeliveryVerdict, with_credit: bool) -> LeaderHarness {
    let mut harness = LeaderHarness::new();
    let session = LeaseSessionId(harness.open_session(1));
    let item = harness.append_test_message(1);
    let ItemState::Leased { token, .. } = harness.rows.items().get(&item).unwrap().state else {
        panic!("it has no express grant");
    };
    while !with_credit && harness.streams.has_credit() {
        harness.append_test_message(2 + u128::from(harness.index));
    }
    harness.run_and_apply();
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
        source_address: "".into(),
    };
    let settle = ItemDeliveryReport {
        item,
        token,
        session,
        release: false,
        results: vec![result],
        retry_at: None,
        give_up: false,
        reports: Vec::new(),
        forward: None,
    };
    let request = harness.next_request_id();
    harness.with_context(|leader, cx| leader.handle_delivery_result(settle, request, cx));
    harness
}

fn has_settle_command(commands: &[Command]) -> bool {
    commands.iter().any(|one| matches!(one, Command::Settle(_)))
}

#[test]
fn successful_settle_is_proposed_with_next_append() {
    let mut harness = leader_with_result(DeliveryVerdict::Delivered, true);
    assert!(!has_settle_command(&harness.run_and_apply()));
    let body = Bytes::from_static(b"\r\n");
    let facts = Box::new(sample_envelope(
        Ulid::from_parts(START_WALL_MS, 2 << 8),
        &body,
    ));
    harness.send_append(AppendOperation::Message { facts, body });
    assert!(matches!(
        harness.apply_proposals()[..],
        [Command::Settle(_), Command::Append(_)]
    ));
}

#[test]
fn successful_settle_is_proposed_after_timeout() {
    let mut harness = leader_with_result(DeliveryVerdict::Delivered, true);
    let wake = harness
        .leader
        .next_wakeup_time(&harness.streams, harness.now);
    assert_eq!(wake, harness.now + NON_URGENT_RESULT_DELAY_MAX);
    harness.now = wake;
    assert!(has_settle_command(&harness.run_and_apply()));
}

#[test]
fn urgent_settles_wait_only_one_window() {
    assert!(has_settle_command(
        &leader_with_result(DeliveryVerdict::Deferred, true).run_and_apply()
    ));
    assert!(has_settle_command(
        &leader_with_result(DeliveryVerdict::Delivered, false).run_and_apply()
    ));
}

#[test]
fn a_success_is_applied_before_its_lease_session_is_replaced() {
    let mut harness = leader_with_result(DeliveryVerdict::Delivered, true);
    harness.send_lease_request(open_session_request(2));
    assert!(matches!(
        harness.apply_proposals()[..],
        [Command::Settle(_), Command::OpenSession(_)]
    ));
}
