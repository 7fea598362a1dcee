//! A week of mail, applied to the state machine of each shard and recorded in a history.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ::history::HistoryStore;
use anyhow::{Result, ensure};
use events::Reason;
use message::{Destination, Digest, Ulid};
use queue::{
    AppendCommand, AppendTimeLeaseGrant, Command, DeliveryVerdict, ItemDeliveryReport,
    ItemEnvelope, ItemId, LeaseBatch, LeaseGrantBatch, LeaseSessionId, LeaseToken, LogEntry,
    MemoryRows, MessageEnvelope, MessageOrigin, OpenSession, RecipientResult, Timestamp,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::KeepRunningFlag;

const HOUR_MS: u64 = 3_600_000;
/// Age of the oldest generated message, in milliseconds: seven days less an hour, so that nothing
/// expires during the run.
const OLDEST_MESSAGE_AGE_MS: u64 = 167 * HOUR_MS;
/// Milliseconds from a generated message's deferral to its second delivery attempt.
const RETRY_DELAY_MS: u64 = 300_000;
/// The number of recipient domains. Their shares of the mail follow Zipf's law.
const RECIPIENT_DOMAIN_COUNT: f64 = 100_000.0;
/// Messages written between syncs of the history store, so that its buffer never overflows.
const MESSAGES_PER_SYNC: u64 = 10_000;
/// Timeout for syncing the history store to disk. A sync that takes longer is considered hung.
const HISTORY_SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// The log index after which the synthetic entries start. The real node's entries stay below it, so
/// the history store ignores them as replayed.
const SYNTHETIC_LOG_BASE_INDEX: u64 = 1_000_000;
const LEASE_SESSION_ID: LeaseSessionId = LeaseSessionId(SYNTHETIC_LOG_BASE_INDEX + 1);

/// The columns of `postroad report` that are checked against the expected counts.
pub const CHECKED_REPORT_COLUMNS: [&str; 4] = ["accepted", "delivered", "deferred", "bounced"];

/// One generated message and its outcome.
#[derive(Clone)]
pub struct GeneratedMessage {
    pub id: Ulid,
    pub message_id: String,
    pub recipient: String,
    pub bounced: bool,
    deferred: bool,
    domain: String,
    rank: u32,
    tenant: String,
}

/// The expected totals, counted independently of the events.
#[derive(Default)]
pub struct ExpectedTotals {
    /// The [`CHECKED_REPORT_COLUMNS`] of each domain.
    pub domains: HashMap<String, [u64; 4]>,
    /// Sample messages from the start, the middle and the end of the generated week, for timing
    /// `postroad trace`.
    pub samples: Vec<GeneratedMessage>,
}

impl GeneratedMessage {
    fn generate(rng: &mut StdRng, number: u64, time_ms: u64) -> GeneratedMessage {
        let rank = (RECIPIENT_DOMAIN_COUNT + 1.0).powf(rng.random()) as u32;
        let (domain, tenant) = (
            format!("domain{rank}.example"),
            format!("shop{}", rng.random_range(0..8u32)),
        );
        GeneratedMessage {
            id: Ulid::from_parts(time_ms, rng.random()),
            message_id: format!("<{:032x}@{tenant}.example>", rng.random::<u128>()),
            recipient: format!("{:x}.{number}@{domain}", rng.random::<u32>()),
            deferred: rng.random_bool(0.2),
            bounced: rng.random_bool(0.03),
            domain,
            rank,
            tenant,
        }
    }

    fn item_id(&self) -> ItemId {
        ItemId {
            message: self.id,
            number: 0,
        }
    }

    fn append_command(&self, rng: &mut StdRng, now: Timestamp) -> Command {
        // Mail that bounces has the null return path, because there is no leader here to write a
        // DSN.
        let return_path = if self.bounced {
            String::new()
        } else {
            format!("noreply@{}.example", self.tenant)
        };
        let facts = MessageEnvelope {
            message: self.id,
            tenant: self.tenant.as_str().into(),
            class: "default".into(),
            priority: 0,
            return_path: return_path.into(),
            items: vec![ItemEnvelope {
                destination: Destination::from_canonical(&self.domain),
                recipients: vec![self.recipient.as_str().into()],
                owner: None,
                hold: None,
                dsn: Vec::new(),
                return_path: None,
                original_recipients: Vec::new(),
                failure: None,
                is_archive: false,
            }],
            size: rng.random_range(2_000..60_000),
            digest: Digest::compute(b""),
            head: None,
            header_size: 500,
            eight_bit: false,
            smtputf8: false,
            chunks: 0,
            origin: Arc::new(MessageOrigin {
                message_id: self.message_id.clone(),
                client_address: format!("192.0.2.1:{}", rng.random_range(32_768..61_000u32)),
                principal: format!("{}/app", self.tenant),
                listener: "submission".into(),
                tls_version: "TLSv1.3".into(),
                edge: format!("edge-{}", rng.random_range(0..3u32)),
                ..MessageOrigin::default()
            }),
            trace_context: "".into(),
            arrived: now,
            dsn: None,
            options: Default::default(),
        };
        let grant_to = vec![AppendTimeLeaseGrant {
            number: 0,
            session: LEASE_SESSION_ID,
            deadline: now.plus_ms(HOUR_MS),
        }];
        Command::Append(Box::new(AppendCommand {
            facts,
            expires: now.plus_ms(OLDEST_MESSAGE_AGE_MS),
            delay_notice_at: None,
            express_grants: grant_to,
            due: None,
        }))
    }

    /// Builds the queue command that records a delivery result: a deferral if `retry` is set, and
    /// otherwise the final result.
    fn settle_command(
        &self,
        rng: &mut StdRng,
        token: LeaseToken,
        retry: Option<Timestamp>,
    ) -> Command {
        let (verdict, code, enhanced, text) = match (retry, self.bounced) {
            (Some(_), _) => (
                DeliveryVerdict::Deferred,
                451,
                "4.7.1",
                "Greylisted, try again later".to_owned(),
            ),
            (None, true) => (
                DeliveryVerdict::Failed,
                550,
                "5.1.1",
                format!("<{}>: user unknown", self.recipient),
            ),
            (None, false) => (
                DeliveryVerdict::Delivered,
                250,
                "2.0.0",
                format!("Ok: queued as {:X}", rng.random::<u64>() >> 16),
            ),
        };
        let result = RecipientResult {
            recipient: 0,
            verdict,
            code,
            enhanced: enhanced.into(),
            text: text.into(),
            remote_host: format!("mx.{}", self.domain).into(),
            remote_address: format!("[2001:db8::{:x}]:25", self.rank & 0xffff).into(),
            tls: "TLSv1.3 verified".into(),
            connect_ms: 20,
            total_ms: rng.random_range(50..3_000),
            dkim_selectors: Vec::new(),
            never_reached: false,
            ambiguous: false,
            dsn_passed: false,
            smart_host: false,
            reason: (verdict == DeliveryVerdict::Failed).then_some(Reason::UnknownRecipient),
            suppressed: false,
            source_address: "".into(),
        };
        Command::Settle(vec![ItemDeliveryReport {
            item: self.item_id(),
            token,
            session: LEASE_SESSION_ID,
            release: false,
            results: vec![result],
            retry_at: retry,
            give_up: false,
            reports: Vec::new(),
            forward: None,
        }])
    }
}

struct SimulatedShard<'a> {
    store: &'a HistoryStore,
    number: u32,
    rows: MemoryRows,
    index: u64,
}

