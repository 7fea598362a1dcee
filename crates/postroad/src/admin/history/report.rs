//! `postroad report`: counts and latencies as a table, JSON or CSV.

use std::cmp::Reverse;
use std::fmt::Display;

use events::{Event, EventCounts, EventKind, Reason, ReportDimension, ReportQuery, ReportTable};
use serde_json::{Value, json};
use settings::history::{Report, ReportGrouping, ReportOutput};
use suppression::file::escape_cell;
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};

use super::accounts;
use super::text::{format_duration, format_event_detail, format_time, non_empty_or};
use crate::admin::connect;
use crate::admin::names::{self, MailSelection};

/// Number of rows in a table grouped by domain or tag when `--top` is not given: one screen.
const DEFAULT_TOP_ROWS: usize = 50;
const LATENCY_PERCENTILES: [f64; 3] = [50.0, 95.0, 99.0];

/// Prints the report.
pub async fn run(settings: Report) -> Result<(), Failure> {
    let Report {
        by,
        tenant,
        domain,
        class,
        tag,
        account,
        output,
        ..
    } = settings;
    if (1..by.len()).any(|at| by[..at].contains(&by[at])) {
        return Err(Failure::usage(
            "--by contains a duplicate column; specify each column only once",
        ));
    }
    let (since_ms, until_ms) = super::time_range_unix_ms(Some(settings.since), settings.until)?;
    let is_long = output == ReportOutput::Table
        && by
            .iter()
            .any(|by| *by == ReportDimension::Domain || *by == ReportDimension::Tag);
    let top = settings
        .top
        .unwrap_or(if is_long { DEFAULT_TOP_ROWS } else { 0 });
    let stored = by.iter().filter_map(|column| match column {
        ReportGrouping::Stored(dimension) => Some(*dimension),
        ReportGrouping::Account => None,
    });
    let query = ReportQuery {
        group_by: stored.collect(),
        tenant,
        domain,
        class,
        tag,
        since_ms,
        until_ms,
        top,
    };
    let client = connect(&settings.connection)?;
    let mut report = if account.is_some() || by.contains(&ReportGrouping::Account) {
        accounts::build_report_by_account(client.history(), &query, &by, account.as_deref()).await?
    } else {
        client.history().aggregate_events(&query).await?
    };
    if report.total.total_events() == 0 {
        let selection = MailSelection {
            tenant: query.tenant.as_deref(),
            classes: query.class.as_slice(),
            destination: query.domain.as_deref(),
            provider: None,
        };
        names::warn_about_unknown_names(&client, selection).await;
    }
    sort_by_time(&by, &mut report);
    match output {
        ReportOutput::Table => print!(
            "{}{}",
            to_table(&by, &report),
            missing_data_notes(&query, &report)
        ),
        ReportOutput::Json => print_json(&to_json(&by, &query, &report)),
        ReportOutput::Csv => {
            print!("{}", to_csv(&by, &report).map_err(Failure::failed)?);
            eprint!("{}", missing_data_notes(&query, &report));
        }
    }
    Ok(())
}

/// Sorts the report's rows oldest first, if they are grouped by day or hour.
pub fn sort_by_time(by: &[impl PartialEq<ReportDimension>], report: &mut ReportTable) {
    for dimension in [ReportDimension::Day, ReportDimension::Hour] {
        if let Some(at) = by.iter().position(|by| *by == dimension) {
            report
                .rows
                .sort_by(|(a, _), (b, _)| a.get(at).cmp(&b.get(at)));
        }
    }
}

/// A percentile of the time from acceptance to delivery; `-` if nothing was delivered.
pub fn format_latency_percentile(counts: &EventCounts, percent: f64) -> String {
    let ms = counts.latency.percentile_ms(percent);
    ms.map_or("-".into(), format_duration)
}

fn has_omitted_rows(query: &ReportQuery, report: &ReportTable) -> bool {
    // Rows of tags overlap, so their sum cannot be compared with the total.
    if query.group_by.contains(&ReportDimension::Tag) {
        return query.top > 0 && report.rows.len() == query.top;
    }
    let shown: u64 = report
        .rows
        .iter()
        .map(|(_, counts)| counts.total_events())
        .sum();
    shown < report.total.total_events()
}

/// Returns notes about data missing from the report.
pub fn missing_data_notes(query: &ReportQuery, report: &ReportTable) -> String {
    let mut text = String::new();
    if has_omitted_rows(query, report) {
        text += &format!(
            "Only the top {} rows are shown; use --top 0 to show all rows.\n",
            query.top
        );
    }
    if report.since_ms > query.since_ms {
        text += &format!(
            "Counts before {} are incomplete because older events were deleted by the retention \
             policy.\n",
            format_time(report.since_ms)
        );
    }
    for gap in &report.gaps {
        text += &format!(
            "history gap: {}\n",
            sanitize_for_terminal(&format_event_detail(gap))
        );
    }
    text
}

