//! Leader state that is not in the store. A leased item that is rate-limited on its delivery node
//! is displayed and counted as waiting.

use std::collections::HashMap;

use leader::{Leader, ShardRows, Streams};
use message::Destination;
use proto::{WAITING_FOR_LIMIT, v1};
use queue::{Item, ItemId, ItemState, Timestamp};

/// A point-in-time view of a shard leader.
pub struct LeaderView<'a> {
    /// The leader.
    pub leader: &'a Leader,
    /// The lease streams of the delivery nodes.
    pub streams: &'a Streams,
    /// The current time as it is shown to clients.
    pub time: Timestamp,
}

impl LeaderView<'_> {
    /// Returns the rate limit that blocks a leased item on its delivery node.
    pub(super) fn limit(&self, id: ItemId, item: &Item) -> Option<&str> {
        let ItemState::Leased { session, .. } = item.state else {
            return None;
        };
        let limited = self.streams.limited(self.leader.shard, session)?;
        limited.get(&id).map(|limit| &**limit)
    }

    /// Returns the number of rate-limited leased items per destination.
    pub(super) fn limited_counts(&self, rows: &mut impl ShardRows) -> HashMap<Destination, u64> {
        let (shard, mut counts) = (self.leader.shard, HashMap::new());
        for session in self.streams.sessions_of(shard) {
            for (id, _) in self.streams.limited(shard, session).into_iter().flatten() {
                if let Some(item) = rows.items().get(id)
                    && matches!(item.state, ItemState::Leased { session: of, .. } if of == session)
                {
                    *counts.entry(item.destination.clone()).or_default() += 1;
                }
            }
        }
        counts
    }

    /// Sets the summary's `limit` if the item is rate-limited, on a delivery node or in a parked
    /// lane.
    pub(super) fn add_limit(&self, id: ItemId, item: &Item, summary: &mut v1::ItemSummary) {
        if let Some(limit) = self.limit(id, item) {
            summary.limit = limit.to_owned();
            summary.state = "Waiting".to_owned();
            summary.due_ms = self.time.0;
        } else if let Some(limit) = summary.paused.strip_prefix(WAITING_FOR_LIMIT) {
            if summary.due_ms <= self.time.0 {
                summary.limit = limit.to_owned();
            }
            // The lane is woken when capacity frees up, so its park deadline is meaningless.
            (summary.paused, summary.paused_until_ms) = (String::new(), 0);
        }
        // If a lane cannot be parked, the delivery node defers the excess items with this reason.
        if let Some(limit) = summary.reason.strip_prefix(WAITING_FOR_LIMIT) {
            if summary.state == "Waiting" && summary.limit.is_empty() {
                summary.limit = limit.to_owned();
            }
            if !summary.limit.is_empty() {
                summary.reason.clear();
            }
        }
    }
}
