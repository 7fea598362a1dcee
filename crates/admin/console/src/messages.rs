//! The Messages page: a search of the history, newest events first.

use std::cmp::Reverse;
use std::time::Instant;

use admin_client::history::{event_filter_from_flags, parse_queue_id};
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Redirect, Response};
use events::{Event, EventFilter, EventKind, text};
use futures::future::try_join_all;
use maud::{Markup, html};
use rpc::client::HISTORY_EVENTS_MAX;
use settings::history::{Log, Search};
use terminal::Failure;
use terminal::table::truncate_text;
use util::clock::unix_ms;
use web::{FormParams, Page, StatusTone};

use crate::flags::FormFlags;
use crate::items::REASON_CHARS_MAX;
use crate::page::{self, capitalized, status_badge, text_field};
use crate::{ConsoleState, refresh};

const SEARCH_FORM_FIELDS: [&str; 8] = [
    "q", "result", "domain", "tenant", "class", "tag", "since", "until",
];
const EVENTS_PER_PAGE: usize = 50;
/// Number of events requested beyond the cursor. More than a page, because markers for gaps in the
/// history count towards the limit.
const EVENTS_REQUESTED_PER_PAGE: usize = 2 * EVENTS_PER_PAGE;
const REFRESH_SECONDS: u32 = 3;

/// The start of a page of history events: `time_ms` (Unix milliseconds), skipping the newest
/// `shown` events of that millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EventPageCursor {
    time_ms: u64,
    shown: usize,
}

impl EventPageCursor {
    fn parse(text: &str) -> Result<EventPageCursor, Failure> {
        let (time_ms, shown) = text.split_once('.').unwrap_or_default();
        match (time_ms.parse::<u64>(), shown.parse::<usize>()) {
            (Ok(time_ms), Ok(shown)) if shown <= HISTORY_EVENTS_MAX - EVENTS_REQUESTED_PER_PAGE => {
                Ok(EventPageCursor { time_ms, shown })
            }
            _ => Err(Failure::usage(
                "Cannot load this page of results. Narrow the search, or use the command line.",
            )),
        }
    }
}

struct EventPage {
    events: Vec<Event>,
    gaps: Vec<Event>,
    next: Option<EventPageCursor>,
}

pub(super) async fn show_event_search(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let params = FormParams::from_uri(&uri);
    let query = params.get("q").map(events::trim_angle_brackets);
    if let Some(message) = query.and_then(parse_queue_id) {
        return Redirect::to(&format!("/messages/{message}")).into_response();
    }
    let flags = FormFlags::from_params(
        &params,
        &["result", "tenant", "class", "tag", "since", "until"],
    );
    let domain = params
        .get("domain")
        .map(|it| format!("@{}", it.trim_start_matches('@')));
    let address = query.and_then(address_pattern);
    let command = match query {
        Some("") => flags
            .clone()
            .with_flag("from", Some("<>"))
            .to_command_line("log"),
        Some(id) if address.is_none() => FormFlags::default()
            .with_positional(Some(id))
            .to_command_line("trace"),
        _ => flags
            .clone()
            .with_flag("to", address.as_deref().or(domain.as_deref()))
            .to_command_line("log"),
    };
    let is_filtered = SEARCH_FORM_FIELDS
        .iter()
        .any(|name| params.get(name).is_some());
    let can_follow = params.get("before").is_none() && params.get("until").is_none();
    // A filtered search may be expensive, so it auto-refreshes only if the user asks for that.
    let follows = can_follow && (!is_filtered || params.get("follow").is_some());
    let mut layout = Page::new("Messages", "/messages").command(command);
    let started = Instant::now();
    let found = search_events(&console, &params, &flags.with_flag("to", domain.as_deref())).await;
    if follows && is_filtered {
        let seconds = refresh::interval_for_query_time(started.elapsed()).as_secs() as u32;
        layout = layout.live(seconds.max(REFRESH_SECONDS));
    } else if follows {
        layout = layout.live(REFRESH_SECONDS);
    }
    let content = found.map(|found| {
        html! {
            @if follows {
                p.muted { "New events appear automatically." }
            } @else if can_follow {
                @let target = page::url_keeping_params(
                    "/messages", &params, &SEARCH_FORM_FIELDS, &[("follow", "1")],
                );
                p { a href=(target) { "Follow new events" } }
            }
            div id="events" data-live { (render_results(&found, &params, is_filtered)) }
        }
    });
    page::page_response_with_head(&console, layout, form(&params, is_filtered), content)
}

