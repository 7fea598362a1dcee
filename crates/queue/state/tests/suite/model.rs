//! Model-based test. Applies random commands, valid and invalid, to the state machine and a simpler
//! model, checking invariants after each.

mod history;
mod machine;
mod reports;

use machine::{Model, ModelItemState, RecipientOutcome};
use message::{Digest, Ulid};
use proptest::collection::vec;
use proptest::prelude::*;
use queue::*;

use crate::common::{
    START_MS, TestShard, append, sample_dsn, sample_envelope, sample_recipient_result, ulid,
};

const MESSAGE_COUNT: usize = 3;

/// A randomly generated state machine command. It uses small ID ranges, so that commands often
/// refer to the same items.
#[derive(Clone, Debug)]
enum Op {
    Append {
        message: usize,
        digest: bool,
        chunks: u32,
        null: bool,
        grant: Option<usize>,
    },
    Chunk {
        message: usize,
        seq: u32,
    },
    ExpireUpload,
    Open {
        node: u8,
        boot: u8,
        sequence: u64,
        past_dot: u16,
        handed_back: u16,
    },
    Grant {
        items: Vec<usize>,
        session: usize,
    },
    Expire {
        session: usize,
    },
    Settle {
        item: usize,
        grant: usize,
        release: bool,
        verdicts: Vec<(u32, u8)>,
        retry: bool,
        give_up: bool,
    },
    Timer {
        item: usize,
        expire: bool,
    },
    Admin {
        item: usize,
        action: u8,
    },
    Report {
        message: usize,
        delayed: bool,
        most: usize,
    },
    Replay {
        back: usize,
    },
    Version {
        version: u32,
    },
}

fn op() -> impl Strategy<Value = Op> {
    let item = 0..MESSAGE_COUNT * 2 + 4;
    prop_oneof![
        4 => (
            0..MESSAGE_COUNT,
            prop::bool::weighted(0.1),
            prop_oneof![3 => Just(0u32), 1 => 1..3u32],
            prop::bool::weighted(0.2),
            prop::option::of(0..4usize),
        )
            .prop_map(|(message, digest, chunks, null, grant)| Op::Append {
                message,
                digest,
                chunks,
                null,
                grant,
            }),
        2 => (0..MESSAGE_COUNT, 0..3u32).prop_map(|(message, seq)| Op::Chunk { message, seq }),
        1 => Just(Op::ExpireUpload),
        2 => (0..2u8, 0..2u8, 0..4u64, any::<u16>(), any::<u16>())
            .prop_map(|(node, boot, sequence, past_dot, handed_back)| Op::Open {
                node,
                boot,
                sequence,
                past_dot,
                handed_back,
            }),
        1 => (1..5u32).prop_map(|version| Op::Version { version }),
        3 => (0..MESSAGE_COUNT, prop::bool::weighted(0.3), 1..4usize)
            .prop_map(|(message, delayed, most)| Op::Report { message, delayed, most }),
        6 => (vec(item.clone(), 1..6), 0..4usize)
            .prop_map(|(items, session)| Op::Grant { items, session }),
        2 => (0..4usize).prop_map(|session| Op::Expire { session }),
        8 => (
            item.clone(),
            0..4usize,
            prop::bool::weighted(0.2),
            vec((0..3u32, 0..3u8), 0..3),
            prop::bool::weighted(0.8),
            prop::bool::weighted(0.2),
        )
            .prop_map(|(item, grant, release, verdicts, retry, give_up)| Op::Settle {
                item,
                grant,
                release,
                verdicts,
                retry,
                give_up,
            }),
        2 => (item.clone(), any::<bool>()).prop_map(|(item, expire)| Op::Timer { item, expire }),
        2 => (item, 0..4u8).prop_map(|(item, action)| Op::Admin { item, action }),
        1 => (1..6usize).prop_map(|back| Op::Replay { back }),
    ]
}

/// Generates the cluster time between two entries, in ms.
fn time_gap_ms() -> impl Strategy<Value = u64> {
    prop_oneof![
        30 => 0..3_000u64,
        3 => Just(301_000),
        1 => Just(31 * 60_000),
        1 => Just(5 * 3_600_000),
        1 => Just(121 * 3_600_000),
    ]
}

