//! The figures of a report, their order, and their export as CSV.

use std::cmp::Reverse;
use std::fmt::Display;

use events::text::{format_duration, format_event_detail, format_time};
use events::{EventCounts, EventKind, Reason, ReportDimension, ReportQuery, ReportTable};
use suppression::file::escape_cell;
use terminal::table::sanitize_for_terminal;

/// The percentiles of the time to delivery that a report shows.
pub const LATENCY_PERCENTILES: [f64; 3] = [50.0, 95.0, 99.0];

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

/// Returns whether `query.top` cut rows off.
pub fn has_omitted_rows(query: &ReportQuery, report: &ReportTable) -> bool {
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

/// The bounce reasons that occur, the most frequent first.
pub fn bounce_reasons_by_frequency(counts: &EventCounts) -> Vec<Reason> {
    let mut reasons = Reason::ALL.to_vec();
    reasons.retain(|reason| counts.bounces_with_reason(*reason) > 0);
    reasons.sort_by_key(|reason| Reverse(counts.bounces_with_reason(*reason)));
    reasons
}

/// Returns the counts and latency percentiles of a report row, with the column names that JSON and
/// CSV share.
pub fn row_values(counts: &EventCounts) -> Vec<(String, Option<u64>)> {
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
    use events::Event;

    use super::*;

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