fn to_table(by: &[impl Display], report: &ReportTable) -> String {
    // Rare event kinds get a column only if they occur.
    let mut kinds = EventKind::ALL.to_vec();
    kinds.retain(|kind| *kind <= EventKind::Expired || report.total.count_for_kind(*kind) > 0);
    let names = by
        .iter()
        .map(ToString::to_string)
        .chain(kinds.iter().map(|kind| kind.as_str().to_owned()));
    let mut heading: Vec<String> = names.map(|name| name.to_uppercase()).collect();
    heading.extend(LATENCY_PERCENTILES.map(|percent| format!("P{percent}")));
    heading.push("BOUNCE REASONS".into());

    let row = |mut cells: Vec<String>, counts: &EventCounts| {
        cells.resize(by.len(), String::new());
        cells.extend(
            kinds
                .iter()
                .map(|kind| counts.count_for_kind(*kind).to_string()),
        );
        cells.extend(LATENCY_PERCENTILES.map(|percent| format_latency_percentile(counts, percent)));
        cells.push(format_bounce_reasons(counts));
        cells
    };
    let mut rows = Vec::new();
    for (key, counts) in &report.rows {
        rows.push(row(
            key.iter()
                .map(|value| sanitize_for_terminal(non_empty_or(value, "-")))
                .collect(),
            counts,
        ));
    }
    rows.push(row(vec!["TOTAL".into()], &report.total));
    let heading: Vec<&str> = heading.iter().map(String::as_str).collect();
    format!(
        "from {} to {}\n\n{}",
        format_time(report.since_ms),
        format_time(report.until_ms),
        table(&heading, &rows)
    )
}

/// The bounce reasons that occur, the most frequent first.
pub fn bounce_reasons_by_frequency(counts: &EventCounts) -> Vec<Reason> {
    let mut reasons = Reason::ALL.to_vec();
    reasons.retain(|reason| counts.bounces_with_reason(*reason) > 0);
    reasons.sort_by_key(|reason| Reverse(counts.bounces_with_reason(*reason)));
    reasons
}

fn format_bounce_reasons(counts: &EventCounts) -> String {
    let reasons = bounce_reasons_by_frequency(counts);
    let named = reasons
        .iter()
        .map(|reason| format!("{reason} {}", counts.bounces_with_reason(*reason)));
    named.collect::<Vec<_>>().join(", ")
}

/// Returns the counts and latency percentiles of a report row, with the column names that JSON and
/// CSV share.
fn row_values(counts: &EventCounts) -> Vec<(String, Option<u64>)> {
    let kinds = EventKind::ALL
        .into_iter()
        .filter(|kind| *kind < EventKind::Gap);
    let of_kind = |kind: EventKind| (kind.to_string(), Some(counts.count_for_kind(kind)));
    kinds
        .map(of_kind)
        .chain([("corrected".to_owned(), Some(counts.superseded_failures()))])
        .chain(Reason::ALL.map(|reason| {
            (
                format!("bounced_{reason}"),
                Some(counts.bounces_with_reason(reason)),
            )
        }))
        .chain(LATENCY_PERCENTILES.map(|percent| {
            (
                format!("p{percent}_ms"),
                counts.latency.percentile_ms(percent),
            )
        }))
        // Last, so that the columns of earlier releases keep their positions.
        .chain([of_kind(EventKind::Unsubscribed)])
        .collect()
}

fn to_json(by: &[ReportGrouping], query: &ReportQuery, report: &ReportTable) -> Value {
    let object = |key: &[String], counts: &EventCounts| {
        let key = by
            .iter()
            .zip(key)
            .map(|(by, value)| (by.to_string(), json!(value)));
        let figures = row_values(counts)
            .into_iter()
            .map(|(name, figure)| (name, json!(figure)));
        Value::Object(key.chain(figures).collect())
    };
    let gaps: Value = report.gaps.iter().map(Event::to_json).collect();
    let mut all = json!({
        "since": format_time(report.since_ms), "until": format_time(report.until_ms), "total": object(&[], &report.total),
        "more": has_omitted_rows(query, report), "gaps": gaps,
    });
    all["rows"] = report
        .rows
        .iter()
        .map(|(key, counts)| object(key, counts))
        .collect();
    all
}

/// Formats the report as CSV. Grouping keys are escaped, so that a spreadsheet does not run them as
/// formulas.
pub fn to_csv(by: &[impl Display], report: &ReportTable) -> std::io::Result<String> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    let names = row_values(&report.total).into_iter().map(|(name, _)| name);
    writer.write_record(by.iter().map(ToString::to_string).chain(names))?;
    for (key, counts) in &report.rows {
        let figures = row_values(counts)
            .into_iter()
            .map(|(_, figure)| figure.map(|n| n.to_string()).unwrap_or_default());
        writer.write_record(
            key.iter()
                .map(|value| escape_cell(&sanitize_for_terminal(value)))
                .chain(figures),
        )?;
    }
    let bytes = writer.into_inner().map_err(|error| error.into_error())?;
    String::from_utf8(bytes).map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_escaped_in_csv_and_table() {
        for (key, cell) in [
            ("=1+1", "'=1+1"),
            ("a;@b", "a;'@b"),
            ("-a,\"b", "\"'-a,\"\"b\""),
            ("a\x1b[H\nb", "a?[H b"),
        ] {
            let report = ReportTable {
                rows: vec![(vec![key.into()], EventCounts::default())],
                ..ReportTable::default()
            };
            let csv = to_csv(&[ReportDimension::Class], &report).unwrap();
            assert!(
                csv.contains(&format!("p99_ms,unsubscribed\n{cell},0,")),
                "{csv}"
            );
            assert!(!to_table(&[ReportDimension::Class], &report).contains('\x1b'));
        }
    }

    #[test]
    fn notes_mention_missing_data() {
        let mut report = ReportTable::default();
        assert_eq!(missing_data_notes(&ReportQuery::default(), &report), "");
        report.total.count_event(&Event::default());
        report.since_ms = 1;
        report.gaps.push(Event {
            detail: events::EventDetail::HistoryGap(events::HistoryGap::default()),
            ..Event::default()
        });
        let text = missing_data_notes(&ReportQuery::default(), &report);
        for words in ["--top 0", "retention", "shard 0 are missing"] {
            assert!(text.contains(words), "{text}");
        }
    }
}
