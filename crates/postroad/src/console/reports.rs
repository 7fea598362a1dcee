//! The Reports page: the figures of `postroad report`, each linked to its events.

pub(super) mod paging;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use events::{Counts, Dimension, Kind, ReportQuery, Table};
use maud::{Markup, html};
use suppression::{DAY_MS, format_time};
use web::{Page, Params, Tone};

use super::Console;
use super::page::{respond, shell_quote, with_read_timeout};
use crate::admin::history::{report, time_span};
use crate::failure::Failure;
use crate::settings::Moment;

/// Maximum rows requested per report: enough for 40 days by hour.
const ROWS_MAX: usize = 1_000;
const SINCE_DEFAULT: &str = "7d";
const HOUR_MS: u64 = 3_600_000;
/// The query fields, which are named like the command's flags.
const FIELDS: [&str; 6] = ["by", "since", "until", "domain", "tenant", "class"];

const DELIVERED: &[Kind] = &[Kind::Delivered, Kind::Relayed];
const BOUNCED: &[Kind] = &[Kind::Bounced, Kind::Expired];
const COLUMNS: [(&str, &[Kind]); 7] = [
    ("Accepted", &[Kind::Accepted]),
    ("Delivered", DELIVERED),
    ("Deferred", &[Kind::Deferred]),
    ("Bounced", BOUNCED),
    ("Late bounces", &[Kind::LateBounce]),
    ("Suppressed", &[Kind::Suppressed]),
    ("Complaints", &[Kind::Complained]),
];

pub(super) fn routes() -> Router<Console> {
    Router::new()
        .route("/reports", get(show))
        .route("/reports.csv", get(download))
}

async fn show(State(console): State<Console>, uri: Uri) -> Response {
    let params = Params::from_uri(&uri);
    let page = Page::new("Reports", "/reports").command(command(&params));
    match fetch_report(&console, &params).await {
        Ok((query, table)) => {
            let content = html! { (filters(&params)) (render_report(&params, &query, &table)) };
            respond(&console, page, Ok(content))
        }
        Err(Failure::Usage(text)) => {
            let content = html! { (filters(&params)) (web::notice(Tone::Bad, html! { (text) })) };
            respond(&console, page.status(StatusCode::BAD_REQUEST), Ok(content))
        }
        Err(failure) => respond(&console, page, Err(failure)),
    }
}

async fn download(State(console): State<Console>, uri: Uri) -> Response {
    let result = fetch_report(&console, &Params::from_uri(&uri)).await;
    let csv = result.and_then(|(query, table)| {
        report::to_csv(&query.group_by, &table).map_err(Failure::failed)
    });
    let headers = [
        (header::CONTENT_TYPE, "text/csv; charset=utf-8"),
        (
            header::CONTENT_DISPOSITION,
            "attachment; filename=\"report.csv\"",
        ),
    ];
    match csv {
        Ok(csv) => (headers, csv).into_response(),
        Err(failure) => respond(&console, Page::new("Reports", "/reports"), Err(failure)),
    }
}

async fn fetch_report(console: &Console, params: &Params) -> Result<(ReportQuery, Table), Failure> {
    let query = parse_query(params)?;
    let mut table = with_read_timeout(console.client.history().report(&query)).await?;
    report::sort_by_time(&query.group_by, &mut table);
    Ok((query, table))
}

/// Builds the report query from the form fields. The query has exactly one dimension.
fn parse_query(params: &Params) -> Result<ReportQuery, Failure> {
    let moment = |text: &str| text.parse::<Moment>().map_err(Failure::usage);
    let since = moment(params.get("since").unwrap_or(SINCE_DEFAULT))?;
    let until = params.get("until").map(moment).transpose()?;
    let (since_ms, until_ms) = time_span(Some(since), until)?;
    let by = params.get("by").unwrap_or("domain").parse::<Dimension>();
    let domain = params.get("domain");
    let domain = domain.map(|text| resource::parse_domain(text.trim_start_matches('@')));
    Ok(ReportQuery {
        group_by: vec![by.map_err(|error| Failure::Usage(error.to_string()))?],
        tenant: params.get("tenant").map(str::to_owned),
        domain: domain.transpose().map_err(Failure::usage)?,
        class: params.get("class").map(str::to_owned),
        since_ms,
        until_ms,
        top: ROWS_MAX,
    })
}

