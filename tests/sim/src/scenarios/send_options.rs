//! Scenarios for send times, labels, rewritten addresses and leasing by tenant, and for the step
//! from state machine version 5 to 6.

use std::sync::Arc;

use events::EventLabels;
use leader::LeaderResponse;
use message::Ulid;
use proto::v1::{self, AdminAction, AppendOutcome};
use queue::retry::RetryPolicy;
use queue::version::{NEWEST, SEND_OPTIONS_VERSION};
use queue::{
    Annotations, Idempotency, IdempotencyKey, ItemId, ItemState, MailOwner, MessageEnvelope,
    RecipientResult, Rows, Timestamp,
};

use super::shard::{
    DELAY_NOTIFICATION_AFTER_SECONDS, ShardFixture, result_for_reply_code, sample_envelope,
};

const HOUR_MS: u64 = 3_600_000;

/// Sets the leader's wall clock ahead of true time, and returns its reading.
fn set_wall_clock(shard: &mut ShardFixture, ahead_ms: u64) -> u64 {
    let wall_ms = shard.wall_ms() + ahead_ms;
    shard.with_leader(|leader, cx| leader.compare_wall_clocks(wall_ms, &[], cx.now));
    wall_ms
}

/// Applies an action to a message's first item. Returns the counts of done and scheduled items.
fn act(shard: &mut ShardFixture, action: AdminAction, message: Ulid) -> (u32, u32) {
    let request = v1::ActRequest {
        action: action.into(),
        items: vec![leader::item_id_to_wire(ItemId { message, number: 0 })],
        ..Default::default()
    };
    shard.with_leader(|leader, cx| leader.propose_admin_action(1, &request, cx));
    shard.advance_seconds(0);
    let Some((_, LeaderResponse::Act(answer))) = shard.out.answers.pop() else {
        panic!("{action:?} is not answered");
    };
    (answer.done, answer.scheduled)
}

fn item_states(shard: &mut ShardFixture) -> Vec<ItemState> {
    let items = shard.rows.items().range(None, 9).into_iter();
    items.map(|(_, item)| item.state.clone()).collect()
}

fn leased(shard: &mut ShardFixture) -> Vec<bool> {
    let states = item_states(shard).into_iter();
    states
        .map(|state| matches!(state, ItemState::Leased { .. }))
        .collect()
}

/// Returns a message of the tenant `first` whose second item belongs to the tenant `second`.
fn envelope_of_two_tenants() -> MessageEnvelope {
    let mut facts = sample_envelope(2, 1);
    facts.items[1].owner = Some(Arc::new(MailOwner {
        tenant: "second".into(),
        class: "first".into(),
        principal: "".into(),
    }));
    facts
}

/// Neither a retry nor a release sends scheduled mail early, and its delay notification and expiry
/// count from its send time.
pub fn scheduled_mail_waits_for_its_time() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    let ahead_seconds = 2 * DELAY_NOTIFICATION_AFTER_SECONDS;
    let due = Timestamp(shard.wall_ms() + ahead_seconds * 1000);
    let mut facts = sample_envelope(1, 1);
    facts.options.not_before = Some(due);
    let message = facts.message;
    shard.append_message(facts);
    assert_eq!(item_states(&mut shard), [ItemState::Waiting { due }]);
    for (action, counts) in [
        (AdminAction::Retry, (0, 1)),
        (AdminAction::Hold, (1, 0)),
        (AdminAction::Release, (1, 0)),
    ] {
        assert_eq!(act(&mut shard, action, message), counts, "{action:?}");
    }
    // The append took three seconds.
    shard.advance_seconds(ahead_seconds - 4);
    assert_eq!(item_states(&mut shard), [ItemState::Waiting { due }]);
    assert_eq!(shard.dsn_recipient_counts(), [0; 0], "delay notifications");
    shard.advance_seconds(1);
    assert_eq!(leased(&mut shard), [true], "at its send time");
    let expires = shard.rows.messages().get(&message).map(|row| row.expires);
    assert_eq!(expires, Some(RetryPolicy::default().expiry_time(due)));
}

/// Scheduled mail waits for the wall clock if cluster time gains on it after the append.
pub fn scheduled_mail_waits_for_the_wall_clock() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    let wall_ms = set_wall_clock(&mut shard, HOUR_MS);
    let mut facts = sample_envelope(1, 1);
    facts.message = Ulid::from_parts(wall_ms, 1 << 8);
    facts.options.not_before = Some(Timestamp(wall_ms + 10_000));
    shard.append_message(facts);
    set_wall_clock(&mut shard, 0);
    shard.advance_seconds(20 + DELAY_NOTIFICATION_AFTER_SECONDS);
    assert_eq!(leased(&mut shard), [false], "an hour early");
    assert_eq!(shard.dsn_recipient_counts(), [0; 0], "delay notifications");
    set_wall_clock(&mut shard, HOUR_MS);
    shard.advance_seconds(31);
    assert!(leased(&mut shard)[0], "after its send time");
}

