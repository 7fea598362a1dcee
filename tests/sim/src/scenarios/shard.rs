//! A test fixture with a shard leader and one delivery node, without Raft: every proposal is
//! applied immediately.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leader::{
    AppendOperation, BodyCache, DsnSettings, Leader, LeaderConfig, LeaderContext,
    LeaderEnvironment, LeaderOutput, LeaseRequestRouting, LeaseStreams, OutgoingLeaseMessage,
    RetryAndDsnPolicy,
};
use message::Ulid;
use proto::v1;
use proto::v1::lease_event::What as Event;
use proto::v1::lease_request::What as Request;
use queue::version::NEWEST;
use queue::{
    Command, DeliveryVerdict, ItemDeliveryReport, ItemEnvelope, ItemId, ItemState, LeaseSessionId,
    LeaseToken, LogEntry, MemoryRows, MessageEnvelope, RecipientResult, Rows, Timestamp,
};

use crate::rows::RowsWithLocations;

/// The initial wall clock time in ms.
const START_WALL_MS: u64 = 1_760_000_000_000;
/// A delay notice is due after this many seconds, which is before the first retry.
pub const DELAY_NOTIFICATION_AFTER_SECONDS: u64 = 60;
const SAMPLE_HEADER: &str = "Subject: figures\r\n\r\n";
pub const SAMPLE_BODY_TEXT: &str = "The figures of the third quarter.\r\n";

/// A DSN that was queued.
pub struct QueuedDsn {
    pub facts: MessageEnvelope,
    pub text: String,
    /// The log entry that created the DSN.
    pub entry: LogEntry,
}

pub struct ShardFixture {
    leader: Leader,
    streams: LeaseStreams,
    bodies: BodyCache,
    start: Instant,
    seconds: u64,
    index: u64,
    /// For each item of the test message: its ID, the session and token of its first lease, and its
    /// number of recipients.
    grants: Vec<(ItemId, LeaseSessionId, LeaseToken, u32)>,
    pub rows: MemoryRows,
    pub out: LeaderOutput,
    pub queued_dsns: Vec<QueuedDsn>,
    pub events: Vec<events::Event>,
}

impl ShardFixture {
    /// Creates a shard at state machine version `active_version`, whose delivery node has requested
    /// a lease session.
    pub fn new(active_version: u32, node_version: u32) -> ShardFixture {
        let (mut rows, start) = (MemoryRows::default(), Instant::now());
        rows.set_shard_state(queue::ShardState {
            version: active_version,
            ..Default::default()
        });
        let retry = queue::retry::RetryPolicy {
            notice_ms: Some(DELAY_NOTIFICATION_AFTER_SECONDS * 1000),
            ..Default::default()
        };
        let reports = Arc::new(DsnSettings {
            reports: resource::DsnSenderDomains::with_fixed_domain("queue.example"),
            ..Default::default()
        });
        let config = LeaderConfig {
            group: 1,
            term: 1,
            policy: RetryAndDsnPolicy { retry, reports },
            applied: 0,
            awaits_policy: false,
            seed: 1,
            tickets: Arc::default(),
        };
        let leader = Leader::new_elected(config, START_WALL_MS, &[], start);
        let mut shard = ShardFixture {
            leader,
            streams: LeaseStreams::default(),
            bodies: BodyCache::new(1 << 20),
            start,
            seconds: 0,
            index: 0,
            grants: Vec::new(),
            rows,
            out: LeaderOutput::default(),
            queued_dsns: Vec::new(),
            events: Vec::new(),
        };
        let hello = v1::LeaseHello {
            node: "delivery-1".into(),
            incarnation: Bytes::from_static(&[7; 16]),
            boot_id: "boot".into(),
            state_machine: node_version,
        };
        shard.streams.register_stream(1, &hello);
        let credit = v1::Credit {
            items: 100,
            bytes: 1 << 24,
            classes: Vec::new(),
            tenants: Vec::new(),
        };
        shard.streams.add_credit(1, &credit);
        shard.with_leader(|leader, cx| leader.start_serving(cx));
        let open = Request::Open(v1::OpenSession {
            sequence: 1,
            ..Default::default()
        });
        shard.with_leader(|leader, cx| leader.handle_lease_request(1, open, cx));
        shard.advance_seconds(2);
        shard
    }

