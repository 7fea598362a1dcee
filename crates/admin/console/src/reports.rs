//! The Reports page: the figures of `postroad report`, each linked to its events.

pub(super) mod paging;

use admin_client::history::time_range_unix_ms;
use admin_client::report::{
    bounce_reasons_by_frequency, format_latency_percentile, missing_data_notes, sort_by_time,
    to_csv,
};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use events::{EventCounts, EventKind, OTHER_TAGS_KEY, ReportDimension, ReportQuery, ReportTable};
use maud::{Markup, html};
use settings::{TimeArgument, history};
use suppression::{DAY_MS, format_rfc3339};
use terminal::Failure;
use web::{FormParams, Page, StatusTone};

use crate::ConsoleState;
use crate::page::{page_response, shell_quote, with_read_timeout};

/// Maximum rows requested per report: enough for 40 days by hour.
const REPORT_ROWS_MAX: usize = 1_000;
const DEFAULT_SINCE_PARAM: &str = "7d";
const HOUR_MS: u64 = 3_600_000;
/// The query fields, which are named like the command's flags.
const REPORT_FORM_FIELDS: [&str; 7] = ["by", "since", "until", "domain", "tenant", "class", "tag"];

const DELIVERED_KINDS: &[EventKind] = &[EventKind::Delivered, EventKind::Relayed];
const BOUNCED_KINDS: &[EventKind] = &[EventKind::Bounced, EventKind::Expired];
const COUNT_COLUMNS: [(&str, &[EventKind]); 7] = [
    ("Accepted", &[EventKind::Accepted]),
    ("Delivered", DELIVERED_KINDS),
    ("Deferred", &[EventKind::Deferred]),
    ("Bounced", BOUNCED_KINDS),
    ("Late bounces", &[EventKind::LateBounce]),
    ("Suppressed", &[EventKind::Suppressed]),
    ("Complaints", &[EventKind::Complained]),
];

pub(super) fn routes() -> Router<ConsoleState> {
    Router::new()
        .route("/reports", get(show_report))
        .route("/reports.csv", get(download_csv))
}

async fn show_report(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let params = FormParams::from_uri(&uri);
    let page = Page::new("Reports", "/reports").command(equivalent_cli_command(&params));
    match fetch_report(&console, &params).await {
        Ok((query, table)) => {
            let content =
                html! { (render_filter_form(&params)) (render_report(&params, &query, &table)) };
            page_response(&console, page, Ok(content))
        }
        Err(Failure::Usage(text)) => {
            let content = html! {
                (render_filter_form(&params))
                (web::notice(StatusTone::Bad, html! { (text) }))
            };
            page_response(&console, page.status(StatusCode::BAD_REQUEST), Ok(content))
        }
        Err(failure) => page_response(&console, page, Err(failure)),
    }
}

async fn download_csv(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let result = fetch_report(&console, &FormParams::from_uri(&uri)).await;
    let csv =
        result.and_then(|(query, table)| to_csv(&query.group_by, &table).map_err(Failure::failed));
    let headers = [
        (header::CONTENT_TYPE, "text/csv; charset=utf-8"),
        (
            header::CONTENT_DISPOSITION,
            "attachment; filename=\"report.csv\"",
        ),
    ];
    match csv {
        Ok(csv) => (headers, csv).into_response(),
        Err(failure) => page_response(&console, Page::new("Reports", "/reports"), Err(failure)),
    }
}

async fn fetch_report(
    console: &ConsoleState,
    params: &FormParams,
) -> Result<(ReportQuery, ReportTable), Failure> {
    let query = parse_query(params)?;
    let mut table = with_read_timeout(console.client.history().aggregate_events(&query)).await?;
    sort_by_time(&query.group_by, &mut table);
    Ok((query, table))
}