impl<'a> SimulatedShard<'a> {
    fn new(store: &'a HistoryStore, number: u32, now: Timestamp) -> Self {
        store.append(number, 1..=SYNTHETIC_LOG_BASE_INDEX, Vec::new());
        let mut shard = SimulatedShard {
            store,
            number,
            rows: MemoryRows::default(),
            index: SYNTHETIC_LOG_BASE_INDEX,
        };
        let session = OpenSession {
            node: "delivery-1".into(),
            incarnation: [1; 16],
            sequence: 1,
            boot_id: "boot".into(),
            final_dot_sent: Vec::new(),
            handed_back: Vec::new(),
            retry_at: now,
        };
        shard.apply(now, Command::OpenSession(session));
        shard.apply(
            now,
            Command::SetVersion {
                version: queue::version::NEWEST,
            },
        );
        shard
    }

    /// Applies a command and returns the token of any lease grants in it.
    fn apply(&mut self, time: Timestamp, command: Command) -> LeaseToken {
        self.index += 1;
        let mut events = Vec::new();
        queue::apply_with_events(
            &mut self.rows,
            self.number,
            self.index,
            &LogEntry { time, command },
            &mut events,
        );
        self.store
            .append(self.number, self.index..=self.index, events);
        LeaseToken(self.index)
    }
}

