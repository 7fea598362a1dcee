//! The page of one message: its timeline, and actions for its queued items.

use admin_client::history::connection_details;
use admin_client::item;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use events::text::{format_event_detail, non_empty_or};
use events::{Event, EventDetail, EventFilter, Timeline};
use futures::future::join;
use maud::{Markup, html};
use proto::Ulid;
use proto::v1::{ItemSummary, ShowResponse};
use rpc::client::HISTORY_EVENTS_MAX;
use settings::MessageSelector;
use terminal::Failure;
use terminal::table::format_size;
use util::clock::unix_ms;
use web::{FormParams, Page, StatusTone};

use crate::page::{self, capitalized, status_badge};
use crate::{ConsoleState, actions, items, source};

/// Maximum recipients whose timelines are shown. A search by address finds the others.
const RECIPIENTS_SHOWN_MAX: usize = 100;
const REFRESH_SECONDS: u32 = 5;

/// A message's state from the queue and the history. Either source may fail while the other
/// responds.
struct MessageTrace {
    queue_state: ShowResponse,
    timeline: Timeline,
    failure: Option<Failure>,
}

async fn fetch_message_trace(
    console: &ConsoleState,
    message: Ulid,
) -> Result<MessageTrace, Failure> {
    let filter = EventFilter {
        message: Some(message),
        ..EventFilter::default()
    };
    let (admin, history) = (console.client.admin_client(), console.client.history());
    let events = page::with_read_timeout(history.find_timeline(message, &filter));
    let (shown, timeline, failure) = match join(
        page::with_read_timeout(admin.message_details(message)),
        events,
    )
    .await
    {
        (Ok(shown), Ok(timeline)) => (shown, timeline, None),
        (Ok(shown), Err(failure)) => {
            let empty = Timeline::new(message, Vec::new(), HISTORY_EVENTS_MAX);
            (shown, empty, Some(failure))
        }
        // If the queue did not respond, use the history only if it is complete. Otherwise a
        // recipient that is still queued would be shown as gone.
        (Err(failure), Ok(timeline)) if timeline.is_complete() => {
            (ShowResponse::default(), timeline, Some(failure))
        }
        (Err(failure), _) => return Err(failure),
    };
    let timeline = timeline.with_queue_state(&shown, &filter, unix_ms());
    Ok(MessageTrace {
        queue_state: shown,
        timeline,
        failure,
    })
}

/// Renders a message's delivery timeline without a heading, for a page that supplies its own `h2`.
pub async fn timeline(console: &ConsoleState, id: &str) -> Markup {
    let Ok(named) = id.parse::<MessageSelector>() else {
        return render_unknown_message();
    };
    match fetch_message_trace(console, named.message).await {
        Ok(trace) => render_timeline(&trace, unix_ms()),
        Err(failure) => page::error_notice(&failure),
    }
}

pub(super) async fn show_message(
    State(console): State<ConsoleState>,
    Path(id): Path<String>,
    uri: Uri,
) -> Response {
    let layout = Page::new("Message", "/messages");
    let Ok(MessageSelector { message, .. }) = id.parse::<MessageSelector>() else {
        return page::page_response(
            &console,
            layout.status(StatusCode::NOT_FOUND),
            Ok(render_unknown_message()),
        );
    };
    let id = message.to_string();
    let mut layout = layout.command(format!("postroad queue show {id}"));
    let outcome = actions::outcome_notice(&FormParams::from_uri(&uri));
    let trace = match fetch_message_trace(&console, message).await {
        Ok(trace) => trace,
        Err(failure) => {
            return page::page_response_with_head(&console, layout, outcome, Err(failure));
        }
    };
    if trace.timeline.is_empty()
        && !trace.timeline.other_tenants
        && trace.queue_state.finished.is_empty()
        && trace.failure.is_none()
    {
        let layout = layout.status(StatusCode::NOT_FOUND);
        return page::page_response_with_head(
            &console,
            layout,
            outcome,
            Ok(render_unknown_message()),
        );
    }
    if !trace.queue_state.items.is_empty() || !trace.timeline.is_complete() {
        layout = layout.live(REFRESH_SECONDS);
    }
    let now = unix_ms();
    let content = html! {
        div id="message" data-live {
            (facts(&id, &trace, now))
            @if !trace.queue_state.items.is_empty() {
                h2 { "In the queue" }
                (render_queued_items(&id, &trace.queue_state.items, now))
                (source::render_source_links(&id))
            }
            h2 { "Timeline" }
            (render_timeline(&trace, now))
        }
    };
    page::page_response_with_head(&console, layout, outcome, Ok(content))
}

