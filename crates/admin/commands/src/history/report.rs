//! `postroad report`: counts and latencies as a table, JSON or CSV.

use std::fmt::Display;

use admin_client::connect;
use admin_client::history::time_range_unix_ms;
use admin_client::report::{
    LATENCY_PERCENTILES, bounce_reasons_by_frequency, format_latency_percentile, has_omitted_rows,
    missing_data_notes, row_values, sort_by_time, to_csv,
};
use events::text::{format_time, non_empty_or};
use events::{Event, EventCounts, EventKind, ReportDimension, ReportQuery, ReportTable};
use serde_json::{Value, json};
use settings::history::{Report, ReportGrouping, ReportOutput};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};

use super::accounts;
use crate::names::{self, MailSelection};

/// Number of rows in a table grouped by domain or tag when `--top` is not given: one screen.
const DEFAULT_TOP_ROWS: usize = 50;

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
    let (since_ms, until_ms) = time_range_unix_ms(Some(settings.since), settings.until)?;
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

fn format_bounce_reasons(counts: &EventCounts) -> String {
    let reasons = bounce_reasons_by_frequency(counts);
    let named = reasons
        .iter()
        .map(|reason| format!("{reason} {}", counts.bounces_with_reason(*reason)));
    named.collect::<Vec<_>>().join(", ")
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
}
