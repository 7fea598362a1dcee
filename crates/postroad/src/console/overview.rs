//! The Overview page: whether mail is flowing, and what needs attention.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use events::{Counts, Dimension, Kind, ReportQuery, Table};
use futures::future::join5;
use maud::{Markup, html};
use proto::v1::{ItemFilter, ItemSummary};
use rpc::client::{Summary, SummaryCompleteness};
use util::clock::unix_ms;
use web::{Bar, Page, Series, Tone};

use super::page::{self, capitalized, pluralize};
use super::refresh::{self, Cached};
use super::{Console, items, pauses, queue};
use crate::admin::history::text::format_time;
use crate::admin::status::{self, Health};
use crate::admin::table::format_span;

const HOUR_MS: u64 = 3_600_000;
/// Number of hours shown in the overview chart, one bar group each. The last is the current hour.
const HOURS: u64 = 24;
const OLDEST_ITEMS: usize = 5;
/// Age in milliseconds above which waiting mail is reported as a problem. Greylisting is over by
/// then.
const LATE_AFTER_MS: u64 = HOUR_MS;
/// Timeout for a queue node's status, after which it counts as unresponsive. Shorter than the
/// page's timeout, so that the other nodes still appear.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
const REFRESH_SECONDS: u32 = 10;

const METRICS: [(&str, Tone, &[Kind]); 4] = [
    ("Accepted", Tone::Neutral, &[Kind::Accepted]),
    ("Delivered", Tone::Good, &[Kind::Delivered, Kind::Relayed]),
    ("Deferred", Tone::Warn, &[Kind::Deferred]),
    ("Bounced", Tone::Bad, &[Kind::Bounced, Kind::Expired]),
];

/// Caches the queries whose cost grows with the queue or the history. All viewers of a console have
/// the same permissions, so they can share the results.
#[derive(Default)]
pub(super) struct Cache {
    summary: Cached<(Summary, SummaryCompleteness)>,
    oldest: Cached<items::ItemPage>,
    report: Cached<Table>,
}

pub(super) async fn show(
    State(console): State<Console>,
    Extension(cache): Extension<Arc<Cache>>,
    headers: HeaderMap,
) -> Response {
    let may_reuse = refresh::is_automatic(&headers);
    let now = unix_ms();
    let since_ms = (now / HOUR_MS).saturating_sub(HOURS - 1) * HOUR_MS;
    let query = ReportQuery {
        group_by: vec![Dimension::Hour],
        since_ms,
        ..ReportQuery::default()
    };
    let (client, everything) = (&console.client, ItemFilter::default());
    let (admin, history) = (client.admin(), client.history());
    let summary = admin.summary_within(None, queue::COUNT_BUDGET);
    let oldest = items::find(client, &everything, None, OLDEST_ITEMS, Duration::ZERO);
    let (summary, oldest, report, health, paused) = join5(
        page::with_read_timeout(cache.summary.get(may_reuse, summary)),
        page::with_read_timeout(cache.oldest.get(may_reuse, oldest)),
        page::with_read_timeout(cache.report.get(may_reuse, history.report(&query))),
        page::with_read_timeout(status::health(client, NODE_TIMEOUT)),
        pauses::list(&console),
    )
    .await;
    let layout = Page::new("Overview", "/")
        .command("postroad status")
        .live(REFRESH_SECONDS);
    let summary = match summary {
        Err(failure) if report.is_err() && health.is_err() && oldest.is_err() => {
            // Put the error in an auto-refreshed element, so that it is replaced once the queue is
            // back.
            let content = html! { div id="overview" data-live { (page::error_notice(&failure)) } };
            return page::respond(&console, layout.status(page::status(&failure)), Ok(content));
        }
        summary => summary,
    };
    let mut problems = mail_problems(
        summary.as_ref().map_or(0, |(summary, _)| summary.held),
        paused.map_or(0, |paused| paused.len() as u64),
        oldest
            .as_ref()
            .map(|oldest| oldest.items.as_slice())
            .unwrap_or_default(),
        now,
    );
    if let Ok(health) = &health {
        let texts = health
            .problems
            .iter()
            .map(|text| page::render_cli_text(&capitalized(text)));
        problems.extend(texts.map(|text| web::notice(Tone::Bad, text)));
    }
    let shows_nodes = !health.as_ref().is_err_and(page::is_forbidden);
    let is_counted = matches!(
        summary,
        Ok((
            _,
            SummaryCompleteness::TotalsOnly | SummaryCompleteness::All
        ))
    );
    let is_complete = is_counted && oldest.is_ok() && (health.is_ok() || !shows_nodes);
    let (tone, text) = overall_status(problems.len(), is_complete, report.as_ref().ok());
    let content = html! {
        div id="overview" data-live {
            (web::notice(tone, html! { strong { (text) } }))
            @for problem in &problems { (problem) }
            h2 { "Last 24 hours" }
            @match &report {
                Ok(report) => { (traffic(report, since_ms)) }
                Err(failure) => { (page::error_notice(failure)) }
            }
            h2 { "Queue" }
            @match &summary {
                Ok((summary, counted)) => { (queue::totals(summary, *counted)) }
                Err(failure) => { (page::error_notice(failure)) }
            }
            @if let Ok(oldest) = &oldest {
                @if !oldest.items.is_empty() {
                    h3 { "Oldest mail" }
                    (items::table("Oldest mail", &oldest.items, now))
                }
            }
            @if shows_nodes {
                h2 { "Queue nodes" }
                @match &health {
                    Ok(health) => { (nodes(health)) }
                    Err(failure) => { (page::error_notice(failure)) }
                }
            }
        }
    };
    page::respond(&console, layout, Ok(content))
}