    /// Creates a shard at the newest state machine version, appends the message, and leases all of
    /// its items.
    pub fn with_leased_message(facts: MessageEnvelope) -> ShardFixture {
        ShardFixture::with_leased_message_at_version(NEWEST, facts)
    }

    pub fn with_leased_message_at_version(version: u32, facts: MessageEnvelope) -> ShardFixture {
        let mut shard = ShardFixture::new(version, NEWEST);
        shard.append_message(facts);
        for (item, row) in shard.rows.items().range(None, 100) {
            let ItemState::Leased { session, token, .. } = row.state else {
                panic!("the item is not leased: {row:?}");
            };
            shard.grants.push((item, session, token, row.recipients));
        }
        shard
    }

    pub fn with_leader(
        &mut self,
        work: impl FnOnce(&mut Leader, &mut LeaderContext<'_, RowsWithLocations<'_>>),
    ) {
        let mut rows = RowsWithLocations {
            rows: &mut self.rows,
            live: &BTreeMap::new(),
        };
        let mut cx = LeaderContext {
            rows: &mut rows,
            streams: &mut self.streams,
            bodies: &mut self.bodies,
            now: self.start + Duration::from_secs(self.seconds),
            out: &mut self.out,
        };
        work(&mut self.leader, &mut cx);
    }

    /// Applies an entry. `ticket` is set if this leader proposed it.
    pub fn apply_entry(&mut self, entry: &LogEntry, ticket: Option<u64>) {
        self.index += 1;
        let index = self.index;
        let effects = queue::apply_with_events(&mut self.rows, 0, index, entry, &mut self.events);
        self.with_leader(|leader, cx| leader.applied((index, 1), ticket, &effects, cx));
    }

    fn apply_proposals(&mut self) {
        while !self.out.proposals.is_empty() {
            let proposal = self.out.proposals.remove(0);
            let entry =
                replica::wire::log::decode(&proposal.context, NEWEST).expect("a valid entry");
            self.apply_entry(&entry, Some(proposal.ticket));
            let Command::Report(command) = &entry.command else {
                continue;
            };
            for report in &command.reports {
                assert!(
                    self.has_message(report.facts.message),
                    "the report is not queued"
                );
                let body = &proposal.data[report.offset as usize..][..report.facts.size as usize];
                self.queued_dsns.push(QueuedDsn {
                    facts: report.facts.clone(),
                    text: String::from_utf8_lossy(body).into_owned(),
                    entry: entry.clone(),
                });
            }
        }
    }

    /// Advances time while the delivery node keeps its lease session alive.
    pub fn advance_seconds(&mut self, seconds: u64) {
        self.apply_proposals();
        for _ in 0..seconds {
            for (session, _) in self.rows.sessions().range(None, 1) {
                let keepalive = Request::Keepalive(v1::Keepalive {
                    shard: 0,
                    session: session.0,
                    sequence: self.seconds + 1,
                });
                self.with_leader(|leader, cx| leader.handle_lease_request(1, keepalive, cx));
            }
            self.advance_one_second();
        }
    }

    /// Advances time without a keepalive.
    pub fn advance_one_second(&mut self) {
        self.seconds += 1;
        let environment = LeaderEnvironment {
            slept_ms: 0,
            voters_supported_version: self.rows.shard_state().active_version(),
        };
        self.with_leader(|leader, cx| leader.run_pending_work(environment, cx));
        self.apply_proposals();
    }

    /// Moves the clock while the leader does no work and the delivery node sends no keepalive.
    pub fn skip_seconds(&mut self, seconds: u64) {
        self.seconds += seconds;
    }

    /// Returns the true time in ms.
    pub fn wall_ms(&self) -> u64 {
        START_WALL_MS + self.seconds * 1000
    }

    /// Makes the delivery node ask only for the mail of these tenants.
    pub fn select_tenants(&mut self, tenants: &[&str]) {
        let credit = Request::Credit(v1::Credit {
            tenants: tenants.iter().map(ToString::to_string).collect(),
            ..Default::default()
        });
        let routing = self.streams.route_request(1, credit);
        let LeaseRequestRouting::FlowControlHint(sessions, hint) = routing else {
            panic!("the selection is not passed on: {routing:?}");
        };
        self.with_leader(|leader, cx| leader.apply_flow_control_hint(sessions[0].1, &hint, cx.now));
    }

