//! Finds the account that sent the mail of each event.
//!
//! Only `accepted` events record the account. The other events of the same item are joined to them
//! here, in the client, so a query by account reads every event in its time span.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use events::{
    Event, EventCounts, EventDetail, EventFilter, EventId, EventKind, ReportDimension, ReportQuery,
    ReportTable,
};
use message::Ulid;
use rpc::CallError;
use rpc::client::{HISTORY_EVENTS_MAX, HistoryClient};

use super::text::format_time;
use super::{CATCH_UP_PAUSE, EVENTS_PER_READ_MAX, HOUR_MS};
use crate::admin::progress::ProgressLine;
use crate::settings::history::ReportGrouping;

/// Maximum cached queue items, about 40 MB. The cache is cleared when full.
const CACHED_ITEMS_MAX: usize = 250_000;

/// The authenticated sender recorded in an `accepted` event, such as `account shop@default of
/// default`. Empty for inbound mail and bounces, and if the event is not in the history.
#[derive(Clone, Default)]
pub struct Principal(Arc<str>);

impl Principal {
    /// Returns the user name and the tenant, if the principal is an account.
    fn user_name_and_tenant(&self) -> Option<(&str, &str)> {
        self.0.strip_prefix("account ")?.split_once(" of ")
    }

    /// Returns whether the principal is the account `name`. The `@TENANT` suffix of a default user
    /// name may be omitted.
    pub fn is_account(&self, name: &str) -> bool {
        self.user_name_and_tenant().is_some_and(|(user, tenant)| {
            let (user, name) = (user.to_lowercase(), name.to_lowercase());
            user == name || user == format!("{name}@{tenant}")
        })
    }
}

/// Reads history events together with the authenticated sender (principal) of each event's message.
pub struct AccountEventReader {
    history: HistoryClient,
    /// Principals by queue ID and item number. `None` means that the `accepted` event is not in the
    /// history.
    cache: RefCell<HashMap<(Ulid, u32), Option<Principal>>>,
    has_warned: Cell<bool>,
}

impl AccountEventReader {
    /// A reader with an empty cache.
    pub fn new(history: HistoryClient) -> Self {
        Self {
            history,
            cache: RefCell::default(),
            has_warned: Cell::new(false),
        }
    }

    /// Returns a shard's next page of events with their principals, and the cursor after the page.
    pub async fn read(
        &self,
        after: EventId,
        filter: &EventFilter,
        wait: Duration,
    ) -> Result<(Vec<(Event, Principal)>, EventId), CallError> {
        // Also read the `accepted` events, which record the sending account. This saves a history
        // search for each message.
        let mut wider = filter.clone();
        if !wider.kinds.is_empty() && !wider.kinds.contains(&EventKind::Accepted) {
            wider.kinds.push(EventKind::Accepted);
        }
        let page = self
            .history
            .read_events(after, &wider, EVENTS_PER_READ_MAX, wait)
            .await?;
        let mut found = Vec::new();
        for event in page.events {
            if self.cache.borrow().len() >= CACHED_ITEMS_MAX {
                self.cache.borrow_mut().clear();
            }
            self.cache_principal(&event);
            if event.kind == EventKind::Gap {
                found.push((event, Principal::default()));
            } else if filter.kinds.is_empty() || filter.kinds.contains(&event.kind) {
                let principal = self.look_up_principal(&event).await?;
                found.push((event, principal));
            }
        }
        Ok((found, page.next))
    }

    fn cache_principal(&self, event: &Event) {
        if let EventDetail::AcceptanceDetails(acceptance) = &event.detail {
            let principal = Principal(acceptance.principal.clone());
            let key = (event.message, event.item);
            self.cache.borrow_mut().insert(key, Some(principal));
        }
    }

    async fn look_up_principal(&self, event: &Event) -> Result<Principal, CallError> {
        let key = (event.message, event.item);
        let is_cached = self.cache.borrow().contains_key(&key);
        if !is_cached {
            let filter = EventFilter {
                message: Some(event.message),
                kinds: vec![EventKind::Accepted],
                ..EventFilter::default()
            };
            for accepted in self
                .history
                .find_events(&filter, HISTORY_EVENTS_MAX)
                .await?
            {
                self.cache_principal(&accepted);
            }
        }
        let principal = self.cache.borrow_mut().entry(key).or_default().clone();
        if principal.is_none() && !self.has_warned.replace(true) {
            eprintln!(
                "postroad: warning: some events cannot be attributed to an account because the \
                 history has no `accepted` event for their message (for example, message {})",
                event.message
            );
        }
        Ok(principal.unwrap_or_default())
    }
}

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
    let reader = AccountEventReader::new(history.clone());
    let mut rows: BTreeMap<Vec<String>, EventCounts> = BTreeMap::new();
    let mut progress = ProgressLine::start("Reading events", None);
    table.total = EventCounts::default();
    for shard in history.shard_numbers().await? {
        let end = history.cursor_at_time(shard, u64::MAX).await?;
        let mut cursor = history.cursor_at_time(shard, filter.since_ms).await?;
        while cursor < end {
            let (events, next) = reader.read(cursor, &filter, Duration::ZERO).await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_matched_by_its_whole_user_name() {
        for (principal, name, expected) in [
            ("account web@shop of shop", "WEB@shop", true),
            ("account web@shop of shop", "web", true),
            ("account web@shop of shop", "we", false),
            ("account web@shop of shop", "shop", false),
            ("account web@shop of shop", "web@bank", false),
            ("account web@a.example of shop", "web", false),
            ("network 10.0.0.0/8 of web", "web", false),
            ("", "", false),
        ] {
            let found = Principal(principal.into()).is_account(name);
            assert_eq!(found, expected, "{principal}, {name}");
        }
    }
}
