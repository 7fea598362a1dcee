//! The Queue page: which mail is waiting, why, and for how long.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use admin_client::actions::{action_wording, item_filter};
use admin_client::delay::{DelayCause, query_delay_cause};
use admin_client::item;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use events::text::non_empty_or;
use futures::future::{join, join_all, join3, try_join_all};
use maud::{Markup, html};
use proto::v1::{DestinationSummary, ItemSummary};
use rpc::client::{QueueSummary, SummaryCompleteness};
use settings::Filter;
use terminal::Failure;
use terminal::table::truncate_text;
use util::clock::unix_ms;
use web::{FormParams, Page, format_number};

use crate::actions::{self, ITEM_FILTER_FIELDS};
use crate::flags::FormFlags;
use crate::items::{self, ItemPage, REASON_CHARS_MAX};
use crate::page::{self, capitalized, text_field};
use crate::{ConsoleState, pauses};

const ITEMS_PER_PAGE: usize = 50;
/// How long the Queue page searches for items that match a filter before it offers a link to
/// continue.
const SEARCH_TIME_BUDGET: Duration = Duration::from_millis(300);
/// Time budget for counting items. Counting runs on the queue node thread that also applies mail
/// commands.
pub(super) const COUNT_TIME_BUDGET: Duration = Duration::from_millis(200);
/// Maximum destinations explained. Each requires a request to every delivery node.
const DESTINATIONS_SHOWN_MAX: usize = 10;
/// Number of oldest items sampled for each destination's age and last error.
const OLDEST_ITEMS_SAMPLED: usize = 200;

pub(super) async fn show_queue(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let params = FormParams::from_uri(&uri);
    let flags = FormFlags::from_params(&params, &ITEM_FILTER_FIELDS);
    let layout = Page::new("Queue", "/queue").command(flags.to_command_line("queue list"));
    let list = fetch_item_page(&console, &params, &flags);
    let (list, destinations, paused) = join3(
        list,
        render_destinations(&console),
        pauses::fetch_pauses(&console),
    )
    .await;
    let head = html! { (actions::outcome_notice(&params)) (pauses::outcome_notice(&params)) };
    let (list, destinations) = match (list, destinations) {
        (Err(failure), Err(_)) => {
            return page::page_response_with_head(&console, layout, head, Err(failure));
        }
        both => both,
    };
    let now = unix_ms();
    let content = html! {
        (destinations.unwrap_or_else(|failure| page::error_notice(&failure)))
        @match &paused {
            Ok(paused) => { h2 id="pauses" { "Pauses" } (pauses::render_pauses_section(paused, now)) }
            Err(failure) => {
                @if !page::is_forbidden(failure) { h2 { "Pauses" } (page::error_notice(failure)) }
            }
        }
        h2 id="items" { "Items" }
        form.toolbar action="/queue#items" {
            (text_field(&params, "destination", "Destination", "example.com"))
            (text_field(&params, "recipient", "Recipient", "ann@example.com"))
            (text_field(&params, "sender", "Sender", "shop@example.org"))
            (text_field(&params, "tenant", "Tenant", "any"))
            (page::select(&params, "state", "State", &["waiting", "leased", "held"]))
            button.primary { "Filter" }
            @if !flags.is_empty() { a.button href="/queue#items" { "Clear" } }
        }
        @match &list {
            Ok(found) => { (render_item_list(found, &params, now)) }
            Err(failure) => { (page::error_notice(failure)) }
        }
    };
    page::page_response_with_head(&console, layout, head, Ok(content))
}

async fn fetch_item_page(
    console: &ConsoleState,
    params: &FormParams,
    flags: &FormFlags,
) -> Result<ItemPage, Failure> {
    let filter = item_filter(&flags.parse::<Filter>()?, None);
    let after = actions::parse_after_cursor(params)?;
    page::with_read_timeout(items::find_item_page(
        &console.client,
        &filter,
        after,
        ITEMS_PER_PAGE,
        SEARCH_TIME_BUDGET,
    ))
    .await
}

fn render_item_list(found: &ItemPage, params: &FormParams, now: u64) -> Markup {
    let list_after = |after: &str| {
        page::url_keeping_params("/queue", params, &ITEM_FILTER_FIELDS, &[("after", after)])
            + "#items"
    };
    html! {
        @if !found.items.is_empty() {
            (items::table("Items", &found.items, now))
        } @else if found.next.is_some() {
            (web::empty("No matches so far.", html! { "Only part of the queue has been searched." }))
        } @else {
            (web::empty("No items.", html! { "Delivered and failed mail leaves the queue." }))
        }
        div.toolbar {
            @if params.get("after").is_some() { a.button href=(list_after("")) { "Oldest" } }
            @if let Some(next) = &found.next {
                a.button href=(list_after(&items::name(next))) { "Newer" }
            }
            @if !found.items.is_empty() {
                span.grow {}
                @for action in actions::QUEUE_ACTIONS {
                    @let verb = action_wording(action).verb;
                    @let more = [("action", verb)];
                    @let target = page::url_keeping_params("/queue/confirm", params, &ITEM_FILTER_FIELDS, &more);
                    a.button.danger[verb == "drop"] href=(target) {
                        (capitalized(verb)) " all matching…"
                    }
                }
            }
        }
    }
}

