//! The Overview page: whether mail is flowing, and what needs attention.

use std::sync::Arc;
use std::time::Duration;

use admin_client::health::{QueueHealth, fetch_queue_health};
use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use events::text::format_time;
use events::{EventCounts, EventKind, ReportDimension, ReportQuery, ReportTable};
use futures::future::join5;
use maud::{Markup, html};
use proto::v1::ItemSummary;
use rpc::client::{QueueSummary, SummaryCompleteness};
use terminal::table::format_time_span;
use util::clock::unix_ms;
use web::{BarGroup, Page, Series, StatusTone};

use crate::page::{self, capitalized, pluralize};
use crate::refresh::{self, CachedQueryResult};
use crate::{ConsoleState, items, pauses, queue};

const HOUR_MS: u64 = 3_600_000;
/// Number of hours shown in the overview chart, one bar group each. The last is the current hour.
const CHART_HOURS: u64 = 24;
const OLDEST_ITEMS_SHOWN: usize = 5;
/// Age in milliseconds above which waiting mail is reported as a problem. Greylisting is over by
/// then.
const LATE_AFTER_MS: u64 = HOUR_MS;
/// Timeout for a queue node's status, after which it counts as unresponsive. Shorter than the
/// page's timeout, so that the other nodes still appear.
const NODE_STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const REFRESH_SECONDS: u32 = 10;

const CHART_SERIES: [(&str, StatusTone, &[EventKind]); 4] = [
    ("Accepted", StatusTone::Neutral, &[EventKind::Accepted]),
    (
        "Delivered",
        StatusTone::Good,
        &[EventKind::Delivered, EventKind::Relayed],
    ),
    ("Deferred", StatusTone::Warn, &[EventKind::Deferred]),
    (
        "Bounced",
        StatusTone::Bad,
        &[EventKind::Bounced, EventKind::Expired],
    ),
];

/// Caches the queries whose cost grows with the queue or the history. All viewers of a console have
/// the same permissions, so they can share the results.
#[derive(Default)]
pub(super) struct OverviewCache {
    summary: CachedQueryResult<(QueueSummary, SummaryCompleteness)>,
    oldest: CachedQueryResult<items::ItemPage>,
    report_with_event_kinds: CachedQueryResult<ReportTable>,
}

pub(super) async fn show_overview(
    State(console): State<ConsoleState>,
    Extension(cache): Extension<Arc<OverviewCache>>,
    headers: HeaderMap,
) -> Response {
    let may_reuse = refresh::is_auto_refresh(&headers);
    let now = unix_ms();
    let since_ms = (now / HOUR_MS).saturating_sub(CHART_HOURS - 1) * HOUR_MS;
    let query = ReportQuery {
        group_by: vec![ReportDimension::Hour],
        since_ms,
        ..ReportQuery::default()
    };
    let (client, unscheduled) = (&console.client, items::without_scheduled_mail());
    let (admin, history) = (client.admin_client(), client.history());
    let summary = admin.queue_summary_with_time_budget(None, queue::COUNT_TIME_BUDGET);
    let oldest = items::find_item_page(
        client,
        &unscheduled,
        None,
        OLDEST_ITEMS_SHOWN,
        Duration::ZERO,
    );
    let (summary, oldest, report_with_event_kinds, health, paused) = join5(
        page::with_read_timeout(cache.summary.get(may_reuse, summary)),
        page::with_read_timeout(cache.oldest.get(may_reuse, oldest)),
        page::with_read_timeout(
            cache
                .report_with_event_kinds
                .get(may_reuse, history.aggregate_events(&query)),
        ),
        page::with_read_timeout(fetch_queue_health(client, NODE_STATUS_TIMEOUT)),
        pauses::fetch_pauses(&console),
    )
    .await;
    let layout = Page::new("Overview", "/")
        .command("postroad status")
        .live(REFRESH_SECONDS);
    let summary = match summary {
        Err(failure) if report_with_event_kinds.is_err() && health.is_err() && oldest.is_err() => {
            // Put the error in an auto-refreshed element, so that it is replaced once the queue is
            // back.
            let content = html! { div id="overview" data-live { (page::error_notice(&failure)) } };
            return page::page_response(
                &console,
                layout.status(page::http_status_for_failure(&failure)),
                Ok(content),
            );
        }
        summary => summary,
    };
    let mut problems = mail_problem_notices(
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
        problems.extend(texts.map(|text| web::notice(StatusTone::Bad, text)));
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
    let (tone, text) = overall_status(
        problems.len(),
        is_complete,
        report_with_event_kinds.as_ref().ok(),
    );
    let content = html! {
        div id="overview" data-live {
            (web::notice(tone, html! { strong { (text) } }))
            @for problem in &problems { (problem) }
            h2 { "Last 24 hours" }
            @match &report_with_event_kinds {
                Ok(report) => { (render_traffic(report, since_ms)) }
                Err(failure) => { (page::error_notice(failure)) }
            }
            h2 { "Queue" }
            @match &summary {
                Ok((summary, counted)) => { (queue::render_totals(summary, *counted)) }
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
                    Ok(health) => { (render_node_table(health)) }
                    Err(failure) => { (page::error_notice(failure)) }
                }
            }
        }
    };
    page::page_response(&console, layout, Ok(content))
}

