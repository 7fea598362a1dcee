//! `postroad webhook`: reads the webhook records that delivery nodes store, and writes requests for
//! those nodes.

pub mod list;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use rpc::QueueClient;
use serde_json::{Value, json};
use settings::{Connection, DeadLetters, Output, SinkCommand, SinkName};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{format_relative_time, sanitize_for_terminal, table, truncate_text};
use tokio::time::sleep;
use util::clock::unix_ms;
use webhook::stored::{
    ADMIN_REQUEST_KEY_PREFIX, Action, AdminRequest, AdminResponse, CURSOR_KEY_PREFIX, Cursor,
    DeadLetter, ShardRecords, StoredRecord, delete, put_record_write,
};

use super::connect;

/// How long to retry looking up a webhook's name, because it may have just been declared.
const NAME_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command waits for a delivery node's response: enough for another node to take over
/// the webhook lease, and for a slow receiver.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between polls of the queue for a webhook's cursor or a request's response.
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Lifetime of a request record left by an interrupted command. Allows for some clock skew.
const REQUEST_TTL_MS: u64 = 600_000;
/// Maximum characters of a response in a table. JSON has the full text.
const RESPONSE_CHARS_MAX: usize = 100;

/// Runs a `postroad webhook` subcommand.
pub async fn run(command: SinkCommand) -> Result<(), Failure> {
    match command {
        SinkCommand::List { connection, output } => {
            list::run(&connect_to_shards(&connection).await?, output).await
        }
        SinkCommand::Test(sink) => {
            let (shards, name) = resolve_webhook(&sink).await?;
            let answer = send_request(&shards[0], &name, Action::Test(())).await?;
            println!(
                "{name}: delivery node {} sent a test event; {}",
                sanitize_for_terminal(&answer.node),
                sanitize_for_terminal(&answer.text)
            );
            Ok(())
        }
        SinkCommand::Replay { sink, since } => {
            let now = unix_ms();
            let since_ms = since.to_unix_ms(now);
            if since_ms > now {
                return Err(Failure::usage(
                    "--since is in the future; specify a time in the past, such as 2h",
                ));
            }
            let (shards, name) = resolve_webhook(&sink).await?;
            send_request_to_all(&shards, &name, Action::Replay(since_ms)).await?;
            let since = format_relative_time(since_ms, now);
            println!(
                "{name}: all events since {since} will be sent again; run `postroad webhook list` to see the progress"
            );
            Ok(())
        }
        SinkCommand::DeadLetters(settings) => run_dead_letters_command(settings).await,
    }
}

async fn connect_to_shards(connection: &Connection) -> Result<Vec<ShardRecords>, Failure> {
    webhook_shards(&connect(connection)?).await
}

/// Returns all shards. Fails if the queue's storage format does not support webhooks.
pub async fn webhook_shards(queue: &QueueClient) -> Result<Vec<ShardRecords>, Failure> {
    let shards = ShardRecords::for_all_shards(queue).await?;
    if !queue.records_client().is_supported() {
        return Err(Failure::failed(
            "webhooks require a newer queue storage format; run `postroad upgrade` to see what is \
             blocking the format upgrade",
        ));
    }
    Ok(shards)
}

/// Expands a webhook's name to `NAMESPACE/NAME`, and returns it with a client for each shard's
/// key-value store. Fails if the name is unknown or ambiguous.
async fn resolve_webhook(sink: &SinkName) -> Result<(Vec<ShardRecords>, String), Failure> {
    let shards = connect_to_shards(&sink.connection).await?;
    let (began, suffix) = (Instant::now(), format!("/{}", sink.name));
    loop {
        let cursors = shards[0].list::<Cursor>(CURSOR_KEY_PREFIX).await?;
        let matching = cursors
            .iter()
            .filter(|found| found.expires_ms == 0 && found.key.ends_with(&suffix));
        let names: Vec<&str> = matching
            .map(|found| &found.key[CURSOR_KEY_PREFIX.len()..])
            .collect();
        match names[..] {
            [name] => return Ok((shards, name.to_owned())),
            [] if began.elapsed() < NAME_LOOKUP_TIMEOUT => sleep(RECORD_POLL_INTERVAL).await,
            [] => {
                let name = sanitize_for_terminal(&sink.name);
                return Err(Failure::Failed(format!(
                    "webhook {name} not found: no EventSink has that name, or no delivery node \
                     has loaded it yet; run `postroad webhook list` to list the webhooks"
                )));
            }
            _ => {
                return Err(Failure::Usage(format!(
                    "the webhook name is ambiguous; specify one of {}",
                    names.join(", ")
                )));
            }
        }
    }
}

