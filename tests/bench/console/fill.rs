//! Fills a history and a queue as fast as possible.

use std::path::Path;
use std::sync::Arc;

use ::history::HistoryStore;
use anyhow::{Result, ensure};
use bytes::Bytes;
use events::{AcceptanceDetails, DeliveryAttempt, Event, EventDetail, EventId, EventKind};
use futures::future::try_join_all;
use harness::queue::{sample_append_message, unix_time_ms};
use message::Ulid;
use proto::v1::{self, append_request::What};
use rpc::client::{AppendResult, QueueClient};

use super::{BENCH_STEP_TIMEOUT, Options, SHARD_COUNT};
use crate::KeepRunningFlag;

/// Age of the oldest generated message, in milliseconds: seven days less an hour, so that nothing
/// expires during the run.
const OLDEST_MESSAGE_AGE_MS: u64 = 167 * 3_600_000;
/// Messages written between syncs of the history store, so that its buffer never overflows.
const MESSAGES_PER_SYNC: u64 = 10_000;
/// The number of concurrent appends.
const CONCURRENT_APPENDS: u64 = 256;

/// Fills the history store with two events for each finished message, bypassing the state machine
/// that makes `history::week` take minutes. Returns an event of the oldest message.
///
/// The store ignores log entries that it already has. So the events use only half as many entries
/// as [`fill_queue()`] will append, and the node records mail again by the time it is measured.
pub fn fill_history(
    directory: &Path,
    options: &Options,
    keep_running: &KeepRunningFlag,
) -> Result<Event> {
    std::fs::remove_dir_all(directory)?;
    let store = HistoryStore::open(directory)?;
    let entries = (options.backlog_message_count() / u64::from(SHARD_COUNT) / 2).max(1);
    let start_ms = unix_time_ms() - OLDEST_MESSAGE_AGE_MS;
    let template = Event {
        sender: "shop@origin.test".into(),
        tenant: "default".into(),
        class: "default".into(),
        detail: EventDetail::AcceptanceDetails(AcceptanceDetails::default()),
        ..Event::default()
    };
    let attempt = DeliveryAttempt {
        number: 1,
        code: 250,
        text: "Ok".into(),
        ..DeliveryAttempt::default()
    };
    let accepted = |number: u64| {
        let random = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let time_ms = start_ms + OLDEST_MESSAGE_AGE_MS * number / options.finished;
        // The domains' shares follow Zipf's law.
        let rank = (options.destinations as f64).powf(random as f64 / u64::MAX as f64) as u64;
        Event {
            time_ms,
            accepted_ms: time_ms,
            kind: EventKind::Accepted,
            message: Ulid::from_parts(time_ms, u128::from(random ^ (random >> 32))),
            recipient: Arc::from(format!("r{number}@d{rank}.test")),
            message_id: Arc::from(format!("<{random:x}@origin.test>")),
            ..template.clone()
        }
    };
    let mut synced = 0;
    for index in 1..=entries {
        let end = options.finished * index / entries;
        let mut shards: Vec<Vec<Event>> = vec![Vec::new(); SHARD_COUNT as usize];
        for number in options.finished * (index - 1) / entries..end {
            let first = accepted(number);
            let second = Event {
                kind: EventKind::Delivered,
                detail: EventDetail::Attempt(attempt.clone()),
                ..first.clone()
            };
            let shard = message::shard_of_message(first.message, SHARD_COUNT);
            let events = &mut shards[shard as usize];
            for mut event in [first, second] {
                event.id = EventId {
                    shard,
                    index,
                    number: events.len() as u32,
                };
                events.push(event);
            }
        }
        for (shard, events) in (0..).zip(shards) {
            store.append(shard, index..=index, events);
        }
        if index == entries || end - synced >= MESSAGES_PER_SYNC {
            ensure!(keep_running.is_set(), "interrupted");
            ensure!(
                store.sync(BENCH_STEP_TIMEOUT),
                "the history cannot be written"
            );
            synced = end;
        }
    }
    let written = store.statistics();
    ensure!(
        written.events == 2 * options.finished,
        "the history lost events; raise --waiting for smaller entries: {written:?}"
    );
    Ok(accepted(0))
}

/// Appends the backlog, and returns the id of one of its messages. The items are held, because
/// attempts to deliver them would take the CPU from the mail that is measured.
pub async fn fill_queue(
    client: &QueueClient,
    options: &Options,
    keep_running: &KeepRunningFlag,
) -> Result<Ulid> {
    let body = Bytes::from_static(b"Subject: backlog\r\n\r\nHello\r\n");
    let item = |number: u64| {
        let destination = format!("d{}.test", number % options.destinations);
        v1::ItemFacts {
            recipients: vec![v1::RecipientFacts {
                address: format!("w{number}@{destination}"),
                ..Default::default()
            }],
            destination,
            hold: "backlog".into(),
            ..Default::default()
        }
    };
    let append = async |number: u64| -> Result<Ulid> {
        ensure!(keep_running.is_set(), "interrupted");
        let id = client.new_message_id(unix_time_ms(), rand::random());
        let mut append = sample_append_message(id, "", &body);
        let items = number * options.items_per_message..(number + 1) * options.items_per_message;
        append.facts.get_or_insert_default().items = items.map(item).collect();
        let shard = client.current_topology().shard_of_message(id);
        let result = client.append(shard, What::Append(append)).await;
        let is_queued = matches!(result, AppendResult::Created | AppendResult::AlreadyQueued);
        ensure!(is_queued, "an append ended with {result:?}");
        Ok(id)
    };
    let worker = async |first: u64| -> Result<()> {
        for number in (first..options.backlog_message_count()).step_by(CONCURRENT_APPENDS as usize)
        {
            append(number).await?;
        }
        Ok(())
    };
    let oldest = append(0).await?;
    let mut workers = Vec::new();
    for first in 1..=CONCURRENT_APPENDS {
        workers.push(worker(first));
    }
    try_join_all(workers).await?;
    Ok(oldest)
}
