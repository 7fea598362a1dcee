//! Simulates a provider outage of more than an hour.

use std::collections::BTreeMap;

use leader::{LeaseRequestRouting, OutgoingLeaseMessage};
use message::Ulid;
use proto::v1;
use proto::v1::lease_event::What as Event;
use proto::v1::lease_request::What as Request;
use queue::version::NEWEST;
use queue::{
    ItemDeliveryReport, LeaseSessionId, LeaseToken, MessageEnvelope, RecipientResult, Rows,
};

use super::shard::{ShardFixture, result_for_reply_code, sample_envelope};

/// Number of messages: six for each pair of tenant and destination.
const MESSAGE_COUNT: usize = 48;
const TENANTS: [&str; 2] = ["shop", "bank"];
const DESTINATIONS: usize = 4;
/// Destinations whose per-tenant queues (lanes) the delivery node suspends during the outage.
/// Connections to the remaining destinations fail.
const SUSPENDED_DESTINATIONS: [&str; 2] = ["d2.example", "d3.example"];
const OUTAGE_SECONDS: u32 = 65 * 60;
/// Delay before a delay notification. It falls mid-outage, so items are also leased and deferred
/// afterwards.
const DELAY_NOTIFICATION_AFTER_MS: u64 = 30 * 60 * 1000;
/// How long a delivery node suspends a tenant's queue for a destination, in seconds.
const TENANT_QUEUE_SUSPEND_SECONDS: u32 = 600;
/// Backoff from a destination after a failed connection.
const CONNECT_FAILURE_BACKOFF_SECONDS: u32 = 120;
/// Deadline for delivery after the outage: the maximum backoff for an unreachable host, plus
/// jitter.
const RECOVERY_DEADLINE_SECONDS: u32 = 67 * 60;

/// Returns test message `number`, which has a unique sender and two recipients at one destination.
fn outage_message(number: usize) -> MessageEnvelope {
    let mut facts = sample_envelope(DESTINATIONS, 2);
    facts.items = vec![facts.items.swap_remove(number % DESTINATIONS)];
    // The lowest byte of an ID selects its shard.
    facts.message = Ulid(facts.message.0 + ((number as u128) << 8));
    facts.tenant = TENANTS[number / DESTINATIONS % TENANTS.len()].into();
    facts.return_path = format!("s{number}@shop.example").into();
    facts
}

/// The outage scenario's shard, and a record of what its delivery node has done.
struct OutageScenario {
    shard: ShardFixture,
    requests: u64,
    /// Return path and recipient of every delivery, including delay notifications.
    delivered: Vec<(String, String)>,
    /// Per return path, how often the message was returned to the queue because its tenant's queue
    /// for the destination was suspended.
    parked: BTreeMap<String, u32>,
    /// Per return path, how often the message was deferred after its delay notification.
    deferred_after_notice: BTreeMap<String, u32>,
}

impl OutageScenario {
    /// Advances one second, in which the node handles every leased item.
    fn advance_one_second(&mut self, provider_down: bool) {
        for (_, outgoing) in std::mem::take(&mut self.shard.out.events) {
            let (OutgoingLeaseMessage::Event(event) | OutgoingLeaseMessage::Read { event, .. }) =
                outgoing;
            if let Some(Event::Handout(handout)) = &event.what {
                self.simulate_delivery_attempt(handout, provider_down);
            }
        }
        self.shard.advance_seconds(1);
    }

    fn simulate_delivery_attempt(&mut self, handout: &v1::Handout, provider_down: bool) {
        let message = handout.message.as_ref().expect("a handout has its message");
        let sender = message.return_path.clone();
        if message.is_report || !provider_down {
            for recipient in &handout.recipients {
                let address = recipient.address.clone();
                self.delivered.push((sender.clone(), address));
            }
            self.report_result_or_release(handout, Some(result_for_reply_code(250)));
        } else if SUSPENDED_DESTINATIONS.contains(&message.destination.as_str()) {
            let lane = v1::LaneRef {
                shard: 0,
                tenant: message.tenant.clone(),
                class: message.class.clone(),
                is_declined: false,
            };
            self.send_busy_hint(
                &message.destination,
                Some(lane),
                TENANT_QUEUE_SUSPEND_SECONDS,
            );
            self.report_result_or_release(handout, None);
            *self.parked.entry(sender).or_default() += 1;
        } else {
            let unreached = RecipientResult {
                code: 0,
                never_reached: true,
                ..result_for_reply_code(450)
            };
            self.send_busy_hint(&message.destination, None, CONNECT_FAILURE_BACKOFF_SECONDS);
            self.report_result_or_release(handout, Some(unreached));
            if self.delivered.contains(&(String::new(), sender.clone())) {
                *self.deferred_after_notice.entry(sender).or_default() += 1;
            }
        }
    }

