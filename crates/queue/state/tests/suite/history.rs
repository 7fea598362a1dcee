//! Tests the events emitted over a message's lifetime.

use events::EventKind::*;
use events::{Event, EventDetail, EventKind, Reason};
use queue::{
    AdminAction, AdminItemsCommand, AppendTimeLeaseGrant, Command, DeliveryVerdict,
    ItemDeliveryReport, ItemId, ItemTimerCommand, LeaseSessionId, LeaseToken, OpenSession,
    RecipientResult, Timestamp, apply_with_events,
};

use crate::common::{START_MS, TestShard, append, sample_envelope, sample_recipient_result, ulid};

const LEASE_SESSION: LeaseSessionId = LeaseSessionId(2);
const RETRY_AT: Timestamp = Timestamp(START_MS + 1_000);
const EXPIRES_AT: Timestamp = Timestamp(START_MS + 9_000);

fn item() -> ItemId {
    ItemId {
        message: ulid(START_MS, 1),
        number: 0,
    }
}

#[track_caller]
fn apply_and_expect_events(
    shard: &mut TestShard,
    command: Command,
    kinds: &[EventKind],
) -> Vec<Event> {
    let (mut rows, mut events) = (shard.rows.clone(), Vec::new());
    shard.apply(command);
    let (index, facts) = shard.log.last().unwrap();
    apply_with_events(&mut rows, 0, *index, facts, &mut events);
    assert_eq!(
        events.iter().map(|event| event.kind).collect::<Vec<_>>(),
        kinds
    );
    events
}

/// A shard with one item, leased to the node `d1`.
fn shard_with_leased_item(recipients: usize) -> TestShard {
    let mut shard = TestShard::new();
    shard.apply(Command::SetVersion { version: 4 });
    shard.apply(Command::OpenSession(OpenSession {
        node: "d1".into(),
        incarnation: [0; 16],
        sequence: 1,
        boot_id: "".into(),
        final_dot_sent: Vec::new(),
        handed_back: Vec::new(),
        retry_at: RETRY_AT,
    }));
    let mut new = append(
        sample_envelope(item().message, &[("a.example", recipients)]),
        EXPIRES_AT,
    );
    new.express_grants.push(AppendTimeLeaseGrant {
        number: 0,
        session: LEASE_SESSION,
        deadline: RETRY_AT,
    });
    let new = Command::Append(Box::new(new));
    apply_and_expect_events(&mut shard, new.clone(), &[Accepted].repeat(recipients));
    apply_and_expect_events(&mut shard, new, &[]);
    shard
}

fn settle_command(results: Vec<RecipientResult>) -> Command {
    Command::Settle(vec![ItemDeliveryReport {
        item: item(),
        token: LeaseToken(3),
        session: LEASE_SESSION,
        release: false,
        results,
        retry_at: Some(RETRY_AT),
        give_up: false,
        reports: Vec::new(),
        forward: None,
    }])
}

fn admin_command(action: AdminAction) -> Command {
    Command::Admin(AdminItemsCommand {
        action,
        items: vec![item()],
        actor: "ann".into(),
        reason: "a test".into(),
        wall_time: None,
    })
}

#[test]
fn each_result_emits_one_event() {
    let shard = &mut shard_with_leased_item(5);
    let verdicts = [
        DeliveryVerdict::Delivered,
        DeliveryVerdict::Delivered,
        DeliveryVerdict::Failed,
        DeliveryVerdict::Failed,
        DeliveryVerdict::Deferred,
    ];
    let mut results: Vec<_> = (0..)
        .zip(verdicts)
        .map(|(n, verdict)| sample_recipient_result(n, verdict))
        .collect();
    (results[1].smart_host, results[3].suppressed) = (true, true);
    results[4].reason = Some(Reason::Policy);
    let events = apply_and_expect_events(
        shard,
        settle_command(results.clone()),
        &[Delivered, Relayed, Bounced, Suppressed, Deferred],
    );
    assert_eq!(
        (&*events[4].node, &*events[4].recipient),
        ("d1", "r04@a.example")
    );
    let deferral = events[4].attempt().unwrap();
    assert_eq!(
        (deferral.number, deferral.retry_at_ms, deferral.reason),
        (1, RETRY_AT.0, Some(Reason::Policy))
    );
    apply_and_expect_events(shard, settle_command(results), &[]);

    shard.now = EXPIRES_AT.0;
    let timer = ItemTimerCommand {
        item: item(),
        expire: true,
        reports: Vec::new(),
    };
    let events = apply_and_expect_events(shard, Command::ItemTimerCommand(timer), &[Expired]);
    let last = events[0].attempt().unwrap();
    assert_eq!(
        (last.code, last.reason),
        (451, None),
        "as on a replica that read the row from disk"
    );
    let events = apply_and_expect_events(
        shard,
        settle_command(vec![sample_recipient_result(4, DeliveryVerdict::Delivered)]),
        &[Delivered],
    );
    assert!(events[0].attempt().unwrap().supersedes_failure);
    apply_and_expect_events(shard, admin_command(AdminAction::Drop), &[]);
}

#[test]
fn pending_action_emits_its_event_when_the_lease_ends() {
    let shard = &mut shard_with_leased_item(1);
    apply_and_expect_events(shard, admin_command(AdminAction::Hold), &[]);
    let lost = Command::ExpireSession {
        session: LEASE_SESSION,
        retry: RETRY_AT,
    };
    let events = apply_and_expect_events(shard, lost, &[Deferred, Held]);
    assert!(events[0].attempt().unwrap().ambiguous);
    apply_and_expect_events(shard, admin_command(AdminAction::Release), &[Released]);
    let events = apply_and_expect_events(shard, admin_command(AdminAction::Drop), &[Dropped]);
    assert_eq!(
        events[0].detail,
        EventDetail::Action {
            actor: "ann".into(),
            reason: "a test".into()
        }
    );
}

#[test]
fn an_item_that_starts_out_failed_or_discarded_ends_at_once() {
    for (code, last, awaits_bounce) in [(550, Bounced, true), (250, Dropped, false)] {
        let shard = &mut TestShard::new();
        let version = queue::version::FULL_ACCOUNTING_VERSION;
        shard.apply(Command::SetVersion { version });
        let mut facts = sample_envelope(item().message, &[("a.example", 2)]);
        facts.items[0].hold = Some("a filter".into());
        facts.items[0].failure = Some(std::sync::Arc::new(queue::ItemFailure {
            code,
            enhanced: "".into(),
            text: "a rule".into(),
        }));
        let new = Command::Append(Box::new(append(facts, EXPIRES_AT)));
        apply_and_expect_events(shard, new, &[Accepted, Accepted, last, last]);
        let message = queue::Rows::messages(&mut shard.rows).get(&item().message);
        let recipients = message.and_then(|it| Some(it.pending_dsn?.recipients));
        assert_eq!(recipients, awaits_bounce.then_some(2));
    }
}

#[test]
fn every_event_names_the_principal_from_version_7() {
    for (version, is_named) in [(6, false), (7, true)] {
        let mut shard = shard_with_leased_item(1);
        shard.apply(Command::SetVersion { version });
        let results = vec![sample_recipient_result(0, DeliveryVerdict::Delivered)];
        let events = apply_and_expect_events(&mut shard, settle_command(results), &[Delivered]);
        let sent = sample_envelope(item().message, &[("a.example", 1)]);
        let expected = is_named.then_some(&*sent.origin.principal);
        assert_eq!(events[0].principal.as_deref(), expected);
    }
}
