//! The uncompressed event encoding, used in the write buffer, in each shard's in-memory recent
//! events and in the journal. Runs of events are joined by concatenation.

use events::EventKind;
use events::varint::{VarintReader, put_length_prefixed_bytes, put_varint};

use super::extras::RowExtras;
use super::frame::{self, FrameType};
use super::row::{EventRow, rows_in_range};
use super::span::LogEntrySpan;

/// Size in bytes up to which adjacent runs of events are joined. A reader at the end of a shard
/// decodes one whole run, and journal corruption loses one.
const JOINED_BYTES_MAX: usize = 32 << 10;
/// The bit in an event's kind that is set if its [`RowExtras`] follow its other fields.
const HAS_EXTRAS_FLAG: u32 = 1 << 6;

/// All events of a consecutive range of Raft log entries, encoded without compression.
#[derive(Clone, Debug)]
pub struct EventRun {
    pub span: LogEntrySpan,
    bytes: Vec<u8>,
}

impl EventRun {
    pub fn new<'a>(first: u64, last: u64, rows: impl IntoIterator<Item = EventRow<'a>>) -> Self {
        let mut run = Self {
            span: LogEntrySpan::from_rows(first, last, &[]),
            bytes: Vec::new(),
        };
        run.extend(last, rows);
        run
    }

    /// Returns a run without events or log entries that only records that the Raft log has reached
    /// index `last`.
    pub fn position_marker(last: u64) -> Self {
        Self::new(last + 1, last, [])
    }

    pub fn is_position_marker(&self) -> bool {
        self.span.first > self.span.last
    }

    /// Appends events and extends the run's range to Raft log index `last`.
    pub fn extend<'a>(&mut self, last: u64, rows: impl IntoIterator<Item = EventRow<'a>>) {
        self.span.last = last;
        // The first extras are stored in full, because they may be joined to any other run.
        let mut model = None;
        for row in rows {
            let has_extras = !row.extras.is_empty();
            let flag = if has_extras { HAS_EXTRAS_FLAG } else { 0 };
            self.span.add_event(row.time_ms());
            put_varint(&mut self.bytes, (row.kind as u32 | flag).into());
            self.bytes.extend_from_slice(&row.message);
            row.numbers
                .iter()
                .for_each(|number| put_varint(&mut self.bytes, *number));
            row.texts
                .iter()
                .for_each(|text| put_length_prefixed_bytes(&mut self.bytes, text));
            if has_extras {
                row.extras.write(model.as_ref(), &mut self.bytes);
                model = Some(row.extras);
            }
        }
    }

    /// Returns whether events starting at Raft log index `first` directly follow this run and the
    /// run is still below its size limit.
    pub fn can_append(&self, first: u64) -> bool {
        self.span.last + 1 == first && self.bytes.len() < JOINED_BYTES_MAX
    }

    pub fn append_run(&mut self, next: &Self) {
        self.span = self.span.join(next.span);
        self.bytes.extend_from_slice(&next.bytes);
    }

    pub fn shrink_to_fit(&mut self) {
        self.bytes.shrink_to_fit();
    }

    pub fn slice_by_log_index(&self, first: u64, last: u64) -> Self {
        let rows: Vec<_> = self.rows().collect();
        Self::new(
            first,
            last,
            rows_in_range(&rows, first, last).iter().copied(),
        )
    }

    /// Returns the run's memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.len()
    }

    pub fn rows(&self) -> impl Iterator<Item = EventRow<'_>> {
        let mut from = VarintReader(&self.bytes);
        let mut model = RowExtras::default();
        std::iter::from_fn(move || {
            let kind: u32 = from.read_varint_as()?;
            let mut row = EventRow {
                kind: EventKind::from_number(kind & !HAS_EXTRAS_FLAG)?,
                message: from.read_array()?,
                ..EventRow::default()
            };
            for number in &mut row.numbers {
                *number = from.read_varint()?;
            }
            for text in &mut row.texts {
                *text = from.read_prefixed_bytes()?;
            }
            if kind & HAS_EXTRAS_FLAG != 0 {
                model = RowExtras::read(&mut from, model)?;
                row.extras = model;
            }
            Some(row)
        })
    }

    /// Appends the run to `out` as a journal record.
    pub fn write(&self, shard: u32, out: &mut Vec<u8>) {
        frame::write(out, FrameType::Run, |out| {
            put_varint(out, shard.into());
            self.span.write(out);
            out.extend_from_slice(&self.bytes);
        });
    }

    /// Returns the intact event runs in a journal file, each with its shard number.
    pub fn scan_journal(journal: &[u8]) -> impl Iterator<Item = (u32, Self)> {
        frame::scan_intact_frames(journal, FrameType::Run).filter_map(|payload| {
            let mut from = VarintReader(payload);
            Some((
                from.read_varint_as()?,
                Self {
                    span: LogEntrySpan::read(&mut from)?,
                    bytes: from.0.to_vec(),
                },
            ))
        })
    }
}
