//! Key ranges (spans) of the `earliest_due_time` index within one destination and class, and a
//! reader that skips all other rows by seeking.

use std::sync::Arc;

use message::{Destination, Ulid};

use crate::{DueIndexKey, ItemId, LaneKey, Rows, Timestamp};

/// Maximum number of `earliest_due_time` index rows that the scheduler reads at a time.
pub(super) const PAGE_ROWS: usize = 128;

/// Rows in the first read after a seek. A group may have few rows in a minute, so a larger read
/// would be wasted.
const FIRST_PAGE_ROWS: usize = 16;

/// All tenants' lanes for one destination and class. Their rows are interleaved in
/// `earliest_due_time`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct DestinationClassKey {
    destination: Destination,
    class: Arc<str>,
}

impl DestinationClassKey {
    pub(super) fn from_lane(lane: &LaneKey) -> DestinationClassKey {
        DestinationClassKey {
            destination: lane.destination.clone(),
            class: lane.class.clone(),
        }
    }

    pub(super) fn due_index_key(&self, at: DueIndexPosition) -> DueIndexKey {
        DueIndexKey {
            minute: at.minute,
            class: self.class.clone(),
            destination: self.destination.clone(),
            rank: at.rank,
            due: at.earliest_due_time,
            item: at.item,
        }
    }
}

/// A key of the `earliest_due_time` index without its destination and class. Sorts in the same
/// order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct DueIndexPosition {
    pub(super) minute: u64,
    pub(super) rank: i8,
    pub(super) earliest_due_time: Timestamp,
    pub(super) item: ItemId,
}

impl DueIndexPosition {
    pub(super) fn from_key(key: &DueIndexKey) -> DueIndexPosition {
        DueIndexPosition {
            minute: key.minute,
            rank: key.rank,
            earliest_due_time: key.due,
            item: key.item,
        }
    }

    /// Returns the position before all rows of a minute.
    pub(super) fn first_in_minute(minute: u64) -> DueIndexPosition {
        DueIndexPosition {
            minute,
            rank: i8::MIN,
            earliest_due_time: Timestamp(0),
            item: ItemId::MIN,
        }
    }

    /// Returns the position after all rows of a minute.
    pub(super) fn last_in_minute(minute: u64) -> DueIndexPosition {
        DueIndexPosition {
            minute,
            rank: i8::MAX,
            earliest_due_time: Timestamp(u64::MAX),
            item: ItemId {
                message: Ulid::max(),
                number: u32::MAX,
            },
        }
    }

    pub(super) fn next(self) -> DueIndexPosition {
        let item = self.item.next();
        DueIndexPosition { item, ..self }
    }

    /// Returns the earliest due time of a row at this position.
    pub(super) fn earliest_due_time(self) -> Timestamp {
        Timestamp(self.minute.saturating_mul(60_000)).max(self.earliest_due_time)
    }
}

/// An inclusive range of `earliest_due_time` index rows within one destination and class.
#[derive(Clone, Copy, Debug)]
pub(super) struct DueIndexRange {
    pub(super) from: DueIndexPosition,
    pub(super) through: DueIndexPosition,
}

impl DueIndexRange {
    pub(super) fn at(position: DueIndexPosition) -> DueIndexRange {
        DueIndexRange {
            from: position,
            through: position,
        }
    }

    /// Returns the smallest span that covers both.
    pub(super) fn covering_range(self, other: DueIndexRange) -> DueIndexRange {
        DueIndexRange {
            from: self.from.min(other.from),
            through: self.through.max(other.through),
        }
    }
}

/// The result of one [`DueRangeReader`] step.
pub(super) enum RangeReadStep {
    Row(DueIndexKey),
    /// The end of the key range was reached, or the read budget is used up. All rows before this
    /// position were returned.
    Stop(DueIndexPosition),
    /// This destination and class have no more rows below the scheduler's scan cursor. Later rows
    /// are left to the main scan.
    End,
}

/// Reads the `earliest_due_time` index rows of one destination and class within a key range, minute
/// by minute.
pub(super) struct DueRangeReader {
    group: DestinationClassKey,
    /// The unread part of the span.
    rest: DueIndexRange,
    page: std::vec::IntoIter<(DueIndexKey, Arc<()>)>,
    page_rows: usize,
}

impl DueRangeReader {
    pub(super) fn new(group: DestinationClassKey, span: DueIndexRange) -> DueRangeReader {
        DueRangeReader {
            group,
            rest: span,
            page: Default::default(),
            page_rows: FIRST_PAGE_ROWS,
        }
    }

    /// Returns a lower bound for the next row's position.
    pub(super) fn position(&self) -> DueIndexPosition {
        self.rest.from
    }

    /// Returns the next row. `budget` is the number of rows that may still be read.
    pub(super) fn next_row(
        &mut self,
        rows: &mut impl Rows,
        cursor: Option<&DueIndexKey>,
        budget: &mut usize,
    ) -> RangeReadStep {
        let unread = |key: &DueIndexKey| cursor.is_none_or(|cursor| key >= cursor);
        while self.rest.from <= self.rest.through {
            if self.page.as_slice().is_empty() {
                if *budget == 0 {
                    break;
                }
                let from = self.group.due_index_key(self.rest.from);
                let page = rows
                    .due_index()
                    .range(Some(&from), self.page_rows.min(*budget));
                *budget = budget.saturating_sub(page.len() + 1);
                self.page = page.into_iter();
                self.page_rows = (self.page_rows * 2).min(PAGE_ROWS);
            }
            let Some((key, _)) = self.page.next().filter(|(key, _)| !unread(key)) else {
                return RangeReadStep::End;
            };
            let (own, found) = (
                (&self.group.class, &self.group.destination),
                (&key.class, &key.destination),
            );
            if found != own {
                let passed = u64::from(found > own);
                self.rest.from =
                    DueIndexPosition::first_in_minute(key.minute.saturating_add(passed));
                (self.page, self.page_rows) = (Default::default(), FIRST_PAGE_ROWS);
                continue;
            }
            self.rest.from = DueIndexPosition::from_key(&key);
            if self.rest.from <= self.rest.through {
                self.rest.from = self.rest.from.next();
                return RangeReadStep::Row(key);
            }
        }
        RangeReadStep::Stop(self.rest.from)
    }
}
