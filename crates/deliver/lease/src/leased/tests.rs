//! Tests for fencing, stale tokens and changed recipients.

use super::*;
use message::Ulid;

#[expect(
    clippy::disallowed_methods,
    reason = "an Instant comes from nowhere else"
)]
pub fn now() -> Instant {
    Instant::now()
}

pub fn item_id(number: u32) -> ItemId {
    ItemId {
        message: Ulid::from_bytes([1; 16]),
        number,
    }
}

pub fn sample_handout(number: u32, token: u64, session: u64, recipients: &[u32]) -> v1::Handout {
    let recipients = recipients.iter().map(|recipient| v1::HandoutRecipient {
        recipient: *recipient,
        address: format!("r{recipient}@d.example"),
        ..Default::default()
    });
    let message = v1::HandoutMessage {
        destination: "d.example".into(),
        size: 10,
        ..Default::default()
    };
    v1::Handout {
        item: Some(item_id(number).to_wire()),
        token,
        session,
        message: Some(message),
        recipients: recipients.collect(),
        ..Default::default()
    }
}

#[test]
fn fence_timeout_blocks_transactions_and_final_dots() {
    let start = now();
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leased.open_session(0, 5, start);
    for number in 1..=3 {
        assert_eq!(
            leased.register_lease_grant(item_id(number), 0, 1, &sample_handout(number, 7, 5, &[0])),
            LeaseGrantOutcome::New
        );
    }
    assert_eq!(leased.begin_transaction(item_id(1), start), Ok(()));
    assert_eq!(leased.begin_transaction(item_id(2), start), Ok(()));
    assert_eq!(
        leased.authorize_final_dot(item_id(1), start + LEASE_CONFIRMATION_TIMEOUT / 2),
        Ok((7, 5))
    );
    let late = start + LEASE_CONFIRMATION_TIMEOUT;
    assert_eq!(
        leased.authorize_final_dot(item_id(2), late),
        Err(AttemptStopReason::Fenced)
    );
    assert_eq!(
        leased.begin_transaction(item_id(3), late),
        Err(AttemptStopReason::Fenced)
    );
    // An item whose final dot (end of SMTP DATA) was sent is carried over to the next lease
    // session.
    assert_eq!(leased.items_past_final_dot(0).len(), 1);
    // A lease session's renewal counts from when the keepalive was sent, not from when the response
    // arrived.
    leased.confirm_session(0, 5, start + Duration::from_secs(5));
    assert_eq!(leased.begin_transaction(item_id(3), late), Ok(()));
    assert_eq!(
        leased.begin_transaction(item_id(3), late + Duration::from_secs(5)),
        Err(AttemptStopReason::Fenced)
    );
}

#[test]
fn a_dead_session_stays_dead() {
    let now = self::now();
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leased.open_session(0, 5, now);
    leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 7, 5, &[0]));
    leased.end_session(0);
    leased.confirm_session(0, 5, now);
    assert_eq!(
        leased.begin_transaction(item_id(1), now),
        Err(AttemptStopReason::Fenced)
    );
    leased.open_session(0, 6, now);
    assert_eq!(
        leased.begin_transaction(item_id(1), now),
        Err(AttemptStopReason::Fenced),
        "granted under another lease session"
    );
    // The queue leases the item again, and the attempt continues under the new token.
    assert_eq!(
        leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 8, 6, &[0])),
        LeaseGrantOutcome::Known
    );
    assert_eq!(leased.begin_transaction(item_id(1), now), Ok(()));
    assert_eq!(leased.begin_settle(item_id(1), true), Some((8, 6)));
}

