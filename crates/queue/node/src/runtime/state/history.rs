//! Collects the message history events produced by applying a batch of log entries.

use std::ops::RangeInclusive;

use crate::history_service::History;
use events::{Event, EventDetail, EventKind, Reason};
use leader::ClockOffset;
use queue::{Command, Effect, LogEntry, Timestamp};
use replica::state::GroupState;

/// Expected maximum time from generating a message ID to acceptance, barring a very slow upload.
const ACCEPTED_WITHIN_MS: u64 = 60 * 60 * 1000;

pub(super) struct HistoryEventBatch {
    shard: u32,
    is_leader: bool,
    /// Whether message history recording is enabled. Read once, so that a batch is recorded
    /// completely or not at all.
    history_enabled: bool,
    events: Vec<Event>,
}

impl HistoryEventBatch {
    pub(super) fn new(history: &History, group: u32, leads: bool) -> Self {
        Self {
            shard: group - 1,
            is_leader: leads,
            history_enabled: history.is_enabled(),
            events: Vec::new(),
        }
    }

    /// Applies a log entry. Also collects the entry's events if they are needed for the message
    /// history or for suppressing unknown recipients.
    pub(super) fn apply_entry(
        &mut self,
        rows: &mut GroupState,
        index: u64,
        entry: &LogEntry,
        offset: ClockOffset,
    ) -> Vec<Effect> {
        if self.history_enabled || (self.is_leader && has_unknown_recipient(&entry.command)) {
            let first = self.events.len();
            let effects =
                queue::apply_with_events(rows, self.shard, index, entry, &mut self.events);
            if offset.0 != 0 {
                for event in &mut self.events[first..] {
                    convert_to_wall_time(event, offset);
                }
            }
            effects
        } else {
            queue::apply(rows, index, entry)
        }
    }

    pub(super) fn commit_to_history(self, history: &History, applied: RangeInclusive<u64>) {
        if self.is_leader {
            history.forward_bounces(&self.events);
        }
        if self.history_enabled {
            history.record_events(self.shard, applied, self.events);
        } else {
            history.record_skipped_while_disabled(self.shard, *applied.end());
        }
    }
}

fn convert_to_wall_time(event: &mut Event, offset: ClockOffset) {
    let wall = |ms| offset.to_wall_ms(Timestamp(ms));
    event.time_ms = wall(event.time_ms);
    match &mut event.detail {
        // The acceptance time of an event that a client added is already wall-clock time.
        EventDetail::Feedback(_) => return,
        _ if event.kind == EventKind::Unsubscribed => return,
        EventDetail::Attempt(attempt) => attempt.retry_at_ms = wall(attempt.retry_at_ms),
        _ => {}
    }
    // The clock offset may have changed since acceptance. The message ID's timestamp is wall time.
    let id_time_ms = event.message.timestamp_ms();
    event.accepted_ms = wall(event.accepted_ms);
    if event.accepted_ms.abs_diff(id_time_ms) > ACCEPTED_WITHIN_MS {
        event.accepted_ms = id_time_ms.min(event.time_ms);
    }
}

fn has_unknown_recipient(command: &Command) -> bool {
    let Command::Settle(items) = command else {
        return false;
    };
    let mut results = items.iter().flat_map(|item| &item.results);
    results.any(|result| result.reason == Some(Reason::UnknownRecipient))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_dated_in_wall_time() {
        const BASE_TIME_MS: u64 = 1_760_000_000_000;
        const CLOCK_GAP_MS: u64 = 30 * 86_400_000;
        // Cluster time lags wall-clock time by `CLOCK_GAP_MS`. Test one message accepted before
        // that gap arose and one accepted after.
        for (id_time_ms, accepted_ms) in [
            (BASE_TIME_MS, BASE_TIME_MS),
            (BASE_TIME_MS + CLOCK_GAP_MS, BASE_TIME_MS + CLOCK_GAP_MS + 5),
        ] {
            let mut event = Event {
                message: message::Ulid::from_parts(id_time_ms, 1),
                time_ms: BASE_TIME_MS + 100,
                accepted_ms: BASE_TIME_MS + 5,
                detail: EventDetail::Attempt(events::DeliveryAttempt {
                    retry_at_ms: BASE_TIME_MS + 900,
                    ..Default::default()
                }),
                ..Event::default()
            };
            convert_to_wall_time(&mut event, ClockOffset(-(CLOCK_GAP_MS as i64)));
            assert_eq!(
                (event.time_ms, event.accepted_ms),
                (BASE_TIME_MS + CLOCK_GAP_MS + 100, accepted_ms)
            );
            assert!(
                matches!(event.detail, EventDetail::Attempt(it) if it.retry_at_ms == BASE_TIME_MS + CLOCK_GAP_MS + 900)
            );
        }
    }
}
