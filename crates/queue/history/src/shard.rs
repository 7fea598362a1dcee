//! A shard's stored event history and its gaps (ranges of log entries whose events are missing).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use events::{Event, EventDetail, EventId, EventKind};
use util::clock::unix_ms;

use crate::format::export::RetentionFloor;
use crate::format::run::EventRun;
use crate::format::segment::Segment;
use crate::format::span::LogEntrySpan;
use crate::format::usage::TenantKey;

/// Maximum number of reasons for missing events (gaps) remembered per shard. They are held only in
/// memory, and are also logged.
const GAP_CAUSES_MAX: usize = 64;

/// The event history of one shard. Queries use an immutable copy.
#[derive(Clone, Default)]
pub struct ShardHistory {
    pub number: u32,
    pub floor: RetentionFloor,
    /// The later retention boundaries of the tenants that used more than their share of the space.
    pub tenant_floors: BTreeMap<TenantKey, RetentionFloor>,
    /// The segment files with events newer than the retention boundary `floor`, in log order and
    /// without overlap.
    pub segments: Vec<Arc<Segment>>,
    /// Recent events held in memory. They cover consecutive Raft log entries after the segment
    /// files, up to `last`.
    pub tail: Vec<Arc<EventRun>>,
    /// Index of the last Raft log entry whose events were appended or lost.
    pub last: u64,
    causes: Vec<(RangeInclusive<u64>, &'static str)>,
}

/// A range of Raft log entries whose events are missing, with the times of the stored events before
/// and after it.
#[derive(Clone, Copy)]
pub struct MissingEventRange {
    pub first: u64,
    pub last: u64,
    pub since_ms: u64,
    pub until_ms: u64,
    cause: &'static str,
}

impl MissingEventRange {
    pub fn log_index_range(&self) -> RangeInclusive<u64> {
        self.first..=self.last
    }

    pub fn event(&self, shard: &ShardHistory) -> Event {
        Event {
            id: shard.cursor_after(self.last),
            time_ms: self.until_ms,
            kind: EventKind::Gap,
            detail: EventDetail::HistoryGap(events::HistoryGap {
                first_index: self.first,
                since_ms: self.since_ms,
                cause: self.cause.into(),
            }),
            ..Event::default()
        }
    }
}

impl ShardHistory {
    pub fn new(number: u32) -> Self {
        Self {
            number,
            ..Self::default()
        }
    }

    /// Returns the history as it is for one tenant, whose events may have expired sooner.
    pub fn for_tenant(self: Arc<Self>, tenant: &str) -> Arc<Self> {
        let Some(&floor) = self.tenant_floors.get(&TenantKey::new(tenant.as_bytes())) else {
            return self;
        };
        let mut own = Arc::unwrap_or_clone(self);
        own.floor = own.floor.max(floor);
        own.segments
            .retain(|segment| segment.span.last > floor.index);
        Arc::new(own)
    }

    /// Returns the range of Raft log entries in which only some tenants' events have expired.
    pub fn partly_expired_range(&self) -> Option<MissingEventRange> {
        let floors = self.tenant_floors.values();
        let floors = floors.filter(|floor| floor.index > self.floor.index);
        Some(MissingEventRange {
            first: self.floor.index + 1,
            last: floors.clone().map(|floor| floor.index).max()?,
            since_ms: self.floor.until_ms,
            until_ms: floors.map(|floor| floor.until_ms).max()?,
            cause: "the events of the tenants with the most events were deleted to stay within \
                    spec.events.maxShare",
        })
    }

    /// Returns the cursor positioned after all events of the Raft log entry at `index`.
    pub fn cursor_after(&self, index: u64) -> EventId {
        EventId {
            shard: self.number,
            index,
            number: u32::MAX,
        }
    }

    pub fn in_memory_span(&self) -> Option<LogEntrySpan> {
        self.tail
            .iter()
            .map(|run| run.span)
            .reduce(LogEntrySpan::join)
    }

    pub fn in_memory_bytes(&self) -> usize {
        self.tail.iter().map(|run| run.memory_bytes()).sum()
    }

    pub fn stored_spans(&self) -> impl Iterator<Item = LogEntrySpan> {
        self.segments
            .iter()
            .map(|segment| segment.span)
            .chain(self.in_memory_span())
    }

    pub fn push(&mut self, mut run: EventRun) {
        self.last = run.span.last;
        match self.tail.last_mut() {
            _ if run.is_position_marker() => {}
            Some(last) if last.can_append(run.span.first) => {
                let last = Arc::make_mut(last);
                last.append_run(&run);
                if !last.can_append(self.last + 1) {
                    last.shrink_to_fit();
                }
            }
            _ => {
                run.shrink_to_fit();
                self.tail.push(Arc::new(run));
            }
        }
    }

    /// Marks the segment files `old` for deletion and adds `new`. The caller keeps references to
    /// `old`, so no file is deleted while a lock is held.
    pub fn replace_segments(
        &mut self,
        old: &[Arc<Segment>],
        new: impl IntoIterator<Item = Segment>,
    ) {
        old.iter().for_each(|segment| segment.mark_for_deletion());
        self.segments
            .retain(|segment| !old.iter().any(|old| Arc::ptr_eq(old, segment)));
        self.segments.extend(new.into_iter().map(Arc::new));
        self.segments.sort_by_key(|segment| segment.span.first);
    }

    /// Records `cause` as the reason for any range of missing events that ends within these Raft
    /// log entries.
    pub fn record_gap_cause(&mut self, entries: RangeInclusive<u64>, cause: &'static str) {
        self.causes.insert(0, (entries, cause));
        self.causes.truncate(GAP_CAUSES_MAX);
    }

    /// Returns the range of Raft log entries whose events the retention limits have removed, if
    /// any.
    pub fn expired_range(&self) -> Option<MissingEventRange> {
        let RetentionFloor { index, until_ms } = self.floor;
        (index > 0).then_some(MissingEventRange {
            first: 1,
            last: index,
            since_ms: 0,
            until_ms,
            cause: "the events were deleted to stay within the retention limits of the event \
             history",
        })
    }

    /// Returns the ranges of log entries whose events are missing, in order, excluding those
    /// removed by retention.
    pub fn gaps(&self) -> Vec<MissingEventRange> {
        let mut gaps: Vec<MissingEventRange> = Vec::new();
        let (mut covered, mut since_ms, mut dated) = (self.floor.index, self.floor.until_ms, 0);
        for span in self
            .stored_spans()
            .chain([EventRun::position_marker(self.last).span])
        {
            let last = span.first - 1;
            if last > covered {
                let known = self
                    .causes
                    .iter()
                    .find(|(entries, _)| entries.contains(&last));
                let cause = known.map_or(
                    "the events of this period are missing from this queue node's \
                     event history",
                    |(_, cause)| cause,
                );
                gaps.push(MissingEventRange {
                    first: covered + 1,
                    last,
                    since_ms,
                    until_ms: unix_ms().max(since_ms),
                    cause,
                });
            }
            if span.events > 0 {
                gaps[dated..]
                    .iter_mut()
                    .for_each(|gap| gap.until_ms = span.since_ms);
                (since_ms, dated) = (span.until_ms, gaps.len());
            }
            covered = span.last;
        }
        gaps
    }
}
