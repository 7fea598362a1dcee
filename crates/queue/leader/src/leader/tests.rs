//! Tests a shard leader and its Lease streams against in-memory state. Each proposal is applied
//! immediately or fails.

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
    Command, ItemEnvelope, ItemId, ItemState, MemoryRows, MessageEnvelope, MessageOrigin, Rows,
    Timestamp,
};
use replica::wire::log::{STATE_MACHINE_VERSION, decode};

use super::*;
use crate::{
    AppendOperation, BodyCache, LeaseRequestRouting, OutgoingLeaseMessage, RequestId, chunks,
};

mod admin;
mod clock;
mod crash;
mod heads;
mod hints;
mod overdue;
mod pools;
mod regranted;
mod settles;
mod stale_leader;
mod unreadable;

impl ShardRows for MemoryRows {
    fn locate_log_entry(&self, _: u64) -> Option<wal::RecordLocation> {
        None
    }
}

/// The wall time at which each test starts, in Unix milliseconds.
const START_WALL_MS: u64 = 1_760_000_000_000;

struct LeaderHarness {
    leader: Leader,
    rows: MemoryRows,
    streams: LeaseStreams,
    bodies: BodyCache,
    now: Instant,
    index: u64,
    voters_supported_version: u32,
    out: LeaderOutput,
    requests: RequestId,
}

impl LeaderHarness {
    /// Creates a harness with a ready leader and one Lease stream that has flow-control credit for
    /// ten items.
    fn new() -> LeaderHarness {
        let mut harness = LeaderHarness::with_unready_leader();
        harness.with_context(|leader, cx| leader.start_serving(cx));
        harness.rows.set_shard_state(queue::ShardState {
            version: STATE_MACHINE_VERSION,
            ..harness.rows.shard_state()
        });
        harness
    }