/// Returns the overview's headline status. Reports that mail is flowing only if some was delivered
/// and every check could be made.
fn overall_status(
    problems: usize,
    is_complete: bool,
    report_with_event_kinds: Option<&ReportTable>,
) -> (StatusTone, String) {
    let delivered = report_with_event_kinds.map_or(0, |it| {
        count_events_of_kinds(&it.total, &[EventKind::Delivered, EventKind::Relayed])
    });
    let failed = report_with_event_kinds.map_or(0, |it| {
        count_events_of_kinds(&it.total, &[EventKind::Bounced, EventKind::Expired])
    });
    if problems > 0 {
        (
            StatusTone::Warn,
            format!(
                "Needs attention: {}.",
                pluralize(problems as u64, "problem")
            ),
        )
    } else if !is_complete {
        (
            StatusTone::Warn,
            "Some status information is unavailable. See below.".into(),
        )
    } else if failed > delivered {
        (
            StatusTone::Warn,
            "More mail bounced than was delivered in the last 24 hours.".into(),
        )
    } else if delivered > 0 {
        (StatusTone::Good, "Mail is flowing.".into())
    } else {
        (
            StatusTone::Neutral,
            "No problems found, and no recent deliveries are recorded.".into(),
        )
    }
}

fn mail_problem_notices(held: u64, pauses: u64, oldest: &[ItemSummary], now: u64) -> Vec<Markup> {
    let mut all = Vec::new();
    let mut add = |text: String, href: &str, remedy: &str| {
        all.push(web::notice(
            StatusTone::Warn,
            html! { (text) " " a href=(href) { (remedy) } },
        ));
    };
    let waiting = oldest
        .iter()
        .filter(|one| one.state == "Waiting" || one.state == "Leased");
    let since_ms = waiting.map(ItemSummary::waiting_since_ms).min();
    let age_ms = since_ms.map_or(0, |since_ms| now.saturating_sub(since_ms));
    if age_ms > LATE_AFTER_MS {
        add(
            format!(
                "Some mail has been waiting in the queue for {}.",
                format_time_span(age_ms)
            ),
            "/queue",
            "See why it is delayed",
        );
    }
    if held > 0 {
        let text = format!("{} on hold.", pluralize(held, "item"));
        add(text, "/queue?state=held#items", "Release or drop held mail");
    }
    if pauses > 0 {
        add(
            format!(
                "{} currently stopping delivery.",
                pluralize(pauses, "pause")
            ),
            "/queue#pauses",
            "Review or resume",
        );
    }
    all
}

fn count_events_of_kinds(counts: &EventCounts, kinds: &[EventKind]) -> u64 {
    kinds.iter().map(|kind| counts.count_for_kind(*kind)).sum()
}

/// Returns an event count and the link to those events.
fn count_with_link(
    counts: &EventCounts,
    kinds: &[EventKind],
    since: &str,
    until: &str,
) -> (u64, String) {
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
    (
        count_events_of_kinds(counts, kinds),
        web::url_with_query("/messages", &fields),
    )
}

