//! The compressed encoding of a block of about a thousand mail events.
//!
//! Each event is predicted from earlier ones: its envelope from the last event of the same message,
//! and its detail from the last event of the same kind. A bit mask lists the fields that differ.
//! Numbers are stored as deltas, and each distinct text once per field. Similar values share a byte
//! stream, and LZ4 compresses each stream. A last stream holds the events' [`RowExtras`], and is
//! left out if they have none.

use std::collections::HashMap;

use events::EventKind;
use events::varint::{VarintReader, put_length_prefixed_bytes, put_varint};
use foldhash::fast::RandomState;

use super::extras::RowExtras;
use super::hex;
use super::row::{
    ACCEPTED_TIME_FIELD, EVENT_NUMBER_FIELD, EVENT_TIME_FIELD, EventRow, FIRST_DETAIL_TEXT_FIELD,
    ITEM_NUMBER_FIELD, LOG_INDEX_FIELD, MESSAGE_ID_FIELD, NODE_NAME_FIELD, NUMERIC_FIELD_COUNT,
    RECIPIENT_DOMAIN_FIELD, TEXT_FIELD_COUNT,
};
use super::span::LogEntrySpan;

/// Target number of events per block. A block is extended to the end of the current Raft log entry.
/// A search decodes a whole block for each hit.
const TARGET_EVENTS_PER_BLOCK: usize = 1024;
/// Maximum ratio of decompressed to compressed size for LZ4. A larger stored length indicates
/// corruption.
const LZ4_EXPANSION_RATIO_MAX: usize = 256;
/// Indexes of the text fields whose hex digits are packed separately (see the `hex` module): the
/// Message-ID and the SMTP reply.
const HEX_PACKED_FIELDS: [usize; 2] = [MESSAGE_ID_FIELD, TEXT_FIELD_COUNT - 1];

// Indexes of a block's byte streams. The first `TEXT_FIELD_COUNT` streams hold the distinct values
// of each text field.
const FIELD_MASKS_STREAM: usize = TEXT_FIELD_COUNT;
const VARINTS_STREAM: usize = TEXT_FIELD_COUNT + 1;
const MESSAGE_IDS_STREAM: usize = TEXT_FIELD_COUNT + 2;
const FIRST_HEX_DIGITS_STREAM: usize = TEXT_FIELD_COUNT + 3;
const STREAM_COUNT: usize = FIRST_HEX_DIGITS_STREAM + HEX_PACKED_FIELDS.len();
/// Number of low bits in an event's field mask that hold the event kind.
const EVENT_KIND_BIT_COUNT: usize = 5;
/// The bit in an event's field mask that is set for a message's first event in the block.
const NEW_MESSAGE_FLAG: u32 = 1 << 31;

/// Returns the index of the byte stream that stores a text field. Host names often contain the
/// recipient's domain, so the two share a stream and compress better.
fn stream_index_for_text_field(field: usize) -> usize {
    if field == FIRST_DETAIL_TEXT_FIELD {
        RECIPIENT_DOMAIN_FIELD
    } else {
        field
    }
}

fn field_mask_bit(field: usize) -> u32 {
    1 << (EVENT_KIND_BIT_COUNT + field)
}

/// The earlier events in a block from which an event's fields are predicted, for delta encoding.
struct FieldPredictor<'r, 'a> {
    previous: Option<&'r EventRow<'a>>,
    same_message: Option<&'r EventRow<'a>>,
    same_kind: Option<&'r EventRow<'a>>,
}

impl<'a> FieldPredictor<'_, 'a> {
    /// Predicts a numeric field, using only the fields of `row` that precede it.
    #[inline]
    fn predict_number(&self, field: usize, row: &EventRow<'_>) -> u64 {
        let field_value = |model: Option<&EventRow<'_>>| model.map(|model| model.numbers[field]);
        match field {
            LOG_INDEX_FIELD => field_value(self.previous).unwrap_or(0).wrapping_add(1),
            EVENT_NUMBER_FIELD => field_value(
                self.previous
                    .filter(|model| model.log_index() == row.log_index()),
            )
            .map_or(0, |number| number.wrapping_add(1)),
            EVENT_TIME_FIELD => field_value(self.previous).unwrap_or(0),
            ACCEPTED_TIME_FIELD => field_value(self.same_message).unwrap_or(row.time_ms()),
            ITEM_NUMBER_FIELD => field_value(self.same_message).unwrap_or(0),
            _ => field_value(self.same_kind).unwrap_or(0),
        }
    }

    #[inline]
    fn predict_text(&self, field: usize) -> &'a [u8] {
        let model = self
            .same_message
            .filter(|_| field < NODE_NAME_FIELD)
            .or(self.same_kind);
        model.map_or(&[], |model| model.texts[field])
    }

    fn predict_extras(&self) -> RowExtras<'a> {
        let model = self.same_message.or(self.previous);
        model.map_or_else(RowExtras::default, |model| model.extras)
    }
}