/// The search text as an address or `@domain`, if it can be one.
fn address_pattern(query: &str) -> Option<String> {
    let pattern = if query.contains('@') {
        query.to_owned()
    } else {
        format!("@{query}")
    };
    let flags = FormFlags::default().with_flag("to", Some(&pattern));
    flags.parse::<Search>().ok()?.to
}

/// Returns one filter per interpretation of the search text, because addresses and Message-IDs look
/// alike.
fn filters_for_search_text(base: EventFilter, query: Option<&str>) -> Vec<EventFilter> {
    let Some(query) = query.map(events::trim_angle_brackets) else {
        return vec![base];
    };
    if query.is_empty() {
        return vec![EventFilter {
            sender: Some("<>".into()),
            ..base
        }];
    }
    let mut all = vec![EventFilter {
        message_id: Some(query.to_owned()),
        ..base.clone()
    }];
    if let Some(address) = address_pattern(query) {
        if base
            .recipient
            .as_deref()
            .is_none_or(|domain| address.ends_with(domain))
        {
            all.push(EventFilter {
                recipient: Some(address.clone()),
                ..base.clone()
            });
        }
        all.push(EventFilter {
            sender: Some(address),
            ..base
        });
    }
    all
}

async fn search_events(
    console: &ConsoleState,
    params: &FormParams,
    flags: &FormFlags,
) -> Result<EventPage, Failure> {
    let log: Log = flags.parse()?;
    let mut base = EventFilter {
        kinds: log.result,
        classes: log.class,
        ..event_filter_from_flags(log.search)?
    };
    let cursor = params
        .get("before")
        .map(EventPageCursor::parse)
        .transpose()?;
    if let Some(cursor) = cursor {
        base.until_ms = cursor.time_ms.saturating_add(1);
    }
    let shown = cursor.map_or(0, |cursor| cursor.shown);
    let (filters, client) = (
        filters_for_search_text(base, params.get("q")),
        console.client.history(),
    );
    let mut calls = Vec::new();
    for filter in &filters {
        calls.push(client.find_events(filter, shown + EVENTS_REQUESTED_PER_PAGE));
    }
    let found = page::with_read_timeout(try_join_all(calls)).await?;
    Ok(paginate(found.concat(), shown))
}

fn paginate(mut all: Vec<Event>, shown: usize) -> EventPage {
    all.sort_by_key(|event| Reverse((event.time_ms, event.id)));
    all.dedup_by_key(|event| (event.id, event.kind));
    let (gaps, mut events): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|it| it.kind == EventKind::Gap);
    let has_more = events.len() > shown + EVENTS_PER_PAGE;
    events.truncate(shown + EVENTS_PER_PAGE);
    let next = events
        .last()
        .filter(|_| has_more)
        .map(|last| EventPageCursor {
            time_ms: last.time_ms,
            shown: events
                .iter()
                .filter(|it| it.time_ms == last.time_ms)
                .count(),
        });
    let events = events.into_iter().skip(shown).collect();
    EventPage { events, gaps, next }
}

fn form(params: &FormParams, is_filtered: bool) -> Markup {
    let kinds = EventKind::ALL
        .into_iter()
        .filter(|kind| *kind != EventKind::Gap);
    let kinds: Vec<&str> = kinds.map(EventKind::as_str).collect();
    html! {
        form action="/messages" role="search" {
            div.toolbar {
                label.grow {
                    "Address, domain, queue ID or Message-ID"
                    input type="search" name="q" value=[params.get("q")];
                }
                button.primary { "Search" }
                @if is_filtered { a.button href="/messages" { "Clear" } }
            }
            div.toolbar {
                (page::select(params, "result", "Result", &kinds))
                (text_field(params, "domain", "Recipient domain", "any"))
                (text_field(params, "tenant", "Tenant", "any"))
                (text_field(params, "class", "Class", "any"))
                (text_field(params, "tag", "Tag", "any"))
                (text_field(params, "since", "Since", "2d or a date"))
                (text_field(params, "until", "Until", "now"))
            }
        }
    }
}