    fn send_busy_hint(&mut self, destination: &str, lane: Option<v1::LaneRef>, seconds: u32) {
        let busy = Request::Busy(v1::DestinationBusy {
            destination: destination.to_owned(),
            for_ms: seconds * 1000,
            answers: lane.is_some(),
            reason: "the provider is away".into(),
            lane,
        });
        self.shard.with_leader(|leader, cx| {
            let LeaseRequestRouting::FlowControlHint(sessions, hint) =
                cx.streams.route_request(1, busy)
            else {
                panic!("it is no hint");
            };
            for (_, session) in sessions {
                leader.apply_flow_control_hint(session, &hint, cx.now);
            }
        });
    }

    /// Reports `result` to the leader for all recipients of a leased item, or releases the lease if
    /// `result` is `None`. Also refunds the flow-control credit that the item used.
    fn report_result_or_release(&mut self, handout: &v1::Handout, result: Option<RecipientResult>) {
        let of = |one: &v1::HandoutRecipient| {
            result.clone().map(|result| RecipientResult {
                recipient: one.recipient,
                ..result
            })
        };
        let item = handout.item.as_ref().and_then(leader::item_id_from_wire);
        let settle = ItemDeliveryReport {
            item: item.expect("a handout names its item"),
            token: LeaseToken(handout.token),
            session: LeaseSessionId(handout.session),
            release: result.is_none(),
            results: handout.recipients.iter().filter_map(of).collect(),
            retry_at: None,
            give_up: false,
            reports: Vec::new(),
            forward: None,
        };
        let size = handout.message.as_ref().map_or(0, |message| message.size);
        self.requests += 1;
        let request = self.requests;
        self.shard.with_leader(|leader, cx| {
            leader.handle_delivery_result(settle, request, cx);
            cx.streams.refund_credit(1, size);
        });
    }
}

/// Checks that mail that is deferred or suspended for more than an hour is delivered exactly once,
/// and that each sender gets one delay notification.
pub fn outage_loses_no_mail_and_sends_one_delay_notification() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    let retry = queue::retry::RetryPolicy {
        notice_ms: Some(DELAY_NOTIFICATION_AFTER_MS),
        ..Default::default()
    };
    shard.with_leader(|leader, _| leader.set_retry_policy(retry));
    let (mut notices, mut mail) = (Vec::new(), Vec::new());
    for facts in (0..MESSAGE_COUNT).map(outage_message) {
        let sender = facts.return_path.to_string();
        notices.push((String::new(), sender.clone()));
        for recipient in &facts.items[0].recipients {
            mail.push((sender.clone(), recipient.to_string()));
        }
        shard.append_message(facts);
    }
    let mut world = OutageScenario {
        shard,
        requests: 0,
        delivered: Vec::new(),
        parked: BTreeMap::new(),
        deferred_after_notice: BTreeMap::new(),
    };

    for _ in 0..OUTAGE_SECONDS {
        world.advance_one_second(true);
    }
    notices.sort();
    world.delivered.sort();
    assert_eq!(world.delivered, notices, "one notice for each message");
    assert_eq!(world.deferred_after_notice.len(), MESSAGE_COUNT / 2);
    let parked: Vec<u32> = world.parked.values().copied().collect();
    let rounds = OUTAGE_SECONDS.div_ceil(TENANT_QUEUE_SUSPEND_SECONDS);
    assert_eq!(
        parked,
        [rounds; MESSAGE_COUNT / 2],
        "parked mail comes once each time that the park ends"
    );

    for _ in 0..RECOVERY_DEADLINE_SECONDS {
        world.advance_one_second(false);
    }
    let left = world.shard.rows.messages().range(None, MESSAGE_COUNT).len();
    assert_eq!(left, 0, "messages are left in the queue");
    mail.extend(notices);
    mail.sort();
    world.delivered.sort();
    assert_eq!(world.delivered, mail, "each recipient has it once");
    assert_eq!(world.shard.dsn_recipient_counts(), [2; MESSAGE_COUNT]);
    for sent in &world.shard.queued_dsns {
        assert!(sent.text.contains("Action: delayed"), "{}", sent.text);
    }
}
