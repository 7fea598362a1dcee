//! Bodies that cannot be read for their handouts, and header blocks that are read too late.

use queue::{LeaseSessionId, SettleItem};

use super::*;
use crate::{HandoutId, HandoutReason, StreamId, UnreadableBody};

impl LeaderHarness {
    pub(super) fn granted(&mut self, item: ItemId) -> Option<queue::LeaseToken> {
        let row = self.rows.items().get(&item)?;
        match row.state {
            ItemState::Leased { token, .. } => Some(token),
            _ => None,
        }
    }

    /// Reports that the body of `item` could not be read for its handout on `stream`.
    fn unreadable(&mut self, item: ItemId, session: u64, stream: StreamId, again: bool) {
        let handout = (HandoutReason::Granted, 1);
        self.unreadable_of(handout, item, session, stream, again);
    }

    fn unreadable_of(
        &mut self,
        (occasion, attachment): (HandoutReason, u64),
        item: ItemId,
        session: u64,
        stream: StreamId,
        again: bool,
    ) {
        let token = self.granted(item).expect("the item is leased");
        let term = self.leader.term;
        let what = UnreadableBody {
            shard: 0,
            item,
            token,
            session: LeaseSessionId(session),
            id: HandoutId {
                stream,
                term,
                attachment,
                occasion,
                is_retry: again,
                bytes: 10,
            },
            reason: "test".to_owned(),
        };
        self.turn(|leader, cx| leader.handle_unreadable_body(what, cx));
    }

    /// Reattaches `session` on a second stream with no items listed. Returns the number of handouts
    /// sent.
    fn reattach(&mut self, session: u64) -> usize {
        self.connect(2);
        self.reattach_on(2, session)
    }

    fn connect(&mut self, stream: StreamId) {
        let hello = v1::LeaseHello {
            node: "delivery-1".into(),
            incarnation: Bytes::from_static(&[7; 16]),
            boot_id: "boot".into(),
            state_machine: queue::version::NEWEST,
        };
        self.streams.connected(stream, &hello);
    }

    fn reattach_on(&mut self, stream: StreamId, session: u64) -> usize {
        let reattach = Request::Reattach(v1::Reattach {
            shard: 0,
            session,
            holding: Vec::new(),
        });
        self.take_events();
        self.turn(|leader, cx| leader.lease_request(stream, reattach, cx));
        let events = self.take_events().into_iter();
        events
            .filter(|what| matches!(what, What::Handout(_)))
            .count()
    }
}

#[test]
fn unreadable_body_is_retried_once_then_revoked() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    let mut losses = 0;
    while world.granted(item).is_some() {
        world.take_events();
        world.unreadable(item, session, 1, false);
        assert!(
            world.out.proposals.is_empty(),
            "the first time it is only looked up"
        );
        assert_eq!(world.take_events().len(), 1, "and handed out again");
        let credit = |world: &mut LeaderHarness| world.streams.get(1).map(|s| s.credit_items);
        let before = credit(&mut world);
        world.unreadable(item, session, 1, true);
        world.apply();
        assert!(credit(&mut world) > before, "the node never saw it");
        losses += 1;
        assert!(losses < 20, "it spins");
        // The retry schedule leases the item again a few minutes later.
        for _ in 0..1_000 {
            if world.granted(item).is_some() {
                break;
            }
            world.now += Duration::from_secs(20);
            world.run();
            world.send_lease_request(Request::Keepalive(v1::Keepalive {
                shard: 0,
                session,
                sequence: 1,
            }));
            world.run();
        }
    }
    let state = world.rows.items().get(&item).map(|i| i.state.clone());
    assert!(matches!(state, Some(ItemState::Held { .. })), "{state:?}");
    assert_eq!(losses, 5);
}

/// The node may be working on the item, so revoking it could give it to two nodes.
#[test]
fn item_resent_on_another_stream_is_not_revoked() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    assert_eq!(world.reattach(session), 1);
    for again in [false, true] {
        let credit = world.streams.get(1).map(|stream| stream.credit_items);
        world.unreadable(item, session, 1, again);
        assert!(world.out.proposals.is_empty() && world.take_events().is_empty());
        let now = world.streams.get(1).map(|stream| stream.credit_items);
        assert!(now > credit, "the node never saw it on that stream");
    }
    // That handout fails as well.
    world.unreadable(item, session, 2, true);
    world.apply();
    assert_eq!(world.granted(item), None);
}

/// The node briefly tried another leader, then reattached on the stream that was still open.
#[test]
fn item_resent_on_the_same_stream_is_not_revoked() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    assert_eq!(world.reattach_on(1, session), 1);
    for again in [false, true] {
        world.unreadable(item, session, 1, again);
        assert!(world.out.proposals.is_empty() && world.take_events().is_empty());
    }
    // The second handout fails, but the first may have reached the node, so the leader probes it.
    let second = (HandoutReason::Unlisted, 2);
    world.unreadable_of(second, item, session, 1, true);
    assert!(world.out.proposals.is_empty());
    let events = world.take_events();
    assert!(matches!(events[..], [What::StillWorking(_)]), "{events:?}");
}

#[test]
fn item_being_revoked_is_not_resent() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    world.unreadable(item, session, 1, true);
    assert_eq!(world.reattach(session), 0);
    world.apply();
    assert_eq!(world.granted(item), None);
}

/// If the proposal is rejected as busy, it must be retried, or the item stays leased until its
/// deadline.
#[test]
fn revocation_is_retried_after_a_failed_proposal() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    world.unreadable(item, session, 1, true);
    for proposal in std::mem::take(&mut world.out.proposals) {
        let (ticket, busy) = (proposal.ticket, crate::ProposalFailure::Busy);
        world.turn(|leader, cx| leader.fail_proposal(ticket, busy, "", cx.out));
    }
    assert!(world.granted(item).is_some());
    world.now += Duration::from_secs(2);
    world.run();
    assert_eq!(world.granted(item), None);
}

/// The new leader's rows may lack committed entries, so it could bounce a recipient who has the
/// mail.
#[test]
fn unready_leader_ignores_pending_header_reads() {
    let mut world = LeaderHarness::new();
    let session = LeaseSessionId(world.open(1));
    let item = world.append(1);
    let token = world.granted(item).expect("the item is leased");
    world.elect(Duration::ZERO);
    let settle = SettleItem {
        item,
        token,
        session,
        release: false,
        results: Vec::new(),
        retry: None,
        give_up: true,
        reports: Vec::new(),
    };
    let request = world.request();
    let header = Bytes::new();
    for pending in [
        PendingHeaderRead::Timer(item, true),
        PendingHeaderRead::Settle(Box::new(settle), request),
    ] {
        world.turn(|leader, cx| leader.header_read(pending, &header, cx));
    }
    let busy = Answer::Settle(v1::SettleOutcome::Busy, String::new());
    assert_eq!(world.answer(request), Some(busy));
    assert!(world.out.proposals.is_empty());
}
