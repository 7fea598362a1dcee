//! Property test that applies the same log entries to the durable store and to an in-memory model,
//! with flushes and crashes in between.

use std::collections::BTreeMap;
use std::sync::Arc;

use message::{Destination, Digest, Ulid};
use proptest::collection::vec;
use proptest::prelude::*;
use queue::*;
use wal::RecordLocation;

use super::{TestStore, dump_rows};
use crate::state::GroupState;

/// A test operation on one of a few messages.
#[derive(Clone, Debug)]
pub(super) enum StoreTestStep {
    Append(u8, u8),
    Chunk(u8, u8),
    AppendChunked(u8, u8),
    ExpireUpload(u8),
    Open(u8),
    Grant(u8, u8, u8),
    Settle(u8, u8, DeliveryVerdict),
    ExpireSession(u8),
    Admin(AdminAction, u8, u8),
    Wait(u32),
    /// Starts a flush without writing it, so that the next steps run while it is pending.
    Freeze,
    /// Writes the pending flush, or runs a complete flush if none is pending.
    Flush,
    Crash,
}

fn step() -> impl Strategy<Value = StoreTestStep> {
    let (m, i) = (0..6_u8, 0..3_u8);
    let verdict = prop_oneof![3 => Just(DeliveryVerdict::Delivered), 2 => Just(DeliveryVerdict::Deferred), 1 => Just(DeliveryVerdict::Failed)];
    let action = prop_oneof![
        Just(AdminAction::Hold),
        Just(AdminAction::Release),
        Just(AdminAction::Retry),
        Just(AdminAction::Drop)
    ];
    prop_oneof![
        8 => (m.clone(), i.clone()).prop_map(|(m, n)| StoreTestStep::Append(m, n)),
        2 => (m.clone(), i.clone()).prop_map(|(m, n)| StoreTestStep::Chunk(m, n)),
        1 => (m.clone(), i.clone()).prop_map(|(m, n)| StoreTestStep::AppendChunked(m, n)),
        1 => m.clone().prop_map(StoreTestStep::ExpireUpload),
        2 => i.clone().prop_map(StoreTestStep::Open),
        8 => (m.clone(), i.clone(), i.clone()).prop_map(|(m, n, s)| StoreTestStep::Grant(m, n, s)),
        8 => (m.clone(), i.clone(), verdict).prop_map(|(m, n, v)| StoreTestStep::Settle(m, n, v)),
        1 => i.clone().prop_map(StoreTestStep::ExpireSession),
        3 => (action, m, i).prop_map(|(a, m, n)| StoreTestStep::Admin(a, m, n)),
        2 => prop_oneof![Just(1000_u32), Just(2_000_000), Just(50_000_000)]
            .prop_map(StoreTestStep::Wait),
        3 => Just(StoreTestStep::Freeze),
        3 => Just(StoreTestStep::Flush),
        1 => Just(StoreTestStep::Crash),
    ]
}

fn message_id(m: u8) -> Ulid {
    Ulid::from_bytes((u128::from(m) + 1).to_be_bytes())
}

fn item(m: u8, n: u8) -> ItemId {
    ItemId {
        message: message_id(m),
        number: u32::from(n),
    }
}

pub(super) fn sample_envelope(m: u8, items: u8, chunks: u32) -> MessageEnvelope {
    let item = |n: u8| ItemEnvelope {
        destination: Destination::from_canonical(["a.example", "b.example"][usize::from(n % 2)]),
        recipients: (0..=n)
            .map(|k| Arc::from(format!("{k}@example.org")))
            .collect(),
        owner: None,
        hold: None,
        dsn: Vec::new(),
        return_path: None,
        original_recipients: Vec::new(),
        failure: None,
        is_archive: false,
    };
    MessageEnvelope {
        message: message_id(m),
        tenant: "default".into(),
        class: "default".into(),
        priority: 0,
        return_path: "a@example.net".into(),
        items: (0..=items).map(item).collect(),
        size: 100,
        digest: Digest([m; 16]),
        header_size: 10,
        eight_bit: false,
        smtputf8: false,
        chunks,
        origin: Arc::default(),
        trace_context: "".into(),
        arrived: Timestamp(0),
        head: None,
        dsn: None,
        options: Default::default(),
    }
}

/// Returns an idempotency key, and labels that take two rows.
fn sample_options(key: u8, digest: u8) -> SendOptions {
    let labels = events::EventLabels::new(["tag"], [("key", "v".repeat(3_000).as_str())], "");
    SendOptions {
        annotations: Some(Arc::new(Annotations {
            labels: Some(Arc::new(labels)),
            ..Annotations::default()
        })),
        idempotency: Some(Idempotency {
            key: IdempotencyKey([key; 32]),
            request_digest: [digest; 32],
        }),
        not_before: None,
    }
}

