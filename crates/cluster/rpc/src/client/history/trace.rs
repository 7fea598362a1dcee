//! Fetches the timeline of one message from the history and the queue.

use std::time::Duration;

use events::{EventFilter, Timeline};
use proto::Ulid;
use util::clock::unix_ms;

use super::HISTORY_EVENTS_MAX;
use crate::client::{CallError, QueueClient};

/// Delay before searching the history again, because events are written shortly after the queue
/// changes.
const HISTORY_RETRY_DELAY: Duration = Duration::from_millis(200);

impl QueueClient {
    /// Returns the events and the queue state of the message's recipients that match `filter`. The
    /// timeline is empty if there are none. If the history is disabled, the timeline of a queued
    /// message has no events, and any other message fails with [`CallError::Declined`].
    pub async fn trace_message(
        &self,
        message: Ulid,
        filter: &EventFilter,
    ) -> Result<Timeline, CallError> {
        let filter = EventFilter {
            message: Some(message),
            ..filter.clone()
        };
        let (history, admin) = (self.history(), self.admin_client());
        let empty = || Timeline::new(message, Vec::new(), HISTORY_EVENTS_MAX);
        let (timeline, declined) = match history.find_timeline(message, &filter).await {
            Ok(timeline) => (timeline, None),
            Err(error @ CallError::Declined { .. }) => (empty(), Some(error)),
            Err(error) => return Err(error),
        };
        if timeline.is_complete() && !timeline.truncated {
            return Ok(timeline);
        }
        let response = admin.message_details(message).await?;
        let timeline = timeline.with_queue_state(&response, &filter, unix_ms());
        match declined {
            Some(error) if timeline.is_empty() && !timeline.other_tenants => return Err(error),
            None if response.found && !timeline.is_complete() => {}
            _ => return Ok(timeline),
        }
        tokio::time::sleep(HISTORY_RETRY_DELAY).await;
        let timeline = history.find_timeline(message, &filter).await?;
        Ok(timeline.with_queue_state(&response, &filter, unix_ms()))
    }
}
