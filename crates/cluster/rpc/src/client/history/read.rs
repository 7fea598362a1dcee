//! Reads a shard's mail events in order. Events missing from one replica are fetched from the other
//! replicas.

use std::time::{Duration, Instant};

use events::{Detail, Event, EventId, Filter, Kind};
use futures::future::join_all;

use super::replicas::{HistoryCallError, QueryPlan};
use super::{HistoryClient, decode};
use crate::client::{CallError, REQUEST_DEADLINE};
use proto::v1;

/// Maximum time a read waits for events, so that a reader does not stay on a partitioned replica.
pub const HISTORY_WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a reader that hits missing events waits for an unresponsive node that may have them.
/// Long enough for a restart.
const GAP_WAIT: Duration = Duration::from_secs(30);
/// Delay before asking the nodes again for a range of missing events.
const GAP_RETRY: Duration = Duration::from_secs(1);

/// Consecutive events of one shard.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Page {
    /// The matching events and markers for missing events (gaps), in ID order.
    pub events: Vec<Event>,
    /// The cursor for the next call. It also moves past events that did not match.
    pub next: EventId,
    /// Whether no later events exist yet. A page can be short or empty without being at the end.
    pub at_end: bool,
}

impl Page {
    /// Truncates the page before its first gap (a marker for missing events) and returns that gap.
    fn cut_at_gap(&mut self, after: EventId) -> Option<Event> {
        let (at, first_index) =
            self.events
                .iter()
                .enumerate()
                .find_map(|(at, event)| match &event.detail {
                    Detail::Gap(gap) => Some((at, gap.first_index)),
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
    pub async fn read(
        &self,
        after: EventId,
        filter: &Filter,
        limit: usize,
        wait: Duration,
    ) -> Result<Page, CallError> {
        let mut request = v1::ReadEventsRequest {
            after: Some(after.into()),
            filter: Some(filter.into()),
            limit: limit as u64,
            wait_ms: wait.min(HISTORY_WAIT_MAX).as_millis() as u64,
            any_copy: false,
        };
        let read = |plan: QueryPlan| {
            self.read_at(plan.into_keys().next().unwrap_or_default(), request.clone())
        };
        let mut page = self.query(&[after.shard], read, |_| false).await?;
        let Some(gap) = page.cut_at_gap(after).filter(|_| page.events.is_empty()) else {
            return Ok(page);
        };
        (request.after, request.wait_ms, request.any_copy) = (Some(page.next.into()), 0, true);
        let deadline = Instant::now() + GAP_WAIT;
        loop {
            let mut calls = Vec::new();
            for address in self.addresses() {
                calls.push(self.read_at(address, request.clone()));
            }
            let (found, certain) = fill_gap_from_responses(page.next, &gap, join_all(calls).await);
            if certain || Instant::now() >= deadline {
                return Ok(found);
            }
            tokio::time::sleep(GAP_RETRY).await;
        }
    }

    async fn read_at(
        &self,
        address: String,
        request: v1::ReadEventsRequest,
    ) -> Result<Page, HistoryCallError> {
        let timeout = REQUEST_DEADLINE + Duration::from_millis(request.wait_ms);
        let answer = self
            .call(address, timeout, |mut node| async move {
                node.read(request).await
            })
            .await?;
        Ok(Page {
            events: decode(answer.events)?,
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
    answers: Vec<Result<Page, HistoryCallError>>,
) -> (Page, bool) {
    let silent = answers
        .iter()
        .any(|answer| matches!(answer, Err(HistoryCallError::Unavailable(..))));
    let page = fill_gap(after, gap.clone(), answers.into_iter().flatten());
    let is_gap = page.events.iter().any(|event| event.kind == Kind::Gap);
    (page, !(silent && is_gap))
}

/// Returns the page of a replica that has the events following `after`, or else the shortest gap.
fn fill_gap(after: EventId, mut gap: Event, others: impl IntoIterator<Item = Page>) -> Page {
    for mut page in others {
        let other = page.cut_at_gap(after);
        if page.next > after {
            // The replica may be lagging, so its end need not be the shard's end.
            return Page {
                at_end: false,
                ..page
            };
        }
        gap = other.filter(|other| other.id < gap.id).unwrap_or(gap);
    }
    Page {
        next: gap.id,
        events: vec![gap],
        at_end: false,
    }
}

#[cfg(test)]
mod tests {
    use events::Gap;

    use super::*;

    fn end_of(index: u64) -> EventId {
        EventId {
            shard: 0,
            index,
            number: u32::MAX,
        }
    }

    fn gap(first_index: u64, last: u64) -> Event {
        Event {
            id: end_of(last),
            kind: Kind::Gap,
            detail: Detail::Gap(Gap {
                first_index,
                ..Gap::default()
            }),
            ..Event::default()
        }
    }

    fn page(events: Vec<Event>, last: u64, at_end: bool) -> Page {
        Page {
            events,
            next: end_of(last),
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
        let lacking = || Ok(page(vec![gap(11, 20)], 20, true));
        let certain = |answers| fill_gap_from_responses(end_of(10), &gap(11, 20), answers).1;
        assert!(certain(vec![lacking(), lacking()]));
        assert!(!certain(vec![lacking(), silent()]));
        assert!(certain(vec![Ok(page(vec![], 20, true)), silent()]));
    }

    #[test]
    fn gap_is_returned_only_if_all_replicas_lack_the_events() {
        let event = Event {
            id: EventId {
                number: 0,
                ..end_of(12)
            },
            ..Event::default()
        };
        let behind = page(vec![], 10, true);
        let shorter = page(vec![gap(8, 11), event.clone()], 30, true);
        let found = fill_gap(end_of(10), gap(11, 20), [behind, shorter.clone()]);
        assert_eq!(found, page(vec![gap(8, 11)], 11, false));

        let later = page(vec![event.clone(), gap(15, 25)], 30, true);
        let found = fill_gap(end_of(10), gap(11, 20), [shorter, later]);
        assert_eq!(found, page(vec![event], 14, false));
    }
}
