//! `postroad report`: counts and latencies as a table, JSON or CSV.

use std::cmp::Reverse;
use std::fmt::Display;

use events::{Counts, Dimension, Event, Kind, Reason, ReportQuery, Table};
use serde_json::{Value, json};
use suppression::file::escape_cell;

use super::accounts;
use super::text::{format_detail, format_duration, format_time, or_fallback};
use crate::admin::names::{self, Selection};
use crate::admin::table::{sanitize, table};
use crate::admin::{connect, print_json};
use crate::failure::Failure;
use crate::settings::history::{Column, Report, ReportOutput};

/// Number of rows in a table grouped by domain when `--top` is not given: one screen.
const TOP_DEFAULT: usize = 50;
const PERCENTILES: [f64; 3] = [50.0, 95.0, 99.0];

/// Prints the report.
pub async fn run(settings: Report) -> Result<(), Failure> {
    let Report {
        by,
        tenant,
        domain,
        class,
        account,
        output,
        ..
    } = settings;
    if (1..by.len()).any(|at| by[..at].contains(&by[at])) {
        return Err(Failure::usage(
            "--by repeats a column; name each column once",
        ));
    }
    let (since_ms, until_ms) = super::time_span(Some(settings.since), settings.until)?;
    let is_long = output == ReportOutput::Table && by.contains(&Column::Stored(Dimension::Domain));
    let top = settings
        .top
        .unwrap_or(if is_long { TOP_DEFAULT } else { 0 });
    let stored = by.iter().filter_map(|column| match column {
        Column::Stored(dimension) => Some(*dimension),
        Column::Account => None,
    });
    let query = ReportQuery {
        group_by: stored.collect(),
        tenant,
        domain,
        class,
        since_ms,
        until_ms,
        top,
    };
    let client = connect(&settings.connection)?;
    let mut report = if account.is_some() || by.contains(&Column::Account) {
        accounts::report(client.history(), &query, &by, account.as_deref()).await?
    } else {
        client.history().report(&query).await?
    };
    if report.total.events() == 0 {
        let selection = Selection {
            tenant: query.tenant.as_deref(),
            classes: query.class.as_slice(),
            destination: query.domain.as_deref(),
            provider: None,
        };
        names::warn_about_unknown_names(&client, selection).await;
    }
    sort_by_time(&by, &mut report);
    match output {
        ReportOutput::Table => print!("{}{}", to_table(&by, &report), notes(&query, &report)),
        ReportOutput::Json => print_json(&to_json(&by, &report)),
        ReportOutput::Csv => {
            print!("{}", to_csv(&by, &report).map_err(Failure::failed)?);
            eprint!("{}", notes(&query, &report));
        }
    }
    Ok(())
}

/// Puts the oldest period first, if the report has periods.
pub fn sort_by_time(by: &[impl PartialEq<Dimension>], report: &mut Table) {
    for dimension in [Dimension::Day, Dimension::Hour] {
        if let Some(at) = by.iter().position(|by| *by == dimension) {
            report
                .rows
                .sort_by(|(a, _), (b, _)| a.get(at).cmp(&b.get(at)));
        }
    }
}

/// A percentile of the time from acceptance to delivery; `-` if nothing was delivered.
pub fn format_latency_percentile(counts: &Counts, percent: f64) -> String {
    let ms = counts.latency.percentile_ms(percent);
    ms.map_or("-".into(), format_duration)
}

fn has_more(report: &Table) -> bool {
    let shown: u64 = report.rows.iter().map(|(_, counts)| counts.events()).sum();
    shown < report.total.events()
}

/// Returns notes about data missing from the report.
pub fn notes(query: &ReportQuery, report: &Table) -> String {
    let mut text = String::new();
    if has_more(report) {
        text += &format!(
            "Only the top {} rows are listed; --top 0 lists all.\n",
            query.top
        );
    }
    if report.since_ms > query.since_ms {
        text += &format!(
            "Counts before {} are incomplete, because retention has removed events.\n",
            format_time(report.since_ms)
        );
    }
    for gap in &report.gaps {
        text += &format!("gap: {}\n", sanitize(&format_detail(gap)));
    }
    text
}