fn render_unknown_message() -> Markup {
    let hint = html! { "A message that has left the queue can be found only until it expires from the message \
    history." };
    web::empty("No message with this ID was found.", hint)
}

fn facts(id: &str, trace: &MessageTrace, now: u64) -> Markup {
    let event = trace.timeline.first_event();
    let waiting = trace.queue_state.items.first();
    let of_event = event.map(|it| (&*it.sender, &*it.tenant, &*it.class, it.accepted_ms));
    let of_item = waiting.map(|it| {
        (
            it.return_path.as_str(),
            it.tenant.as_str(),
            it.class.as_str(),
            it.arrived_ms,
        )
    });
    let bytes = match event.map(|event| &event.detail) {
        Some(EventDetail::AcceptanceDetails(acceptance)) => Some(acceptance.size),
        _ => waiting.map(|one| one.size),
    };
    html! {
        dl.facts {
            dt { "Queue ID" } dd { (web::copyable(id)) }
            @if let Some((sender, tenant, class, accepted_ms)) = of_event.or(of_item) {
                dt { "From" } dd { (non_empty_or(sender, "<>")) }
                dt { "Tenant" } dd { (tenant) }
                dt { "Class" } dd { (class) }
                dt { "Accepted" } dd { (web::time(accepted_ms, now)) }
            }
            (render_send_options(&trace.timeline, now))
            @if let Some(event) = event {
                dt { "Message-ID" } dd { (non_empty_or(&event.message_id, "None")) }
            }
            @if let Some(bytes) = bytes { dt { "Size" } dd { (format_size(bytes)) } }
            @if let Some(origin) = &trace.queue_state.origin {
                dt { "Client" } dd { (origin.client_address) ", HELO " (origin.helo) }
            }
            @if let Some(one) = waiting { dt { "Expires" } dd { (web::time(one.expires_ms, now)) } }
            @if !trace.queue_state.finished.is_empty() {
                dt { "Result" } dd { (status_badge(&trace.queue_state.finished)) }
            }
        }
    }
}

/// Renders the entries of the list of facts for what the submitter chose.
fn render_send_options(timeline: &Timeline, now: u64) -> Markup {
    html! {
        @if !timeline.original_sender.is_empty() {
            dt { "Originally from" } dd { (&*timeline.original_sender) }
        }
        @if timeline.send_at_ms != 0 {
            dt { "Send time" } dd { (web::time(timeline.send_at_ms, now)) }
        }
        @if let Some(labels) = &timeline.labels {
            @if !labels.subject().is_empty() { dt { "Subject" } dd { (labels.subject()) } }
            @if labels.tags().next().is_some() {
                dt { "Tags" }
                dd {
                    @for (at, tag) in labels.tags().enumerate() {
                        @if at > 0 { ", " }
                        a href=(web::url_with_query("/messages", &[("tag", tag)])) { (tag) }
                    }
                }
            }
            @if labels.metadata().next().is_some() {
                dt { "Metadata" }
                dd { @for (key, value) in labels.metadata() { div { (key) " = " (value) } } }
            }
        }
    }
}

fn render_queued_items(id: &str, all: &[ItemSummary], now: u64) -> Markup {
    let rows = html! {
        @for one in all {
            tr {
                td { (item::to(one)) }
                td { (status_badge(item::state_name(one, now))) }
                td { (items::render_next_attempt(one, now)) }
                td.wide { (item::reason(one)) }
                td.num { @if one.state != "Settled" { (render_item_action_buttons(id, one, now)) } }
            }
        }
    };
    web::table(
        "Queued items",
        &["To", "State", "Next attempt", "Reason", ">Actions"],
        rows,
    )
}

fn render_item_action_buttons(id: &str, one: &ItemSummary, now: u64) -> Markup {
    let name = one.item.as_ref().map_or_else(|| id.to_owned(), items::name);
    let target = web::url_with_query(
        "/queue/confirm",
        &[("action", "drop"), ("message", name.as_str())],
    );
    html! {
        form.inline method="post" action="/queue/act" {
            (actions::hidden_item_fields(std::slice::from_ref(one), Some(id)))
            @if one.state == "Held" {
                button name="action" value="release" { "Release" }
            } @else {
                @if !item::is_scheduled(one, now) {
                    button name="action" value="retry" { "Retry now" } " "
                }
                button name="action" value="hold" { "Hold" }
            }
        }
        " " a.button.danger href=(target) { "Drop…" }
    }
}

