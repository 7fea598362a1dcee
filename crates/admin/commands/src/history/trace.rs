//! `postroad trace`: finds messages and prints their timelines.

use admin_client::connect;
use admin_client::history::{event_filter_from_flags, parse_queue_id};
use events::text::format_event_detail;
use events::{Event, EventFilter, EventKind, LazyJson, Timeline};
use futures::{StreamExt, TryStreamExt, stream};
use proto::Ulid;
use rpc::QueueClient;
use rpc::client::HISTORY_EVENTS_MAX;
use serde_json::json;
use settings::Output;
use settings::history::Trace;
use terminal::Failure;
use terminal::table::sanitize_for_terminal;

use super::json::print_lazy_json;
use super::timeline::{format_heading, format_recipients};

/// Events searched for each wanted message: more than one recipient gets in five days of retries.
const EVENTS_PER_MESSAGE: usize = 200;
/// Timelines fetched at once. Queue nodes run only a few searches at a time.
const CONCURRENT_TIMELINE_FETCHES: usize = 4;

/// The messages that a search of the event history found, and the gaps in the history that may hide
/// others.
#[derive(Default)]
struct SearchResult {
    /// The matching messages, as pairs of acceptance time (Unix milliseconds, 0 if unknown) and
    /// queue ID.
    messages: Vec<(u64, Ulid)>,
    gaps: Vec<Event>,
    /// Whether more messages may match than were returned.
    more: bool,
}

/// Prints the timelines.
///
/// # Errors
/// Code 1 if no message matches.
pub async fn run(settings: Trace) -> Result<(), Failure> {
    let filter = event_filter_from_flags(settings.search)?;
    let client = connect(&settings.connection)?;
    let id = settings.id.as_deref().map(events::trim_angle_brackets);
    let named = id.and_then(parse_queue_id);
    let SearchResult {
        messages,
        mut gaps,
        more,
    } = match named {
        _ if id == Some("") => {
            return Err(Failure::usage(
                "the ID is empty; specify a queue ID or a Message-ID",
            ));
        }
        Some(message) => SearchResult {
            messages: vec![(0, message)],
            ..SearchResult::default()
        },
        _ => {
            let filter = EventFilter {
                message_id: id.map(str::to_owned),
                ..filter.clone()
            };
            search_messages(&client, &filter, settings.limit as usize).await?
        }
    };
    let fetches = stream::iter(messages).map(|(since_ms, message)| {
        // The time span selects messages but does not truncate their timelines.
        let filter = EventFilter {
            since_ms,
            until_ms: 0,
            ..filter.clone()
        };
        let client = &client;
        async move { client.trace_message(message, &filter).await }
    });
    let timelines: Vec<Timeline> = fetches
        .buffered(CONCURRENT_TIMELINE_FETCHES)
        .try_collect()
        .await?;
    let (empty, timelines): (Vec<_>, Vec<_>) = timelines
        .into_iter()
        .partition(|it| it.is_empty() && !it.other_tenants);
    gaps.extend(empty.into_iter().flat_map(|timeline| timeline.gaps));

    if settings.output == Output::Json {
        let messages = LazyJson::Array(timelines.iter().map(Timeline::to_json).collect());
        let fields = json!({ "gaps": gaps, "more": more });
        print_lazy_json(&LazyJson::object(fields, [("messages", messages)]));
    } else {
        let mut parts: Vec<String> = timelines
            .iter()
            .map(|it| format!("{}{}", format_heading(it), format_recipients(it)))
            .collect();
        parts.extend(gaps.iter().map(|gap| {
            format!(
                "Results may be incomplete because of a gap in the history: {}\n",
                sanitize_for_terminal(&format_event_detail(gap))
            )
        }));
        print!("{}", parts.join("\n"));
        if more {
            eprintln!("older messages may also match; increase --limit or set --until");
        }
    }
    if timelines.is_empty() {
        let hint = match id {
            Some(id) if id.contains('@') => "to search by address, use --to or --from",
            _ => "mail rejected by an edge node appears only in that node's log",
        };
        return Err(Failure::Failed(format!(
            "no matching message found in the history; {hint}"
        )));
    }
    Ok(())
}

async fn search_messages(
    client: &QueueClient,
    filter: &EventFilter,
    limit: usize,
) -> Result<SearchResult, Failure> {
    let wanted = (limit * EVENTS_PER_MESSAGE).min(HISTORY_EVENTS_MAX);
    let events = client.history().find_events(filter, wanted).await?;
    let mut found = SearchResult {
        more: events.len() == wanted,
        ..SearchResult::default()
    };
    for event in events.into_iter().rev() {
        if event.kind == EventKind::Gap {
            found.gaps.insert(0, event);
        } else if let Some((since_ms, _)) = found
            .messages
            .iter_mut()
            .find(|(_, id)| *id == event.message)
        {
            *since_ms = event.accepted_ms.min(*since_ms);
        } else if found.messages.len() < limit {
            found.messages.push((event.accepted_ms, event.message));
        } else {
            found.more = true;
        }
    }
    found.messages.sort();
    Ok(found)
}
