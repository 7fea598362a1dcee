//! Reads a shard's mail events in order. Events missing from one replica are fetched from the other
//! replicas.

use std::time::{Duration, Instant};

use events::{Event, EventDetail, EventFilter, EventId, EventKind};
use futures::future::join_all;

use super::replicas::{HistoryCallError, ShardsByNodeAddress};
use super::{HistoryClient, decode_events};
use crate::client::{CallError, REQUEST_RETRY_TIMEOUT};
use proto::v1;

/// Maximum time a read waits for events, so that a reader does not stay on a partitioned replica.
pub const HISTORY_WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a reader that hits missing events waits for an unresponsive node that may have them.
/// Long enough for a restart.
const MISSING_EVENTS_WAIT_MAX: Duration = Duration::from_secs(30);
/// Delay before asking the nodes again for a range of missing events.
const MISSING_EVENTS_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One page of consecutive mail history events from one shard.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct EventPage {
    /// The matching events and markers for missing events (gaps), in ID order.
    pub events: Vec<Event>,
    /// The cursor for the next call. It also moves past events that did not match.
    pub next: EventId,
    /// Whether no later events exist yet. A page can be short or empty without being at the end.
    pub at_end: bool,
}

impl EventPage {
    /// Truncates the page before its first gap (a marker for missing events) and returns that gap.
    fn cut_at_gap(&mut self, after: EventId) -> Option<Event> {
        let (at, first_index) =
            self.events
                .iter()
                .enumerate()
                .find_map(|(at, event)| match &event.detail {
                    EventDetail::HistoryGap(gap) => Some((at, gap.first_index)),
                    _ => None,
                })?;
        self.next = after.max(EventId {
            index: first_index.saturating_sub(1),
            number: u32::MAX,
            ..after
        });
        self.at_end = false;
        self.events.drain(at..).next()
    }
}

impl HistoryClient {
    /// Returns up to `limit` events after the cursor `after`, from that cursor's shard, waiting up
    /// to `wait` if there are none. A cursor older than the retention period yields a gap marker.
    pub async fn read_events(
        &self,
        after: EventId,
        filter: &EventFilter,
        limit: usize,
        wait: Duration,
    ) -> Result<EventPage, CallError> {
        let mut request = v1::ReadEventsRequest {
            after: Some(after.into()),
            filter: Some(filter.into()),
            limit: limit as u64,
            wait_ms: wait.min(HISTORY_WAIT_MAX).as_millis() as u64,
            any_copy: false,
        };
        let read = |plan: ShardsByNodeAddress| {
            self.read_events_from_node(plan.into_keys().next().unwrap_or_default(), request.clone())
        };
        let mut page = self
            .query_with_failover(&[after.shard], read, |_| false)
            .await?;
        let Some(gap) = page.cut_at_gap(after).filter(|_| page.events.is_empty()) else {
            return Ok(page);
        };
        (request.after, request.wait_ms, request.any_copy) = (Some(page.next.into()), 0, true);
        let deadline = Instant::now() + MISSING_EVENTS_WAIT_MAX;
        loop {
            let mut calls = Vec::new();
            for address in self.node_addresses() {
                calls.push(self.read_events_from_node(address, request.clone()));
            }
            let (found, certain) = fill_gap_from_responses(page.next, &gap, join_all(calls).await);
            if certain || Instant::now() >= deadline {
                return Ok(found);
            }
            tokio::time::sleep(MISSING_EVENTS_RETRY_DELAY).await;
        }
    }

    async fn read_events_from_node(
        &self,
        address: String,
        request: v1::ReadEventsRequest,
    ) -> Result<EventPage, HistoryCallError> {
        let timeout = REQUEST_RETRY_TIMEOUT + Duration::from_millis(request.wait_ms);
        let filter = request.filter.clone();
        let answer = self
            .call_history_node(address, timeout, |mut node| async move {
                node.read(request).await
            })
            .await?;
        Ok(EventPage {
            events: decode_events(answer.events, filter.as_ref())?,
            next: answer.next.unwrap_or_default().into(),
            at_end: answer.at_end,
        })
    }
}