fn id(n: usize) -> Ulid {
    // Make some IDs lag far behind cluster time, like an upload that took hours. The cleanup of
    // dedupe records must still find them all.
    ulid(START_MS - (n as u64 % 3) * 3 * 3_600_000, n as u128)
}

struct ModelRun {
    shard: TestShard,
    model: Model,
}

impl ModelRun {
    /// Maps a small number to an item. The highest numbers are DSNs or unknown items.
    fn item(&self, n: usize) -> ItemId {
        if n < MESSAGE_COUNT * 2 {
            return ItemId {
                message: id(n / 2),
                number: (n % 2) as u32,
            };
        }
        let mut live = self
            .model
            .items
            .keys()
            .filter(|item| self.model.messages[&item.message].report);
        live.nth(n - MESSAGE_COUNT * 2).copied().unwrap_or(ItemId {
            message: ulid(7, 7),
            number: u32::MAX,
        })
    }

    fn nth_newest_session(&self, n: usize) -> LeaseSessionId {
        LeaseSessionId(
            self.model
                .sessions
                .keys()
                .rev()
                .nth(n)
                .copied()
                .unwrap_or(n as u64),
        )
    }

    fn sample_dsns(&self) -> Vec<QueuedDsn> {
        vec![sample_dsn(ulid(
            START_MS,
            1000 + u128::from(self.shard.index),
        ))]
    }

    fn time_after_ms(&self, ms: u64) -> Timestamp {
        Timestamp(self.shard.now + ms)
    }

    fn command_for_op(&self, op: &Op) -> Command {
        match op {
            Op::Append {
                message: n,
                digest,
                chunks,
                null,
                grant,
            } => {
                let mut facts =
                    sample_envelope(id(*n), &[("a.example", 1), ("b.example", 2)][..n % 2 + 1]);
                facts.digest = Digest([*digest as u8; 16]);
                facts.chunks = *chunks;
                facts.size = if *chunks > 0 {
                    u64::from(*chunks) * 10
                } else {
                    100
                };
                if *null {
                    facts.return_path = "".into();
                }
                let deadline = self.time_after_ms(600_000);
                let grant = grant.map(|session| AppendTimeLeaseGrant {
                    number: 0,
                    session: self.nth_newest_session(session),
                    deadline,
                });
                let notice = Some(self.time_after_ms(4 * 3_600_000));
                let grant_to = grant.into_iter().collect();
                Command::Append(Box::new(AppendCommand {
                    delay_notice_at: notice,
                    express_grants: grant_to,
                    ..append(facts, self.time_after_ms(120 * 3_600_000))
                }))
            }
            Op::Chunk { message, seq } => Command::BodyChunk {
                message: id(*message),
                seq: *seq,
                size: 10,
            },
            Op::ExpireUpload => Command::ExpireUpload {
                messages: (0..MESSAGE_COUNT).map(id).collect(),
            },
            Op::Open {
                node,
                boot,
                sequence,
                past_dot,
                handed_back,
            } => {
                let of = |mask: u16| {
                    (0..16)
                        .filter(|n| mask >> n & 1 == 1)
                        .map(|n| self.item(n))
                        .collect()
                };
                Command::OpenSession(OpenSession {
                    node: format!("node-{node}").into(),
                    incarnation: [0; 16],
                    sequence: *sequence,
                    boot_id: format!("boot-{boot}").into(),
                    final_dot_sent: of(*past_dot),
                    handed_back: of(*handed_back),
                    retry_at: self.time_after_ms(60_000),
                })
            }
            Op::Version { version } => Command::SetVersion { version: *version },
            Op::Grant { items, session } => {
                let session = self.nth_newest_session(*session);
                let items = items
                    .iter()
                    .map(|n| (self.item(*n), self.time_after_ms(600_000)))
                    .collect();
                let batch = LeaseGrantBatch { session, items };
                Command::LeaseBatch(LeaseBatch {
                    keepalives: vec![session],
                    extends: vec![batch.clone()],
                    grants: vec![batch],
                })
            }
            Op::Expire { session } => Command::ExpireSession {
                session: self.nth_newest_session(*session),
                retry: self.time_after_ms(60_000),
            },
            Op::Settle {
                item,
                grant,
                release,
                verdicts,
                retry,
                give_up,
            } => {
                let item = self.item(*item);
                let grants = self.model.grants.get(&item);
                let (session, token) = grants
                    .and_then(|all| all.iter().rev().nth(*grant))
                    .copied()
                    .unwrap_or((1, 1));
                let verdict = |n: u8| {
                    [
                        DeliveryVerdict::Delivered,
                        DeliveryVerdict::Deferred,
                        DeliveryVerdict::Failed,
                    ][n as usize]
                };
                Command::Settle(vec![ItemDeliveryReport {
                    item,
                    token: LeaseToken(token),
                    session: LeaseSessionId(session),
                    release: *release,
                    results: verdicts
                        .iter()
                        .map(|(n, v)| sample_recipient_result(*n, verdict(*v)))
                        .collect(),
                    retry_at: retry.then(|| self.time_after_ms(300_000)),
                    give_up: *give_up,
                    reports: self.sample_dsns(),
                    forward: None,
                }])
            }
            Op::Timer { item, expire } => Command::ItemTimerCommand(ItemTimerCommand {
                item: self.item(*item),
                expire: *expire,
                reports: self.sample_dsns(),
            }),
            Op::Report {
                message,
                delayed,
                most,
            } => {
                let message = id(*message);
                let items = self.model.items.iter();
                let own = items.filter(|(item, _)| item.message == message);
                let told = own.filter(|(_, item)| *delayed || !item.unreported.is_empty());
                let items = told.map(|(item, row)| DsnItemRecipients {
                    number: item.number,
                    recipients: if *delayed {
                        Vec::new()
                    } else {
                        row.unreported.iter().copied().take(*most).collect()
                    },
                });
                Command::Report(MessageDsnCommand {
                    message,
                    delayed: *delayed,
                    items: items.collect(),
                    reports: self.sample_dsns(),
                })
            }
            Op::Admin { item, action } => {
                use AdminAction::*;
                let action = [Hold, Release, Retry, Drop][*action as usize];
                let items = vec![self.item(*item)];
                Command::Admin(AdminItemsCommand {
                    action,
                    items,
                    actor: "eve".into(),
                    reason: "why".into(),
                    wall_time: None,
                })
            }
            Op::Replay { back } => {
                let n = self.shard.log.len().checked_sub(*back);
                n.map_or(
                    Command::Note {
                        actor: "eve".into(),
                        text: "".into(),
                    },
                    |n| self.shard.log[n].1.command.clone(),
                )
            }
        }
    }

