//! Shared helpers for the state machine tests: command builders and invariant checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use message::{Destination, Digest, Ulid};
use queue::space::{Share, read_charges};
use queue::*;

/// Cluster time at which the tests start. In 2023, so that ULIDs can have earlier and later times.
pub const START_MS: u64 = 1_700_000_000_000;

pub fn ulid(time_ms: u64, n: u128) -> Ulid {
    Ulid::from_parts(time_ms, n)
}

pub fn destination(name: &str) -> Destination {
    Destination::from_canonical(name)
}

/// Builds a message with one item per (domain, recipient count) pair.
pub fn sample_envelope(id: Ulid, items: &[(&str, usize)]) -> MessageEnvelope {
    let item = |(n, (domain, recipients)): (usize, &(&str, usize))| ItemEnvelope {
        destination: destination(domain),
        recipients: (0..*recipients)
            .map(|r| Arc::from(format!("r{n}{r}@{domain}")))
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
        message: id,
        tenant: "default".into(),
        class: "default".into(),
        priority: 0,
        return_path: "sender@example.com".into(),
        items: items.iter().enumerate().map(item).collect(),
        size: 100,
        digest: Digest([0; 16]),
        header_size: 10,
        eight_bit: false,
        smtputf8: false,
        chunks: 0,
        origin: Arc::default(),
        trace_context: "".into(),
        arrived: Timestamp(0),
        head: None,
        dsn: None,
        options: Default::default(),
    }
}

pub fn append(facts: MessageEnvelope, expires: Timestamp) -> AppendCommand {
    AppendCommand {
        facts,
        expires,
        delay_notice_at: None,
        express_grants: Vec::new(),
        due: None,
    }
}

