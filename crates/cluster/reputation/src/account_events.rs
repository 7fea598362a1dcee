//! Finds the account that sent the mail of each event.
//!
//! The history has no index of accounts, so a query by account reads every event in its time span.
//! Before storage version 7, only `accepted` events record the account. The other events of the
//! same item are joined to them here, in the client.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use events::{Event, EventDetail, EventFilter, EventId, EventKind};
use message::Ulid;
use parking_lot::Mutex;
use resource::reputation::parse_account_principal;
use rpc::CallError;
use rpc::client::{HISTORY_EVENTS_MAX, HistoryClient};

/// Maximum events per history read. One page of every shard may be in memory at once.
pub const EVENTS_PER_READ_MAX: usize = 1_000;
/// Maximum cached queue items, about 40 MB. The cache is cleared when full.
const CACHED_ITEMS_MAX: usize = 250_000;

/// The authenticated sender recorded in an `accepted` event, such as `account shop@default of
/// default`. Empty for inbound mail and bounces, and if the event is not in the history.
#[derive(Clone, Default)]
pub struct Principal(Arc<str>);

impl Principal {
    /// Returns the principal as the event records it.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the user name and the tenant, if the principal is an account.
    pub fn user_name_and_tenant(&self) -> Option<(&str, &str)> {
        parse_account_principal(&self.0)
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
    cache: Mutex<HashMap<(Ulid, u32), Option<Principal>>>,
    warn: fn(Ulid),
    has_warned: AtomicBool,
}

impl AccountEventReader {
    /// A reader with an empty cache. It calls `warn` with the first message whose `accepted` event
    /// is not in the history.
    pub fn new(history: HistoryClient, warn: fn(Ulid)) -> Self {
        Self {
            history,
            cache: Mutex::default(),
            warn,
            has_warned: AtomicBool::new(false),
        }
    }

    /// Returns a shard's next page of events with their principals, the cursor after the page, and
    /// whether no later events exist yet.
    pub async fn read(
        &self,
        after: EventId,
        filter: &EventFilter,
        wait: Duration,
    ) -> Result<(Vec<(Event, Principal)>, EventId, bool), CallError> {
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
            if self.cache.lock().len() >= CACHED_ITEMS_MAX {
                self.cache.lock().clear();
            }
            // An event that has its principal needs no join, and neither do the later ones.
            if event.principal.is_none() {
                self.cache_principal(&event);
            }
            if event.kind == EventKind::Gap {
                found.push((event, Principal::default()));
            } else if filter.kinds.is_empty() || filter.kinds.contains(&event.kind) {
                let principal = self.look_up_principal(&event).await?;
                found.push((event, principal));
            }
        }
        Ok((found, page.next, page.at_end))
    }

    fn cache_principal(&self, event: &Event) {
        if let EventDetail::AcceptanceDetails(acceptance) = &event.detail {
            let principal = Principal(acceptance.principal.clone());
            let key = (event.message, event.item);
            self.cache.lock().insert(key, Some(principal));
        }
    }

    async fn look_up_principal(&self, event: &Event) -> Result<Principal, CallError> {
        if let Some(principal) = &event.principal {
            return Ok(Principal(principal.clone()));
        }
        let key = (event.message, event.item);
        let is_cached = self.cache.lock().contains_key(&key);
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
        let principal = self.cache.lock().entry(key).or_default().clone();
        if principal.is_none() && !self.has_warned.swap(true, Ordering::Relaxed) {
            (self.warn)(event.message);
        }
        Ok(principal.unwrap_or_default())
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
