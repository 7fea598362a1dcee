//! Tests the events emitted over a message's lifetime.

use events::Kind::*;
use events::{Detail, Event, Kind, Reason};
use queue::{
    Admin, AdminAction, Command, ExpressGrant, ItemId, ItemTimer, LeaseSessionId, LeaseToken,
    OpenSession, RecipientResult, SettleItem, Timestamp, Verdict, apply_with_events,
};

use crate::common::{START_MS, TestShard, append, message, result, ulid};

const SESSION: LeaseSessionId = LeaseSessionId(2);
const RETRY: Timestamp = Timestamp(START_MS + 1_000);
const EXPIRES: Timestamp = Timestamp(START_MS + 9_000);

fn item() -> ItemId {
    ItemId {
        message: ulid(START_MS, 1),
        number: 0,
    }
}

#[track_caller]
fn expect(world: &mut TestShard, command: Command, kinds: &[Kind]) -> Vec<Event> {
    let (mut rows, mut events) = (world.rows.clone(), Vec::new());
    world.apply(command);
    let (index, facts) = world.log.last().unwrap();
    apply_with_events(&mut rows, 0, *index, facts, &mut events);
    assert_eq!(
        events.iter().map(|event| event.kind).collect::<Vec<_>>(),
        kinds
    );
    events
}

/// A shard with one item, leased to the node `d1`.
fn leased(recipients: usize) -> TestShard {
    let mut world = TestShard::new();
    world.apply(Command::SetVersion { version: 4 });
    world.apply(Command::OpenSession(OpenSession {
        node: "d1".into(),
        incarnation: [0; 16],
        sequence: 1,
        boot_id: "".into(),
        past_dot: Vec::new(),
        handed_back: Vec::new(),
        retry: RETRY,
    }));
    let mut new = append(
        message(item().message, &[("a.example", recipients)]),
        EXPIRES,
    );
    new.grant_to.push(ExpressGrant {
        number: 0,
        session: SESSION,
        deadline: RETRY,
    });
    let new = Command::Append(Box::new(new));
    expect(&mut world, new.clone(), &[Accepted].repeat(recipients));
    expect(&mut world, new, &[]);
    world
}

fn settle(results: Vec<RecipientResult>) -> Command {
    Command::Settle(vec![SettleItem {
        item: item(),
        token: LeaseToken(3),
        session: SESSION,
        release: false,
        results,
        retry: Some(RETRY),
        give_up: false,
        reports: Vec::new(),
    }])
}

fn admin(action: AdminAction) -> Command {
    Command::Admin(Admin {
        action,
        items: vec![item()],
        actor: "ann".into(),
        reason: "a test".into(),
    })
}

#[test]
fn each_result_gives_its_event_once() {
    let world = &mut leased(5);
    let verdicts = [
        Verdict::Delivered,
        Verdict::Delivered,
        Verdict::Failed,
        Verdict::Failed,
        Verdict::Deferred,
    ];
    let mut results: Vec<_> = (0..)
        .zip(verdicts)
        .map(|(n, verdict)| result(n, verdict))
        .collect();
    (results[1].smart_host, results[3].suppressed) = (true, true);
    results[4].reason = Some(Reason::Policy);
    let events = expect(
        world,
        settle(results.clone()),
        &[Delivered, Relayed, Bounced, Suppressed, Deferred],
    );
    assert_eq!(
        (&*events[4].node, &*events[4].recipient),
        ("d1", "r04@a.example")
    );
    let deferral = events[4].attempt().unwrap();
    assert_eq!(
        (deferral.number, deferral.retry_ms, deferral.reason),
        (1, RETRY.0, Some(Reason::Policy))
    );
    expect(world, settle(results), &[]);

    world.now = EXPIRES.0;
    let timer = ItemTimer {
        item: item(),
        expire: true,
        reports: Vec::new(),
    };
    let events = expect(world, Command::ItemTimer(timer), &[Expired]);
    let last = events[0].attempt().unwrap();
    assert_eq!(
        (last.code, last.reason),
        (451, None),
        "as on a replica that read the row from disk"
    );
    let events = expect(
        world,
        settle(vec![result(4, Verdict::Delivered)]),
        &[Delivered],
    );
    assert!(events[0].attempt().unwrap().corrects);
    expect(world, admin(AdminAction::Drop), &[]);
}

#[test]
fn pending_action_emits_its_event_when_the_lease_ends() {
    let world = &mut leased(1);
    expect(world, admin(AdminAction::Hold), &[]);
    let lost = Command::ExpireSession {
        session: SESSION,
        retry: RETRY,
    };
    let events = expect(world, lost, &[Deferred, Held]);
    assert!(events[0].attempt().unwrap().ambiguous);
    expect(world, admin(AdminAction::Release), &[Released]);
    let events = expect(world, admin(AdminAction::Drop), &[Dropped]);
    assert_eq!(
        events[0].detail,
        Detail::Action {
            actor: "ann".into(),
            reason: "a test".into()
        }
    );
}
