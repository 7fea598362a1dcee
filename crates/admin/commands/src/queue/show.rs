//! `postroad queue show`: everything about one message.

use std::io::{self, IsTerminal};
use std::time::Duration;

use admin_client::content::ContentStream;
use admin_client::item::{attempt_count, format_item_number, next_attempt_unix_ms, reason, sender};
use admin_client::{admin_user_name, connect, item};
use events::{EventFilter, EventLabels, LazyJson, OTHER_TENANTS_NOTE, SendOptionsJson, Timeline};
use proto::Ulid;
use proto::v1::{ItemSummary, ShowResponse, ShownRecipient};
use rpc::{CallError, QueueClient};
use serde_json::{Value, json};
use settings::Output;
use terminal::Failure;
use terminal::out;
use terminal::table::{format_relative_time, format_size, sanitize_for_terminal};
use util::clock::unix_ms;

use crate::history::json::print_lazy_json;
use crate::history::timeline::{format_recipients, format_send_options};

/// Timeout for the event history query, so that a slow history does not hold up the output.
const HISTORY_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Shows a message.
///
/// # Errors
/// Exit code 1 if the message is in neither the queue nor the history.
pub async fn run(settings: settings::Show) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let message = settings.message.message;
    if settings.content {
        return crate::queue::show::print_content(&client, message).await;
    }
    let mut response = client.admin_client().message_details(message).await?;
    let timeline = fetch_timeline(&client, message, &response).await;
    response.other_tenants |= timeline.as_ref().is_some_and(|it| it.other_tenants);
    let is_only_for_others = response.other_tenants && timeline.is_none();
    if !response.found && response.finished.is_empty() && !is_only_for_others {
        let Some(timeline) = &timeline else {
            return Err(Failure::Failed(format!(
                "message {message} not found; after a message leaves the queue, it can be found \
                 only while it is in the message history (or for 30 minutes if the history is \
                 disabled)"
            )));
        };
        response.finished = timeline.overall_outcome().into();
    }
    match settings.output {
        Output::Json => print_lazy_json(&message_json(message, &response, timeline.as_ref())),
        Output::Table => {
            print_message(message, &response);
            match &timeline {
                Some(timeline) => print!("{}", format_recipients(timeline)),
                None if response.other_tenants => println!("\nnote: {OTHER_TENANTS_NOTE}"),
                None => {}
            }
        }
    }
    Ok(())
}

async fn fetch_timeline(
    client: &QueueClient,
    message: Ulid,
    response: &ShowResponse,
) -> Option<Timeline> {
    let filter = EventFilter {
        message: Some(message),
        ..EventFilter::default()
    };
    let history = client.history();
    let timeline = match tokio::time::timeout(
        HISTORY_QUERY_TIMEOUT,
        history.find_timeline(message, &filter),
    )
    .await
    {
        Ok(Ok(timeline)) => timeline,
        // The history is turned off or forbidden, or the nodes are too old to keep one.
        Ok(Err(CallError::Declined { .. } | CallError::Forbidden { .. })) => return None,
        _ => {
            eprintln!(
                "the message history did not respond, so delivery events are not shown; run `postroad trace`, which has a longer timeout"
            );
            return None;
        }
    };
    let timeline = timeline.with_queue_state(response, &filter, unix_ms());
    (!timeline.is_empty()).then_some(timeline)
}

fn print_message(message: Ulid, response: &ShowResponse) {
    println!("message {message}");
    if !response.finished.is_empty() {
        println!("finished: {}", sanitize_for_terminal(&response.finished));
    }
    let now = unix_ms();
    if let Some(first) = response.items.first() {
        println!("from     {}", sender(&first.return_path));
        println!("size     {}", format_size(first.size));
        println!(
            "tenant   {}, class {}",
            sanitize_for_terminal(&first.tenant),
            sanitize_for_terminal(&first.class)
        );
        println!("arrived  {}", format_relative_time(first.arrived_ms, now));
        println!("expires  {}", format_relative_time(first.expires_ms, now));
        let labels = EventLabels::from_wire(response.labels.as_ref());
        let sender = &response.original_sender;
        print!(
            "{}",
            format_send_options(labels.as_deref(), first.send_at_ms, sender)
        );
    }
    if let Some(origin) = &response.origin {
        let (address, helo) = (
            sanitize_for_terminal(&origin.client_address),
            sanitize_for_terminal(&origin.helo),
        );
        println!(
            "client   {address}, helo {helo}, received by {}",
            sanitize_for_terminal(&origin.edge)
        );
    }
    for item in &response.items {
        println!(
            "\nitem {} to {}: {}, {} attempt(s){}; {}",
            format_item_number(item.item.as_ref()),
            sanitize_for_terminal(&item.destination),
            item::state_name(item, now),
            attempt_count(item),
            match item.state.as_str() {
                "Waiting" => format!(
                    ", due {}",
                    format_relative_time(next_attempt_unix_ms(item), now)
                ),
                _ => String::new(),
            },
            sanitize_for_terminal(&reason(item))
        );
        for recipient in recipients_of(item, response) {
            println!("  {}", format_recipient_line(recipient));
        }
    }
}

