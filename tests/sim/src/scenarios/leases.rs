//! Scenarios for the time limits of leases, and for rules that matter only in rare race conditions.

use std::time::Instant;

use lease::outcomes::{AttemptAdmission, admit_attempt, release_request};
use lease::transaction::{StepAfterTransaction, TransactionEnd, next_step};
use lease::{
    AttemptStopReason, Effect, ItemId, KEEPALIVE_INTERVAL, LEASE_CONFIRMATION_TIMEOUT,
    LeaseGrantOutcome, LeaseManager, LeasedItems, SettleAck,
};
use proto::v1;
use proto::v1::lease_event::What as Event;
use proto::v1::lease_request::What as Request;
use queue::{ItemState, Rows};

use super::shard::{ShardFixture, sample_envelope};
use crate::delivery::DeliveryNode;

const LEASE_SESSION_ID: u64 = 5;

fn handout_with_token(token: u64) -> v1::Handout {
    v1::Handout {
        token,
        session: LEASE_SESSION_ID,
        ..Default::default()
    }
}

/// Returns the lease state of a delivery node that is sending one item under lease token 10, and
/// that item's ID.
fn leased_items_sending_one(now: Instant) -> (LeasedItems, ItemId) {
    let wire = leader::item_id_to_wire(queue::ItemId {
        message: message::Ulid::from_parts(1, 1),
        number: 0,
    });
    let item = ItemId::from_wire(Some(&wire)).expect("a valid id");
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leased.open_session(0, LEASE_SESSION_ID, now);
    assert_eq!(
        leased.register_lease_grant(item, 0, 1, &handout_with_token(10)),
        LeaseGrantOutcome::New
    );
    assert_eq!(leased.begin_transaction(item, now), Ok(()));
    (leased, item)
}

/// Checks that the mail of a dead delivery node is due again half a minute after its last
/// keepalive, and no earlier.
pub fn mail_of_a_silent_node_is_due_after_thirty_seconds() {
    let mut shard = ShardFixture::with_leased_message(sample_envelope(1, 1));
    let item_state =
        |shard: &mut ShardFixture| shard.rows.items().range(None, 1)[0].1.state.clone();
    for _ in 0..30 {
        shard.advance_one_second();
    }
    let state = item_state(&mut shard);
    assert!(matches!(state, ItemState::Leased { .. }), "{state:?}");
    shard.advance_one_second();
    let state = item_state(&mut shard);
    assert!(
        matches!(state, ItemState::Waiting { due } if due.0 <= shard.wall_ms()),
        "{state:?}"
    );
}

/// Checks that a slow keepalive response does not postpone the deadline after which a delivery node
/// stops sending (self-fencing).
pub fn a_keepalive_counts_from_when_it_was_sent() {
    let mut leases = LeaseManager::new(KEEPALIVE_INTERVAL, 10);
    let mut leased = LeasedItems::new(LEASE_CONFIRMATION_TIMEOUT);
    leases.set_topology(&[(0, Some("queue".into()))], 1);
    let link = leases.handle_stream_opened("queue", &mut leased);
    let start = Instant::now();
    let sent = start + KEEPALIVE_INTERVAL;
    for (asked, answered) in [
        (start, start),
        (sent, sent + LEASE_CONFIRMATION_TIMEOUT / 2),
    ] {
        let mut effects = Vec::new();
        leases.tick(&mut leased, asked, &mut effects);
        for effect in effects {
            let answer = match effect {
                Effect::Send(_, Request::Open(open)) => Event::Opened(v1::SessionOpened {
                    session: LEASE_SESSION_ID,
                    ttl_ms: 30_000,
                    sequence: open.sequence,
                    ..Default::default()
                }),
                Effect::Send(_, Request::Keepalive(keepalive)) => Event::KeptAlive(v1::KeptAlive {
                    session: LEASE_SESSION_ID,
                    sequence: keepalive.sequence,
                    ..Default::default()
                }),
                _ => continue,
            };
            let event = v1::LeaseEvent {
                shard: 0,
                what: Some(answer),
            };
            leases.handle_event(link, event, &mut leased, answered, &mut Vec::new());
        }
    }
    assert_eq!(
        leased.live_session(0, start + LEASE_CONFIRMATION_TIMEOUT),
        Some(LEASE_SESSION_ID)
    );
    assert_eq!(
        leased.live_session(0, sent + LEASE_CONFIRMATION_TIMEOUT),
        None,
        "the fence is late"
    );
}

/// Checks that a delivery node does not send the final SMTP dot for a queue item whose lease is
/// revoked during DATA.
pub fn a_revoked_item_gets_no_final_dot() {
    let now = Instant::now();
    let (mut leased, item) = leased_items_sending_one(now);
    leased.revoke(item);
    assert_eq!(
        leased.authorize_final_dot(item, now),
        Err(AttemptStopReason::Revoked),
        "a revoked item is sent"
    );
}

/// Checks that a late response to a deferral does not end the item's next attempt, whose lease
/// grant may have arrived first.
pub fn late_settle_response_does_not_end_next_attempt() {
    let (mut leased, item) = leased_items_sending_one(Instant::now());
    leased.begin_settle(item, false);
    assert_eq!(
        leased.register_lease_grant(item, 0, 1, &handout_with_token(11)),
        LeaseGrantOutcome::New
    );
    assert_eq!(
        leased.handle_settle_ack(item, 10),
        SettleAck::Stale,
        "the answer counts for the next attempt"
    );
}

/// Checks that a node that must stop sending (is fenced) between two transactions of an item still
/// reports the first transaction's success.
pub fn a_partly_delivered_item_is_settled() {
    let fenced = TransactionEnd::Stopped(AttemptStopReason::Fenced);
    assert_eq!(
        next_step(fenced, &[]),
        StepAfterTransaction::Release(AttemptStopReason::Fenced)
    );
    let delivered = v1::RecipientResult {
        verdict: v1::Verdict::Delivered.into(),
        ..Default::default()
    };
    assert_eq!(
        next_step(fenced, &[delivered]),
        StepAfterTransaction::Settle,
        "delivered mail is handed back"
    );
}

/// A node that is shutting down releases newly leased items without attempting them.
pub fn stopping_node_releases_new_items() {
    let mut node = DeliveryNode::new(1000, 1);
    let item = ItemId {
        message: message::Ulid::from_parts(1, 1),
        number: 0,
    };
    assert_eq!(
        node.leased
            .register_lease_grant(item, 0, 1, &handout_with_token(10)),
        LeaseGrantOutcome::New
    );
    assert_eq!(
        admit_attempt(&mut node, item, false),
        AttemptAdmission::Admitted
    );
    assert_eq!(
        admit_attempt(&mut node, item, true),
        AttemptAdmission::Released(Some(release_request(0, item, (10, LEASE_SESSION_ID)))),
        "a leaving node starts an attempt"
    );
    assert!(node.leased.get(item).is_none());
}