fn render_timeline(trace: &MessageTrace, now: u64) -> Markup {
    let traces = trace.timeline.recipient_traces();
    html! {
        @if let Some(failure) = &trace.failure {
            (page::error_notice(failure))
        } @else if traces.is_empty() {
            (web::empty("No events recorded.", html! { "The message history has no events for this message." }))
        }
        @if trace.timeline.other_tenants {
            (web::notice(StatusTone::Warn, html! { (capitalized(events::OTHER_TENANTS_NOTE)) "." }))
        }
        @for gap in &trace.timeline.gaps {
            (web::notice(StatusTone::Warn, html! { (capitalized(&format_event_detail(gap))) }))
        }
        @for one in traces.iter().take(RECIPIENTS_SHOWN_MAX) {
            h3 { (one.address) " " (status_badge(one.status)) }
            p { (page::render_cli_text(&one.verdict)) }
            @if !one.has_start { p.muted { "The earliest events for this recipient are not available." } }
            @if !one.events.is_empty() {
                ol.timeline { @for event in one.events { (render_event(event, now)) } }
            }
        }
        @if traces.len() > RECIPIENTS_SHOWN_MAX || trace.timeline.truncated {
            p {
                "This message has more recipients or events than are shown. "
                a href="/messages" { "Search for a recipient" } " to see that recipient's events."
            }
        }
    }
}

fn render_event(event: &Event, now: u64) -> Markup {
    let (host, address, tls, took) = connection_details(event);
    let parts = [
        ("Node", &*event.node),
        ("Host", host),
        ("Address", address),
        (
            "Source address",
            event.attempt().map_or("", |it| &it.source_address),
        ),
        ("TLS", tls),
        ("Took", took.as_str()),
    ];
    let known = parts.into_iter().filter(|(_, value)| !value.is_empty());
    let known: Vec<String> = known
        .map(|(name, value)| format!("{name}: {value}"))
        .collect();
    let text = format_event_detail(event);
    html! {
        li {
            (status_badge(event.kind.as_str())) " " (web::time(event.time_ms, now))
            @if event.attempt().is_some() {
                pre { (text) }
            } @else if !text.is_empty() {
                div { (text) }
            }
            div { small { (known.join(" · ")) } }
        }
    }
}

#[cfg(test)]
mod tests {
    use events::{DeliveryAttempt, EventKind, EventLabels};

    use super::*;

    #[test]
    fn a_reply_is_shown_in_full_and_as_text() {
        let reply = format!("<b>{}end", "long ".repeat(100));
        let event = Event {
            kind: EventKind::Deferred,
            detail: EventDetail::Attempt(DeliveryAttempt {
                text: reply.into(),
                ..DeliveryAttempt::default()
            }),
            ..Event::default()
        };
        let text = render_event(&event, 0).0;
        assert!(
            text.contains("<pre>&lt;b&gt;long") && text.contains("end</pre>"),
            "{text}"
        );
    }

    #[test]
    fn only_held_items_can_be_released_and_drop_asks_first() {
        let offered = |state: &str| {
            render_item_action_buttons(
                "ID",
                &ItemSummary {
                    state: state.into(),
                    ..ItemSummary::default()
                },
                0,
            )
            .0
        };
        let (held, waiting) = (offered("Held"), offered("Waiting"));
        assert!(held.contains("Release") && !held.contains("Retry"));
        assert!(waiting.contains("Retry") && !waiting.contains("Release"));
        assert!(waiting.contains("/queue/confirm?action=drop&amp;message=ID"));
    }

    #[test]
    fn labels_are_shown_as_text() {
        let labels = EventLabels::new(["<i>&x=1"], [("<u>", "<s>")], "<b>Hi");
        let event = Event {
            labels: Some(labels.into()),
            ..Event::default()
        };
        let text = render_send_options(&Timeline::new(Ulid::nil(), vec![event], 9), 0).0;
        for part in [
            "&lt;b&gt;Hi",
            "?tag=%3Ci%3E%26x%3D1",
            "&lt;u&gt; = &lt;s&gt;",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
