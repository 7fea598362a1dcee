//! Mail that would expire while its queue is on its way out. What expires leaves the queue, which would be empty then, and its volumes
//! would go though nobody got that mail. So it is held before its last attempt instead: mail that is held stays, and so do the volumes,
//! until a person decides.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::client::{AdminClient, CallError};
use proto::v1::{AdminAction, ItemFilter, ItemRef, ItemSummary};

/// Between two looks through the queue.
const SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// An attempt that is due within this is looked at now, ms: two pauses, for a look may fail.
const LOOKAHEAD_MS: u64 = 600_000;
/// An attempt that fails so shortly before the mail expires is its last one, ms: the longest first wait of a RelayCluster, and the time
/// that an attempt may take. Of mail that lives shorter than twice this it is half its life.
const LAST_ATTEMPT_MS: u64 = 70 * 60_000;
/// What `postroad queue list` says of them.
const HOLD_REASON: &str = "it would have expired undelivered while its QueuePool is being deleted";

/// When queues were looked through last, by the place of their pools.
#[derive(Debug, Default)]
pub struct ExpiryScans(Mutex<HashMap<String, Instant>>);

impl ExpiryScans {
    /// Holds what is about to be tried for the last time, if it is time to look. `now_ms`: the queue's own.
    ///
    /// # Errors
    /// The queue does not answer.
    pub async fn scan_if_due(
        &self,
        pool_key: &str,
        admin: &AdminClient,
        now_ms: u64,
    ) -> Result<(), CallError> {
        let last = self.all().get(pool_key).copied();
        if last.is_some_and(|last| last.elapsed() < SCAN_INTERVAL) {
            return Ok(());
        }
        hold(admin, now_ms).await?;
        self.all().insert(pool_key.to_owned(), Instant::now());
        Ok(())
    }

    fn all(&self) -> std::sync::MutexGuard<'_, HashMap<String, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn hold(admin: &AdminClient, now_ms: u64) -> Result<(), CallError> {
    let filter = ItemFilter {
        expires_until_ms: now_ms + LOOKAHEAD_MS + LAST_ATTEMPT_MS,
        ..ItemFilter::default()
    };
    let mut items: Vec<ItemRef> = Vec::new();
    let each = |item: ItemSummary| {
        if is_last_attempt(&item, now_ms) {
            items.extend(item.item);
        }
        ControlFlow::Continue(())
    };
    admin.visit(&filter, each).await?;
    if items.is_empty() {
        return Ok(());
    }
    let (count, action) = (items.len(), AdminAction::Hold);
    let held = admin.act(action, items, "operator", HOLD_REASON).await?;
    tracing::warn!(
        count,
        held = held.done,
        "mail would expire undelivered while its queue goes, and is held"
    );
    Ok(())
}

/// The next attempt is near, and the mail expires if it fails.
fn is_last_attempt(item: &ItemSummary, now_ms: u64) -> bool {
    let life = item.expires_ms.saturating_sub(item.arrived_ms);
    let last = item
        .expires_ms
        .saturating_sub(LAST_ATTEMPT_MS.min(life / 2));
    item.state == "Waiting" && item.due_ms > last && item.due_ms <= now_ms + LOOKAHEAD_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mail_is_held_before_its_last_attempt() {
        const DAY: u64 = 24 * 60 * 60_000;
        let item = |state: &str, due_ms| ItemSummary {
            state: state.into(),
            due_ms,
            expires_ms: 5 * DAY,
            ..ItemSummary::default()
        };
        let last = 5 * DAY - LAST_ATTEMPT_MS;
        assert!(
            !is_last_attempt(&item("Waiting", last), last),
            "it is tried again"
        );
        assert!(is_last_attempt(&item("Waiting", last + 1), last));
        assert!(is_last_attempt(
            &item("Waiting", 5 * DAY),
            5 * DAY - LOOKAHEAD_MS
        ));
        assert!(!is_last_attempt(&item("Waiting", 5 * DAY), last), "not yet");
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