/// Builds the report query from the form fields. The query has exactly one dimension.
fn parse_query(params: &FormParams) -> Result<ReportQuery, Failure> {
    let moment = |text: &str| text.parse::<TimeArgument>().map_err(Failure::usage);
    let since = moment(params.get("since").unwrap_or(DEFAULT_SINCE_PARAM))?;
    let until = params.get("until").map(moment).transpose()?;
    let (since_ms, until_ms) = time_range_unix_ms(Some(since), until)?;
    let by = params
        .get("by")
        .unwrap_or("domain")
        .parse::<ReportDimension>();
    let domain = params.get("domain");
    let domain = domain.map(|text| resource::parse_domain(text.trim_start_matches('@')));
    let tag = params.get("tag").map(history::tag);
    Ok(ReportQuery {
        group_by: vec![by.map_err(|error| Failure::Usage(error.to_string()))?],
        tenant: params.get("tenant").map(str::to_owned),
        domain: domain.transpose().map_err(Failure::usage)?,
        class: params.get("class").map(str::to_owned),
        tag: tag
            .transpose()
            .map_err(|error| Failure::Usage(error.to_string()))?,
        since_ms,
        until_ms,
        top: REPORT_ROWS_MAX,
    })
}

fn equivalent_cli_command(params: &FormParams) -> String {
    let mut command = "postroad report".to_owned();
    for name in REPORT_FORM_FIELDS {
        if let Some(value) = params.get(name) {
            command += &format!(" --{name} {}", shell_quote(value));
        }
    }
    command
}

/// Returns this report's URL with a different path or grouping.
fn report_url(path: &str, params: &FormParams, by: ReportDimension) -> String {
    let mut fields = REPORT_FORM_FIELDS.map(|name| (name, params.get(name).unwrap_or_default()));
    fields[0].1 = by.as_str();
    web::url_with_query(path, &fields)
}

fn dimension_title(by: ReportDimension) -> &'static str {
    match by {
        ReportDimension::Domain => "Domain",
        ReportDimension::Tenant => "Tenant",
        ReportDimension::Class => "Class",
        ReportDimension::Tag => "Tag",
        ReportDimension::Day => "Day",
        ReportDimension::Hour => "Hour",
    }
}

fn render_filter_form(params: &FormParams) -> Markup {
    let since = params.get("since").unwrap_or(DEFAULT_SINCE_PARAM);
    html! {
        form.toolbar method="get" action="/reports" {
            input type="hidden" name="by" value=[params.get("by")];
            label { "Since" input name="since" size="10" value=(since); }
            label {
                "Until" input name="until" size="10" placeholder="now" value=[params.get("until")];
            }
            label.grow { "Recipient domain" input name="domain" value=[params.get("domain")]; }
            label { "Tenant" input name="tenant" size="12" value=[params.get("tenant")]; }
            label { "Class" input name="class" size="12" value=[params.get("class")]; }
            label { "Tag" input name="tag" size="12" value=[params.get("tag")]; }
            button.primary { "Show" }
        }
    }
}

/// The Messages page filters that select the events counted in a report cell.
#[derive(Clone)]
struct EventSelection {
    domain: String,
    tenant: String,
    class: String,
    tag: String,
    since_ms: u64,
    until_ms: Option<u64>,
}

impl EventSelection {
    /// Builds the filters for a whole report. The time span comes from `table`, because a report
    /// widens the requested span to whole hours.
    fn from_report(query: &ReportQuery, table: &ReportTable) -> EventSelection {
        EventSelection {
            domain: query.domain.clone().unwrap_or_default(),
            tenant: query.tenant.clone().unwrap_or_default(),
            class: query.class.clone().unwrap_or_default(),
            tag: query.tag.clone().unwrap_or_default(),
            since_ms: table.since_ms,
            until_ms: (query.until_ms > 0).then_some(table.until_ms),
        }
    }

