//! `postroad webhook list`: each webhook's progress, summed over the shards.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use serde_json::{Value, json};
use settings::Output;
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{format_time_span, sanitize_for_terminal, table};
use util::clock::unix_ms;
use webhook::stored::{
    CURSOR_KEY_PREFIX, Cursor, DEAD_LETTER_PREFIX, LEASE_RECORD_KEY, LeaseRecord, ShardRecords,
};

/// Milliseconds without renewal after which a webhook lease is shown as unowned. Twice the takeover
/// time, because two different clocks are compared.
const UNOWNED_AFTER_MS: u64 = 60_000;
/// Lag at which a webhook counts as behind: twice the longest time that a batch may wait to fill.
const BEHIND_AFTER_MS: u64 = 120_000;

/// One webhook's status, summed over the shards.
#[derive(Default)]
pub struct WebhookSummary {
    pub sent: u64,
    pub lag_ms: u64,
    pub dead_letters: usize,
    nodes: BTreeSet<String>,
    pub problem: Option<String>,
    suspended: bool,
    unowned: bool,
}

impl WebhookSummary {
    fn add_shard_cursor(&mut self, cursor: Cursor, owner: Option<&LeaseRecord>, now_ms: u64) {
        self.sent += cursor.sent;
        self.suspended |= cursor.suspended;
        if cursor.oldest_ms != 0 {
            self.lag_ms = self.lag_ms.max(now_ms.saturating_sub(cursor.oldest_ms));
        }
        if !cursor.problem.is_empty() {
            self.problem = Some(cursor.problem);
        }
        let owner = owner
            .filter(|owner| !owner.node.is_empty() && now_ms < owner.renewed_ms + UNOWNED_AFTER_MS);
        self.unowned |= owner.is_none();
        self.nodes.extend(owner.map(|owner| owner.node.clone()));
    }

    pub fn state_label(&self) -> &'static str {
        match self {
            WebhookSummary {
                suspended: true, ..
            } => "suspended",
            WebhookSummary { unowned: true, .. } => "unowned",
            WebhookSummary {
                problem: Some(_), ..
            } => "failing",
            _ if self.lag_ms > BEHIND_AFTER_MS => "behind",
            _ => "ok",
        }
    }
}

/// Returns the webhooks that a delivery node has started, by `NAMESPACE/NAME`.
pub async fn fetch_webhook_summaries(
    shards: &[ShardRecords],
) -> Result<BTreeMap<String, WebhookSummary>, Failure> {
    let reads = shards.iter().map(|shard| async move {
        tokio::try_join!(
            shard.get::<LeaseRecord>(LEASE_RECORD_KEY),
            shard.list::<Cursor>(CURSOR_KEY_PREFIX),
            shard.list::<()>(DEAD_LETTER_PREFIX)
        )
    });
    let mut sinks = BTreeMap::<String, WebhookSummary>::new();
    for (owner, cursors, letters) in try_join_all(reads).await? {
        let owner = owner.map(|owner| owner.value);
        for cursor in cursors.into_iter().filter(|cursor| cursor.expires_ms == 0) {
            let name = &cursor.key[CURSOR_KEY_PREFIX.len()..];
            let prefix = format!("{DEAD_LETTER_PREFIX}{name}/");
            let sink = sinks.entry(name.to_owned()).or_default();
            sink.dead_letters += letters
                .iter()
                .filter(|letter| letter.key.starts_with(&prefix))
                .count();
            sink.add_shard_cursor(cursor.value, owner.as_ref(), unix_ms());
        }
    }
    Ok(sinks)
}

pub(super) async fn run(shards: &[ShardRecords], output: Output) -> Result<(), Failure> {
    let sinks = fetch_webhook_summaries(shards).await?;
    match output {
        Output::Json => print_json(&sinks.iter().map(to_json).collect::<Value>()),
        Output::Table if sinks.is_empty() => {
            println!(
                "no webhooks found: no EventSink is configured, or no delivery node has started \
                 one yet"
            )
        }
        Output::Table => {
            let rows: Vec<_> = sinks.iter().map(to_row).collect();
            print!(
                "{}",
                table(
                    &["WEBHOOK", "STATE", "LAG", "SENT", "DEAD LETTERS", "PROBLEM"],
                    &rows
                )
            );
        }
    }
    Ok(())
}

fn to_json((name, sink): (&String, &WebhookSummary)) -> Value {
    json!({
        "name": name,
        "state": sink.state_label(),
        "lag_ms": sink.lag_ms,
        "sent": sink.sent,
        "dead_letters": sink.dead_letters,
        "nodes": sink.nodes,
        "problem": sink.problem,
    })
}

fn to_row((name, sink): (&String, &WebhookSummary)) -> Vec<String> {
    vec![
        sanitize_for_terminal(name),
        sink.state_label().to_owned(),
        format_time_span(sink.lag_ms),
        sink.sent.to_string(),
        sink.dead_letters.to_string(),
        sanitize_for_terminal(sink.problem.as_deref().unwrap_or_default()),
    ]
}
