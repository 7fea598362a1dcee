//! Holds mail that would expire while its queue is being deleted. Otherwise expiry would empty the
//! queue, and its volumes would be deleted although the mail was never delivered. Mail is held
//! before its last attempt, and stays with the volumes until a person decides.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto::v1::{AdminAction, ItemFilter, ItemRef, ItemSummary};
use rpc::client::{AdminClient, CallError};

/// Interval between scans for mail that is about to expire in a queue being deleted.
const EXPIRY_SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// A scan considers delivery attempts due within this many milliseconds. It covers two scan
/// intervals, because a scan may fail.
const EXPIRY_SCAN_LOOKAHEAD_MS: u64 = 600_000;
/// A delivery attempt within this many milliseconds of a message's expiry counts as its last. It
/// covers a RelayCluster's longest first retry delay plus the duration of an attempt. For
/// short-lived mail, it is capped at half the lifetime.
const LAST_ATTEMPT_WINDOW_MS: u64 = 70 * 60_000;
/// The hold reason shown by `postroad queue list`.
const EXPIRING_MAIL_HOLD_REASON: &str =
    "held to prevent expiry while its QueuePool is being deleted";

/// When each queue that is being deleted was last scanned for mail about to expire, by namespace
/// and name of its QueuePool.
#[derive(Debug, Default)]
pub struct LastExpiryScanTimes(Mutex<HashMap<String, Instant>>);

impl LastExpiryScanTimes {
    /// If a scan is due, puts mail on hold that is about to have its last delivery attempt.
    /// `now_ms` is the queue's clock.
    ///
    /// # Errors
    /// Fails if the queue does not respond.
    pub async fn scan_if_due(
        &self,
        pool_key: &str,
        admin: &AdminClient,
        now_ms: u64,
    ) -> Result<(), CallError> {
        let last = self.lock().get(pool_key).copied();
        if last.is_some_and(|last| last.elapsed() < EXPIRY_SCAN_INTERVAL) {
            return Ok(());
        }
        hold_expiring_mail(admin, now_ms).await?;
        self.lock().insert(pool_key.to_owned(), Instant::now());
        Ok(())
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HashMap<String, Instant>> {
        self.0.lock()
    }
}

async fn hold_expiring_mail(admin: &AdminClient, now_ms: u64) -> Result<(), CallError> {
    let filter = ItemFilter {
        expires_until_ms: now_ms + EXPIRY_SCAN_LOOKAHEAD_MS + LAST_ATTEMPT_WINDOW_MS,
        ..ItemFilter::default()
    };
    let mut items: Vec<ItemRef> = Vec::new();
    let each = |item: ItemSummary| {
        if is_last_attempt(&item, now_ms) {
            items.extend(item.item);
        }
        ControlFlow::Continue(())
    };
    admin.for_each_item(&filter, each).await?;
    if items.is_empty() {
        return Ok(());
    }
    let (count, action) = (items.len(), AdminAction::Hold);
    let held = admin
        .apply_action(action, items, "operator", EXPIRING_MAIL_HOLD_REASON)
        .await?;
    tracing::warn!(
        count,
        held = held.done,
        "put mail on hold to prevent its expiry while the QueuePool is being deleted"
    );
    Ok(())
}

/// Returns whether the item's next attempt is near and is its last before expiry.
fn is_last_attempt(item: &ItemSummary, now_ms: u64) -> bool {
    let life = item.expires_ms.saturating_sub(item.waiting_since_ms());
    let last = item
        .expires_ms
        .saturating_sub(LAST_ATTEMPT_WINDOW_MS.min(life / 2));
    item.state == "Waiting"
        && item.due_ms > last
        && item.due_ms <= now_ms + EXPIRY_SCAN_LOOKAHEAD_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mail_is_held_before_its_last_attempt() {
        const DAY_MS: u64 = 24 * 60 * 60_000;
        let item = |state: &str, due_ms| ItemSummary {
            state: state.into(),
            due_ms,
            expires_ms: 5 * DAY_MS,
            ..ItemSummary::default()
        };
        let last = 5 * DAY_MS - LAST_ATTEMPT_WINDOW_MS;
        assert!(
            !is_last_attempt(&item("Waiting", last), last),
            "it is tried again"
        );
        assert!(is_last_attempt(&item("Waiting", last + 1), last));
        assert!(is_last_attempt(
            &item("Waiting", 5 * DAY_MS),
            5 * DAY_MS - EXPIRY_SCAN_LOOKAHEAD_MS
        ));
        assert!(
            !is_last_attempt(&item("Waiting", 5 * DAY_MS), last),
            "not yet"
        );
        assert!(!is_last_attempt(&item("Held", last + 1), last));
        let brief = ItemSummary {
            expires_ms: 60 * 60_000,
            ..item("Waiting", 20 * 60_000)
        };
        assert!(
            !is_last_attempt(&brief, brief.due_ms),
            "it has half its life"
        );
    }
}