/// Sends a request to the holder of the shard's webhook lease and waits for the response.
pub async fn send_request(
    shard: &ShardRecords,
    sink: &str,
    action: Action,
) -> Result<AdminResponse, Failure> {
    let key = format!(
        "{ADMIN_REQUEST_KEY_PREFIX}{sink}/{:016x}",
        rand::random::<u64>()
    );
    let request = AdminRequest {
        sink: sink.to_owned(),
        action: Some(action),
        answer: None,
    };
    shard
        .write(put_record_write(&key, &request, unix_ms() + REQUEST_TTL_MS))
        .await?;
    let (began, mut answer) = (Instant::now(), None);
    while answer.is_none() && began.elapsed() < NODE_RESPONSE_TIMEOUT {
        sleep(RECORD_POLL_INTERVAL).await;
        let found = shard.get::<AdminRequest>(&key).await?;
        let found = found.ok_or_else(|| {
            Failure::failed(
                "the webhook command expired before a delivery node responded; check that this \
                 machine's clock is correct",
            )
        })?;
        answer = found.value.answer;
    }
    // Ignore a failure to delete the request record, because it expires anyway.
    let _ = shard.write(delete(&key)).await;
    match answer {
        Some(answer) if answer.ok => Ok(answer),
        Some(AdminResponse { node, text, .. }) => Err(Failure::Failed(sanitize_for_terminal(
            &format!("webhook {sink} on delivery node {node}: {text}"),
        ))),
        None => Err(Failure::Unreachable(format!(
            "no delivery node responded to the webhook command for queue shard {} within {NODE_RESPONSE_TIMEOUT:?}; check that a delivery node is running, then run the command again",
            shard.number
        ))),
    }
}

/// Sends the request to every shard and waits for all, even if one fails.
pub async fn send_request_to_all(
    shards: &[ShardRecords],
    sink: &str,
    action: Action,
) -> Result<(), Failure> {
    let answers = join_all(shards.iter().map(|shard| send_request(shard, sink, action))).await;
    answers.into_iter().try_for_each(|answer| answer.map(drop))
}

/// A dead letter with its shard.
pub type ShardDeadLetter<'a> = (&'a ShardRecords, StoredRecord<DeadLetter>);

/// Returns a webhook's dead letters, oldest first.
pub async fn list_dead_letters<'a>(
    shards: &'a [ShardRecords],
    sink: &str,
) -> Result<Vec<ShardDeadLetter<'a>>, Failure> {
    let lists = try_join_all(shards.iter().map(|shard| shard.dead_letters(sink))).await?;
    let mut all = Vec::new();
    for (shard, list) in shards.iter().zip(lists) {
        all.extend(list.into_iter().map(|letter| (shard, letter)));
    }
    all.sort_by_key(|(_, letter)| letter.value.time_ms);
    Ok(all)
}

async fn run_dead_letters_command(settings: DeadLetters) -> Result<(), Failure> {
    let (shards, name) = resolve_webhook(&settings.sink).await?;
    let found = list_dead_letters(&shards, &name).await?;
    let count = found.len();
    if settings.redeliver {
        let result = send_request_to_all(&shards, &name, Action::Redeliver(())).await;
        let left = list_dead_letters(&shards, &name).await?;
        let left: BTreeSet<_> = left
            .iter()
            .map(|(shard, letter)| (shard.number, &letter.key))
            .collect();
        let gone = found
            .iter()
            .filter(|(shard, letter)| !left.contains(&(shard.number, &letter.key)));
        println!(
            "{name}: redelivered {} of {count} dead letter(s)",
            gone.count()
        );
        return result;
    }
    if settings.discard {
        for (shard, letter) in &found {
            shard.write(delete(&letter.key)).await?;
        }
        println!("{name}: discarded {count} dead letter(s)");
        return Ok(());
    }
    let (mut rows, mut objects) = (Vec::new(), Vec::new());
    for (_, StoredRecord { value: letter, .. }) in found {
        let event = letter
            .to_event()
            .map_err(|error| Failure::Failed(error.to_string()))?;
        objects.push(json!({ "event": event.to_json(), "set_aside_ms": letter.time_ms, "response": letter.response }));
        rows.push(vec![
            event.id.to_string(),
            event.kind.to_string(),
            event.message.to_string(),
            sanitize_for_terminal(&event.recipient),
            format_relative_time(letter.time_ms, unix_ms()),
            truncate_text(&sanitize_for_terminal(&letter.response), RESPONSE_CHARS_MAX),
        ]);
    }
    match settings.output {
        Output::Json => print_json(&Value::Array(objects)),
        Output::Table if count == 0 => println!("{name} has no dead letters"),
        Output::Table => print!(
            "{}",
            table(
                &[
                    "EVENT",
                    "KIND",
                    "MESSAGE",
                    "RECIPIENT",
                    "REJECTED AT",
                    "RESPONSE"
                ],
                &rows
            )
        ),
    }
    Ok(())
}
