//! Reads a shard's events for all its webhooks. One shared reader tails the history; only lagging
//! webhooks issue their own reads.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use events::{Event, EventFilter, EventId};
use rpc::CallError;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use turns::Turns;

use crate::stored::ShardRecords;

/// Maximum events per read by the reader that a shard's webhooks share.
const EVENTS_PER_READ_MAX: usize = 1_000;
/// Number of recent events cached in memory: two reads' worth, so that a webhook can send one page
/// of events while the next is read.
const CACHED_EVENTS_MAX: usize = 2 * EVENTS_PER_READ_MAX;
/// Bytes of tags and metadata in the cache: likewise two reads' worth, as a queue node limits them.
const CACHED_LABEL_BYTES_MAX: usize = 4 << 20;
/// Delay after a read that reached the end of the event history. Without it, every message would
/// cost a call to the queue.
const HISTORY_READ_INTERVAL: Duration = Duration::from_millis(500);
/// Long-poll timeout: how long a read waits for new events on an idle shard.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before retrying a failed read of the event history.
pub(crate) const READ_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum concurrent reads by lagging webhooks, so that catching up does not starve mail.
const BACKLOG_READS_MAX: usize = 2;

/// A cache of all matching history events after position `start`, up to position `end`.
struct EventCache {
    start: EventId,
    end: EventId,
    events: VecDeque<Arc<Event>>,
}

/// A page of events, and the position from which to continue reading.
type EventPage = (Vec<Arc<Event>>, EventId);

impl EventCache {
    fn extend(&mut self, events: Vec<Event>, next: EventId) {
        self.events.extend(events.into_iter().map(Arc::new));
        self.end = self.end.max(next);
        let (mut counted, mut label_bytes) = (HashSet::new(), 0);
        let newest = self.events.iter().rev().take(CACHED_EVENTS_MAX);
        let kept = newest.take_while(|event| {
            // The events of a message share their labels.
            let labels = event.labels.as_ref();
            let labels = labels.filter(|it| counted.insert(Arc::as_ptr(it)));
            label_bytes += labels.map_or(0, |it| it.bytes());
            label_bytes <= CACHED_LABEL_BYTES_MAX
        });
        let excess = self.events.len() - kept.count();
        if let Some(last) = self.events.drain(..excess).next_back() {
            self.start = last.id;
        }
    }

    /// Returns up to `limit` matching events after position `after`, or `None` if `after` precedes
    /// the cached range.
    fn read(&self, after: EventId, filter: &EventFilter, limit: usize) -> Option<EventPage> {
        if after < self.start {
            return None;
        }
        let first = self.events.partition_point(|event| event.id <= after);
        let matching = self
            .events
            .range(first..)
            .filter(|event| filter.matches(event));
        let events: Vec<_> = matching.take(limit).cloned().collect();
        let cut = events.last().filter(|_| events.len() == limit);
        let next = cut.map_or(self.end, |last| last.id);
        Some((events, next))
    }
}

/// A shard's shared event reader. Runs until dropped.
pub(crate) struct EventFeed {
    /// The union of the filters of all webhooks that use this feed.
    pub filter: EventFilter,
    shard: ShardRecords,
    window: watch::Receiver<Option<EventCache>>,
    backlog_reads: Turns,
    _reader: AbortOnDropHandle<()>,
}

impl EventFeed {
    pub fn start(shard: ShardRecords, filter: EventFilter) -> EventFeed {
        let (sender, window) = watch::channel(None);
        let reader = tokio::spawn(tail_history(shard.clone(), filter.clone(), sender));
        EventFeed {
            filter,
            shard,
            window,
            backlog_reads: Turns::new(BACKLOG_READS_MAX, 0),
            _reader: AbortOnDropHandle::new(reader),
        }
    }

    /// Returns whether the shard's event history has been read beyond position `after`.
    pub fn has_events_after(&self, after: EventId) -> bool {
        self.window
            .borrow()
            .as_ref()
            .is_some_and(|window| window.end > after)
    }

    /// Waits until [`EventFeed::has_events_after`].
    pub async fn wait_for_events_after(&self, after: EventId) {
        let mut window = self.window.clone();
        let _ = window
            .wait_for(|window| window.as_ref().is_some_and(|window| window.end > after))
            .await;
    }

