//! A shard's stored event history and its gaps.

use std::ops::RangeInclusive;
use std::sync::Arc;

use events::{Detail, Event, EventId, Kind};
use util::clock::unix_ms;

use crate::format::export::Floor;
use crate::format::run::Run;
use crate::format::segment::Segment;
use crate::format::span::Span;

/// Maximum gap causes remembered per shard. They are held only in memory, and are also logged.
const CAUSES_MAX: usize = 64;

/// The event history of one shard. Queries use an immutable copy.
#[derive(Clone, Default)]
pub struct Shard {
    pub number: u32,
    pub floor: Floor,
    /// Above the floor, in order, without overlap.
    pub segments: Vec<Arc<Segment>>,
    /// Consecutive entries above the segments, up to `last`.
    pub tail: Vec<Arc<Run>>,
    /// The last entry that was appended or lost.
    pub last: u64,
    causes: Vec<(RangeInclusive<u64>, &'static str)>,
}

/// Entries whose events are missing, and the times of the events around them.
#[derive(Clone, Copy)]
pub struct Gap {
    pub first: u64,
    pub last: u64,
    pub since_ms: u64,
    pub until_ms: u64,
    cause: &'static str,
}

impl Gap {
    pub fn entries(&self) -> RangeInclusive<u64> {
        self.first..=self.last
    }

    pub fn event(&self, shard: &Shard) -> Event {
        Event {
            id: shard.after(self.last),
            time_ms: self.until_ms,
            kind: Kind::Gap,
            detail: Detail::Gap(events::Gap {
                first_index: self.first,
                since_ms: self.since_ms,
                cause: self.cause.into(),
            }),
            ..Event::default()
        }
    }
}

impl Shard {
    pub fn new(number: u32) -> Self {
        Self {
            number,
            ..Self::default()
        }
    }

    /// The cursor after all events of an entry.
    pub fn after(&self, index: u64) -> EventId {
        EventId {
            shard: self.number,
            index,
            number: u32::MAX,
        }
    }

    pub fn tail_span(&self) -> Option<Span> {
        self.tail.iter().map(|run| run.span).reduce(Span::join)
    }

    pub fn tail_bytes(&self) -> usize {
        self.tail.iter().map(|run| run.memory_bytes()).sum()
    }

    pub fn spans(&self) -> impl Iterator<Item = Span> {
        self.segments
            .iter()
            .map(|segment| segment.span)
            .chain(self.tail_span())
    }

    pub fn push(&mut self, mut run: Run) {
        self.last = run.span.last;
        match self.tail.last_mut() {
            _ if run.is_position() => {}
            Some(last) if last.can_append(run.span.first) => {
                let last = Arc::make_mut(last);
                last.join(&run);
                if !last.can_append(self.last + 1) {
                    last.shrink();
                }
            }
            _ => {
                run.shrink();
                self.tail.push(Arc::new(run));
            }
        }
    }

    /// Retires the segments `old` and adds `new`. The caller holds `old`, so no file is deleted
    /// under a lock.
    pub fn replace(&mut self, old: &[Arc<Segment>], new: impl IntoIterator<Item = Segment>) {
        old.iter().for_each(|segment| segment.retire());
        self.segments
            .retain(|segment| !old.iter().any(|old| Arc::ptr_eq(old, segment)));
        self.segments.extend(new.into_iter().map(Arc::new));
        self.segments.sort_by_key(|segment| segment.span.first);
    }

    /// Remembers the cause of gaps that end within these entries.
    pub fn record_gap_cause(&mut self, entries: RangeInclusive<u64>, cause: &'static str) {
        self.causes.insert(0, (entries, cause));
        self.causes.truncate(CAUSES_MAX);
    }

    /// Returns the range removed by retention, if any.
    pub fn expired(&self) -> Option<Gap> {
        let Floor { index, until_ms } = self.floor;
        (index > 0).then_some(Gap {
            first: 1,
            last: index,
            since_ms: 0,
            until_ms,
            cause: "retention has removed the events",
        })
    }

    /// The gaps above the floor, in order.
    pub fn gaps(&self) -> Vec<Gap> {
        let mut gaps: Vec<Gap> = Vec::new();
        let (mut covered, mut since_ms, mut dated) = (self.floor.index, self.floor.until_ms, 0);
        for span in self.spans().chain([Run::position(self.last).span]) {
            let last = span.first - 1;
            if last > covered {
                let known = self
                    .causes
                    .iter()
                    .find(|(entries, _)| entries.contains(&last));
                let cause =
                    known.map_or("this node has no record of the events", |(_, cause)| cause);
                gaps.push(Gap {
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
