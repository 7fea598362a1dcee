//! `postroad log`: one line for each event.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use admin_client::connect;
use admin_client::history::event_filter_from_flags;
use events::text::{format_event_detail, format_subject_and_tags, format_time, non_empty_or};
use events::{Event, EventFilter, EventId, EventKind};
use futures::future::{select_all, try_join_all};
use reputation::{AccountEventReader, EVENTS_PER_READ_MAX};
use rpc::CallError;
use rpc::client::{HISTORY_EVENTS_MAX, HISTORY_WAIT_MAX, HistoryClient};
use settings::Output;
use settings::history::Log;
use terminal::table::sanitize_for_terminal;
use terminal::{Failure, out};

use super::{CATCH_UP_PAUSE, HOUR_MS};
use crate::names::{self, MailSelection};

/// Number of events shown when neither `--since` nor `--limit` is given: a few screens.
const DEFAULT_EVENT_LIMIT: usize = 100;

/// Prints past events, and with `--follow` new ones.
pub async fn run(settings: Log) -> Result<(), Failure> {
    let (has_start, by_account) = (settings.search.since.is_some(), settings.account.is_some());
    let limit = settings
        .limit
        .or((!has_start && !by_account).then_some(DEFAULT_EVENT_LIMIT));
    if limit.is_some_and(|limit| limit > HISTORY_EVENTS_MAX) {
        return Err(Failure::Usage(format!(
            "--limit cannot exceed {HISTORY_EVENTS_MAX}; to show all events, use --since without \
             --limit"
        )));
    }
    let mut filter = EventFilter {
        kinds: settings.result,
        classes: settings.class,
        ..event_filter_from_flags(settings.search)?
    };
    if by_account && !has_start {
        let end_ms = Some(filter.until_ms).filter(|&until_ms| until_ms > 0);
        filter.since_ms = end_ms
            .unwrap_or_else(util::clock::unix_ms)
            .saturating_sub(HOUR_MS);
        let since = format_time(filter.since_ms);
        eprintln!("showing events since {since}; use --since to see older events");
    }
    let client = connect(&settings.connection)?;
    let printer = EventPrinter {
        filter,
        history: client.history(),
        account: settings.account.map(|name| {
            (
                name,
                AccountEventReader::new(client.history(), super::warn_of_unknown_account),
            )
        }),
        output: settings.output,
        has_printed: Cell::new(false),
        outage_reported: Cell::new(false),
    };
    // Record each shard's current end position. It separates past events from new ones, so that
    // none is skipped or printed twice.
    let ends = printer.shard_cursors_at(u64::MAX).await?;
    match limit {
        Some(0) => {}
        Some(limit) => {
            let mut events = printer.history.find_events(&printer.filter, limit).await?;
            if events.len() == limit && settings.limit.is_none() {
                eprintln!("showing the newest {limit} events; use --since or --limit to see more");
            }
            events.retain(|event| !settings.follow || event.id <= ends[event.id.shard as usize]);
            events.iter().for_each(|event| printer.print(event));
        }
        None => printer.print_until(&ends).await?,
    }
    if !printer.has_printed.get() || printer.filter.classes.len() > 1 {
        let recipient = printer.filter.recipient.as_deref();
        let selection = MailSelection {
            tenant: printer.filter.tenant.as_deref(),
            classes: &printer.filter.classes,
            destination: recipient.and_then(|to| to.strip_prefix('@')),
            provider: None,
        };
        names::warn_about_unknown_names(&client, selection).await;
    }
    if settings.follow {
        let followers = ends
            .into_iter()
            .map(|cursor| Box::pin(printer.follow_shard(cursor)));
        return select_all(followers).await.0;
    }
    if !printer.has_printed.get() {
        eprintln!("no matching events found");
    }
    Ok(())
}

struct EventPrinter {
    history: HistoryClient,
    filter: EventFilter,
    /// The account name given with `--account`, and the reader that finds each event's account.
    account: Option<(String, AccountEventReader)>,
    output: Output,
    has_printed: Cell<bool>,
    /// Whether the user has been warned about the current queue outage.
    outage_reported: Cell<bool>,
}

/// One shard's past events that remain to be printed.
struct UnprintedEvents {
    page: VecDeque<Event>,
    next: EventId,
    end: EventId,
}

