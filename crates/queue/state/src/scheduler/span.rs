//! Key ranges (spans) of the `due` index within one destination and class, and a reader that skips
//! all other rows by seeking.

use std::sync::Arc;

use message::{Destination, Ulid};

use crate::{DueKey, ItemId, LaneKey, Rows, Timestamp};

/// Maximum rows per read.
pub(super) const PAGE_ROWS: usize = 128;

/// Rows in the first read after a seek. A group may have few rows in a minute, so a larger read
/// would be wasted.
const FIRST_PAGE_ROWS: usize = 16;

/// All tenants' lanes for one destination and class. Their rows are interleaved in `due`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LaneGroup {
    destination: Destination,
    class: Arc<str>,
}

impl LaneGroup {
    pub(super) fn from_lane(lane: &LaneKey) -> LaneGroup {
        LaneGroup {
            destination: lane.destination.clone(),
            class: lane.class.clone(),
        }
    }

    pub(super) fn key(&self, at: Position) -> DueKey {
        DueKey {
            minute: at.minute,
            class: self.class.clone(),
            destination: self.destination.clone(),
            rank: at.rank,
            due: at.due,
            item: at.item,
        }
    }
}

/// A key of the `due` index without its destination and class. Sorts in the same order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Position {
    pub(super) minute: u64,
    pub(super) rank: i8,
    pub(super) due: Timestamp,
    pub(super) item: ItemId,
}

impl Position {
    pub(super) fn from_key(key: &DueKey) -> Position {
        Position {
            minute: key.minute,
            rank: key.rank,
            due: key.due,
            item: key.item,
        }
    }

    /// Returns the position before all rows of a minute.
    pub(super) fn first(minute: u64) -> Position {
        Position {
            minute,
            rank: i8::MIN,
            due: Timestamp(0),
            item: ItemId::FIRST,
        }
    }

    /// Returns the position after all rows of a minute.
    pub(super) fn last(minute: u64) -> Position {
        Position {
            minute,
            rank: i8::MAX,
            due: Timestamp(u64::MAX),
            item: ItemId {
                message: Ulid::max(),
                number: u32::MAX,
            },
        }
    }

    pub(super) fn next(self) -> Position {
        let item = self.item.next();
        Position { item, ..self }
    }

    /// Returns the earliest due time of a row at this position.
    pub(super) fn due(self) -> Timestamp {
        Timestamp(self.minute.saturating_mul(60_000)).max(self.due)
    }
}

/// An inclusive range of `due` index rows within one destination and class.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) from: Position,
    pub(super) through: Position,
}

impl Span {
    pub(super) fn at(position: Position) -> Span {
        Span {
            from: position,
            through: position,
        }
    }

    /// Returns the smallest span that covers both.
    pub(super) fn join(self, other: Span) -> Span {
        Span {
            from: self.from.min(other.from),
            through: self.through.max(other.through),
        }
    }
}

/// The result of one [`SpanReader`] step.
pub(super) enum SpanStep {
    Row(DueKey),
    /// The span or the budget is exhausted. All rows before this position were returned.
    Stop(Position),
    /// The group has no more rows below the cursor. Later rows are left to the scan.
    End,
}

/// Reads the rows of a span, minute by minute.
pub(super) struct SpanReader {
    group: LaneGroup,
    /// The unread part of the span.
    rest: Span,
    page: std::vec::IntoIter<(DueKey, Arc<()>)>,
    page_rows: usize,
}

impl SpanReader {
    pub(super) fn new(group: LaneGroup, span: Span) -> SpanReader {
        SpanReader {
            group,
            rest: span,
            page: Default::default(),
            page_rows: FIRST_PAGE_ROWS,
        }
    }

    /// Returns a lower bound for the next row's position.
    pub(super) fn position(&self) -> Position {
        self.rest.from
    }

    /// Returns the next row. `budget` is the number of rows that may still be read.
    pub(super) fn step(
        &mut self,
        rows: &mut impl Rows,
        cursor: Option<&DueKey>,
        budget: &mut usize,
    ) -> SpanStep {
        let unread = |key: &DueKey| cursor.is_none_or(|cursor| key >= cursor);
        while self.rest.from <= self.rest.through {
            if self.page.as_slice().is_empty() {
                if *budget == 0 {
                    break;
                }
                let from = self.group.key(self.rest.from);
                let page = rows.due().range(Some(&from), self.page_rows.min(*budget));
                *budget = budget.saturating_sub(page.len() + 1);
                self.page = page.into_iter();
                self.page_rows = (self.page_rows * 2).min(PAGE_ROWS);
            }
            let Some((key, _)) = self.page.next().filter(|(key, _)| !unread(key)) else {
                return SpanStep::End;
            };
            let (own, found) = (
                (&self.group.class, &self.group.destination),
                (&key.class, &key.destination),
            );
            if found != own {
                let passed = u64::from(found > own);
                self.rest.from = Position::first(key.minute.saturating_add(passed));
                (self.page, self.page_rows) = (Default::default(), FIRST_PAGE_ROWS);
                continue;
            }
            self.rest.from = Position::from_key(&key);
            if self.rest.from <= self.rest.through {
                self.rest.from = self.rest.from.next();
                return SpanStep::Row(key);
            }
        }
        SpanStep::Stop(self.rest.from)
    }
}