/// A late response to a deferral arrives after the item was leased again. It must not erase the
/// second attempt's journal entry, or a restart would send the message twice.
#[test]
fn stale_settle_response_does_not_affect_next_attempt() {
    let now = self::now();
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leased.open_session(0, 5, now);
    leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 7, 5, &[0]));
    assert_eq!(leased.authorize_final_dot(item_id(1), now), Ok((7, 5)));
    assert_eq!(leased.begin_settle(item_id(1), false), Some((7, 5)));
    let next = sample_handout(1, 9, 5, &[0]);
    assert_eq!(
        leased.register_lease_grant(item_id(1), 0, 1, &next),
        LeaseGrantOutcome::New
    );
    assert_eq!(leased.authorize_final_dot(item_id(1), now), Ok((9, 5)));
    assert_eq!(leased.handle_settle_ack(item_id(1), 7), SettleAck::Stale);
    assert_eq!(leased.begin_settle(item_id(1), true), Some((9, 5)));
    // A late response to the first attempt's deferral (token 7) must not complete the second
    // attempt's settle (token 9).
    assert_eq!(leased.handle_settle_ack(item_id(1), 7), SettleAck::Stale);
    assert_eq!(leased.handle_settle_ack(item_id(1), 9), SettleAck::Over);
}

#[test]
fn results_are_resettled_under_newer_grant() {
    let now = self::now();
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leased.open_session(0, 5, now);
    leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 7, 5, &[0]));
    leased.begin_settle(item_id(1), true);
    let again = sample_handout(1, 9, 5, &[0]);
    assert_eq!(
        leased.register_lease_grant(item_id(1), 0, 1, &again),
        LeaseGrantOutcome::Known
    );
    let (token, session) = (9, 5);
    let settled = leased.handle_settle_ack(item_id(1), 7);
    assert_eq!(settled, SettleAck::Regranted { token, session });
}

#[test]
fn changed_recipients_revoke_running_attempt() {
    let now = self::now();
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leased.open_session(0, 5, now);
    leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 7, 5, &[0, 1]));
    leased.begin_transaction(item_id(1), now).expect("live");
    assert_eq!(
        leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 7, 5, &[0, 1])),
        LeaseGrantOutcome::Known
    );
    assert_eq!(
        leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 9, 5, &[1])),
        LeaseGrantOutcome::Refused
    );
    assert_eq!(
        leased.authorize_final_dot(item_id(1), now),
        Err(AttemptStopReason::Revoked)
    );
}

/// A stalled node loses an item and then gets it back. The new grant must not be dropped with the
/// revoked one, or the mail waits until the leader asks about it.
#[test]
fn revoked_item_resumes_when_granted_again() {
    let now = self::now();
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leased.open_session(0, 5, now);
    leased.register_lease_grant(item_id(1), 0, 1, &sample_handout(1, 7, 5, &[0]));
    leased.revoke(item_id(1));
    // Receiving the revoked lease grant again does not make the item sendable.
    let old = sample_handout(1, 7, 5, &[0]);
    assert_eq!(
        leased.register_lease_grant(item_id(1), 0, 1, &old),
        LeaseGrantOutcome::Known
    );
    assert_eq!(
        leased.begin_transaction(item_id(1), now),
        Err(AttemptStopReason::Revoked)
    );
    // The next grant arrives after the attempt was stopped but before it was abandoned.
    let next = sample_handout(1, 9, 5, &[0]);
    assert_eq!(
        leased.register_lease_grant(item_id(1), 0, 1, &next),
        LeaseGrantOutcome::Known
    );
    assert_eq!(
        leased.remove_stopped_item(item_id(1), AttemptStopReason::Revoked),
        Some((0, 9, 5))
    );

    leased.register_lease_grant(item_id(2), 0, 1, &sample_handout(2, 7, 5, &[0]));
    leased.revoke(item_id(2));
    leased.register_lease_grant(item_id(2), 0, 1, &sample_handout(2, 9, 5, &[0]));
    assert_eq!(leased.begin_transaction(item_id(2), now), Ok(()));
    assert_eq!(leased.authorize_final_dot(item_id(2), now), Ok((9, 5)));
    leased.register_lease_grant(item_id(3), 0, 1, &sample_handout(3, 7, 5, &[0]));
    leased.revoke(item_id(3));
    assert_eq!(
        leased.remove_stopped_item(item_id(3), AttemptStopReason::Revoked),
        None
    );
}