    fn step(&mut self, op: &Op, pause: u64) {
        self.shard.now += pause;
        let command = self.command_for_op(op);
        let finished = self.shard.rows.dedupe_records().range(None, usize::MAX);
        self.model.retained_ids = crate::common::keys(finished).into_iter().collect();
        let effects = self.shard.apply(command);
        let (index, facts) = self.shard.log.last().cloned().expect("applied");
        self.model.apply(index, &facts);
        self.shard.check_invariants();
        self.assert_matches_model();
        let outcomes: Vec<_> = effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Settled { outcome, .. } => Some(*outcome),
                _ => None,
            })
            .collect();
        assert_eq!(outcomes, self.model.outcomes);
    }

    /// Asserts that the state machine agrees with the model and that no recipient is lost.
    fn assert_matches_model(&mut self) {
        let rows = &mut self.shard.rows;
        let place = |item: &Item| match item.state {
            ItemState::Waiting { due } => ModelItemState::Waiting(due.0),
            ItemState::Leased { session, token, .. } => ModelItemState::Leased(session.0, token.0),
            ItemState::Held { .. } => ModelItemState::Held,
            ItemState::Settled => ModelItemState::Settled,
        };
        let found: Vec<_> = rows
            .items()
            .range(None, usize::MAX)
            .into_iter()
            .map(|(id, i)| (id, place(&i)))
            .collect();
        let wanted: Vec<_> = self
            .model
            .items
            .iter()
            .map(|(id, item)| (*id, item.state))
            .collect();
        assert_eq!(found, wanted);
        for (id, item) in &self.model.items {
            let row = rows.items().get(id).expect("compared");
            assert_eq!(
                (row.recipients_left as usize, row.unreported as usize),
                (item.unfinished.len(), item.unreported.len())
            );
            // Skip the lost attempt count for a settled item. It is never leased again, so the
            // count is irrelevant.
            if item.state != ModelItemState::Settled {
                assert_eq!(row.lost_attempts, item.lost_attempts);
            }
        }
        assert_eq!(
            crate::common::keys(rows.sessions().range(None, 99)).len(),
            self.model.sessions.len()
        );
        for (id, recipients) in &self.model.created {
            let mut worst = if self.model.reports_dropped.contains(id) {
                RecipientOutcome::Dropped
            } else {
                RecipientOutcome::Delivered
            };
            for recipient in recipients {
                let queued = self
                    .model
                    .items
                    .get(&recipient.0)
                    .is_some_and(|item| item.unfinished.contains(&recipient.1));
                let fate = self.model.recipient_outcomes.get(recipient);
                assert!(
                    queued != fate.is_some(),
                    "{recipient:?} is queued, or met one fate"
                );
                worst = worst.max(fate.copied().unwrap_or(RecipientOutcome::Delivered));
            }
            let must = self
                .model
                .finished
                .get(id)
                .is_some_and(|forget| *forget > self.model.now);
            let row = rows.dedupe_records().get(id);
            assert!(row.is_some() || !must, "{id:?} is forgotten too early");
            let same = matches!(
                (row.map(|row| row.outcome), worst),
                (None, _)
                    | (Some(MessageOutcome::Delivered), RecipientOutcome::Delivered)
                    | (Some(MessageOutcome::Failed), RecipientOutcome::Failed)
                    | (Some(MessageOutcome::Dropped), RecipientOutcome::Dropped)
            );
            let same = same || self.model.undone.contains(id);
            assert!(
                same || self.model.messages.contains_key(id),
                "{id:?} did not end as {worst:?}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 6000,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_commands_match_the_model(ops in vec((op(), time_gap_ms()), 1..60)) {
        let mut run = ModelRun { shard: TestShard::new(), model: Model::default() };
        for (op, pause) in &ops {
            run.step(op, *pause);
        }
        // Replaying the log must produce the same rows.
        let mut rows = MemoryRows::default();
        for (index, facts) in &run.shard.log {
            apply(&mut rows, *index, facts);
        }
        prop_assert_eq!(&rows, &run.shard.rows);
        // Every dedupe record is eventually removed, whatever its ID.
        run.shard.now += 2 * DEDUPE_WINDOW_MS;
        for _ in 0..40 {
            run.shard.now += 1_000;
            run.shard.apply(Command::Note { actor: "".into(), text: "".into() });
        }
        prop_assert_eq!(run.shard.rows.dedupe_records().range(None, 9).len(), 0);
        prop_assert_eq!(run.shard.rows.dedupe_expiries().range(None, 9).len(), 0);
    }

    /// Indexes and times that go backward or overflow must not cause a panic.
    #[test]
    fn arbitrary_indexes_and_times_do_not_panic(
        ops in vec((op(), any::<u64>(), any::<u64>()), 1..40)
    ) {
        let mut run = ModelRun { shard: TestShard::new(), model: Model::default() };
        for (op, index, time) in &ops {
            let command = run.command_for_op(op);
            let index = if index % 3 == 0 { *index } else { index % 4 };
            apply(&mut run.shard.rows, index, &LogEntry { time: Timestamp(*time), command });
        }
    }
}

#[test]
fn many_retries_of_one_id_make_one_message() {
    let mut shard = TestShard::new();
    for n in 0..50 {
        shard.now += 30_000;
        let append = append(
            sample_envelope(id(1), &[("a.example", 1)]),
            Timestamp(u64::MAX),
        );
        let effects = shard.apply(Command::Append(Box::new(append)));
        let created = effects
            .iter()
            .any(|effect| matches!(effect, Effect::Created { .. }));
        assert_eq!(created, n == 0);
        shard.check_invariants();
        if n == 20 {
            let item = ItemId {
                message: id(1),
                number: 0,
            };
            let admin = AdminItemsCommand {
                action: AdminAction::Drop,
                items: vec![item],
                actor: "".into(),
                reason: "".into(),
                wall_time: None,
            };
            shard.apply(Command::Admin(admin));
        }
    }
}