/// Returns the overview's headline status. Reports that mail is flowing only if some was delivered
/// and every check could be made.
fn overall_status(problems: usize, is_complete: bool, report: Option<&Table>) -> (Tone, String) {
    let delivered = report.map_or(0, |it| sum(&it.total, &[Kind::Delivered, Kind::Relayed]));
    let failed = report.map_or(0, |it| sum(&it.total, &[Kind::Bounced, Kind::Expired]));
    if problems > 0 {
        (
            Tone::Warn,
            format!(
                "Needs attention: {}.",
                pluralize(problems as u64, "problem")
            ),
        )
    } else if !is_complete {
        (
            Tone::Warn,
            "Part of the relay's state is unknown. See below.".into(),
        )
    } else if failed > delivered {
        (
            Tone::Warn,
            "More mail bounced than was delivered in the last 24 hours.".into(),
        )
    } else if delivered > 0 {
        (Tone::Good, "Mail is flowing.".into())
    } else {
        (
            Tone::Neutral,
            "No problems found, and no recent deliveries are recorded.".into(),
        )
    }
}

fn mail_problems(held: u64, pauses: u64, oldest: &[ItemSummary], now: u64) -> Vec<Markup> {
    let mut all = Vec::new();
    let mut add = |text: String, href: &str, remedy: &str| {
        all.push(web::notice(
            Tone::Warn,
            html! { (text) " " a href=(href) { (remedy) } },
        ));
    };
    let waiting = oldest
        .iter()
        .find(|one| one.state == "Waiting" || one.state == "Leased");
    let age_ms = waiting.map_or(0, |one| now.saturating_sub(one.arrived_ms));
    if age_ms > LATE_AFTER_MS {
        add(
            format!("Mail has been waiting for {}.", format_span(age_ms)),
            "/queue",
            "See what holds it",
        );
    }
    if held > 0 {
        let text = format!("{} on hold.", pluralize(held, "item"));
        add(text, "/queue?state=held#items", "Release or drop held mail");
    }
    if pauses > 0 {
        add(
            format!("{} in effect.", pluralize(pauses, "pause")),
            "/queue#pauses",
            "Review or resume",
        );
    }
    all
}

fn sum(counts: &Counts, kinds: &[Kind]) -> u64 {
    kinds.iter().map(|kind| counts.by_kind(*kind)).sum()
}

/// Returns an event count and the link to those events.
fn count_with_link(counts: &Counts, kinds: &[Kind], since: &str, until: &str) -> (u64, String) {
    let result = kinds
        .iter()
        .map(|kind| kind.as_str())
        .collect::<Vec<_>>()
        .join(",");
    let fields = [
        ("result", result.as_str()),
        ("since", since),
        ("until", until),
    ];
    (sum(counts, kinds), web::url("/messages", &fields))
}

