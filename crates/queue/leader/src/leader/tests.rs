//! Tests a leader and Lease streams over in-memory rows. Each proposal is applied immediately or
//! fails.

#![expect(
    clippy::disallowed_methods,
    reason = "an Instant comes from nowhere else"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use message::Ulid;
use proto::v1;
use proto::v1::lease_event::What;
use proto::v1::lease_request::What as Request;
use queue::{
    Command, ItemFacts, ItemId, ItemState, MemoryRows, MessageFacts, Origin, Rows, Timestamp,
};
use replica::wire::log::{STATE_MACHINE_VERSION, decode};

use super::*;
use crate::{AppendKind, BodyCache, Outgoing, RequestId, RouteAction, chunks};

mod behind;
mod clock;
mod crash;
mod heads;
mod hints;
mod overdue;
mod person;
mod regranted;
mod settles;
mod unreadable;

impl ShardRows for MemoryRows {
    fn locate(&self, _: u64) -> Option<wal::Location> {
        None
    }
}

/// When the cluster's clock begins.
const WALL: u64 = 1_760_000_000_000;

struct LeaderHarness {
    leader: Leader,
    rows: MemoryRows,
    streams: Streams,
    bodies: BodyCache,
    now: Instant,
    index: u64,
    voters_supported_version: u32,
    out: LeaderOutput,
    requests: RequestId,
}

impl LeaderHarness {
    /// Creates a ready leader with one stream that has credit for ten items.
    fn new() -> LeaderHarness {
        let mut world = LeaderHarness::elected();
        world.turn(|leader, cx| leader.begin(cx));
        world.rows.set_shard(queue::ShardState {
            version: STATE_MACHINE_VERSION,
            ..world.rows.shard()
        });
        world
    }

    /// Like `new`, but the leader is not ready yet.
    fn elected() -> LeaderHarness {
        let rows = MemoryRows::default();
        let now = Instant::now();
        let config = LeaderConfig {
            group: 1,
            term: 1,
            policy: Policy {
                retry: queue::retry::Policy::default(),
                reports: Arc::new(ReportSettings {
                    reports: resource::DsnSenderDomains::named("queue.example"),
                    ..ReportSettings::default()
                }),
            },
            applied: 0,
            awaits_policy: false,
            seed: 1,
            tickets: Arc::default(),
        };
        let leader = Leader::elected(config, WALL, &[], now);
        let mut streams = Streams::default();
        let hello = v1::LeaseHello {
            node: "delivery-1".into(),
            incarnation: Bytes::from_static(&[7; 16]),
            boot_id: "boot".into(),
            state_machine: STATE_MACHINE_VERSION,
        };
        streams.connected(1, &hello);
        let credit = v1::Credit {
            items: 10,
            bytes: 1 << 20,
            classes: Vec::new(),
        };
        streams.credit(1, &credit);
        LeaderHarness {
            leader,
            rows,
            streams,
            bodies: BodyCache::new(1 << 20),
            now,
            index: 0,
            voters_supported_version: STATE_MACHINE_VERSION,
            out: LeaderOutput::default(),
            requests: 0,
        }
    }

