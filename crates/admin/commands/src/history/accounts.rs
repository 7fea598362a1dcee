//! Reports that filter or group by account, which read every event in their time span.

use std::collections::BTreeMap;
use std::time::Duration;

use events::text::format_time;
use events::{
    Event, EventCounts, EventFilter, EventKind, ReportDimension, ReportQuery, ReportTable,
};
use reputation::{AccountEventReader, Principal};
use rpc::CallError;
use rpc::client::HistoryClient;
use settings::history::ReportGrouping;
use terminal::ProgressLine;

use super::{CATCH_UP_PAUSE, HOUR_MS};

/// Builds a statistics report that filters or groups by account. `by` replaces `query.by`.
pub async fn build_report_by_account(
    history: HistoryClient,
    query: &ReportQuery,
    by: &[ReportGrouping],
    account: Option<&str>,
) -> Result<ReportTable, CallError> {
    // Run a report without accounts first, to get the time span that the history covers and its
    // gaps.
    let coverage = ReportQuery {
        group_by: vec![ReportDimension::Tenant],
        ..query.clone()
    };
    let mut table = history.aggregate_events(&coverage).await?;
    let filter = EventFilter {
        tenant: query.tenant.clone(),
        recipient: query.domain.as_ref().map(|domain| format!("@{domain}")),
        classes: query.class.iter().cloned().collect(),
        tag: query.tag.clone(),
        since_ms: query.since_ms / HOUR_MS * HOUR_MS,
        until_ms: query.until_ms.next_multiple_of(HOUR_MS),
        ..EventFilter::default()
    };
    let by_tag = query.group_by.contains(&ReportDimension::Tag);
    let reader = AccountEventReader::new(history.clone(), super::warn_of_unknown_account);
    let mut rows: BTreeMap<Vec<String>, EventCounts> = BTreeMap::new();
    let mut progress = ProgressLine::start("Reading events", None);
    table.total = EventCounts::default();
    for shard in history.shard_numbers().await? {
        let end = history.cursor_at_time(shard, u64::MAX).await?;
        let mut cursor = history.cursor_at_time(shard, filter.since_ms).await?;
        while cursor < end {
            let (events, next, _) = reader.read(cursor, &filter, Duration::ZERO).await?;
            if next == cursor {
                tokio::time::sleep(CATCH_UP_PAUSE).await;
            }
            cursor = next;
            progress.advance(events.len());
            for (event, principal) in events {
                if event.kind != EventKind::Gap && account.is_none_or(|it| principal.is_account(it))
                {
                    let mut tags: Vec<&str> = event.tags().filter(|_| by_tag).collect();
                    if tags.is_empty() {
                        tags.push("");
                    }
                    for tag in tags {
                        let key = by
                            .iter()
                            .map(|column| group_key_for_column(*column, &event, &principal, tag));
                        rows.entry(key.collect()).or_default().count_event(&event);
                    }
                    table.total.count_event(&event);
                }
            }
        }
    }
    table.rows = rows.into_iter().collect();
    table.sort_and_keep_top_rows(query.top);
    Ok(table)
}

fn group_key_for_column(
    column: ReportGrouping,
    event: &Event,
    principal: &Principal,
    tag: &str,
) -> String {
    let hour = || format_time(event.time_ms / HOUR_MS * HOUR_MS);
    match column {
        ReportGrouping::Account => principal
            .user_name_and_tenant()
            .unwrap_or_default()
            .0
            .to_owned(),
        ReportGrouping::Stored(ReportDimension::Domain) => {
            event.recipient_domain().to_ascii_lowercase()
        }
        ReportGrouping::Stored(ReportDimension::Tenant) => event.tenant.to_string(),
        ReportGrouping::Stored(ReportDimension::Class) => event.class.to_string(),
        ReportGrouping::Stored(ReportDimension::Tag) => tag.to_owned(),
        ReportGrouping::Stored(ReportDimension::Day) => {
            hour().chars().take_while(|c| *c != 'T').collect()
        }
        ReportGrouping::Stored(ReportDimension::Hour) => hour(),
    }
}
