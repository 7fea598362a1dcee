//! Tracks the effect of an admin action on items that were leased to a delivery node at the time.
//!
//! The queue only marks such an item. A hold or drop takes effect when the node releases the item,
//! which it does immediately unless the SMTP transaction has begun.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use proto::v1::{AdminAction, ItemRef, ItemSummary, ShowResponse};
use rpc::client::AdminClient;

/// How long to wait for nodes to release marked items. Nodes check four times a second.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum concurrent item lookups.
const CONCURRENCY: usize = 16;

#[derive(Debug, PartialEq, Eq)]
enum ActionProgress {
    /// The action has taken effect.
    Done,
    /// A delivery node still has the item.
    Pending,
    /// The delivery attempt finished first, or the outcome is unknown.
    Missed,
}

/// Counts the `marked` items on which the action has taken effect. `listed` is the items' state
/// before the action.
pub async fn count_done(
    admin: &AdminClient,
    action: AdminAction,
    listed: &[ItemSummary],
    marked: &[ItemRef],
) -> u32 {
    let waiting = listed.iter().filter(|item| item.state == "Waiting");
    let waiting: HashSet<&ItemRef> = waiting.filter_map(|item| item.item.as_ref()).collect();
    if !matches!(action, AdminAction::Hold | AdminAction::Drop) {
        // Items that wait for a rate limit are already due.
        return marked.iter().filter(|item| waiting.contains(item)).count() as u32;
    }
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let (mut pending, mut done) = (marked.to_vec(), 0);
    while !pending.is_empty() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let lookups = stream::iter(std::mem::take(&mut pending)).map(|item| async move {
            let shown = match proto::ulid(&item.message) {
                Some(message) => admin.show(message).await.ok(),
                None => None,
            };
            (item, shown)
        });
        let mut lookups = lookups.buffer_unordered(CONCURRENCY);
        while let Some((item, shown)) = lookups.next().await {
            // The action is stored, so a failed lookup only leaves the counts less exact.
            let Some(shown) = shown else { return done };
            match progress(action, &item, waiting.contains(&item), &shown) {
                ActionProgress::Done => done += 1,
                ActionProgress::Pending => pending.push(item),
                ActionProgress::Missed => {}
            }
        }
    }
    done
}

fn progress(
    action: AdminAction,
    id: &ItemRef,
    waited: bool,
    shown: &ShowResponse,
) -> ActionProgress {
    let item = shown.items.iter().find(|one| one.item.as_ref() == Some(id));
    let is_done = match (item, shown.finished.as_str()) {
        (Some(item), _) if !item.node.is_empty() => return ActionProgress::Pending,
        (Some(item), _) => item.state == "Held",
        // The message has other items, or the caller is a tenant: how this one ended is not shown.
        (None, "") => action == AdminAction::Drop && waited,
        // The ending is `dropped` as soon as one of the message's items was dropped.
        (None, ending) => action == AdminAction::Drop && ending == "dropped",
    };
    if is_done {
        ActionProgress::Done
    } else {
        ActionProgress::Missed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivered_mail_is_not_counted_as_dropped_or_held() {
        let ended = |action, waited, ending: &str| {
            let shown = ShowResponse {
                finished: ending.into(),
                ..ShowResponse::default()
            };
            progress(action, &ItemRef::default(), waited, &shown)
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