fn to_table(by: &[impl Display], report: &Table) -> String {
    // Rare event kinds get a column only if they occur.
    let mut kinds = Kind::ALL.to_vec();
    kinds.retain(|kind| *kind <= Kind::Expired || report.total.by_kind(*kind) > 0);
    let names = by
        .iter()
        .map(ToString::to_string)
        .chain(kinds.iter().map(|kind| kind.as_str().to_owned()));
    let mut heading: Vec<String> = names.map(|name| name.to_uppercase()).collect();
    heading.extend(PERCENTILES.map(|percent| format!("P{percent}")));
    heading.push("BOUNCE REASONS".into());

    let row = |mut cells: Vec<String>, counts: &Counts| {
        cells.resize(by.len(), String::new());
        cells.extend(kinds.iter().map(|kind| counts.by_kind(*kind).to_string()));
        cells.extend(PERCENTILES.map(|percent| format_latency_percentile(counts, percent)));
        cells.push(bounce_reasons(counts));
        cells
    };
    let mut rows = Vec::new();
    for (key, counts) in &report.rows {
        rows.push(row(
            key.iter()
                .map(|value| sanitize(or_fallback(value, "-")))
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
pub fn top_reasons(counts: &Counts) -> Vec<Reason> {
    let mut reasons = Reason::ALL.to_vec();
    reasons.retain(|reason| counts.bounced(*reason) > 0);
    reasons.sort_by_key(|reason| Reverse(counts.bounced(*reason)));
    reasons
}

fn bounce_reasons(counts: &Counts) -> String {
    let reasons = top_reasons(counts);
    let named = reasons
        .iter()
        .map(|reason| format!("{reason} {}", counts.bounced(*reason)));
    named.collect::<Vec<_>>().join(", ")
}

/// Returns the counts and latency percentiles of a report row, with the column names that JSON and
/// CSV share.
fn row_values(counts: &Counts) -> Vec<(String, Option<u64>)> {
    let kinds = Kind::ALL.into_iter().filter(|kind| *kind != Kind::Gap);
    kinds
        .map(|kind| (kind.to_string(), Some(counts.by_kind(kind))))
        .chain([("corrected".to_owned(), Some(counts.corrected()))])
        .chain(
            Reason::ALL.map(|reason| (format!("bounced_{reason}"), Some(counts.bounced(reason)))),
        )
        .chain(PERCENTILES.map(|percent| {
            (
                format!("p{percent}_ms"),
                counts.latency.percentile_ms(percent),
            )
        }))
        .collect()
}

fn to_json(by: &[Column], report: &Table) -> Value {
    let object = |key: &[String], counts: &Counts| {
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
        "more": has_more(report), "gaps": gaps,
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
pub fn to_csv(by: &[impl Display], report: &Table) -> std::io::Result<String> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    let names = row_values(&report.total).into_iter().map(|(name, _)| name);
    writer.write_record(by.iter().map(ToString::to_string).chain(names))?;
    for (key, counts) in &report.rows {
        let figures = row_values(counts)
            .into_iter()
            .map(|(_, figure)| figure.map(|n| n.to_string()).unwrap_or_default());
        writer.write_record(
            key.iter()
                .map(|value| escape_cell(&sanitize(value)))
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
            let report = Table {
                rows: vec![(vec![key.into()], Counts::default())],
                ..Table::default()
            };
            let csv = to_csv(&[Dimension::Class], &report).unwrap();
            assert!(csv.contains(&format!("p99_ms\n{cell},0,")), "{csv}");
            assert!(!to_table(&[Dimension::Class], &report).contains('\x1b'));
        }
    }

    #[test]
    fn notes_mention_missing_data() {
        let mut report = Table::default();
        assert_eq!(notes(&ReportQuery::default(), &report), "");
        report.total.add(&Event::default());
        report.since_ms = 1;
        report.gaps.push(Event {
            detail: events::Detail::Gap(events::Gap::default()),
            ..Event::default()
        });
        let text = notes(&ReportQuery::default(), &report);
        for words in ["--top 0", "retention", "shard 0 are missing"] {
            assert!(text.contains(words), "{text}");
        }
    }
}