fn command(params: &Params) -> String {
    let mut command = "postroad report".to_owned();
    for name in FIELDS {
        if let Some(value) = params.get(name) {
            command += &format!(" --{name} {}", shell_quote(value));
        }
    }
    command
}

/// Returns this report's URL with a different path or grouping.
fn link(path: &str, params: &Params, by: Dimension) -> String {
    let mut fields = FIELDS.map(|name| (name, params.get(name).unwrap_or_default()));
    fields[0].1 = by.as_str();
    web::url(path, &fields)
}

fn title(by: Dimension) -> &'static str {
    match by {
        Dimension::Domain => "Domain",
        Dimension::Tenant => "Tenant",
        Dimension::Class => "Class",
        Dimension::Day => "Day",
        Dimension::Hour => "Hour",
    }
}

fn filters(params: &Params) -> Markup {
    let since = params.get("since").unwrap_or(SINCE_DEFAULT);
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
            button.primary { "Show" }
        }
    }
}

/// The Messages page filters that select the events counted in a report cell.
#[derive(Clone)]
struct Selection {
    domain: String,
    tenant: String,
    class: String,
    since_ms: u64,
    until_ms: Option<u64>,
}

impl Selection {
    /// Builds the filters for a whole report. The time span comes from `table`, because a report
    /// widens the requested span to whole hours.
    fn from_report(query: &ReportQuery, table: &Table) -> Selection {
        Selection {
            domain: query.domain.clone().unwrap_or_default(),
            tenant: query.tenant.clone().unwrap_or_default(),
            class: query.class.clone().unwrap_or_default(),
            since_ms: table.since_ms,
            until_ms: (query.until_ms > 0).then_some(table.until_ms),
        }
    }