/// Turns test steps into log entries, which both the durable store and the in-memory model apply.
#[derive(Clone, Default)]
struct FakeLeader {
    index: u64,
    time: u64,
    sessions: BTreeMap<u8, LeaseSessionId>,
}

impl FakeLeader {
    fn sample_dsn(&self, m: u8) -> QueuedDsn {
        let message = Ulid::from_bytes(
            ((1 << 64) + (u128::from(self.index) << 8) + u128::from(m)).to_be_bytes(),
        );
        let facts = MessageEnvelope {
            message,
            return_path: "".into(),
            ..sample_envelope(m, 0, 0)
        };
        QueuedDsn {
            facts,
            offset: 0,
            expires: Timestamp(self.time + 1000),
        }
    }

    /// Returns the command for a test step, or `None` if the step produces no log entry.
    fn command_for_step(&self, step: &StoreTestStep, rows: &mut impl Rows) -> Option<Command> {
        let session = |s: u8| self.sessions.get(&s).copied().unwrap_or(LeaseSessionId(0));
        let (expires, retry) = (
            Timestamp(self.time + 5_000_000),
            Timestamp(self.time + 60_000),
        );
        Some(match *step {
            StoreTestStep::Append(m, n) | StoreTestStep::AppendChunked(m, n) => {
                let chunks = if matches!(step, StoreTestStep::Append(..)) {
                    0
                } else {
                    1
                };
                let mut facts = sample_envelope(m, n, chunks);
                if m % 2 == 1 {
                    facts.options = sample_options(m, n);
                }
                Command::Append(Box::new(AppendCommand {
                    facts,
                    expires,
                    delay_notice_at: Some(retry),
                    express_grants: vec![],
                    due: None,
                }))
            }
            StoreTestStep::Chunk(m, seq) => Command::BodyChunk {
                message: message_id(m),
                seq: u32::from(seq),
                size: 100,
            },
            StoreTestStep::ExpireUpload(m) => Command::ExpireUpload {
                messages: vec![message_id(m)],
            },
            StoreTestStep::Open(s) => Command::OpenSession(OpenSession {
                node: format!("node-{s}").into(),
                incarnation: [s; 16],
                sequence: 0,
                boot_id: "boot".into(),
                final_dot_sent: vec![item(0, 0)],
                handed_back: vec![item(1, 0)],
                retry_at: retry,
            }),
            StoreTestStep::Grant(m, n, s) => {
                let grants = vec![LeaseGrantBatch {
                    session: session(s),
                    items: vec![(item(m, n), retry)],
                }];
                Command::LeaseBatch(LeaseBatch {
                    grants,
                    ..LeaseBatch::default()
                })
            }
            StoreTestStep::Settle(m, n, verdict) => {
                let Some(ItemState::Leased { session, token, .. }) =
                    rows.items().get(&item(m, n)).map(|item| item.state.clone())
                else {
                    return None;
                };
                let result = RecipientResult {
                    recipient: 0,
                    verdict,
                    code: 250,
                    enhanced: "2.0.0".into(),
                    text: "as said".into(),
                    remote_host: "mx.example".into(),
                    remote_address: "192.0.2.1:25".into(),
                    tls: "".into(),
                    connect_ms: 1,
                    total_ms: 2,
                    dkim_selectors: vec![],
                    never_reached: false,
                    ambiguous: false,
                    dsn_passed: false,
                    smart_host: false,
                    reason: None,
                    suppressed: false,
                    source_address: "".into(),
                };
                let results = (0..=u32::from(n)).map(|recipient| RecipientResult {
                    recipient,
                    ..result.clone()
                });
                Command::Settle(vec![ItemDeliveryReport {
                    item: item(m, n),
                    token,
                    session,
                    release: false,
                    results: results.collect(),
                    retry_at: Some(retry),
                    give_up: false,
                    reports: vec![self.sample_dsn(m)],
                    forward: None,
                }])
            }
            StoreTestStep::ExpireSession(s) => Command::ExpireSession {
                session: session(s),
                retry,
            },
            StoreTestStep::Admin(action, m, n) => Command::Admin(AdminItemsCommand {
                action,
                items: vec![item(m, n)],
                actor: "eve".into(),
                reason: "test".into(),
                wall_time: None,
            }),
            StoreTestStep::Wait(_) => Command::Note {
                actor: "eve".into(),
                text: "later".into(),
            },
            StoreTestStep::Freeze | StoreTestStep::Flush | StoreTestStep::Crash => return None,
        })
    }
}

fn location_for_index(index: u64) -> RecordLocation {
    RecordLocation {
        segment: index / 8,
        offset: 4096,
        context_len: 100,
        data_len: 100,
    }
}