/// Renders the number of queue items in each state, each linked to its listing.
pub(super) fn render_totals(summary: &QueueSummary, counted: SummaryCompleteness) -> Markup {
    html! {
        div.stats {
            (web::stat("Messages in the queue", &format_number(summary.messages), "/queue#items"))
            (web::stat("Waiting", &format_number(summary.waiting), "/queue?state=waiting#items"))
            (web::stat("Being delivered", &format_number(summary.leased), "/queue?state=leased#items"))
            (web::stat("Held", &format_number(summary.held), "/queue?state=held#items"))
        }
        @if counted == SummaryCompleteness::Part {
            p.muted {
                "The queue is too large to count on this page, so these numbers may be too low. "
                code { "postroad queue summary" } " counts the entire queue."
            }
        }
    }
}

async fn render_destinations(console: &ConsoleState) -> Result<Markup, Failure> {
    let (client, admin) = (&console.client, console.client.admin_client());
    let unscheduled = items::without_scheduled_mail();
    let sample = items::find_item_page(
        client,
        &unscheduled,
        None,
        OLDEST_ITEMS_SAMPLED,
        Duration::ZERO,
    );
    let (summary, sample) = join(
        page::with_read_timeout(
            admin.queue_summary_with_time_budget(Some(DESTINATIONS_SHOWN_MAX), COUNT_TIME_BUDGET),
        ),
        page::with_read_timeout(sample),
    )
    .await;
    let ((mut summary, counted), sample) = (summary?, sample.unwrap_or_default().items);
    let mut title = "Destinations with the most mail";
    if counted == SummaryCompleteness::TotalsOnly {
        // The summary is paged by destination name, so a partial summary may miss the largest
        // destinations. Use those of the oldest mail instead.
        title = "Destinations of the oldest mail";
        let mut calls = Vec::new();
        for name in most_frequent_destinations(&sample) {
            calls.push(admin.destination_summary(name));
        }
        summary.destinations = page::with_read_timeout(try_join_all(calls)).await?;
    }
    summary
        .destinations
        .retain(|one| one.waiting + one.leased + one.held > 0);
    let mut rows = Vec::new();
    for destination in &summary.destinations {
        rows.push(fetch_destination_row(console, destination, &sample));
    }
    let rows = join_all(rows).await;
    let headings = [
        "Destination",
        ">Waiting",
        ">Being delivered",
        ">Held",
        "Oldest",
        "Delayed by",
    ];
    Ok(html! {
        (render_totals(&summary, counted))
        @if !rows.is_empty() {
            h2 { (title) }
            (web::table("Destinations", &headings, html! { @for row in &rows { (row) } }))
        }
    })
}

/// The destinations with the most items in the sample, largest first.
fn most_frequent_destinations(sample: &[ItemSummary]) -> Vec<&str> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for item in sample {
        *counts.entry(item.destination.as_str()).or_default() += 1;
    }
    let mut names: Vec<&str> = counts.keys().copied().collect();
    names.sort_by_key(|name| Reverse(counts[name]));
    names.truncate(DESTINATIONS_SHOWN_MAX);
    names
}

async fn fetch_destination_row(
    console: &ConsoleState,
    one: &DestinationSummary,
    sample: &[ItemSummary],
) -> Markup {
    let oldest = sample
        .iter()
        .find(|item| item.destination == one.destination);
    // Ignore a failure: tenants may not query the delivery nodes, and the row then shows the oldest
    // item's own reason.
    let cause =
        page::with_read_timeout(query_delay_cause(&console.client, &one.destination, oldest)).await;
    render_destination_row(one, oldest, cause.ok(), unix_ms())
}

fn render_destination_row(
    one: &DestinationSummary,
    oldest: Option<&ItemSummary>,
    cause: Option<DelayCause>,
    now: u64,
) -> Markup {
    let link = |state: &str| {
        web::url_with_query(
            "/queue",
            &[("destination", one.destination.as_str()), ("state", state)],
        ) + "#items"
    };
    let (provider, held_by) = cause
        .map(|it| (it.provider, it.held_by))
        .unwrap_or_default();
    let held_by = held_by.or_else(|| oldest.map(item::reason));
    html! {
        tr {
            td {
                a href=(link("")) { (non_empty_or(&one.destination, "-")) }
                @if !provider.is_empty() && provider != one.destination { small { (provider) } }
            }
            td.num { a href=(link("waiting")) { (format_number(one.waiting)) } }
            td.num { a href=(link("leased")) { (format_number(one.leased)) } }
            td.num { a href=(link("held")) { (format_number(one.held)) } }
            td { @if let Some(it) = oldest { (web::time(it.arrived_ms, now)) } @else { "-" } }
            td.wide {
                @if let Some(text) = &held_by {
                    (page::render_cli_text(&truncate_text(text, REASON_CHARS_MAX)))
                } @else {
                    a href=(link("")) { "View items" }
                }
            }
        }
    }
}