    fn turn<T>(
        &mut self,
        f: impl FnOnce(&mut Leader, &mut LeaderContext<'_, MemoryRows>) -> T,
    ) -> T {
        let mut cx = LeaderContext {
            rows: &mut self.rows,
            streams: &mut self.streams,
            bodies: &mut self.bodies,
            now: self.now,
            out: &mut self.out,
        };
        f(&mut self.leader, &mut cx)
    }

    /// Applies the pending proposals and returns their commands.
    fn apply(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        for proposal in std::mem::take(&mut self.out.proposals) {
            let facts = decode(&proposal.context, STATE_MACHINE_VERSION).unwrap();
            self.index += 1;
            let effects = queue::apply(&mut self.rows, self.index, &facts);
            let ticket = Some(proposal.ticket);
            let index = self.index;
            self.turn(|leader, cx| {
                leader.applied((index, leader.term), ticket, &effects, cx);
            });
            commands.push(facts.command);
        }
        commands
    }

    /// Advances time by two batching windows, runs the leader and applies its proposals.
    fn run(&mut self) -> Vec<Command> {
        self.now += 2 * BATCH_WINDOW;
        let environment = Environment {
            slept_ms: 0,
            voters_supported_version: self.voters_supported_version,
        };
        self.turn(|leader, cx| leader.run(environment, cx));
        self.apply()
    }

    fn send_lease_request(&mut self, request: Request) {
        self.turn(|leader, cx| leader.lease_request(1, request, cx));
    }

    /// Takes the events sent to the delivery node.
    fn take_events(&mut self) -> Vec<What> {
        let events = self.out.events.drain(..);
        let what = events.filter_map(|(_, outgoing)| match outgoing {
            Outgoing::Event(event) | Outgoing::Read { event, .. } => event.what,
        });
        what.collect()
    }

    /// Opens a lease session and returns its ID.
    fn open(&mut self, sequence: u64) -> u64 {
        self.send_lease_request(open(sequence));
        self.apply();
        let heard = self.take_events();
        match &heard[..] {
            [.., What::Opened(opened)] if opened.sequence == sequence => opened.session,
            other => panic!("no lease session: {other:?}"),
        }
    }

    /// Appends a message; an express grant leases it at once.
    fn append(&mut self, number: u128) -> ItemId {
        self.append_at(WALL, number)
    }

    fn append_at(&mut self, wall: u64, number: u128) -> ItemId {
        let body = Bytes::from(format!("Subject: {number}\r\n\r\n"));
        let message = Ulid::from_parts(wall, number << 8);
        let facts = facts(message, &body);
        let what = AppendKind::Message {
            facts: Box::new(facts),
            body,
        };
        self.send_append(what);
        self.apply();
        ItemId { message, number: 0 }
    }

    /// The number of a new request.
    fn request(&mut self) -> RequestId {
        self.requests += 1;
        self.requests
    }

    fn send_append(&mut self, what: AppendKind) -> RequestId {
        let request = self.request();
        self.turn(|leader, cx| leader.append(what, request, false, cx));
        request
    }

    /// Takes a request's response, asserting that there is at most one.
    fn answer(&mut self, request: RequestId) -> Option<Answer> {
        let answers = &mut self.out.answers;
        let at = answers.iter().position(|(of, _)| *of == request)?;
        let (_, answer) = answers.remove(at);
        assert!(answers.iter().all(|(of, _)| *of != request));
        Some(answer)
    }
}

/// A message to one recipient, with its body in one piece.
fn facts(message: Ulid, body: &[u8]) -> MessageFacts {
    MessageFacts {
        message,
        tenant: "default".into(),
        class: "default".into(),
        priority: 0,
        return_path: "".into(),
        items: vec![ItemFacts {
            destination: message::Destination::from_canonical("example.net"),
            recipients: vec!["user@example.net".into()],
            owner: None,
            hold: None,
            dsn: Vec::new(),
        }],
        size: body.len() as u64,
        digest: message::Digest::compute(body),
        header_size: 0,
        eight_bit: false,
        smtputf8: false,
        chunks: 0,
        origin: Origin::default().into(),
        trace_context: "".into(),
        arrived: Timestamp(WALL),
        head: None,
        dsn: None,
    }
}

fn appended(outcome: v1::AppendOutcome) -> Option<Answer> {
    Some(Answer::Append(outcome, String::new()))
}

fn open(sequence: u64) -> Request {
    Request::Open(v1::OpenSession {
        sequence,
        ..Default::default()
    })
}

/// Builds a Reattach request that lists one held item.
fn reattach(session: u64, item: ItemId, token: u64) -> Request {
    let held = v1::HeldItem {
        item: Some(item_ref(item)),
        token,
        past_dot: false,
    };
    Request::Reattach(v1::Reattach {
        shard: 0,
        session,
        holding: vec![held],
    })
}

/// Summarizes the events that respond to OpenSession requests.
fn answers(heard: &[What]) -> Vec<String> {
    let answer = |what: &What| match what {
        What::Opened(opened) => Some(format!("{} opened", opened.sequence)),
        What::NotOpened(refused) => Some(format!("{} not", refused.sequence)),
        What::Ended(_) => Some("ended".to_owned()),
        _ => None,
    };
    heard.iter().filter_map(answer).collect()
}

/// A leader waiting for the retry policy must not busy-loop its state thread.
#[test]
fn unready_leader_does_not_busy_loop() {
    let mut world = LeaderHarness::elected();
    world.now += Duration::from_secs(3);
    assert!(world.run().is_empty());
    let wake = world.leader.next_wake(&world.streams, world.now);
    assert!(wake > world.now, "it is called again at once");
}

#[test]
fn each_request_to_open_has_its_own_answer() {
    let mut world = LeaderHarness::new();
    world.send_lease_request(open(1));
    world.send_lease_request(open(2));
    world.apply();
    assert_eq!(
        answers(&world.take_events()),
        ["1 opened", "ended", "2 opened"]
    );
}

#[test]
fn stale_open_request_does_not_end_the_session() {
    let mut world = LeaderHarness::new();
    let session = world.open(2);
    // This request was delayed on an old connection.
    world.send_lease_request(open(1));
    world.apply();
    assert_eq!(answers(&world.take_events()), ["1 not"]);
    let session = queue::LeaseSessionId(session);
    assert!(world.rows.sessions().get(&session).is_some());
    assert!(
        world.streams.for_session(0, session).is_some(),
        "still its stream"
    );
}

#[test]
fn failed_open_request_is_reported_to_the_node() {
    let mut world = LeaderHarness::new();
    world.send_lease_request(open(1));
    let lost = world.out.proposals.remove(0).ticket;
    let LeaderHarness { leader, out, .. } = &mut world;
    leader.fail_proposal(lost, ProposalFailure::Unknown, "", out);
    assert_eq!(answers(&world.take_events()), ["1 not"]);
}

/// The credit must return to the stream, not to the ended session, or the node would get no more
/// items.
#[test]
fn credit_of_superseded_grant_is_refunded_to_the_stream() {
    let mut world = LeaderHarness::new();
    world.append(1);
    world.open(1);
    // This enters the log before the grant to the first session.
    world.send_lease_request(open(2));
    let commands = world.run();
    assert!(matches!(
        commands[..],
        [Command::OpenSession(_), Command::LeaseBatch(_)]
    ));
    let credit = |world: &mut LeaderHarness| world.streams.get(1).map(|s| s.credit_items);
    assert_eq!(credit(&mut world), Some(9), "the grant is not made");
    world.run();
    let is_handout = |what: &What| matches!(what, What::Handout(_));
    assert_eq!(
        world
            .take_events()
            .iter()
            .filter(|what| is_handout(what))
            .count(),
        1
    );
    assert_eq!(credit(&mut world), Some(9), "one item is out");
}

#[test]
fn version_is_raised_with_voter_support_then_digests_start() {
    let mut world = LeaderHarness::new();
    world.rows.set_shard(queue::ShardState::default());
    world.voters_supported_version = 1;
    let upkeep = |world: &mut LeaderHarness| {
        world.now += Duration::from_secs(20);
        let commands = world.run();
        commands.into_iter().find(|c| c.min_version() > 1)
    };
    assert_eq!(upkeep(&mut world), None, "one voter's program is older");
    world.voters_supported_version = 2;
    let raised = upkeep(&mut world);
    assert_eq!(raised, Some(Command::SetVersion { version: 2 }));
    assert_eq!(world.rows.shard().version_in_force(), 2);
    let from = |world: &mut LeaderHarness| match upkeep(world) {
        Some(Command::VerifyDigest { from, .. }) => Some(from.to_vec()),
        None => None,
        Some(other) => panic!("{other:?}"),
    };
    assert_eq!(from(&mut world), Some(Vec::new()));
    let now = world.now;
    world.leader.digested(&[3, 1], now);
    assert_eq!(from(&mut world), Some(vec![3, 1]), "it goes on there");
    world.leader.digested(&[], now);
    assert_eq!(from(&mut world), None, "a pass is followed by a pause");
}

#[test]
fn chunks_of_many_uploads_take_turns_and_few_are_in_flight() {
    let mut world = LeaderHarness::new();
    let mut requests = Vec::new();
    for upload in 1..=6_u128 {
        let what = AppendKind::Chunk {
            message: Ulid::from_parts(WALL, upload << 8),
            seq: 0,
            data: Bytes::from_static(b"octets"),
        };
        requests.push(world.send_append(what));
    }
    assert_eq!(world.out.proposals.len(), chunks::CHUNKS_IN_FLIGHT_MAX);
    world.apply();
    world.run();
    for request in requests {
        let stored = appended(v1::AppendOutcome::ChunkStored);
        assert_eq!(world.answer(request), stored);
    }
}

/// Proposing grants early must not clear the deadline of batched settles, which would delay them by
/// up to five seconds.
#[test]
fn settles_leave_with_their_window_also_when_grants_leave_before() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let granted =
        |world: &mut LeaderHarness, item: &ItemId| match world.rows.items().get(item)?.state {
            ItemState::Leased { token, .. } => Some(token),
            _ => None,
        };
    let first = world.append(1);
    let token = granted(&mut world, &first).unwrap();
    while world.streams.get(1).is_some_and(|s| s.credit_items > 0) {
        let next = 2 + u128::from(world.index);
        world.append(next);
    }
    let waits = world.append(1_000_000);
    assert_eq!(granted(&mut world, &waits), None);
    let settle = queue::SettleItem {
        item: first,
        token,
        session: queue::LeaseSessionId(session),
        release: true,
        results: Vec::new(),
        retry: None,
        give_up: false,
        reports: Vec::new(),
    };
    let request = world.request();
    world.turn(|leader, cx| leader.decide_settle(settle, request, cx));
    let credit = v1::Credit {
        items: 1,
        bytes: 1 << 20,
        classes: Vec::new(),
    };
    world.streams.credit(1, &credit);
    let environment = Environment {
        slept_ms: 0,
        voters_supported_version: world.voters_supported_version,
    };
    world.turn(|leader, cx| leader.run(environment, cx));
    world.apply();
    assert!(
        granted(&mut world, &waits).is_some(),
        "its grant did not wait"
    );
    assert_eq!(world.answer(request), None, "the window is not over");
    let wake = world.leader.next_wake(&world.streams, world.now);
    assert!(wake <= world.now + BATCH_WINDOW, "{:?}", wake - world.now);
    world.run();
    let applied = Answer::Settle(v1::SettleOutcome::Applied, String::new());
    assert_eq!(world.answer(request), Some(applied));
}