    fn for_row(&self, by: Dimension, key: &str) -> Selection {
        let mut row = self.clone();
        match by {
            Dimension::Domain => row.domain = key.to_owned(),
            Dimension::Tenant => row.tenant = key.to_owned(),
            Dimension::Class => row.class = key.to_owned(),
            Dimension::Day | Dimension::Hour => {
                if let Ok(Moment::At(start)) = key.parse::<Moment>() {
                    let length = if by == Dimension::Day {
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

    fn link(&self, kinds: &[Kind]) -> String {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.as_str()).collect();
        let (result, since) = (names.join(","), format_time(self.since_ms));
        let until = self.until_ms.map(format_time).unwrap_or_default();
        let fields = [
            ("result", result.as_str()),
            ("domain", self.domain.as_str()),
            ("tenant", self.tenant.as_str()),
            ("class", self.class.as_str()),
            ("since", since.as_str()),
            ("until", until.as_str()),
        ];
        web::url("/messages", &fields)
    }
}

fn sum(counts: &Counts, kinds: &[Kind]) -> u64 {
    kinds.iter().map(|kind| counts.by_kind(*kind)).sum()
}

fn percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return "-".to_owned();
    }
    format!("{:.1}%", 100.0 * part as f64 / whole as f64)
}

/// Formats bounces as a percentage of bounced plus delivered mail. Waiting mail is excluded, so
/// that a backlog does not lower the rate.
fn bounce_rate(counts: &Counts) -> String {
    let bounced = sum(counts, BOUNCED);
    percent(bounced, bounced + sum(counts, DELIVERED))
}

fn render_report(params: &Params, query: &ReportQuery, table: &Table) -> Markup {
    let (all, total) = (Selection::from_report(query, table), &table.total);
    let notes = report::notes(query, table);
    html! {
        @for note in notes.lines() { (web::notice(Tone::Warn, html! { (note) })) }
        @if total.events() == 0 {
            (web::empty("No mail in this period", html! {
                "Choose an earlier start, such as " code { "30d" } ", or remove a filter."
            }))
        } @else {
            div.stats {
                @for (name, kinds) in &COLUMNS[..4] {
                    (web::stat(name, &web::format_number(sum(total, kinds)), &all.link(kinds)))
                }
                (web::stat("Bounce rate", &bounce_rate(total), &all.link(BOUNCED)))
                (web::stat("Median delay", &report::format_latency_percentile(total, 50.0), &all.link(DELIVERED)))
            }
            (breakdown(params, query.group_by[0], table, &all))
            h2 { "Bounce reasons" }
            (reasons(total, &all))
        }
    }
}

fn breakdown(params: &Params, by: Dimension, table: &Table, all: &Selection) -> Markup {
    let mut rows: Vec<_> = table.rows.iter().collect();
    if matches!(by, Dimension::Day | Dimension::Hour) {
        rows.reverse();
    }
    let (shown, pager) = paging::paged(&rows, params, "page", &link("/reports", params, by));
    let counted = COLUMNS.map(|(name, _)| format!(">{name}"));
    let mut headings = vec![title(by)];
    headings.extend(counted.iter().map(String::as_str));
    headings.extend([">Bounce rate", ">Median", ">95th pct."]);
    let body = html! {
        @for entry in shown {
            (row(by, entry.0.first().map_or("", String::as_str), &entry.1, all))
        }
    };
    html! {
        nav.tabs aria-label="Group by" {
            @for one in Dimension::ALL {
                @let current = (one == by).then_some("page");
                a href=(link("/reports", params, one)) aria-current=[current] { (title(one)) }
            }
        }
        (web::table("Report", &headings, body))
        (pager)
        p.muted {
            "Figures count recipients, and times are in UTC. Bounced includes expired mail. "
            "The median and the 95th percentile measure the delay from acceptance to delivery."
        }
        p { a.button href=(link("/reports.csv", params, by)) { "Download CSV" } }
    }
}

fn row(by: Dimension, key: &str, counts: &Counts, all: &Selection) -> Markup {
    let selection = all.for_row(by, key);
    html! {
        tr {
            td { @if key.is_empty() { span.muted { "none" } } @else { (key) } }
            @for (_, kinds) in COLUMNS {
                @let count = sum(counts, kinds);
                td.num {
                    // Do not link a row with an empty key, because no filter selects those events.
                    @if count == 0 || key.is_empty() {
                        span.muted { (web::format_number(count)) }
                    } @else {
                        a href=(selection.link(kinds)) { (web::format_number(count)) }
                    }
                }
            }
            td.num { (bounce_rate(counts)) }
            td.num { (report::format_latency_percentile(counts, 50.0)) }
            td.num { (report::format_latency_percentile(counts, 95.0)) }
        }
    }
}

fn reasons(total: &Counts, all: &Selection) -> Markup {
    let reasons = report::top_reasons(total);
    if reasons.is_empty() {
        return web::empty(
            "No bounces",
            html! { "No recipient was refused in this period." },
        );
    }
    let rows = html! {
        @for reason in reasons {
            @let count = total.bounced(reason);
            tr {
                td { (reason.to_string().replace('_', " ")) }
                td.num { (web::format_number(count)) }
                td.num { (percent(count, total.by_kind(Kind::Bounced))) }
            }
        }
    };
    html! {
        (web::table("Bounce reasons", &["Reason", ">Recipients", ">Share"], rows))
        p { a href=(all.link(&[Kind::Bounced])) { "Show the bounces with their replies" } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Result<ReportQuery, Failure> {
        parse_query(&Params::parse(text.as_bytes()))
    }

    #[test]
    fn a_query_is_checked_and_bounded() {
        let result = query("by=day&domain=@Shop.Example&tenant=").unwrap();
        assert_eq!(result.group_by, [Dimension::Day]);
        assert_eq!(result.domain.as_deref(), Some("shop.example"));
        assert_eq!((result.tenant, result.top), (None, ROWS_MAX));
        for wrong in ["by=colour", "since=soon", "since=1d&until=2d", "domain=a+b"] {
            assert!(matches!(query(wrong), Err(Failure::Usage(_))), "{wrong}");
        }
    }

    #[test]
    fn day_row_link_is_clamped_to_report_span() {
        let table = Table {
            since_ms: DAY_MS + HOUR_MS,
            ..Table::default()
        };
        let all = Selection::from_report(&query("class=bulk").unwrap(), &table);
        let link = all.for_row(Dimension::Day, "1970-01-02").link(BOUNCED);
        let params = Params::from_uri(&link.parse().unwrap());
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