/// Divides the events of Raft log entries `first..=last` into blocks. The events of one entry stay
/// in one block.
pub fn split_into_blocks<'r, 'a>(
    mut first: u64,
    last: u64,
    mut rows: &'r [EventRow<'a>],
) -> Vec<(LogEntrySpan, &'r [EventRow<'a>])> {
    let mut blocks = Vec::new();
    while first <= last {
        // Choose the last log entry of this block. A short remainder of events would compress
        // badly, so it joins the last block.
        let end = if rows.len() > TARGET_EVENTS_PER_BLOCK * 3 / 2 {
            rows[TARGET_EVENTS_PER_BLOCK].log_index()
        } else {
            last
        };
        let (block, rest) = rows.split_at(rows.partition_point(|row| row.log_index() <= end));
        blocks.push((LogEntrySpan::from_rows(first, end, block), block));
        (first, rows) = (end + 1, rest);
    }
    blocks
}

/// Encodes the events in `rows` as one compressed block and appends it to `out`.
pub fn encode(span: &LogEntrySpan, rows: &[EventRow<'_>], out: &mut Vec<u8>) {
    let mut streams: [Vec<u8>; STREAM_COUNT] =
        std::array::from_fn(|_| Vec::with_capacity(16 * rows.len()));
    let mut known: [HashMap<&[u8], usize, RandomState>; TEXT_FIELD_COUNT] =
        std::array::from_fn(|_| {
            HashMap::with_capacity_and_hasher(rows.len() / 2, RandomState::default())
        });
    let mut messages = HashMap::with_capacity_and_hasher(rows.len(), RandomState::default());
    let mut kinds = [None; 1 << EVENT_KIND_BIT_COUNT];
    let mut extras = rows.iter().any(|row| !row.extras.is_empty()).then(Vec::new);
    for (at, row) in rows.iter().enumerate() {
        let mut mask = row.kind as u32;
        let earlier = messages.insert(row.message, at);
        match earlier {
            Some(earlier) => put_varint(&mut streams[VARINTS_STREAM], (at - earlier) as u64),
            None => {
                mask |= NEW_MESSAGE_FLAG;
                streams[MESSAGE_IDS_STREAM].extend_from_slice(&row.message);
            }
        }
        let models = FieldPredictor {
            previous: rows[..at].last(),
            same_message: earlier.map(|at| &rows[at]),
            same_kind: kinds[row.kind as usize].replace(row),
        };
        for (field, number) in row.numbers.iter().enumerate() {
            let difference = number.wrapping_sub(models.predict_number(field, row)) as i64;
            if difference != 0 {
                mask |= field_mask_bit(field);
                put_varint(
                    &mut streams[VARINTS_STREAM],
                    ((difference << 1) ^ (difference >> 63)) as u64,
                );
            }
        }
        for (field, (text, known)) in row.texts.into_iter().zip(&mut known).enumerate() {
            if text == models.predict_text(field) {
                continue;
            }
            mask |= field_mask_bit(NUMERIC_FIELD_COUNT + field);
            // Encode the text as a varint: an even value is twice the length of a new text, and an
            // odd value encodes the position of a text seen earlier in the block.
            let next = known.len();
            let position = *known.entry(text).or_insert(next);
            if position == next {
                put_varint(&mut streams[VARINTS_STREAM], 2 * text.len() as u64);
                streams[stream_index_for_text_field(field)].extend_from_slice(text);
            } else {
                put_varint(&mut streams[VARINTS_STREAM], 2 * position as u64 + 1);
            }
        }
        if let Some(extras) = &mut extras {
            row.extras.write(Some(&models.predict_extras()), extras);
        }
        streams[FIELD_MASKS_STREAM].extend_from_slice(&mask.to_le_bytes());
    }
    for (field, digits) in HEX_PACKED_FIELDS.into_iter().zip(FIRST_HEX_DIGITS_STREAM..) {
        let text = std::mem::take(&mut streams[field]);
        let mut rest = Vec::with_capacity(text.len());
        hex::pack_hex_digits(&text, &mut rest, &mut streams[digits]);
        streams[field] = rest;
    }
    span.write(out);
    for stream in streams.iter().chain(&extras) {
        put_varint(out, stream.len() as u64);
        put_length_prefixed_bytes(out, &lz4_flex::block::compress(stream));
    }
}

/// A decompressed block of events. Decoded `EventRow`s borrow their text from it.
pub struct EventBlock {
    pub span: LogEntrySpan,
    streams: [Vec<u8>; STREAM_COUNT],
    /// Empty if no event has extras.
    extras: Vec<u8>,
}

fn read_stream(from: &mut VarintReader<'_>) -> Option<Vec<u8>> {
    let (length, compressed): (usize, _) = (from.read_varint_as()?, from.read_prefixed_bytes()?);
    if length > compressed.len() * LZ4_EXPANSION_RATIO_MAX {
        return None;
    }
    lz4_flex::block::decompress(compressed, length).ok()
}

impl EventBlock {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut from = VarintReader(bytes);
        let span = LogEntrySpan::read(&mut from).filter(|span| span.first <= span.last)?;
        let mut streams: [Vec<u8>; STREAM_COUNT] = Default::default();
        for stream in &mut streams {
            *stream = read_stream(&mut from)?;
        }
        let extras = if from.0.is_empty() {
            Vec::new()
        } else {
            read_stream(&mut from)?
        };
        for (field, digits) in HEX_PACKED_FIELDS.into_iter().zip(FIRST_HEX_DIGITS_STREAM..) {
            streams[field] = hex::unpack_hex_digits(&streams[field], &streams[digits])?;
        }
        Some(Self {
            span,
            streams,
            extras,
        })
    }

    pub fn decode_rows(&self) -> Option<Vec<EventRow<'_>>> {
        let mut streams = self.streams.each_ref().map(|stream| VarintReader(stream));
        let mut extras = VarintReader(&self.extras);
        let mut known: [Vec<&[u8]>; TEXT_FIELD_COUNT] = Default::default();
        let mut kinds = [None; 1 << EVENT_KIND_BIT_COUNT];
        let mut rows: Vec<EventRow<'_>> =
            Vec::with_capacity(self.span.events.min(2 * TARGET_EVENTS_PER_BLOCK as u64) as usize);
        while let Some(mask) = streams[FIELD_MASKS_STREAM]
            .read_array()
            .map(u32::from_le_bytes)
        {
            let kind = EventKind::from_number(mask % (1 << EVENT_KIND_BIT_COUNT))?;
            let (same_message, message) = if mask & NEW_MESSAGE_FLAG == 0 {
                let earlier = rows.get(
                    rows.len()
                        .checked_sub(streams[VARINTS_STREAM].read_varint_as()?)?,
                )?;
                (Some(earlier), earlier.message)
            } else {
                (None, streams[MESSAGE_IDS_STREAM].read_array()?)
            };
            let same_kind = kinds[kind as usize].replace(rows.len()).map(|at| &rows[at]);
            let models = FieldPredictor {
                previous: rows.last(),
                same_message,
                same_kind,
            };
            let mut row = EventRow {
                kind,
                message,
                ..EventRow::default()
            };
            for field in 0..NUMERIC_FIELD_COUNT {
                let value = if mask & field_mask_bit(field) == 0 {
                    0
                } else {
                    streams[VARINTS_STREAM].read_varint()?
                };
                let difference = (value >> 1) ^ (value & 1).wrapping_neg();
                row.numbers[field] = models.predict_number(field, &row).wrapping_add(difference);
            }
            for (field, (text, known)) in row.texts.iter_mut().zip(&mut known).enumerate() {
                if mask & field_mask_bit(NUMERIC_FIELD_COUNT + field) == 0 {
                    *text = models.predict_text(field);
                    continue;
                }
                let value: usize = streams[VARINTS_STREAM].read_varint_as()?;
                if value.is_multiple_of(2) {
                    *text = streams[stream_index_for_text_field(field)]
                        .0
                        .split_off(..value / 2)?;
                    known.push(text);
                } else {
                    *text = known.get(value / 2)?;
                }
            }
            if !self.extras.is_empty() {
                row.extras = RowExtras::read(&mut extras, models.predict_extras())?;
            }
            if !(rows.last().map_or(self.span.first, EventRow::log_index)..=self.span.last)
                .contains(&row.log_index())
            {
                return None;
            }
            rows.push(row);
        }
        (LogEntrySpan::from_rows(self.span.first, self.span.last, &rows) == self.span)
            .then_some(rows)
    }
}