    fn for_row(&self, by: ReportDimension, key: &str) -> EventSelection {
        let mut row = self.clone();
        match by {
            ReportDimension::Domain => row.domain = key.to_owned(),
            ReportDimension::Tenant => row.tenant = key.to_owned(),
            ReportDimension::Class => row.class = key.to_owned(),
            ReportDimension::Tag => row.tag = key.to_owned(),
            ReportDimension::Day | ReportDimension::Hour => {
                if let Ok(TimeArgument::At(start)) = key.parse::<TimeArgument>() {
                    let length = if by == ReportDimension::Day {
                        DAY_MS
                    } else {
                        HOUR_MS
                    };
                    row.since_ms = start.max(self.since_ms);
                    row.until_ms = Some(self.until_ms.unwrap_or(u64::MAX).min(start + length));
                }
            }
        }
        row
    }

    fn messages_page_url(&self, kinds: &[EventKind]) -> String {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.as_str()).collect();
        let (result, since) = (names.join(","), format_rfc3339(self.since_ms));
        let until = self.until_ms.map(format_rfc3339).unwrap_or_default();
        let fields = [
            ("result", result.as_str()),
            ("domain", self.domain.as_str()),
            ("tenant", self.tenant.as_str()),
            ("class", self.class.as_str()),
            ("tag", self.tag.as_str()),
            ("since", since.as_str()),
            ("until", until.as_str()),
        ];
        web::url_with_query("/messages", &fields)
    }
}

fn count_events_of_kinds(counts: &EventCounts, kinds: &[EventKind]) -> u64 {
    kinds.iter().map(|kind| counts.count_for_kind(*kind)).sum()
}

fn format_percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return "-".to_owned();
    }
    format!("{:.1}%", 100.0 * part as f64 / whole as f64)
}

/// Formats bounces as a percentage of bounced plus delivered mail. Waiting mail is excluded, so
/// that a backlog does not lower the rate.
fn format_bounce_rate(counts: &EventCounts) -> String {
    let bounced = count_events_of_kinds(counts, BOUNCED_KINDS);
    format_percent(
        bounced,
        bounced + count_events_of_kinds(counts, DELIVERED_KINDS),
    )
}

fn render_report(params: &FormParams, query: &ReportQuery, table: &ReportTable) -> Markup {
    let (all, total) = (EventSelection::from_report(query, table), &table.total);
    let notes = missing_data_notes(query, table);
    html! {
        @for note in notes.lines() { (web::notice(StatusTone::Warn, html! { (note) })) }
        @if total.total_events() == 0 {
            (web::empty("No mail in this period", html! {
                "Choose an earlier start time, such as " code { "30d" } ", or remove a filter."
            }))
        } @else {
            div.stats {
                @for (name, kinds) in &COUNT_COLUMNS[..4] {
                    @let count = web::format_number(count_events_of_kinds(total, kinds));
                    (web::stat(name, &count, &all.messages_page_url(kinds)))
                }
                @let rate = format_bounce_rate(total);
                (web::stat("Bounce rate", &rate, &all.messages_page_url(BOUNCED_KINDS)))
                @let median = format_latency_percentile(total, 50.0);
                (web::stat("Median delay", &median, &all.messages_page_url(DELIVERED_KINDS)))
            }
            (render_breakdown_table(params, query.group_by[0], table, &all))
            h2 { "Bounce reasons" }
            (render_bounce_reasons(total, &all))
        }
    }
}

fn render_breakdown_table(
    params: &FormParams,
    by: ReportDimension,
    table: &ReportTable,
    all: &EventSelection,
) -> Markup {
    let mut rows: Vec<_> = table.rows.iter().collect();
    if matches!(by, ReportDimension::Day | ReportDimension::Hour) {
        rows.reverse();
    }
    let (shown, pager) =
        paging::paginate_rows(&rows, params, "page", &report_url("/reports", params, by));
    let counted = COUNT_COLUMNS.map(|(name, _)| format!(">{name}"));
    let mut headings = vec![dimension_title(by)];
    headings.extend(counted.iter().map(String::as_str));
    headings.extend([">Bounce rate", ">Median", ">95th pct."]);
    let body = html! {
        @for entry in shown {
            (render_report_row(by, entry.0.first().map_or("", String::as_str), &entry.1, all))
        }
    };
    html! {
        nav.tabs aria-label="Group by" {
            @for one in ReportDimension::ALL {
                @let current = (one == by).then_some("page");
                a href=(report_url("/reports", params, one)) aria-current=[current] { (dimension_title(one)) }
            }
        }
        (web::table("Report", &headings, body))
        (pager)
        p.muted {
            "Counts are per recipient, and times are in UTC. Bounced includes expired mail. "
            "The median and the 95th percentile measure the delay from acceptance to delivery."
            @if by == ReportDimension::Tag { " Mail with several tags counts in the row of each." }
        }
        p { a.button href=(report_url("/reports.csv", params, by)) { "Download CSV" } }
    }
}