/// After cluster time has fallen behind the wall clock, as in a long outage, a retry brings
/// scheduled mail back to its send time.
pub fn a_retry_makes_up_for_lost_time() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    let send_at = Timestamp(shard.wall_ms() + 50 * HOUR_MS);
    let mut facts = sample_envelope(1, 1);
    facts.options.not_before = Some(send_at);
    let message = facts.message;
    shard.append_message(facts);
    set_wall_clock(&mut shard, 48 * HOUR_MS);
    assert_eq!(act(&mut shard, AdminAction::Retry, message), (0, 1));
    let due = Timestamp(send_at.0 - 48 * HOUR_MS);
    assert_eq!(item_states(&mut shard), [ItemState::Waiting { due }]);
    set_wall_clock(&mut shard, 51 * HOUR_MS);
    assert_eq!(act(&mut shard, AdminAction::Retry, message), (1, 0));
    shard.advance_seconds(1);
    assert_eq!(leased(&mut shard), [true]);
}

/// Labels of several rows reach the submitter's tenant only and leave with the message. An item is
/// handed out with its own envelope sender and original recipient.
pub fn labels_and_rewritten_addresses_are_handed_out() {
    let value = "é".repeat(3_000);
    let metadata = [("empty", ""), ("long", value.as_str())];
    let labels = EventLabels::new(["receipt", "shop"], metadata, "Your order");
    let mut facts = envelope_of_two_tenants();
    facts.options.annotations = Some(Arc::new(Annotations {
        submitter_tenant: "".into(),
        labels: Some(Arc::new(labels.clone())),
        original_sender: "root@host.example".into(),
    }));
    facts.items[0].return_path = Some("srs@relay.example".into());
    facts.items[0].original_recipients = vec![(0, "alias@d0.example".into())];
    let mut shard = ShardFixture::with_leased_message(facts);
    for (number, labels, addresses) in [
        (
            0,
            Some(labels.to_wire()),
            ["srs@relay.example", "root@host.example", "alias@d0.example"],
        ),
        (1, None, ["sender@shop.example", "", ""]),
    ] {
        let handout = shard.first_handout_for_item(number);
        let message = handout.message.as_ref().expect("a message");
        let recipient = &handout.recipients[0].original_address;
        let event = shard.events.iter().find(|it| it.item == number as u32);
        let sender = &event.expect("an acceptance").original_sender;
        let found: [&str; 3] = [&message.return_path, sender, recipient];
        assert_eq!(found, addresses, "item {number}");
        shard.settle_item(number, &result_for_reply_code(250));
        let events = shard.events.iter().filter(|it| it.item == number as u32);
        let found: Vec<_> = events
            .map(|it| it.labels.as_ref().map(|it| it.to_wire()))
            .collect();
        assert!(
            found == [labels.clone(), labels],
            "the events of item {number}"
        );
    }
    assert_eq!(
        shard.rows.annotations().range(None, 9).len(),
        0,
        "labels left"
    );
}

/// A delivery node that names tenants gets only their mail, until it names others.
pub fn a_node_leases_only_its_tenants_mail() {
    let mut shard = ShardFixture::new(NEWEST, NEWEST);
    shard.select_tenants(&["second", "third"]);
    shard.append_message(envelope_of_two_tenants());
    assert_eq!(leased(&mut shard), [false, true]);
    shard.select_tenants(&[]);
    shard.advance_seconds(1);
    assert_eq!(leased(&mut shard), [true, true]);
}

/// An append with any field of version 6 gets `Busy` until that version is active.
pub fn version_6_append_is_rejected_until_version_is_active() {
    let changes: [fn(&mut MessageEnvelope); 5] = [
        |facts| facts.options.not_before = Some(Timestamp(1)),
        |facts| {
            facts.options.idempotency = Some(Idempotency {
                key: IdempotencyKey([0; 32]),
                request_digest: [0; 32],
            })
        },
        |facts| {
            facts.options.annotations = Some(Arc::new(Annotations {
                original_sender: "root@host.example".into(),
                ..Default::default()
            }))
        },
        |facts| facts.items[0].return_path = Some("".into()),
        |facts| facts.items[0].original_recipients = vec![(0, "alias@d0.example".into())],
    ];
    let busy = LeaderResponse::Append(AppendOutcome::Busy, String::new());
    for (number, change) in changes.iter().enumerate() {
        for (version, taken) in [
            (SEND_OPTIONS_VERSION - 1, false),
            (SEND_OPTIONS_VERSION, true),
        ] {
            let mut shard = ShardFixture::new(version, NEWEST);
            let mut facts = sample_envelope(1, 1);
            change(&mut facts);
            let id = facts.message;
            shard.append_message(facts);
            assert_eq!(
                shard.has_message(id),
                taken,
                "field {number} under version {version}"
            );
            assert_ne!(shard.out.answers.iter().any(|(_, it)| *it == busy), taken);
        }
    }
}

/// A result is stored with its source address only from version 6 on.
pub fn source_address_waits_for_its_version() {
    let deferral = RecipientResult {
        source_address: "192.0.2.25".into(),
        ..result_for_reply_code(451)
    };
    for (version, expected) in [
        (SEND_OPTIONS_VERSION - 1, ""),
        (SEND_OPTIONS_VERSION, "192.0.2.25"),
    ] {
        let mut shard =
            ShardFixture::with_leased_message_at_version(version, sample_envelope(1, 1));
        shard.settle_item(0, &deferral);
        let (_, recipient) = shard.rows.recipients().range(None, 1).remove(0);
        let stored = recipient.result.as_ref().map(|it| &*it.source_address);
        assert_eq!(stored, Some(expected), "under version {version}");
    }
}