pub fn sample_recipient_result(recipient: u32, verdict: DeliveryVerdict) -> RecipientResult {
    let (code, enhanced) = match verdict {
        DeliveryVerdict::Delivered => (250, "2.0.0"),
        DeliveryVerdict::Deferred => (451, "4.7.1"),
        DeliveryVerdict::Failed => (550, "5.1.1"),
    };
    RecipientResult {
        recipient,
        verdict,
        code,
        enhanced: enhanced.into(),
        text: format!("said {code}").into(),
        remote_host: "mx.example".into(),
        remote_address: "192.0.2.1:25".into(),
        tls: "".into(),
        connect_ms: 1,
        total_ms: 2,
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

pub fn sample_dsn(id: Ulid) -> QueuedDsn {
    let facts = MessageEnvelope {
        return_path: "".into(),
        size: 40,
        ..sample_envelope(id, &[("example.com", 1)])
    };
    QueuedDsn {
        facts,
        offset: 0,
        expires: Timestamp(u64::MAX / 2),
    }
}

/// A test shard that applies entries one at a time.
#[derive(Clone, Default)]
pub struct TestShard {
    pub rows: MemoryRows,
    pub index: u64,
    pub now: u64,
    /// All entries applied so far, with their indexes.
    pub log: Vec<(u64, LogEntry)>,
    /// The body extents that are currently referenced, by entry index and offset.
    pub bodies: BTreeMap<(u64, u64), BodyExtent>,
    /// The bytes in each share, according to the effects.
    pub space: BTreeMap<(Arc<str>, Share), u64>,
}

impl TestShard {
    pub fn new() -> TestShard {
        TestShard {
            now: START_MS,
            ..TestShard::default()
        }
    }

    pub fn apply(&mut self, command: Command) -> Vec<Effect> {
        self.index += 1;
        let facts = LogEntry {
            time: Timestamp(self.now),
            command,
        };
        let effects = apply(&mut self.rows, self.index, &facts);
        self.log.push((self.index, facts));
        for effect in &effects {
            match effect {
                Effect::BodyKept(extent) => {
                    let before = self.bodies.insert((extent.index, extent.offset), *extent);
                    assert_eq!(before, None, "kept twice");
                }
                Effect::BodyDropped(extent) => {
                    let before = self.bodies.remove(&(extent.index, extent.offset));
                    assert_eq!(before, Some(*extent), "dropped what was not kept");
                }
                Effect::SpaceTaken { charge, .. } => {
                    let share = (charge.tenant.clone(), charge.share);
                    *self.space.entry(share).or_default() += charge.bytes;
                }
                Effect::SpaceFreed { charge, .. } => {
                    let share = (charge.tenant.clone(), charge.share);
                    *self.space.get_mut(&share).unwrap() -= charge.bytes;
                }
                _ => {}
            }
        }
        effects
    }

    /// Asserts that the effects have added up to the charges that the rows give.
    fn check_space(&mut self) {
        let (mut counted, mut next) = (BTreeMap::new(), Some(Ulid::nil()));
        while let Some(from) = next {
            let charges;
            (charges, next) = read_charges(&mut self.rows, from, 2);
            for charge in charges {
                *counted.entry((charge.tenant, charge.share)).or_default() += charge.bytes;
            }
        }
        self.space.retain(|_, bytes| *bytes > 0);
        assert_eq!(self.space, counted);
    }

    /// Asserts all invariants that hold between entries.
    pub fn check_invariants(&mut self) {
        self.check_space();
        let rows = &mut self.rows;
        let all = usize::MAX;
        let (mut due, mut inflight, mut held, mut timers) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut counts: BTreeMap<Destination, DestinationItemCounts> = BTreeMap::new();
        let mut left: BTreeMap<Ulid, u32> = BTreeMap::new();
        let mut reports: BTreeMap<Ulid, (u32, u32)> = BTreeMap::new();
        let mut recipients = 0;
        for (id, item) in rows.items().range(None, all) {
            let message = rows
                .messages()
                .get(&id.message)
                .expect("an item has a message");
            *left.entry(id.message).or_default() += 1;
            let count = counts.entry(item.destination.clone()).or_default();
            match &item.state {
                ItemState::Waiting { due: at } => {
                    due.push(DueIndexKey::new(
                        id,
                        item.class(&message),
                        &item.destination,
                        message.priority,
                        *at,
                    ));
                    timers.push(TimerKey {
                        at: item.timer,
                        item: id,
                    });
                    count.waiting += 1;
                }
                ItemState::Leased { session, .. } => {
                    assert!(
                        rows.sessions().get(session).is_some(),
                        "leased to nobody: {id:?}"
                    );
                    inflight.push((*session, id));
                    count.leased += 1;
                }
                ItemState::Held { .. } => {
                    held.push(id);
                    count.held += 1;
                }
                ItemState::Settled => assert!(item.unreported > 0, "{id:?} waits for no report"),
            }
            let mut unreported = 0;
            let open = (0..item.recipients).filter(|number| {
                let row = rows
                    .recipients()
                    .get(&RecipientId {
                        item: id,
                        number: *number,
                    })
                    .expect("a recipient's row");
                unreported += u32::from(row.unreported_since.is_some());
                !row.has_final_outcome()
            });
            let (open, settled) = (open.count(), item.state == ItemState::Settled);
            // Treat all recipients of a settled item as finished. Once its DSN is queued, an
            // expired recipient's row no longer shows that it ended.
            let open = if settled { 0 } else { open };
            assert_eq!(open, item.recipients_left as usize, "{id:?}");
            assert_eq!(unreported, item.unreported, "{id:?}");
            assert_eq!(item.recipients_left == 0, settled, "{id:?}");
            let reported = reports.entry(id.message).or_default();
            *reported = (reported.0 + unreported, reported.1 + u32::from(settled));
            recipients += item.recipients as usize;
        }
        for (id, (recipients, items)) in reports {
            let message = rows.messages().get(&id).expect("an item has a message");
            let unreported = message.pending_dsn.map(|u| (u.recipients, u.items));
            assert_eq!(unreported, (recipients > 0).then_some((recipients, items)));
            timers.extend(message.pending_dsn.map(|unreported| TimerKey {
                at: unreported.due,
                item: ItemId {
                    message: id,
                    number: ItemId::DSN_TIMER_ITEM_NUMBER,
                },
            }));
        }
        due.sort();
        inflight.sort();
        timers.sort();
        assert_eq!(keys(rows.due_index().range(None, all)), due);
        assert_eq!(keys(rows.leased_index().range(None, all)), inflight);
        assert_eq!(keys(rows.held_index().range(None, all)), held);
        assert_eq!(keys(rows.timers().range(None, all)), timers);
        assert_eq!(rows.recipients().range(None, all).len(), recipients);
        let found: Vec<_> = rows
            .destination_counts()
            .range(None, all)
            .into_iter()
            .map(|(k, v)| (k, *v))
            .collect();
        counts.retain(|_, counts| *counts != DestinationItemCounts::default());
        assert_eq!(found, counts.into_iter().collect::<Vec<_>>());
        let shard = rows.shard_state();
        assert_eq!(
            (shard.waiting, shard.leased, shard.held),
            (due.len() as u64, inflight.len() as u64, held.len() as u64)
        );
        self.assert_message_invariants(left);
    }

    fn assert_message_invariants(&mut self, left: BTreeMap<Ulid, u32>) {
        let (rows, all) = (&mut self.rows, usize::MAX);
        let messages = rows.messages().range(None, all);
        assert_eq!(
            messages
                .iter()
                .map(|(id, m)| (*id, m.items_left))
                .collect::<BTreeMap<_, _>>(),
            left
        );
        let uploads = rows.uploads().range(None, all);
        let mut bodies: Vec<BodyExtent> =
            messages.iter().flat_map(|(_, m)| m.body.clone()).collect();
        bodies.extend(uploads.iter().flat_map(|(_, upload)| upload.chunks.clone()));
        bodies.sort_by_key(|extent| (extent.index, extent.offset));
        assert_eq!(
            bodies,
            self.bodies.values().copied().collect::<Vec<_>>(),
            "what is kept is what is referred to"
        );
        let shard = rows.shard_state();
        assert_eq!(shard.messages, messages.len() as u64);
        assert_eq!(
            shard.bytes,
            messages.iter().map(|(_, m)| m.size).sum::<u64>()
        );
        assert_eq!(
            shard.upload_bytes,
            uploads.iter().map(|(_, upload)| upload.bytes).sum::<u64>()
        );
        for (id, _) in rows.dedupe_records().range(None, all) {
            assert!(
                rows.messages().get(&id).is_none(),
                "{id:?} lives and is finished"
            );
        }
        for (key, _) in rows.dedupe_expiries().range(None, all) {
            assert!(
                rows.dedupe_records().get(&key.message).is_some(),
                "{key:?} forgets nothing"
            );
        }
    }
}

pub fn keys<K, V>(rows: Vec<(K, V)>) -> Vec<K> {
    rows.into_iter().map(|(key, _)| key).collect()
}