#[test]
fn abandon_frees_an_upload_but_not_a_queued_message() {
    let mut world = LeaderHarness::new();
    let message = Ulid::from_parts(WALL, 1 << 8);
    let ask = |world: &mut LeaderHarness, what| {
        let request = world.send_append(what);
        world.apply();
        world.run();
        world.answer(request)
    };
    let chunk = AppendKind::Chunk {
        message,
        seq: 0,
        data: Bytes::from_static(b"octets"),
    };
    let stored = ask(&mut world, chunk);
    assert_eq!(stored, appended(v1::AppendOutcome::ChunkStored));
    assert_eq!(world.rows.shard().upload_bytes, 6);
    let gone = || appended(v1::AppendOutcome::UploadGone);
    assert_eq!(ask(&mut world, AppendKind::Abandon(message)), gone());
    assert_eq!(world.rows.shard().upload_bytes, 0);
    assert!(world.rows.uploads().get(&message).is_none());
    assert!(world.rows.messages().get(&message).is_none());
    // Repeat the request, as after a lost response.
    assert_eq!(ask(&mut world, AppendKind::Abandon(message)), gone());
    let item = world.append(2);
    assert_eq!(ask(&mut world, AppendKind::Abandon(item.message)), gone());
    assert!(world.rows.messages().get(&item.message).is_some());
}