    /// Creates a harness whose leader is elected but has not started serving, with one Lease stream
    /// that has flow-control credit for ten items.
    fn with_unready_leader() -> LeaderHarness {
        let rows = MemoryRows::default();
        let now = Instant::now();
        let config = LeaderConfig {
            group: 1,
            term: 1,
            policy: RetryAndDsnPolicy {
                retry: queue::retry::RetryPolicy::default(),
                reports: Arc::new(DsnSettings {
                    reports: resource::DsnSenderDomains::with_fixed_domain("queue.example"),
                    ..DsnSettings::default()
                }),
            },
            applied: 0,
            awaits_policy: false,
            seed: 1,
            tickets: Arc::default(),
        };
        let leader = Leader::new_elected(config, START_WALL_MS, &[], now);
        let mut streams = LeaseStreams::default();
        let hello = v1::LeaseHello {
            node: "delivery-1".into(),
            incarnation: Bytes::from_static(&[7; 16]),
            boot_id: "boot".into(),
            state_machine: STATE_MACHINE_VERSION,
        };
        streams.register_stream(1, &hello);
        let credit = v1::Credit {
            items: 10,
            bytes: 1 << 20,
            classes: Vec::new(),
            tenants: Vec::new(),
        };
        streams.add_credit(1, &credit);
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

    fn with_context<T>(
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
    fn apply_proposals(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        for proposal in std::mem::take(&mut self.out.proposals) {
            let facts = decode(&proposal.context, STATE_MACHINE_VERSION).unwrap();
            self.index += 1;
            let effects = queue::apply(&mut self.rows, self.index, &facts);
            let ticket = Some(proposal.ticket);
            let index = self.index;
            self.with_context(|leader, cx| {
                leader.applied((index, leader.term), ticket, &effects, cx);
            });
            commands.push(facts.command);
        }
        commands
    }

    /// Advances time by two batching windows, runs the leader and applies its proposals.
    fn run_and_apply(&mut self) -> Vec<Command> {
        self.now += 2 * PROPOSAL_BATCH_WINDOW;
        let environment = LeaderEnvironment {
            slept_ms: 0,
            voters_supported_version: self.voters_supported_version,
        };
        self.with_context(|leader, cx| leader.run_pending_work(environment, cx));
        self.apply_proposals()
    }

    fn send_lease_request(&mut self, request: Request) {
        self.with_context(|leader, cx| leader.handle_lease_request(1, request, cx));
    }

    /// Takes the events sent to the delivery node.
    fn take_events(&mut self) -> Vec<What> {
        let events = self.out.events.drain(..);
        let what = events.filter_map(|(_, outgoing)| match outgoing {
            OutgoingLeaseMessage::Event(event) | OutgoingLeaseMessage::Read { event, .. } => {
                event.what
            }
        });
        what.collect()
    }

    /// Opens a lease session and returns its ID.
    fn open_session(&mut self, sequence: u64) -> u64 {
        self.send_lease_request(open_session_request(sequence));
        self.apply_proposals();
        let events = self.take_events();
        match &events[..] {
            [.., What::Opened(opened)] if opened.sequence == sequence => opened.session,
            other => panic!("no lease session: {other:?}"),
        }
    }

    /// Appends a message and applies it. If a lease session has credit, the item is leased in the
    /// same log entry.
    fn append_test_message(&mut self, number: u128) -> ItemId {
        self.append_test_message_at(START_WALL_MS, number)
    }

    fn append_test_message_at(&mut self, wall: u64, number: u128) -> ItemId {
        let body = Bytes::from(format!("Subject: {number}\r\n\r\n"));
        let message = Ulid::from_parts(wall, number << 8);
        let facts = sample_envelope(message, &body);
        let what = AppendOperation::Message {
            facts: Box::new(facts),
            body,
        };
        self.send_append(what);
        self.apply_proposals();
        ItemId { message, number: 0 }
    }

    /// Returns a new request ID.
    fn next_request_id(&mut self) -> RequestId {
        self.requests += 1;
        self.requests
    }

    fn send_append(&mut self, what: AppendOperation) -> RequestId {
        let request = self.next_request_id();
        self.with_context(|leader, cx| leader.handle_append_request(what, request, false, cx));
        request
    }

    /// Takes a request's response, asserting that there is at most one.
    fn take_response(&mut self, request: RequestId) -> Option<LeaderResponse> {
        let answers = &mut self.out.answers;
        let at = answers.iter().position(|(of, _)| *of == request)?;
        let (_, answer) = answers.remove(at);
        assert!(answers.iter().all(|(of, _)| *of != request));
        Some(answer)
    }
}

/// Returns the envelope and metadata of an unchunked message to one recipient.
pub(crate) fn sample_envelope(message: Ulid, body: &[u8]) -> MessageEnvelope {
    MessageEnvelope {
        message,
        tenant: "default".into(),
        class: "default".into(),
        priority: 0,
        return_path: "".into(),
        items: vec![ItemEnvelope {
            destination: message::Destination::from_canonical("example.net"),
            recipients: vec!["user@example.net".into()],
            owner: None,
            hold: None,
            dsn: Vec::new(),
            return_path: None,
            original_recipients: Vec::new(),
            failure: None,
            is_archive: false,
        }],
        size: body.len() as u64,
        digest: message::Digest::compute(body),
        header_size: 0,
        eight_bit: false,
        smtputf8: false,
        chunks: 0,
        origin: MessageOrigin::default().into(),
        trace_context: "".into(),
        arrived: Timestamp(START_WALL_MS),
        head: None,
        dsn: None,
        options: Default::default(),
    }
}

fn append_response(outcome: v1::AppendOutcome) -> Option<LeaderResponse> {
    Some(LeaderResponse::Append(outcome, String::new()))
}

fn open_session_request(sequence: u64) -> Request {
    Request::Open(v1::OpenSession {
        sequence,
        ..Default::default()
    })
}

/// Builds a request to reattach a lease session, in which the node lists one item that it still has
/// leased.
fn reattach_request(session: u64, item: ItemId, token: u64) -> Request {
    let held = v1::HeldItem {
        item: Some(item_id_to_wire(item)),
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
fn describe_open_responses(events: &[What]) -> Vec<String> {
    let answer = |what: &What| match what {
        What::Opened(opened) => Some(format!("{} opened", opened.sequence)),
        What::NotOpened(refused) => Some(format!("{} not", refused.sequence)),
        What::Ended(_) => Some("ended".to_owned()),
        _ => None,
    };
    events.iter().filter_map(answer).collect()
}

/// A leader waiting for the retry policy must not busy-loop its state thread.
#[test]
fn unready_leader_does_not_busy_loop() {
    let mut harness = LeaderHarness::with_unready_leader();
    harness.now += Duration::from_secs(3);
    assert!(harness.run_and_apply().is_empty());
    let wake = harness
        .leader
        .next_wakeup_time(&harness.streams, harness.now);
    assert!(wake > harness.now, "it is called again at once");
}

#[test]
fn each_open_session_request_gets_its_own_response() {
    let mut harness = LeaderHarness::new();
    harness.send_lease_request(open_session_request(1));
    harness.send_lease_request(open_session_request(2));
    harness.apply_proposals();
    assert_eq!(
        describe_open_responses(&harness.take_events()),
        ["1 opened", "ended", "2 opened"]
    );
}

#[test]
fn stale_open_request_does_not_end_the_session() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(2);
    // Send a request with an older sequence number, as if it had been delayed on an old connection.
    harness.send_lease_request(open_session_request(1));
    harness.apply_proposals();
    assert_eq!(describe_open_responses(&harness.take_events()), ["1 not"]);
    let session = queue::LeaseSessionId(session);
    assert!(harness.rows.sessions().get(&session).is_some());
    assert!(
        harness.streams.stream_for_session(0, session).is_some(),
        "still its stream"
    );
}

#[test]
fn failed_open_request_is_reported_to_the_node() {
    let mut harness = LeaderHarness::new();
    harness.send_lease_request(open_session_request(1));
    let lost = harness.out.proposals.remove(0).ticket;
    let LeaderHarness { leader, out, .. } = &mut harness;
    leader.fail_proposal(lost, ProposalFailure::Unknown, "", out);
    assert_eq!(describe_open_responses(&harness.take_events()), ["1 not"]);
}

/// If a lease grant is skipped because its session was replaced, the flow-control credit must
/// return to the stream. Otherwise the node would get no more items.
#[test]
fn credit_of_superseded_grant_is_refunded_to_the_stream() {
    let mut harness = LeaderHarness::new();
    harness.append_test_message(1);
    harness.open_session(1);
    // Open a second session. This request enters the log before the lease grant to the first
    // session.
    harness.send_lease_request(open_session_request(2));
    let commands = harness.run_and_apply();
    assert!(matches!(
        commands[..],
        [Command::OpenSession(_), Command::LeaseBatch(_)]
    ));
    let credit = |harness: &mut LeaderHarness| harness.streams.get(1).map(|s| s.credit_items);
    assert_eq!(credit(&mut harness), Some(9), "the grant is not made");
    harness.run_and_apply();
    let is_handout = |what: &What| matches!(what, What::Handout(_));
    assert_eq!(
        harness
            .take_events()
            .iter()
            .filter(|what| is_handout(what))
            .count(),
        1
    );
    assert_eq!(credit(&mut harness), Some(9), "one item is out");
}

#[test]
fn version_is_raised_with_voter_support_then_digests_start() {
    let mut harness = LeaderHarness::new();
    harness.rows.set_shard_state(queue::ShardState::default());
    harness.voters_supported_version = 1;
    let upkeep = |harness: &mut LeaderHarness| {
        harness.now += Duration::from_secs(20);
        let commands = harness.run_and_apply();
        commands.into_iter().find(|c| c.min_version() > 1)
    };
    assert_eq!(upkeep(&mut harness), None, "one voter's program is older");
    harness.voters_supported_version = 2;
    let raised = upkeep(&mut harness);
    assert_eq!(raised, Some(Command::SetVersion { version: 2 }));
    assert_eq!(harness.rows.shard_state().active_version(), 2);
    let from = |harness: &mut LeaderHarness| match upkeep(harness) {
        Some(Command::VerifyDigest { from, .. }) => Some(from.to_vec()),
        None => None,
        Some(other) => panic!("{other:?}"),
    };
    assert_eq!(from(&mut harness), Some(Vec::new()));
    let now = harness.now;
    harness.leader.on_digest_computed(&[3, 1], now);
    assert_eq!(from(&mut harness), Some(vec![3, 1]), "it goes on there");
    harness.leader.on_digest_computed(&[], now);
    assert_eq!(from(&mut harness), None, "a pass is followed by a pause");
}

#[test]
fn in_flight_chunks_are_limited_across_uploads() {
    let mut harness = LeaderHarness::new();
    let mut requests = Vec::new();
    for upload in 1..=6_u128 {
        let what = AppendOperation::Chunk {
            message: Ulid::from_parts(START_WALL_MS, upload << 8),
            seq: 0,
            data: Bytes::from_static(b"octets"),
        };
        requests.push(harness.send_append(what));
    }
    assert_eq!(harness.out.proposals.len(), chunks::CHUNKS_IN_FLIGHT_MAX);
    harness.apply_proposals();
    harness.run_and_apply();
    for request in requests {
        let stored = append_response(v1::AppendOutcome::ChunkStored);
        assert_eq!(harness.take_response(request), stored);
    }
}

/// Proposing lease grants early must not clear the deadline of batched delivery results, which
/// would delay them by up to five seconds.
#[test]
fn early_lease_grants_do_not_delay_batched_results() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let granted =
        |harness: &mut LeaderHarness, item: &ItemId| match harness.rows.items().get(item)?.state {
            ItemState::Leased { token, .. } => Some(token),
            _ => None,
        };
    let first = harness.append_test_message(1);
    let token = granted(&mut harness, &first).unwrap();
    while harness.streams.get(1).is_some_and(|s| s.credit_items > 0) {
        let next = 2 + u128::from(harness.index);
        harness.append_test_message(next);
    }
    let waits = harness.append_test_message(1_000_000);
    assert_eq!(granted(&mut harness, &waits), None);
    let settle = queue::ItemDeliveryReport {
        item: first,
        token,
        session: queue::LeaseSessionId(session),
        release: true,
        results: Vec::new(),
        retry_at: None,
        give_up: false,
        reports: Vec::new(),
        forward: None,
    };
    let request = harness.next_request_id();
    harness.with_context(|leader, cx| leader.handle_delivery_result(settle, request, cx));
    let credit = v1::Credit {
        items: 1,
        bytes: 1 << 20,
        classes: Vec::new(),
        tenants: Vec::new(),
    };
    harness.streams.add_credit(1, &credit);
    let environment = LeaderEnvironment {
        slept_ms: 0,
        voters_supported_version: harness.voters_supported_version,
    };
    harness.with_context(|leader, cx| leader.run_pending_work(environment, cx));
    harness.apply_proposals();
    assert!(
        granted(&mut harness, &waits).is_some(),
        "its grant did not wait"
    );
    assert_eq!(
        harness.take_response(request),
        None,
        "the window is not over"
    );
    let wake = harness
        .leader
        .next_wakeup_time(&harness.streams, harness.now);
    assert!(
        wake <= harness.now + PROPOSAL_BATCH_WINDOW,
        "{:?}",
        wake - harness.now
    );
    harness.run_and_apply();
    let applied = LeaderResponse::Settle(v1::SettleOutcome::Applied, String::new());
    assert_eq!(harness.take_response(request), Some(applied));
}

#[test]
fn abandon_frees_an_upload_but_not_a_queued_message() {
    let mut harness = LeaderHarness::new();
    let message = Ulid::from_parts(START_WALL_MS, 1 << 8);
    let ask = |harness: &mut LeaderHarness, what| {
        let request = harness.send_append(what);
        harness.apply_proposals();
        harness.run_and_apply();
        harness.take_response(request)
    };
    let chunk = AppendOperation::Chunk {
        message,
        seq: 0,
        data: Bytes::from_static(b"octets"),
    };
    let stored = ask(&mut harness, chunk);
    assert_eq!(stored, append_response(v1::AppendOutcome::ChunkStored));
    assert_eq!(harness.rows.shard_state().upload_bytes, 6);
    let gone = || append_response(v1::AppendOutcome::UploadGone);
    assert_eq!(ask(&mut harness, AppendOperation::Abandon(message)), gone());
    assert_eq!(harness.rows.shard_state().upload_bytes, 0);
    assert!(harness.rows.uploads().get(&message).is_none());
    assert!(harness.rows.messages().get(&message).is_none());
    // Repeat the abandon request, as an edge node would after a lost response. The result must be
    // the same.
    assert_eq!(ask(&mut harness, AppendOperation::Abandon(message)), gone());
    let item = harness.append_test_message(2);
    assert_eq!(
        ask(&mut harness, AppendOperation::Abandon(item.message)),
        gone()
    );
    assert!(harness.rows.messages().get(&item.message).is_some());
}