/// Builds the chart data: one entry per hour, including hours without events.
fn bars(report: &Table, since_ms: u64) -> Vec<Bar> {
    let none = Counts::default();
    let bar = |hour: u64| {
        let start_ms = since_ms + hour * HOUR_MS;
        let (since, until) = (format_time(start_ms), format_time(start_ms + HOUR_MS));
        let row = report
            .rows
            .iter()
            .find(|(key, _)| key.first() == Some(&since));
        let counts = row.map_or(&none, |(_, counts)| counts);
        Bar {
            label: since.replace('T', " ").replace(":00Z", " UTC"),
            values: METRICS
                .map(|(_, _, kinds)| count_with_link(counts, kinds, &since, &until))
                .into(),
        }
    };
    (0..HOURS).map(bar).collect()
}

fn traffic(report: &Table, since_ms: u64) -> Markup {
    if report.total.events() == 0 && report.gaps.is_empty() {
        let hint = html! {
            "Point an application at the relay, or try " code { "postroad send" } "."
        };
        return web::empty("No mail in the last 24 hours.", hint);
    }
    let series = METRICS.map(|(name, tone, _)| Series { name, tone });
    html! {
        div.stats {
            @for (name, _, kinds) in METRICS {
                @let total = count_with_link(&report.total, kinds, &format_time(since_ms), "");
                (web::stat(name, &web::format_number(total.0), &total.1))
            }
        }
        (web::chart("Events by hour", &series, &bars(report, since_ms)))
        @if !report.gaps.is_empty() {
            p.muted { "The history has gaps in this period, so the numbers may be too low." }
        }
    }
}

fn nodes(health: &Health) -> Markup {
    let rows = html! {
        @for (state, cells) in health.nodes.iter().filter_map(|row| row.split_last()) {
            tr {
                @for cell in cells { td { (cell) } }
                @if state == "ok" {
                    td { (web::badge(Tone::Good, "Running")) }
                } @else {
                    td.wide { (web::badge(Tone::Bad, "Problem")) small { (state) } }
                }
            }
        }
    };
    let headings = [
        "Node",
        "Address",
        "Version",
        "Leads",
        "Follows",
        "Disk",
        "Live data",
        "State",
    ];
    web::table("Queue nodes", &headings, rows)
}

#[cfg(test)]
mod tests {
    use events::Event;

    use super::*;

    fn report(kinds: &[Kind]) -> Table {
        let mut total = Counts::default();
        for &kind in kinds {
            total.add(&Event {
                kind,
                ..Event::default()
            });
        }
        let rows = vec![(vec!["1970-01-01T02:00:00Z".to_owned()], total.clone())];
        Table {
            rows,
            total,
            ..Table::default()
        }
    }

    #[test]
    fn status_is_good_only_with_deliveries_and_no_problems() {
        let tone = |problems, is_complete, kinds: &[Kind]| {
            overall_status(problems, is_complete, Some(&report(kinds))).0
        };
        assert_eq!(tone(0, true, &[Kind::Relayed]), Tone::Good);
        assert_eq!(tone(1, true, &[Kind::Relayed]), Tone::Warn);
        assert_eq!(tone(0, false, &[Kind::Relayed]), Tone::Warn);
        assert_eq!(tone(0, true, &[Kind::Bounced]), Tone::Warn);
        assert_eq!(tone(0, true, &[Kind::Accepted]), Tone::Neutral);
    }

    #[test]
    fn every_hour_has_a_bar_that_links_to_its_events() {
        let bars = bars(&report(&[Kind::Delivered, Kind::Relayed]), 0);
        assert_eq!((bars.len(), bars[1].values[1].0), (24, 0));
        assert_eq!(bars[2].label, "1970-01-01 02:00 UTC");
        let (delivered, link) = &bars[2].values[1];
        let params = web::Params::from_uri(&link.parse().unwrap());
        assert_eq!(
            (*delivered, params.get("result")),
            (2, Some("delivered,relayed"))
        );
        assert_eq!(params.get("until"), Some("1970-01-01T03:00:00Z"));
    }

    #[test]
    fn mail_is_late_after_an_hour() {
        let oldest = [ItemSummary {
            state: "Waiting".into(),
            ..ItemSummary::default()
        }];
        assert!(mail_problems(0, 0, &oldest, LATE_AFTER_MS).is_empty());
        assert_eq!(mail_problems(1, 1, &oldest, LATE_AFTER_MS + 1).len(), 3);
    }
}