fn render_report_row(
    by: ReportDimension,
    key: &str,
    counts: &EventCounts,
    all: &EventSelection,
) -> Markup {
    let selection = all.for_row(by, key);
    // A search has room for only one tag.
    let is_two_tags = by == ReportDimension::Tag && !all.tag.is_empty() && all.tag != key;
    let has_filter = !key.is_empty() && key != OTHER_TAGS_KEY && !is_two_tags;
    html! {
        tr {
            td { @if key.is_empty() { span.muted { "none" } } @else { (key) } }
            @for (_, kinds) in COUNT_COLUMNS {
                @let count = count_events_of_kinds(counts, kinds);
                td.num {
                    @if count == 0 || !has_filter {
                        span.muted { (web::format_number(count)) }
                    } @else {
                        a href=(selection.messages_page_url(kinds)) { (web::format_number(count)) }
                    }
                }
            }
            td.num { (format_bounce_rate(counts)) }
            td.num { (format_latency_percentile(counts, 50.0)) }
            td.num { (format_latency_percentile(counts, 95.0)) }
        }
    }
}

fn render_bounce_reasons(total: &EventCounts, all: &EventSelection) -> Markup {
    let reasons = bounce_reasons_by_frequency(total);
    if reasons.is_empty() {
        return web::empty(
            "No bounces",
            html! { "No recipients were rejected in this period." },
        );
    }
    let rows = html! {
        @for reason in reasons {
            @let count = total.bounces_with_reason(reason);
            tr {
                td { (reason.to_string().replace('_', " ")) }
                td.num { (web::format_number(count)) }
                td.num { (format_percent(count, total.count_for_kind(EventKind::Bounced))) }
            }
        }
    };
    html! {
        (web::table("Bounce reasons", &["Reason", ">Recipients", ">Share"], rows))
        p { a href=(all.messages_page_url(&[EventKind::Bounced])) { "Show bounces and their SMTP replies" } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_query_string(text: &str) -> Result<ReportQuery, Failure> {
        parse_query(&FormParams::parse(text.as_bytes()))
    }

    #[test]
    fn a_query_is_checked_and_bounded() {
        let result = parse_query_string("by=day&domain=@Shop.Example&tenant=").unwrap();
        assert_eq!(result.group_by, [ReportDimension::Day]);
        assert_eq!(result.domain.as_deref(), Some("shop.example"));
        assert_eq!((result.tenant, result.top), (None, REPORT_ROWS_MAX));
        for wrong in ["by=colour", "since=soon", "since=1d&until=2d", "domain=a+b"] {
            assert!(
                matches!(parse_query_string(wrong), Err(Failure::Usage(_))),
                "{wrong}"
            );
        }
    }

    #[test]
    fn day_row_link_is_clamped_to_report_span() {
        let table = ReportTable {
            since_ms: DAY_MS + HOUR_MS,
            ..ReportTable::default()
        };
        let all = EventSelection::from_report(&parse_query_string("class=bulk").unwrap(), &table);
        let link = all
            .for_row(ReportDimension::Day, "1970-01-02")
            .messages_page_url(BOUNCED_KINDS);
        let params = FormParams::from_uri(&link.parse().unwrap());
        assert_eq!(
            ["result", "class", "since", "until"].map(|name| params.get(name).unwrap()),
            [
                "bounced,expired",
                "bulk",
                "1970-01-02T01:00:00Z",
                "1970-01-03T00:00:00Z"
            ]
        );
    }
}