impl EventPrinter {
    /// Returns each shard's history cursor at `time_ms`, in shard order.
    async fn shard_cursors_at(&self, time_ms: u64) -> Result<Vec<EventId>, CallError> {
        let shards = self.history.shard_numbers().await?;
        try_join_all(
            shards
                .into_iter()
                .map(|shard| self.history.cursor_at_time(shard, time_ms)),
        )
        .await
    }

    /// Returns the matching events of a shard's next page, and the cursor after the page.
    async fn read(
        &self,
        after: EventId,
        wait: Duration,
    ) -> Result<(Vec<Event>, EventId), CallError> {
        let Some((name, reader)) = &self.account else {
            let page = self
                .history
                .read_events(after, &self.filter, EVENTS_PER_READ_MAX, wait)
                .await?;
            return Ok((page.events, page.next));
        };
        let (mut events, next, _) = reader.read(after, &self.filter, wait).await?;
        events.retain(|(event, principal)| {
            event.kind == EventKind::Gap || principal.is_account(name)
        });
        Ok((events.into_iter().map(|(event, _)| event).collect(), next))
    }

    /// Prints the past events of all shards up to the cursors `ends`, merged by time.
    async fn print_until(&self, ends: &[EventId]) -> Result<(), CallError> {
        let starts = self.shard_cursors_at(self.filter.since_ms).await?;
        let spans = starts.into_iter().zip(ends);
        let mut shards: Vec<_> = spans
            .map(|(next, &end)| UnprintedEvents {
                page: VecDeque::new(),
                next,
                end,
            })
            .collect();
        try_join_all(
            shards
                .iter_mut()
                .map(|shard| self.read_next_page_if_empty(shard)),
        )
        .await?;
        while !out::is_stdout_closed() {
            let left = shards.iter_mut().filter(|shard| !shard.page.is_empty());
            let Some(oldest) = left.min_by_key(|shard| shard.page[0].time_ms) else {
                break;
            };
            self.print(&oldest.page[0]);
            oldest.page.pop_front();
            self.read_next_page_if_empty(oldest).await?;
        }
        Ok(())
    }

    async fn read_next_page_if_empty(&self, shard: &mut UnprintedEvents) -> Result<(), CallError> {
        while shard.page.is_empty() && shard.next < shard.end {
            let (events, next) = self.read(shard.next, Duration::ZERO).await?;
            if next == shard.next {
                tokio::time::sleep(CATCH_UP_PAUSE).await;
            }
            shard.next = next;
            shard.page = events
                .into_iter()
                .filter(|event| event.id <= shard.end)
                .collect();
        }
        Ok(())
    }

    /// Prints a shard's new events until stdout is closed. Keeps retrying during a queue outage.
    async fn follow_shard(&self, mut cursor: EventId) -> Result<(), Failure> {
        while !out::is_stdout_closed() {
            match self.read(cursor, HISTORY_WAIT_MAX).await {
                Ok((events, next)) => {
                    self.outage_reported.set(false);
                    events.iter().for_each(|event| self.print(event));
                    cursor = next;
                }
                Err(error @ CallError::TimedOut { .. }) => {
                    if !self.outage_reported.replace(true) {
                        eprintln!(
                            "postroad: {}; retrying",
                            sanitize_for_terminal(&error.to_string())
                        );
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn print(&self, event: &Event) {
        self.has_printed.set(true);
        match self.output {
            Output::Json => println!("{}", event.to_json()),
            Output::Table => println!(
                "{}",
                sanitize_for_terminal(format_event_line(event).trim_end())
            ),
        }
    }
}

fn format_event_line(event: &Event) -> String {
    let mut line = format!("{}  {:11}  ", format_time(event.time_ms), event.kind);
    if event.kind != EventKind::Gap {
        line += &format!(
            "{}  {} -> {}  ",
            event.message,
            non_empty_or(&event.sender, "<>"),
            event.recipient
        );
    }
    if let Some(attempt) = event.attempt().filter(|attempt| !attempt.host.is_empty()) {
        line += &format!("{}: ", attempt.host);
    }
    line += &format_event_detail(event);
    if let Some(labels) = event
        .labels
        .as_ref()
        .filter(|_| event.kind == EventKind::Accepted)
    {
        line += &format!("  {}", format_subject_and_tags(labels));
    }
    line
}
