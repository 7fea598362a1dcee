//! Adds the shard leader's in-memory state to query results. A leased item that is rate-limited on
//! its delivery node is displayed and counted as waiting.

use std::collections::HashMap;

use leader::{Leader, LeaseStreams, ShardRows};
use message::Destination;
use proto::{WAITING_FOR_LIMIT, v1};
use queue::{Item, ItemId, ItemState, Timestamp};

/// A point-in-time view of a shard leader.
pub struct LeaderView<'a> {
    /// The shard leader's in-memory state.
    pub leader: &'a Leader,
    /// The lease streams of the delivery nodes.
    pub streams: &'a LeaseStreams,
    /// The current time as it is shown to clients.
    pub time: Timestamp,
}

impl LeaderView<'_> {
    /// Returns the rate limit that blocks a leased item on its delivery node.
    pub(super) fn blocking_rate_limit(&self, id: ItemId, item: &Item) -> Option<&str> {
        let ItemState::Leased { session, .. } = item.state else {
            return None;
        };
        let limited = self
            .streams
            .rate_limited_items(self.leader.shard, session)?;
        limited.get(&id).map(|limit| &**limit)
    }

    /// Returns the number of rate-limited leased items per destination.
    pub(super) fn rate_limited_counts(
        &self,
        rows: &mut impl ShardRows,
    ) -> HashMap<Destination, u64> {
        let (shard, mut counts) = (self.leader.shard, HashMap::new());
        for session in self.streams.sessions_for_shard(shard) {
            for (id, _) in self
                .streams
                .rate_limited_items(shard, session)
                .into_iter()
                .flatten()
            {
                if let Some(item) = rows.items().get(id)
                    && matches!(item.state, ItemState::Leased { session: of, .. } if of == session)
                {
                    *counts.entry(item.destination.clone()).or_default() += 1;
                }
            }
        }
        counts
    }

    /// Sets the summary's `limit` if the queue item is blocked by a rate limit, either on its
    /// delivery node or because the leader has paused its lane (the queue of items for its
    /// destination).
    pub(super) fn add_rate_limit_to_summary(
        &self,
        id: ItemId,
        item: &Item,
        summary: &mut v1::ItemSummary,
    ) {
        if let Some(limit) = self.blocking_rate_limit(id, item) {
            summary.limit = limit.to_owned();
            summary.state = "Waiting".to_owned();
            summary.due_ms = self.time.0;
        } else if let Some(limit) = summary.paused.strip_prefix(WAITING_FOR_LIMIT) {
            if summary.due_ms <= self.time.0 {
                summary.limit = limit.to_owned();
            }
            // The paused lane resumes as soon as capacity is free, so the end time of the pause is
            // not worth showing.
            (summary.paused, summary.paused_until_ms) = (String::new(), 0);
        }
        // If the leader cannot pause the item's lane, the delivery node defers the items over the
        // limit and names the limit in the deferral reason.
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