/// Applies an entry and tracks its body locations, as the state thread does.
pub(super) fn apply_entry_to_group(group: &mut GroupState, index: u64, facts: &LogEntry) {
    for effect in queue::apply(group, index, facts) {
        match effect {
            Effect::BodyKept(extent) => {
                group.add_body_extent(extent, location_for_index(extent.index))
            }
            Effect::BodyDropped(extent) => group.remove_body_extent(extent),
            _ => {}
        }
    }
    group.set_applied(index, 1);
}

/// All committed entries and the in-memory model of their result. Used to replay the log after a
/// crash.
#[derive(Default)]
struct ReferenceModel {
    leader: FakeLeader,
    memory: MemoryRows,
    log: Vec<LogEntry>,
}

impl ReferenceModel {
    fn apply_step(&mut self, step: &StoreTestStep, group: &mut GroupState) {
        if let StoreTestStep::Wait(ms) = step {
            self.leader.time += u64::from(*ms);
        }
        let Some(command) = self.leader.command_for_step(step, &mut self.memory) else {
            return;
        };
        self.leader.time += 1;
        self.leader.index += 1;
        let facts = LogEntry {
            time: Timestamp(self.leader.time),
            command,
        };
        if let StoreTestStep::Open(s) = step {
            self.leader
                .sessions
                .insert(*s, LeaseSessionId(self.leader.index));
        }
        queue::apply(&mut self.memory, self.leader.index, &facts);
        apply_entry_to_group(group, self.leader.index, &facts);
        self.log.push(facts);
    }

    fn replay_unapplied_entries(&self, group: &mut GroupState) {
        let applied = group.applied().0 as usize;
        for (facts, index) in self.log[applied..].iter().zip(applied as u64 + 1..) {
            apply_entry_to_group(group, index, facts);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn durable_rows_equal_rows_in_memory(steps in vec((0..2_usize, step()), 1..120)) {
        let mut test_store = TestStore::new(2);
        let mut histories = [ReferenceModel::default(), ReferenceModel::default()];
        let mut frozen = None;
        for (which, step) in &steps {
            match step {
                StoreTestStep::Freeze if frozen.is_none() => frozen = test_store.prepare_flush(),
                StoreTestStep::Freeze => {}
                StoreTestStep::Flush => match frozen.take() {
                    Some(flush) => {
                        test_store.run_flush(flush);
                    }
                    None => {
                        test_store.flush();
                    }
                },
                StoreTestStep::Crash => {
                    let durable =
                        [1, 2].map(|group| test_store.store().durable_applied_index(group));
                    frozen = None;
                    test_store.crash_and_reopen();
                    prop_assert_eq!(
                        [0, 1].map(|n: usize| test_store.groups[n].applied().0),
                        durable
                    );
                    for (history, group) in histories.iter().zip(&mut test_store.groups) {
                        history.replay_unapplied_entries(group);
                    }
                }
                step => histories[*which].apply_step(step, &mut test_store.groups[*which]),
            }
            for (history, group) in histories.iter_mut().zip(&mut test_store.groups) {
                prop_assert_eq!(dump_rows(group), dump_rows(&mut history.memory));
                for from in [&[][..], &[3], &[10]] {
                    let in_memory = crate::state::digest(&mut history.memory, from, 30);
                    prop_assert_eq!(crate::state::digest(group, from, 30), in_memory);
                }
                assert_body_tracking_consistent(group);
            }
        }
        for group in &test_store.groups {
            prop_assert!(group.read_error().is_none());
        }
    }
}

/// Checks that the live bodies and per-segment counts match exactly what messages and uploads refer
/// to.
fn assert_body_tracking_consistent(group: &mut GroupState) {
    let messages = group.messages().range(None, 1000);
    let uploads = group.uploads().range(None, 1000);
    let live = messages
        .iter()
        .flat_map(|(_, m)| &m.body)
        .chain(uploads.iter().flat_map(|(_, u)| &u.chunks));
    let mut bytes: BTreeMap<u64, u64> = BTreeMap::new();
    live.for_each(|extent| *bytes.entry(extent.index).or_default() += extent.length);
    let kept: Vec<_> = group
        .live_bodies_from(0, 1000)
        .into_iter()
        .map(|(index, at)| (index, at.segment))
        .collect();
    assert_eq!(
        kept,
        bytes
            .keys()
            .map(|index| (*index, index / 8))
            .collect::<Vec<_>>()
    );
    let mut segments: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for (index, bytes) in bytes {
        let live = segments.entry(index / 8).or_default();
        *live = (live.0 + bytes, live.1 + 1);
    }
    let counted: BTreeMap<_, _> = group
        .live_data_by_segment()
        .iter()
        .map(|(s, live)| (*s, (live.bytes, live.count)))
        .collect();
    assert_eq!(counted, segments);
}