/// Builds the chart data: one entry per hour, including hours without events.
fn hourly_bars(report_with_event_kinds: &ReportTable, since_ms: u64) -> Vec<BarGroup> {
    let none = EventCounts::default();
    let bar = |hour: u64| {
        let start_ms = since_ms + hour * HOUR_MS;
        let (since, until) = (format_time(start_ms), format_time(start_ms + HOUR_MS));
        let row = report_with_event_kinds
            .rows
            .iter()
            .find(|(key, _)| key.first() == Some(&since));
        let counts = row.map_or(&none, |(_, counts)| counts);
        BarGroup {
            label: since.replace('T', " ").replace(":00Z", " UTC"),
            values: CHART_SERIES
                .map(|(_, _, kinds)| count_with_link(counts, kinds, &since, &until))
                .into(),
        }
    };
    (0..CHART_HOURS).map(bar).collect()
}

fn render_traffic(report_with_event_kinds: &ReportTable, since_ms: u64) -> Markup {
    if report_with_event_kinds.total.total_events() == 0 && report_with_event_kinds.gaps.is_empty()
    {
        let hint = html! {
            "Configure an application to send through the relay, or try " code { "postroad send" } "."
        };
        return web::empty("No mail in the last 24 hours.", hint);
    }
    let series = CHART_SERIES.map(|(name, tone, _)| Series { name, tone });
    html! {
        div.stats {
            @for (name, _, kinds) in CHART_SERIES {
                @let total = count_with_link(&report_with_event_kinds.total, kinds, &format_time(since_ms), "");
                (web::stat(name, &web::format_number(total.0), &total.1))
            }
        }
        (web::chart("Events by hour", &series, &hourly_bars(report_with_event_kinds, since_ms)))
        @if !report_with_event_kinds.gaps.is_empty() {
            p.muted { "The message history has gaps in this period, so the numbers may be too low." }
        }
    }
}

fn render_node_table(health: &QueueHealth) -> Markup {
    let rows = html! {
        @for (state, cells) in health.nodes.iter().filter_map(|row| row.split_last()) {
            tr {
                @for cell in cells { td { (cell) } }
                @if state == "ok" {
                    td { (web::badge(StatusTone::Good, "Running")) }
                } @else {
                    td.wide { (web::badge(StatusTone::Bad, "Problem")) small { (state) } }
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

    fn report(kinds: &[EventKind]) -> ReportTable {
        let mut total = EventCounts::default();
        for &kind in kinds {
            total.count_event(&Event {
                kind,
                ..Event::default()
            });
        }
        let rows = vec![(vec!["1970-01-01T02:00:00Z".to_owned()], total.clone())];
        ReportTable {
            rows,
            total,
            ..ReportTable::default()
        }
    }

    #[test]
    fn status_is_good_only_with_deliveries_and_no_problems() {
        let tone = |problems, is_complete, kinds: &[EventKind]| {
            overall_status(problems, is_complete, Some(&report(kinds))).0
        };
        assert_eq!(tone(0, true, &[EventKind::Relayed]), StatusTone::Good);
        assert_eq!(tone(1, true, &[EventKind::Relayed]), StatusTone::Warn);
        assert_eq!(tone(0, false, &[EventKind::Relayed]), StatusTone::Warn);
        assert_eq!(tone(0, true, &[EventKind::Bounced]), StatusTone::Warn);
        assert_eq!(tone(0, true, &[EventKind::Accepted]), StatusTone::Neutral);
    }

    #[test]
    fn every_hour_has_a_bar_that_links_to_its_events() {
        let bars = hourly_bars(&report(&[EventKind::Delivered, EventKind::Relayed]), 0);
        assert_eq!((bars.len(), bars[1].values[1].0), (24, 0));
        assert_eq!(bars[2].label, "1970-01-01 02:00 UTC");
        let (delivered, link) = &bars[2].values[1];
        let params = web::FormParams::from_uri(&link.parse().unwrap());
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
        assert!(mail_problem_notices(0, 0, &oldest, LATE_AFTER_MS).is_empty());
        assert_eq!(
            mail_problem_notices(1, 1, &oldest, LATE_AFTER_MS + 1).len(),
            3
        );
    }
}
