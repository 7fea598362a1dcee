//! A range of Raft log entries, with the count and time range of their mail events.

use std::ops::RangeInclusive;

use events::varint::{VarintReader, put_varint};

use super::row::EventRow;

/// The Raft log entries `first..=last`, with the count and time range of their events. With `first
/// == last + 1` the span is empty and only marks a position in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogEntrySpan {
    pub first: u64,
    pub last: u64,
    pub events: u64,
    /// Time of the earliest event, in ms since the Unix epoch; `u64::MAX` if there are no events.
    pub since_ms: u64,
    /// Time of the latest event, in ms since the Unix epoch; 0 if there are no events.
    pub until_ms: u64,
}

impl LogEntrySpan {
    pub fn from_rows(first: u64, last: u64, rows: &[EventRow<'_>]) -> Self {
        let mut span = Self {
            first,
            last,
            events: 0,
            since_ms: u64::MAX,
            until_ms: 0,
        };
        rows.iter().for_each(|row| span.add_event(row.time_ms()));
        span
    }

    pub fn add_event(&mut self, time_ms: u64) {
        self.events += 1;
        self.since_ms = self.since_ms.min(time_ms);
        self.until_ms = self.until_ms.max(time_ms);
    }

    pub fn directly_precedes(&self, next: &Self) -> bool {
        self.last + 1 == next.first
    }

    /// Returns this span extended by `next`, which must directly follow it.
    pub fn join(self, next: Self) -> Self {
        Self {
            first: self.first,
            last: next.last,
            events: self.events + next.events,
            since_ms: self.since_ms.min(next.since_ms),
            until_ms: self.until_ms.max(next.until_ms),
        }
    }

    /// Returns the first and last log index of this span's intersection with `entries`, or `None`
    /// if they are disjoint.
    pub fn intersect_log_range(&self, entries: &RangeInclusive<u64>) -> Option<(u64, u64)> {
        let (first, last) = (
            self.first.max(*entries.start()),
            self.last.min(*entries.end()),
        );
        (first <= last).then_some((first, last))
    }

    /// Returns whether the span may have events in this time range. An `until_ms` of 0 means
    /// unbounded.
    pub fn overlaps_time(&self, since_ms: u64, until_ms: u64) -> bool {
        self.events > 0 && self.until_ms >= since_ms && (until_ms == 0 || self.since_ms <= until_ms)
    }

    pub fn numbers(&self) -> [u64; 5] {
        [
            self.first,
            self.last,
            self.events,
            self.since_ms,
            self.until_ms,
        ]
    }

    pub fn from_array([first, last, events, since_ms, until_ms]: [u64; 5]) -> Option<Self> {
        let valid = (1..=last.checked_add(1)?).contains(&first);
        valid.then_some(Self {
            first,
            last,
            events,
            since_ms,
            until_ms,
        })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        self.numbers()
            .into_iter()
            .for_each(|number| put_varint(out, number));
    }

    pub fn read(from: &mut VarintReader<'_>) -> Option<Self> {
        Self::from_array([
            from.read_varint()?,
            from.read_varint()?,
            from.read_varint()?,
            from.read_varint()?,
            from.read_varint()?,
        ])
    }
}