    pub fn append_message(&mut self, facts: MessageEnvelope) {
        let what = AppendOperation::Message {
            facts: Box::new(facts),
            body: sample_message_bytes(),
        };
        let request = self.seconds;
        self.with_leader(|leader, cx| leader.handle_append_request(what, request, false, cx));
        self.advance_seconds(3);
    }

    /// Reports `result` for all recipients of item `number` under its first lease, then advances
    /// the clock by one second.
    pub fn settle_item(&mut self, number: usize, result: &RecipientResult) {
        let (item, session, token, recipients) = self.grants[number];
        let results = (0..recipients).map(|recipient| RecipientResult {
            recipient,
            ..result.clone()
        });
        let settle = ItemDeliveryReport {
            item,
            token,
            session,
            release: false,
            results: results.collect(),
            retry_at: None,
            give_up: false,
            reports: Vec::new(),
            forward: None,
        };
        let request = self.seconds;
        self.with_leader(|leader, cx| leader.handle_delivery_result(settle, request, cx));
        self.advance_seconds(1);
    }

    pub fn has_message(&mut self, message: Ulid) -> bool {
        self.rows.messages().get(&message).is_some()
    }

    /// Returns the first lease message (`Handout`) sent to the delivery node for item `number`.
    pub fn first_handout_for_item(&self, number: usize) -> &v1::Handout {
        let item = Some(leader::item_id_to_wire(self.grants[number].0));
        let found = self.out.events.iter().find_map(|(_, outgoing)| {
            let (OutgoingLeaseMessage::Event(event) | OutgoingLeaseMessage::Read { event, .. }) =
                outgoing;
            match &event.what {
                Some(Event::Handout(handout)) if handout.item == item => Some(handout),
                _ => None,
            }
        });
        found.expect("the item was handed out")
    }

    /// Returns the number of recipients in each DSN.
    pub fn dsn_recipient_counts(&self) -> Vec<usize> {
        let count = |sent: &QueuedDsn| sent.text.matches("Final-Recipient:").count();
        self.queued_dsns.iter().map(count).collect()
    }
}

pub fn sample_message_bytes() -> Bytes {
    Bytes::from([SAMPLE_HEADER, SAMPLE_BODY_TEXT].concat())
}

/// Returns the metadata of an inbound message to `items` domains, with `recipients` recipients at
/// each.
pub fn sample_envelope(items: usize, recipients: usize) -> MessageEnvelope {
    let item = |number: usize| {
        let domain = format!("d{number}.example");
        ItemEnvelope {
            destination: message::Destination::from_canonical(domain.as_str()),
            recipients: (0..recipients)
                .map(|n| format!("r{n}@{domain}").into())
                .collect(),
            owner: None,
            hold: None,
            dsn: Vec::new(),
            return_path: None,
            original_recipients: Vec::new(),
            failure: None,
            is_archive: false,
        }
    };
    MessageEnvelope {
        message: Ulid::from_parts(START_WALL_MS, 1 << 8),
        tenant: "first".into(),
        class: "first".into(),
        priority: 0,
        return_path: "sender@shop.example".into(),
        items: (0..items).map(item).collect(),
        size: sample_message_bytes().len() as u64,
        digest: message::Digest::compute(&sample_message_bytes()),
        head: None,
        header_size: SAMPLE_HEADER.len() as u32,
        eight_bit: false,
        smtputf8: false,
        chunks: 0,
        origin: Arc::default(),
        trace_context: "".into(),
        arrived: Timestamp(START_WALL_MS),
        dsn: None,
        options: Default::default(),
    }
}

/// Returns a recipient result for a next hop reply with this SMTP code.
pub fn result_for_reply_code(code: u16) -> RecipientResult {
    RecipientResult {
        recipient: 0,
        verdict: match code / 100 {
            2 => DeliveryVerdict::Delivered,
            4 => DeliveryVerdict::Deferred,
            _ => DeliveryVerdict::Failed,
        },
        code,
        enhanced: "".into(),
        text: "reply".into(),
        remote_host: "mx.example".into(),
        remote_address: "".into(),
        tls: "".into(),
        connect_ms: 0,
        total_ms: 0,
        dkim_selectors: Vec::new(),
        never_reached: false,
        ambiguous: false,
        dsn_passed: false,
        smart_host: false,
        reason: None,
        suppressed: false,
        source_address: "".into(),
    }
}
