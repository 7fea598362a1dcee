//! Tests leased items whose body cannot be read for sending, and header reads that complete after a
//! leader change.

use queue::{ItemDeliveryReport, LeaseSessionId};

use super::*;
use crate::{BodyReadFailure, ItemSendReason, ItemTransmissionId, LeaseStreamId};

impl LeaderHarness {
    pub(super) fn lease_token(&mut self, item: ItemId) -> Option<queue::LeaseToken> {
        let row = self.rows.items().get(&item)?;
        match row.state {
            ItemState::Leased { token, .. } => Some(token),
            _ => None,
        }
    }

    /// Tells the leader that the body of the leased `item` could not be read for sending on
    /// `stream`.
    fn report_unreadable_body(
        &mut self,
        item: ItemId,
        session: u64,
        stream: LeaseStreamId,
        is_retry: bool,
    ) {
        let handout = (ItemSendReason::Granted, 1);
        self.report_unreadable_handout(handout, item, session, stream, is_retry);
    }

    fn report_unreadable_handout(
        &mut self,
        (reason, attachment): (ItemSendReason, u64),
        item: ItemId,
        session: u64,
        stream: LeaseStreamId,
        again: bool,
    ) {
        let token = self.lease_token(item).expect("the item is leased");
        let term = self.leader.term;
        let what = BodyReadFailure {
            shard: 0,
            item,
            token,
            session: LeaseSessionId(session),
            id: ItemTransmissionId {
                stream,
                term,
                attachment,
                reason,
                is_retry: again,
                bytes: 10,
            },
            reason: "test".to_owned(),
        };
        self.with_context(|leader, cx| leader.handle_unreadable_body(what, cx));
    }

    /// Reattaches `session` on a second stream with no items listed. Returns the number of leased
    /// items that the leader resends.
    fn reattach_on_second_stream(&mut self, session: u64) -> usize {
        self.connect_lease_stream(2);
        self.reattach_on_stream(2, session)
    }

    fn connect_lease_stream(&mut self, stream: LeaseStreamId) {
        let hello = v1::LeaseHello {
            node: "delivery-1".into(),
            incarnation: Bytes::from_static(&[7; 16]),
            boot_id: "boot".into(),
            state_machine: queue::version::NEWEST,
        };
        self.streams.register_stream(stream, &hello);
    }

    fn reattach_on_stream(&mut self, stream: LeaseStreamId, session: u64) -> usize {
        let reattach = Request::Reattach(v1::Reattach {
            shard: 0,
            session,
            holding: Vec::new(),
        });
        self.take_events();
        self.with_context(|leader, cx| leader.handle_lease_request(stream, reattach, cx));
        let events = self.take_events().into_iter();
        events
            .filter(|what| matches!(what, What::Handout(_)))
            .count()
    }
}

#[test]
fn unreadable_body_is_retried_once_then_revoked() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    let mut losses = 0;
    while harness.lease_token(item).is_some() {
        harness.take_events();
        harness.report_unreadable_body(item, session, 1, false);
        assert!(
            harness.out.proposals.is_empty(),
            "the first time it is only looked up"
        );
        assert_eq!(harness.take_events().len(), 1, "and handed out again");
        let credit = |harness: &mut LeaderHarness| harness.streams.get(1).map(|s| s.credit_items);
        let before = credit(&mut harness);
        harness.report_unreadable_body(item, session, 1, true);
        harness.apply_proposals();
        assert!(credit(&mut harness) > before, "the node never saw it");
        losses += 1;
        assert!(losses < 20, "it spins");
        // The retry schedule leases the item again a few minutes later.
        for _ in 0..1_000 {
            if harness.lease_token(item).is_some() {
                break;
            }
            harness.now += Duration::from_secs(20);
            harness.run_and_apply();
            harness.send_lease_request(Request::Keepalive(v1::Keepalive {
                shard: 0,
                session,
                sequence: 1,
            }));
            harness.run_and_apply();
        }
    }
    let state = harness.rows.items().get(&item).map(|i| i.state.clone());
    assert!(matches!(state, Some(ItemState::Held { .. })), "{state:?}");
    assert_eq!(losses, 5);
}