/// Writes the events of `messages` finished messages into an empty history store. Returns the
/// expected totals.
pub fn write(
    store: &HistoryStore,
    shard_count: u32,
    messages: u64,
    keep_running: &KeepRunningFlag,
) -> Result<ExpectedTotals> {
    let rng = &mut StdRng::seed_from_u64(1);
    let start =
        Timestamp(SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64 - OLDEST_MESSAGE_AGE_MS);
    let mut shards: Vec<_> = (0..shard_count)
        .map(|number| SimulatedShard::new(store, number, start))
        .collect();
    let mut week = ExpectedTotals::default();
    // Pending delivery attempts, ordered by the time of their result. A second attempt has no lease
    // token yet.
    let mut attempts: BTreeMap<(Timestamp, Ulid), (GeneratedMessage, Option<LeaseToken>)> =
        BTreeMap::new();
    let arrival = |number: u64| {
        start.plus_ms((OLDEST_MESSAGE_AGE_MS - 2 * RETRY_DELAY_MS) * number / messages)
    };
    for number in 0..messages {
        let (now, is_last) = (arrival(number), number + 1 == messages);
        let mail = GeneratedMessage::generate(rng, number, now.0);
        let counts = week.domains.entry(mail.domain.clone()).or_default();
        for (count, happens) in
            counts
                .iter_mut()
                .zip([true, !mail.bounced, mail.deferred, mail.bounced])
        {
            *count += u64::from(happens);
        }
        if number == 0 || number == messages / 2 || is_last {
            week.samples.push(mail.clone());
        }
        let token = shards[message::shard_of_message(mail.id, shard_count) as usize]
            .apply(now, mail.append_command(rng, now));
        attempts.insert(
            (now.plus_ms(rng.random_range(50..3_000)), mail.id),
            (mail, Some(token)),
        );

        while let Some(next) = attempts
            .first_entry()
            .filter(|next| is_last || next.key().0 <= arrival(number + 1))
        {
            let ((now, id), (mail, token)) = next.remove_entry();
            let shard = &mut shards[message::shard_of_message(id, shard_count) as usize];
            let retry = (mail.deferred && token.is_some()).then_some(now.plus_ms(RETRY_DELAY_MS));
            let token = token.unwrap_or_else(|| {
                let grants = vec![LeaseGrantBatch {
                    session: LEASE_SESSION_ID,
                    items: vec![(mail.item_id(), now.plus_ms(HOUR_MS))],
                }];
                shard.apply(
                    now,
                    Command::LeaseBatch(LeaseBatch {
                        grants,
                        ..LeaseBatch::default()
                    }),
                )
            });
            shard.apply(now, mail.settle_command(rng, token, retry));
            attempts.extend(retry.map(|due| ((due, id), (mail, None))));
        }
        if is_last || number.is_multiple_of(MESSAGES_PER_SYNC) {
            ensure!(keep_running.is_set(), "interrupted");
            ensure!(
                store.sync(HISTORY_SYNC_TIMEOUT),
                "the history cannot be written; check the disk of --dir"
            );
        }
    }
    Ok(week)
}
