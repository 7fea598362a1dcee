//! Hold, release, retry and drop: selects queue items, and reports what an action did.
//!
//! The queue only records the action as pending on an item that is leased to a delivery node. A
//! hold or drop takes effect when the node releases the item, which it does immediately unless the
//! SMTP transaction has begun.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use proto::ulid_bytes;
use proto::v1::{ActResponse, AdminAction, ItemFilter, ItemRef, ItemSummary, ShowResponse};
use rpc::client::AdminClient;
use settings::{Filter, MessageSelector};

/// How long to wait for delivery nodes to release leased items that have a pending hold or drop.
/// Nodes check four times a second.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const ITEM_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum concurrent item lookups.
const CONCURRENT_ITEM_LOOKUPS: usize = 16;

#[derive(Debug, PartialEq, Eq)]
enum ActionProgress {
    /// The action has taken effect.
    Done,
    /// A delivery node still has the item.
    Pending,
    /// The delivery attempt finished first, or the outcome is unknown.
    Missed,
}

/// Counts as done the items that `answer` reports as marked (leased when the action was requested)
/// and on which the action has since taken effect. `listed` is the items' state before the action.
pub async fn recount_marked_items(
    admin: &AdminClient,
    action: AdminAction,
    listed: &[ItemSummary],
    answer: &mut ActResponse,
) {
    let done = count_completed_actions(admin, action, listed, &answer.marked_items).await;
    answer.done += done;
    answer.marked = answer.marked.saturating_sub(done);
}

async fn count_completed_actions(
    admin: &AdminClient,
    action: AdminAction,
    listed: &[ItemSummary],
    marked: &[ItemRef],
) -> u32 {
    let waiting = listed.iter().filter(|item| item.state == "Waiting");
    let waiting: HashSet<&ItemRef> = waiting.filter_map(|item| item.item.as_ref()).collect();
    if !matches!(action, AdminAction::Hold | AdminAction::Drop) {
        // For a release or retry, count the items listed as waiting as done: they wait only for a
        // rate limit, so they are already due.
        return marked.iter().filter(|item| waiting.contains(item)).count() as u32;
    }
    let deadline = Instant::now() + LEASE_RELEASE_TIMEOUT;
    let (mut pending, mut done) = (marked.to_vec(), 0);
    while !pending.is_empty() && Instant::now() < deadline {
        tokio::time::sleep(ITEM_POLL_INTERVAL).await;
        let lookups = stream::iter(std::mem::take(&mut pending)).map(|item| async move {
            let response = match proto::ulid(&item.message) {
                Some(message) => admin.message_details(message).await.ok(),
                None => None,
            };
            (item, response)
        });
        let mut lookups = lookups.buffer_unordered(CONCURRENT_ITEM_LOOKUPS);
        while let Some((item, response)) = lookups.next().await {
            // Stop at a failed lookup. The queue has already stored the admin action, so this only
            // makes the printed counts less exact.
            let Some(response) = response else {
                return done;
            };
            match action_progress(action, &item, waiting.contains(&item), &response) {
                ActionProgress::Done => done += 1,
                ActionProgress::Pending => pending.push(item),
                ActionProgress::Missed => {}
            }
        }
    }
    done
}

fn action_progress(
    action: AdminAction,
    id: &ItemRef,
    was_waiting: bool,
    response: &ShowResponse,
) -> ActionProgress {
    let item = response
        .items
        .iter()
        .find(|one| one.item.as_ref() == Some(id));
    let is_done = match (item, response.finished.as_str()) {
        (Some(item), _) if !item.node.is_empty() => return ActionProgress::Pending,
        (Some(item), _) => item.state == "Held",
        // The item is gone, but its outcome is not shown, because the message has other items or
        // the caller is a tenant.
        (None, "") => action == AdminAction::Drop && was_waiting,
        // A message's outcome is `dropped` if any of its items was dropped.
        (None, ending) => action == AdminAction::Drop && ending == "dropped",
    };
    if is_done {
        ActionProgress::Done
    } else {
        ActionProgress::Missed
    }
}

/// Converts the filter flags into the queue's filter, optionally limited to the message `named`.
pub fn item_filter(filter: &Filter, named: Option<&MessageSelector>) -> ItemFilter {
    ItemFilter {
        message: named
            .map(|named| ulid_bytes(named.message))
            .unwrap_or_default(),
        sender: filter.sender.clone().unwrap_or_default(),
        recipient: filter.recipient.clone().unwrap_or_default(),
        destination: filter.destination.clone().unwrap_or_default(),
        tenant: filter.tenant.clone().unwrap_or_default(),
        state: filter
            .state
            .map(|state| state.name().into())
            .unwrap_or_default(),
        ..ItemFilter::default()
    }
}

/// The phrases that describe an action and its results.
pub struct ActionWording {
    /// The name of the action, as in its command.
    pub verb: &'static str,
    /// What happened to the items that the action changed.
    pub done: &'static str,
    /// The phrase that describes what happens to items that are currently being delivered.
    pub in_delivery: &'static str,
    /// The description of items that the action did not affect.
    pub unaffected: &'static str,
}

/// Returns the phrases for an action.
pub fn action_wording(action: AdminAction) -> ActionWording {
    let (verb, done, marked, missing) = match action {
        AdminAction::Hold => (
            "hold",
            "held",
            "they will be held if the current delivery attempt fails",
            "already held or no longer queued",
        ),
        AdminAction::Release => (
            "release",
            "released for immediate delivery",
            "they will be retried immediately if the current delivery attempt fails",
            "not held or no longer queued",
        ),
        AdminAction::Drop => (
            "drop",
            "dropped",
            "they will be dropped if the current delivery attempt fails",
            "no longer queued",
        ),
        AdminAction::Retry | AdminAction::Unspecified => (
            "retry",
            "scheduled for immediate delivery",
            "they will be retried immediately if the current attempt cannot reach any host",
            "held (they stay on hold) or no longer queued",
        ),
    };
    ActionWording {
        verb,
        done,
        in_delivery: marked,
        unaffected: missing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivered_mail_is_not_counted_as_dropped_or_held() {
        let ended = |action, was_waiting, ending: &str| {
            let response = ShowResponse {
                finished: ending.into(),
                ..ShowResponse::default()
            };
            action_progress(action, &ItemRef::default(), was_waiting, &response)
        };
        assert_eq!(
            ended(AdminAction::Drop, false, "dropped"),
            ActionProgress::Done
        );
        assert_eq!(
            ended(AdminAction::Drop, true, "delivered"),
            ActionProgress::Missed
        );
        assert_eq!(ended(AdminAction::Drop, false, ""), ActionProgress::Missed);
        assert_eq!(ended(AdminAction::Hold, true, ""), ActionProgress::Missed);
    }
}