fn render_results(found: &EventPage, params: &FormParams, is_filtered: bool) -> Markup {
    let now = unix_ms();
    let before = |cursor: &str| {
        page::url_keeping_params(
            "/messages",
            params,
            &SEARCH_FORM_FIELDS,
            &[("before", cursor)],
        )
    };
    let rows = html! {
        @for event in &found.events {
            tr {
                td {
                    a href={ "/messages/" (event.message.to_string()) } {
                        (text::non_empty_or(&event.recipient, "(no recipient)"))
                    }
                    small { "from " (text::non_empty_or(&event.sender, "<>")) }
                    @if let Some(labels) = &event.labels {
                        @let labels = text::format_subject_and_tags(labels);
                        small { (truncate_text(&labels, REASON_CHARS_MAX)) }
                    }
                }
                td { (status_badge(event.kind.as_str())) }
                td { (web::time(event.time_ms, now)) }
                td.wide { (truncate_text(&text::format_event_detail(event), REASON_CHARS_MAX)) }
            }
        }
    };
    let title = if is_filtered {
        "No matching events."
    } else {
        "No mail yet."
    };
    let hint = html! {
        "Mail that the relay rejected during the SMTP session appears only in the relay's log."
    };
    html! {
        @for gap in &found.gaps {
            @let detail = capitalized(&text::format_event_detail(gap));
            (web::notice(StatusTone::Warn, html! { (detail) }))
        }
        @if found.events.is_empty() {
            (web::empty(title, hint))
        } @else {
            (web::table("Events", &["To", "Result", "Time", "Detail"], rows))
        }
        div.toolbar {
            @if params.get("before").is_some() { a.button href=(before("")) { "Newest" } }
            @if let Some(next) = found.next {
                a.button href=(before(&format!("{}.{}", next.time_ms, next.shown))) { "Older" }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use events::EventId;

    use super::*;

    #[test]
    fn pages_show_each_event_once_even_within_one_millisecond() {
        let event = |index: u64| Event {
            id: EventId {
                index,
                ..EventId::default()
            },
            time_ms: index / 130,
            ..Event::default()
        };
        let mut cursor = Some(EventPageCursor {
            time_ms: u64::MAX,
            shown: 0,
        });
        let mut seen = Vec::new();
        while let Some(EventPageCursor { time_ms, shown }) = cursor {
            let newest = (0..400).rev().map(event).filter(|it| it.time_ms <= time_ms);
            let answer: Vec<Event> = newest.take(shown + EVENTS_REQUESTED_PER_PAGE).collect();
            // Pass every event twice, because a search as an address and as a Message-ID may find
            // the same events.
            let page = paginate([answer.clone(), answer].concat(), shown);
            seen.extend(page.events.iter().map(|it| it.id.index));
            cursor = page.next;
        }
        assert_eq!(seen, (0..400).rev().collect::<Vec<u64>>());
        assert!(EventPageCursor::parse("1.10000").is_err() && EventPageCursor::parse("x").is_err());
    }

    #[test]
    fn the_search_text_finds_recipients_senders_and_message_ids() {
        let event = Event {
            recipient: "ann@a.example".into(),
            sender: "shop@b.example".into(),
            message_id: "<1@c.example>".into(),
            ..Event::default()
        };
        let finds = |query: &str, domain: Option<&str>| {
            let base = EventFilter {
                recipient: domain.map(str::to_owned),
                ..EventFilter::default()
            };
            filters_for_search_text(base, Some(query))
                .iter()
                .any(|it| it.matches(&event))
        };
        for query in ["Ann@a.example", "a.example", "@b.example", "<1@c.example>"] {
            assert!(
                finds(query, None) && finds(query, Some("@a.example")),
                "{query}"
            );
            assert!(!finds(query, Some("@other.example")), "{query}");
        }
        assert!(!finds("bob@a.example", None) && !finds("<>", None));
    }
}