/// If an item was resent on a new stream, a failed body read for the old stream must not revoke its
/// lease. The delivery node may be working on the item, so two nodes could end up delivering it.
#[test]
fn item_resent_on_another_stream_is_not_revoked() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    assert_eq!(harness.reattach_on_second_stream(session), 1);
    for again in [false, true] {
        let credit = harness.streams.get(1).map(|stream| stream.credit_items);
        harness.report_unreadable_body(item, session, 1, again);
        assert!(harness.out.proposals.is_empty() && harness.take_events().is_empty());
        let now = harness.streams.get(1).map(|stream| stream.credit_items);
        assert!(now > credit, "the node never saw it on that stream");
    }
    // When the read for the second stream fails too, the lease is revoked.
    harness.report_unreadable_body(item, session, 2, true);
    harness.apply_proposals();
    assert_eq!(harness.lease_token(item), None);
}

/// An item that was resent because its node reattached on the same, still open stream must not be
/// revoked when the earlier body read fails.
#[test]
fn item_resent_on_the_same_stream_is_not_revoked() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    assert_eq!(harness.reattach_on_stream(1, session), 1);
    for again in [false, true] {
        harness.report_unreadable_body(item, session, 1, again);
        assert!(harness.out.proposals.is_empty() && harness.take_events().is_empty());
    }
    // The body read for the resend fails, but the first send may have reached the delivery node, so
    // the leader asks the node instead of revoking the lease.
    let second = (ItemSendReason::Unlisted, 2);
    harness.report_unreadable_handout(second, item, session, 1, true);
    assert!(harness.out.proposals.is_empty());
    let events = harness.take_events();
    assert!(matches!(events[..], [What::StillWorking(_)]), "{events:?}");
}

#[test]
fn item_being_revoked_is_not_resent() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    harness.report_unreadable_body(item, session, 1, true);
    assert_eq!(harness.reattach_on_second_stream(session), 0);
    harness.apply_proposals();
    assert_eq!(harness.lease_token(item), None);
}

/// If the proposal to revoke a lease is rejected as busy, it must be retried, or the item stays
/// leased until its deadline.
#[test]
fn revocation_is_retried_after_a_failed_proposal() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    harness.report_unreadable_body(item, session, 1, true);
    for proposal in std::mem::take(&mut harness.out.proposals) {
        let (ticket, busy) = (proposal.ticket, crate::ProposalFailure::Busy);
        harness.with_context(|leader, cx| leader.fail_proposal(ticket, busy, "", cx.out));
    }
    assert!(harness.lease_token(item).is_some());
    harness.now += Duration::from_secs(2);
    harness.run_and_apply();
    assert_eq!(harness.lease_token(item), None);
}

/// A new leader's state may lack committed entries until it is ready, so acting on a completed
/// header read could bounce a recipient who already has the mail.
#[test]
fn unready_leader_ignores_pending_header_reads() {
    let mut harness = LeaderHarness::new();
    let session = LeaseSessionId(harness.open_session(1));
    let item = harness.append_test_message(1);
    let token = harness.lease_token(item).expect("the item is leased");
    harness.elect_unready_leader(Duration::ZERO);
    let settle = ItemDeliveryReport {
        item,
        token,
        session,
        release: false,
        results: Vec::new(),
        retry_at: None,
        give_up: true,
        reports: Vec::new(),
        forward: None,
    };
    let request = harness.next_request_id();
    let header = Bytes::new();
    for pending in [
        PendingHeaderRead::Timer(item, true),
        PendingHeaderRead::Settle(Box::new(settle), request),
    ] {
        harness.with_context(|leader, cx| leader.on_header_read(pending, &header, cx));
    }
    let busy = LeaderResponse::Settle(v1::SettleOutcome::Busy, String::new());
    assert_eq!(harness.take_response(request), Some(busy));
    assert!(harness.out.proposals.is_empty());
}
