//! The uncompressed encoding of the buffer, the tails and the journal. Runs are joined by
//! concatenation.

use events::Kind;
use events::varint::{Reader, put, put_bytes};

use super::frame::{self, Tag};
use super::row::{Row, between};
use super::span::Span;

/// Size in bytes up to which runs are joined. A reader at the end of a shard decodes one run, and
/// journal corruption loses one.
const JOINED_BYTES_MAX: usize = 32 << 10;

/// All events of consecutive entries.
#[derive(Clone, Debug)]
pub struct Run {
    pub span: Span,
    bytes: Vec<u8>,
}

impl Run {
    pub fn new<'a>(first: u64, last: u64, rows: impl IntoIterator<Item = Row<'a>>) -> Self {
        let mut run = Self {
            span: Span::from_rows(first, last, &[]),
            bytes: Vec::new(),
        };
        run.extend(last, rows);
        run
    }

    /// Returns an empty run that records that the log has reached `last`.
    pub fn position(last: u64) -> Self {
        Self::new(last + 1, last, [])
    }

    pub fn is_position(&self) -> bool {
        self.span.first > self.span.last
    }

    /// Adds the entries up to `last`.
    pub fn extend<'a>(&mut self, last: u64, rows: impl IntoIterator<Item = Row<'a>>) {
        self.span.last = last;
        for row in rows {
            self.span.count(row.time_ms());
            put(&mut self.bytes, row.kind as u64);
            self.bytes.extend_from_slice(&row.message);
            row.numbers
                .iter()
                .for_each(|number| put(&mut self.bytes, *number));
            row.texts
                .iter()
                .for_each(|text| put_bytes(&mut self.bytes, text));
        }
    }

    /// Whether entries from `first` on should be added to this run.
    pub fn can_append(&self, first: u64) -> bool {
        self.span.last + 1 == first && self.bytes.len() < JOINED_BYTES_MAX
    }

    pub fn join(&mut self, next: &Self) {
        self.span = self.span.join(next.span);
        self.bytes.extend_from_slice(&next.bytes);
    }

    pub fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
    }

    pub fn slice(&self, first: u64, last: u64) -> Self {
        let rows: Vec<_> = self.rows().collect();
        Self::new(first, last, between(&rows, first, last).iter().copied())
    }

    /// Returns the run's memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.len()
    }

    pub fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        let mut from = Reader(&self.bytes);
        std::iter::from_fn(move || {
            let mut row = Row {
                kind: Kind::from_number(from.number_as()?)?,
                message: from.array()?,
                ..Row::default()
            };
            for number in &mut row.numbers {
                *number = from.number()?;
            }
            for text in &mut row.texts {
                *text = from.bytes()?;
            }
            Some(row)
        })
    }

    /// Appends the run to `out` as a journal record.
    pub fn write(&self, shard: u32, out: &mut Vec<u8>) {
        frame::write(out, Tag::Run, |out| {
            put(out, shard.into());
            self.span.write(out);
            out.extend_from_slice(&self.bytes);
        });
    }

    /// The intact records of a journal, with their shards.
    pub fn scan(journal: &[u8]) -> impl Iterator<Item = (u32, Self)> {
        frame::scan(journal, Tag::Run).filter_map(|payload| {
            let mut from = Reader(payload);
            Some((
                from.number_as()?,
                Self {
                    span: Span::read(&mut from)?,
                    bytes: from.0.to_vec(),
                },
            ))
        })
    }
}