    /// Returns up to `limit` events after `after` that match `filter`.
    pub async fn read(
        &self,
        after: EventId,
        filter: &EventFilter,
        limit: usize,
    ) -> Result<EventPage, CallError> {
        let recent = self
            .window
            .borrow()
            .as_ref()
            .and_then(|window| window.read(after, filter, limit));
        if let Some(page) = recent {
            return Ok(page);
        }
        let tenant = filter.tenant.as_deref().unwrap_or_default();
        let _turn = self.backlog_reads.take(tenant).await;
        let history = self.shard.queue.history();
        let page = history
            .read_events(after, filter, limit, Duration::ZERO)
            .await?;
        if page.next <= after {
            // The replica that served this read lags behind the one that filled the cache. Give it
            // time to catch up.
            sleep(HISTORY_READ_INTERVAL).await;
        }
        Ok((page.events.into_iter().map(Arc::new).collect(), page.next))
    }
}

async fn tail_history(
    shard: ShardRecords,
    filter: EventFilter,
    window: watch::Sender<Option<EventCache>>,
) {
    let mut failing = false;
    loop {
        let result = read_into_cache(&shard, &filter, &window).await;
        if let Err(error) = &result {
            if !failing {
                tracing::warn!(shard = shard.number, %error, "cannot read events for webhooks \
                 from the queue; retrying");
            }
            sleep(READ_RETRY_DELAY).await;
        }
        failing = result.is_err();
    }
}

async fn read_into_cache(
    shard: &ShardRecords,
    filter: &EventFilter,
    window: &watch::Sender<Option<EventCache>>,
) -> Result<(), CallError> {
    let history = shard.queue.history();
    let end = window.borrow().as_ref().map(|window| window.end);
    let Some(end) = end else {
        let end = history.cursor_at_time(shard.number, u64::MAX).await?;
        window.send_replace(Some(EventCache {
            start: end,
            end,
            events: VecDeque::new(),
        }));
        return Ok(());
    };
    let page = history
        .read_events(end, filter, EVENTS_PER_READ_MAX, LONG_POLL_TIMEOUT)
        .await?;
    window.send_modify(|window| {
        if let Some(window) = window {
            window.extend(page.events, page.next);
        }
    });
    if page.at_end {
        sleep(HISTORY_READ_INTERVAL).await;
    }
    Ok(())
}

/// Returns a filter that matches everything that `a` or `b` matches.
pub(crate) fn union_of_filters(a: EventFilter, b: EventFilter) -> EventFilter {
    /// Returns the union of two filter lists, where an empty list matches all values.
    fn union_of_lists<T: Ord>(mut a: Vec<T>, b: Vec<T>) -> Vec<T> {
        if a.is_empty() || b.is_empty() {
            return Vec::new();
        }
        a.extend(b);
        a.sort();
        a.dedup();
        a
    }
    EventFilter {
        tenant: if a.tenant == b.tenant { a.tenant } else { None },
        kinds: union_of_lists(a.kinds, b.kinds),
        classes: union_of_lists(a.classes, b.classes),
        ..EventFilter::default()
    }
}

#[cfg(test)]
mod tests {
    use events::EventKind::{Bounced, Held};

    use super::*;

    #[test]
    fn event_cache_serves_only_its_range() {
        let id = |index| EventId {
            index,
            ..EventId::default()
        };
        let mut window = EventCache {
            start: id(0),
            end: id(0),
            events: VecDeque::new(),
        };
        let last = CACHED_EVENTS_MAX as u64 + 10;
        let events = (1..=last).map(|index| Event {
            id: id(index),
            ..Event::default()
        });
        window.extend(events.collect(), id(last + 5));
        let read = |after| {
            let (events, next) = window.read(id(after), &EventFilter::default(), 3)?;
            Some((events.len(), next.index))
        };
        assert_eq!(read(9), None);
        assert_eq!(read(10), Some((3, 13)));
        assert_eq!(read(last - 1), Some((1, last + 5)));
    }

    #[test]
    fn event_cache_holds_a_limited_amount_of_distinct_labels() {
        let mut window = EventCache {
            start: EventId::default(),
            end: EventId::default(),
            events: VecDeque::new(),
        };
        let subject = "s".repeat(CACHED_LABEL_BYTES_MAX / 4);
        for _ in 0..6 {
            let event = Event {
                labels: Some(events::EventLabels::new([], [], &subject).into()),
                ..Event::default()
            };
            window.extend(vec![event; 10], EventId::default());
        }
        assert_eq!(window.events.len(), 4 * 10);
    }

    #[test]
    fn a_union_covers_both_filters() {
        let filter = |tenant: &str, kinds| EventFilter {
            tenant: Some(tenant.into()),
            kinds,
            ..EventFilter::default()
        };
        assert_eq!(
            union_of_filters(filter("a", vec![Held]), filter("a", vec![Bounced])),
            filter("a", vec![Bounced, Held])
        );
        assert_eq!(
            union_of_filters(filter("a", vec![Held]), filter("b", vec![])),
            EventFilter::default()
        );
    }
}