/// Picks the replica response that best covers `gap`, a range of missing events. Also returns
/// whether the page is final, meaning no unresponsive node could improve it.
fn fill_gap_from_responses(
    after: EventId,
    gap: &Event,
    answers: Vec<Result<EventPage, HistoryCallError>>,
) -> (EventPage, bool) {
    let silent = answers
        .iter()
        .any(|answer| matches!(answer, Err(HistoryCallError::Unavailable(..))));
    let page = fill_gap_from_replicas(after, gap.clone(), answers.into_iter().flatten());
    let is_gap = page.events.iter().any(|event| event.kind == EventKind::Gap);
    (page, !(silent && is_gap))
}

/// Returns the page of another replica that has the history events following `after`. If no replica
/// has them, returns a page with only the shortest gap (marker for missing events).
fn fill_gap_from_replicas(
    after: EventId,
    mut gap: Event,
    others: impl IntoIterator<Item = EventPage>,
) -> EventPage {
    for mut page in others {
        let other = page.cut_at_gap(after);
        if page.next > after {
            // Clear `at_end`: this replica may be lagging, so the shard may have later events.
            return EventPage {
                at_end: false,
                ..page
            };
        }
        gap = other.filter(|other| other.id < gap.id).unwrap_or(gap);
    }
    EventPage {
        next: gap.id,
        events: vec![gap],
        at_end: false,
    }
}

#[cfg(test)]
mod tests {
    use events::HistoryGap;

    use super::*;

    fn last_event_id_at_index(index: u64) -> EventId {
        EventId {
            shard: 0,
            index,
            number: u32::MAX,
        }
    }

    fn gap_marker_event(first_index: u64, last: u64) -> Event {
        Event {
            id: last_event_id_at_index(last),
            kind: EventKind::Gap,
            detail: EventDetail::HistoryGap(HistoryGap {
                first_index,
                ..HistoryGap::default()
            }),
            ..Event::default()
        }
    }

    fn sample_page(events: Vec<Event>, last: u64, at_end: bool) -> EventPage {
        EventPage {
            events,
            next: last_event_id_at_index(last),
            at_end,
        }
    }

    #[test]
    fn gap_is_not_final_while_a_node_is_unavailable() {
        let silent = || {
            Err(HistoryCallError::Unavailable(
                "node-2".into(),
                "restarting".into(),
            ))
        };
        let lacking = || Ok(sample_page(vec![gap_marker_event(11, 20)], 20, true));
        let certain = |answers| {
            fill_gap_from_responses(
                last_event_id_at_index(10),
                &gap_marker_event(11, 20),
                answers,
            )
            .1
        };
        assert!(certain(vec![lacking(), lacking()]));
        assert!(!certain(vec![lacking(), silent()]));
        assert!(certain(vec![Ok(sample_page(vec![], 20, true)), silent()]));
    }

    #[test]
    fn gap_is_returned_only_if_all_replicas_lack_the_events() {
        let event = Event {
            id: EventId {
                number: 0,
                ..last_event_id_at_index(12)
            },
            ..Event::default()
        };
        let behind = sample_page(vec![], 10, true);
        let shorter = sample_page(vec![gap_marker_event(8, 11), event.clone()], 30, true);
        let found = fill_gap_from_replicas(
            last_event_id_at_index(10),
            gap_marker_event(11, 20),
            [behind, shorter.clone()],
        );
        assert_eq!(found, sample_page(vec![gap_marker_event(8, 11)], 11, false));

        let later = sample_page(vec![event.clone(), gap_marker_event(15, 25)], 30, true);
        let found = fill_gap_from_replicas(
            last_event_id_at_index(10),
            gap_marker_event(11, 20),
            [shorter, later],
        );
        assert_eq!(found, sample_page(vec![event], 14, false));
    }
}