fn recipients_of<'a>(
    item: &'a ItemSummary,
    response: &'a ShowResponse,
) -> impl Iterator<Item = &'a ShownRecipient> {
    let number = item.item.as_ref().map(|item| item.number);
    let all = response.recipients.iter();
    all.filter(move |recipient| recipient.item.as_ref().map(|item| item.number) == number)
}

fn format_recipient_line(recipient: &ShownRecipient) -> String {
    let address = match recipient.original_address.as_str() {
        "" => recipient.address.clone(),
        original => format!("{} (originally {original})", recipient.address),
    };
    let address = sanitize_for_terminal(&address);
    match &recipient.result {
        None => format!("{address}: no delivery attempt yet"),
        Some(result) => {
            let verdict = result.verdict().as_str_name().to_lowercase();
            // Code 0 means that the next hop did not reply and the text is our own.
            let code = match result.code {
                0 => String::new(),
                code => format!("{code} "),
            };
            let text = message::EnhancedCode::prefix_text(&result.enhanced, &result.text);
            let by = match result.remote_host.as_str() {
                "" => String::new(),
                host if result.never_reached && result.code > 0 => {
                    format!(
                        ", {} did not accept the SMTP session",
                        sanitize_for_terminal(host)
                    )
                }
                host => format!(" by {}", sanitize_for_terminal(host)),
            };
            format!(
                "{address}: {}{by}: {code}{}",
                verdict.replace("verdict_", ""),
                sanitize_for_terminal(&text)
            )
        }
    }
}

fn message_json<'a>(
    message: Ulid,
    response: &'a ShowResponse,
    timeline: Option<&'a Timeline>,
) -> LazyJson<'a> {
    let recipients: Vec<Value> = response
        .recipients
        .iter()
        .map(|recipient| {
            let result = recipient.result.as_ref().map(|result| {
                json!({
                    "verdict": result.verdict().as_str_name(), "code": result.code,
                    "enhanced": result.enhanced, "text": result.text,
                    "remote_host": result.remote_host, "remote_address": result.remote_address,
                    "ambiguous": result.ambiguous,
                })
            });
            json!({
                "item": recipient.item.as_ref().map_or(0, |i| i.number),
                "address": recipient.address,
                "original_address": Some(&recipient.original_address).filter(|it| !it.is_empty()),
                "result": result,
            })
        })
        .collect();
    let origin = response.origin.as_ref().map(|origin| {
        json!({
            "client_address": origin.client_address, "helo": origin.helo, "edge": origin.edge,
        })
    });
    let defer = |item| LazyJson::Deferred(Box::new(move || item_json(item, response)));
    let items = LazyJson::Array(response.items.iter().map(defer).collect());
    let mut all = json!({
        "message": message.to_string(), "finished": response.finished, "origin": origin,
        "recipients": recipients,
    });
    let labels = EventLabels::from_wire(response.labels.as_ref());
    let send_at_ms = response.items.first().map_or(0, |item| item.send_at_ms);
    SendOptionsJson::new(labels.as_deref(), send_at_ms, &response.original_sender).add_to(&mut all);
    if response.other_tenants {
        all["other_tenants"] = true.into();
    }
    let timeline = timeline.map_or(LazyJson::Value(Value::Null), Timeline::to_json);
    LazyJson::object(all, [("items", items), ("timeline", timeline)])
}

fn item_json(item: &ItemSummary, response: &ShowResponse) -> Value {
    let is_submitter = item.tenant == response.submitter_tenant;
    let recipients = recipients_of(item, response).map(|recipient| recipient.address.clone());
    item::to_json(&ItemSummary {
        recipients: recipients.collect(),
        labels: response.labels.as_ref().filter(|_| is_submitter).cloned(),
        ..item.clone()
    })
}

/// Prints a message: escaped on a terminal, and byte for byte elsewhere.
async fn print_content(client: &QueueClient, message: Ulid) -> Result<(), Failure> {
    let Some(reader) = client
        .open_message_reader(message, admin_user_name())
        .await?
    else {
        return Err(Failure::Failed(format!(
            "message {message} is not in the queue; content is available only for queued \
             messages. Run `postroad trace {message}` to see what happened to the message"
        )));
    };
    let mut source = ContentStream::new(reader, io::stdout().is_terminal());
    while !out::is_stdout_closed()
        && let Some(chunk) = source.next_chunk().await?
    {
        out::write_raw(&chunk);
    }
    Ok(())
}
