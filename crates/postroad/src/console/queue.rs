//! The Queue page: which mail is waiting, why, and for how long.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use futures::future::{join, join_all, join3, try_join_all};
use maud::{Markup, html};
use proto::v1::{DestinationSummary, ItemFilter, ItemSummary};
use rpc::client::{Summary, SummaryCompleteness};
use util::clock::unix_ms;
use web::{Page, Params, format_number};

use super::actions::{self, FILTERS};
use super::flags::Flags;
use super::items::{self, ItemPage, REASON_CHARS_MAX};
use super::page::{self, capitalized, text_field};
use super::{Console, pauses};
use crate::admin::history::text::or_fallback;
use crate::admin::item;
use crate::admin::queue::action::words;
use crate::admin::queue::item_filter;
use crate::admin::table::truncate_text;
use crate::admin::why::{self, DelayCause};
use crate::failure::Failure;
use crate::settings::Filter;

const PAGE_ITEMS: usize = 50;
/// How long a filtered list searches before it offers to continue.
const SEARCH_BUDGET: Duration = Duration::from_millis(300);
/// Time budget for counting items. Counting runs on the queue node thread that also applies mail
/// commands.
pub(super) const COUNT_BUDGET: Duration = Duration::from_millis(200);
/// Maximum destinations explained. Each requires a request to every delivery node.
const DESTINATIONS_MAX: usize = 10;
/// Number of oldest items sampled for each destination's age and last error.
const SAMPLE_ITEMS: usize = 200;

pub(super) async fn show(State(console): State<Console>, uri: Uri) -> Response {
    let params = Params::from_uri(&uri);
    let flags = Flags::from_params(&params, &FILTERS);
    let layout = Page::new("Queue", "/queue").command(flags.command("queue list"));
    let list = list(&console, &params, &flags);
    let (list, destinations, paused) =
        join3(list, destinations(&console), pauses::list(&console)).await;
    let head = html! { (actions::outcome_notice(&params)) (pauses::outcome_notice(&params)) };
    let (list, destinations) = match (list, destinations) {
        (Err(failure), Err(_)) => return page::respond_below(&console, layout, head, Err(failure)),
        both => both,
    };
    let now = unix_ms();
    let content = html! {
        (destinations.unwrap_or_else(|failure| page::error_notice(&failure)))
        @match &paused {
            Ok(paused) => { h2 id="pauses" { "Pauses" } (pauses::section(paused, now)) }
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
            Ok(found) => { (item_list(found, &params, now)) }
            Err(failure) => { (page::error_notice(failure)) }
        }
    };
    page::respond_below(&console, layout, head, Ok(content))
}

async fn list(console: &Console, params: &Params, flags: &Flags) -> Result<ItemPage, Failure> {
    let filter = item_filter(&flags.parse::<Filter>()?, None);
    let after = actions::cursor(params)?;
    page::with_read_timeout(items::find(
        &console.client,
        &filter,
        after,
        PAGE_ITEMS,
        SEARCH_BUDGET,
    ))
    .await
}

fn item_list(found: &ItemPage, params: &Params, now: u64) -> Markup {
    let list_after =
        |after: &str| page::link("/queue", params, &FILTERS, &[("after", after)]) + "#items";
    html! {
        @if !found.items.is_empty() {
            (items::table("Items", &found.items, now))
        } @else if found.next.is_some() {
            (web::empty("No match so far.", html! { "Only part of the queue has been searched." }))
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
                @for action in actions::ALL {
                    @let verb = words(action).verb;
                    @let more = [("action", verb)];
                    @let target = page::link("/queue/confirm", params, &FILTERS, &more);
                    a.button.danger[verb == "drop"] href=(target) {
                        (capitalized(verb)) " all matching…"
                    }
                }
            }
        }
    }
}

/// Renders the number of queue items in each state, each linked to its listing.
pub(super) fn totals(summary: &Summary, counted: SummaryCompleteness) -> Markup {
    html! {
        div.stats {
            (web::stat("Messages in the queue", &format_number(summary.messages), "/queue#items"))
            (web::stat("Waiting", &format_number(summary.waiting), "/queue?state=waiting#items"))
            (web::stat("Being delivered", &format_number(summary.leased), "/queue?state=leased#items"))
            (web::stat("Held", &format_number(summary.held), "/queue?state=held#items"))
        }
        @if counted == SummaryCompleteness::Part {
            p.muted {
                "The queue is too large to count here, so these numbers may be too low. "
                code { "postroad queue summary" } " counts all of it."
            }
        }
    }
}

async fn destinations(console: &Console) -> Result<Markup, Failure> {
    let (client, admin) = (&console.client, console.client.admin());
    let everything = ItemFilter::default();
    let sample = items::find(client, &everything, None, SAMPLE_ITEMS, Duration::ZERO);
    let (summary, sample) = join(
        page::with_read_timeout(admin.summary_within(Some(DESTINATIONS_MAX), COUNT_BUDGET)),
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
        for name in most_frequent(&sample) {
            calls.push(admin.destination_summary(name));
        }
        summary.destinations = page::with_read_timeout(try_join_all(calls)).await?;
    }
    summary
        .destinations
        .retain(|one| one.waiting + one.leased + one.held > 0);
    let mut rows = Vec::new();
    for destination in &summary.destinations {
        rows.push(destination_row(console, destination, &sample));
    }
    let rows = join_all(rows).await;
    let headings = [
        "Destination",
        ">Waiting",
        ">Being delivered",
        ">Held",
        "Oldest",
        "Held by",
    ];
    Ok(html! {
        (totals(&summary, counted))
        @if !rows.is_empty() {
            h2 { (title) }
            (web::table("Destinations", &headings, html! { @for row in &rows { (row) } }))
        }
    })
}

/// The destinations with the most items in the sample, largest first.
fn most_frequent(sample: &[ItemSummary]) -> Vec<&str> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for item in sample {
        *counts.entry(item.destination.as_str()).or_default() += 1;
    }
    let mut names: Vec<&str> = counts.keys().copied().collect();
    names.sort_by_key(|name| Reverse(counts[name]));
    names.truncate(DESTINATIONS_MAX);
    names
}

async fn destination_row(
    console: &Console,
    one: &DestinationSummary,
    sample: &[ItemSummary],
) -> Markup {
    let oldest = sample
        .iter()
        .find(|item| item.destination == one.destination);
    // Tenants may not query the delivery nodes, but the items still have their own reasons.
    let cause =
        page::with_read_timeout(why::delay_cause(&console.client, &one.destination, oldest)).await;
    row(one, oldest, cause.ok(), unix_ms())
}

fn row(
    one: &DestinationSummary,
    oldest: Option<&ItemSummary>,
    cause: Option<DelayCause>,
    now: u64,
) -> Markup {
    let link = |state: &str| {
        web::url(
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
                a href=(link("")) { (or_fallback(&one.destination, "-")) }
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
                    a href=(link("")) { "See the items" }
                }
            }
        }
    }
}
