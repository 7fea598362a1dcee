//! The compressed encoding of a block of about a thousand mail events.
//!
//! Each event is predicted from earlier ones: its envelope from the last event of the same message,
//! and its detail from the last event of the same kind. A bit mask lists the fields that differ.
//! Numbers are stored as deltas, and each distinct text once per field. Similar values share a byte
//! stream, and LZ4 compresses each stream.

use std::collections::HashMap;

use events::Kind;
use events::varint::{Reader, put_bytes, put_varint};
use foldhash::fast::RandomState;

use super::hex;
use super::row::{
    ACCEPTED, DOMAIN, HOST, INDEX, ITEM, MESSAGE_ID, NODE, NUMBER, NUMBERS, Row, TEXTS, TIME,
};
use super::span::Span;

/// Target number of events per block. A block is extended to the end of the current Raft log entry.
/// A search decodes a whole block for each hit.
const BLOCK_EVENTS: usize = 1024;
/// Maximum ratio of decompressed to compressed size for LZ4. A larger stored length indicates
/// corruption.
const EXPANSION_MAX: usize = 256;
/// Indexes of the text fields whose hex digits are packed separately (see the `hex` module): the
/// Message-ID and the SMTP reply.
const HEX_PACKED_FIELDS: [usize; 2] = [MESSAGE_ID, TEXTS - 1];

// Indexes of a block's byte streams. The first `TEXTS` streams hold the distinct values of each
// text field.
const MASKS: usize = TEXTS;
const VALUES: usize = TEXTS + 1;
const MESSAGES: usize = TEXTS + 2;
const DIGITS: usize = TEXTS + 3;
const STREAMS: usize = DIGITS + HEX_PACKED_FIELDS.len();
/// Number of low bits in an event's field mask that hold the event kind.
const KIND_BITS: usize = 5;
/// The bit in an event's field mask that is set for a message's first event in the block.
const NEW_MESSAGE: u32 = 1 << 31;

/// Returns the index of the byte stream that stores a text field. Host names often contain the
/// recipient's domain, so the two share a stream and compress better.
fn text_stream(field: usize) -> usize {
    if field == HOST { DOMAIN } else { field }
}

fn field_mask_bit(field: usize) -> u32 {
    1 << (KIND_BITS + field)
}

/// The earlier events in a block from which an event's fields are predicted, for delta encoding.
struct Predictor<'r, 'a> {
    previous: Option<&'r Row<'a>>,
    same_message: Option<&'r Row<'a>>,
    same_kind: Option<&'r Row<'a>>,
}

impl<'a> Predictor<'_, 'a> {
    /// Predicts a numeric field, using only the fields of `row` that precede it.
    #[inline]
    fn number(&self, field: usize, row: &Row<'_>) -> u64 {
        let field_value = |model: Option<&Row<'_>>| model.map(|model| model.numbers[field]);
        match field {
            INDEX => field_value(self.previous).unwrap_or(0).wrapping_add(1),
            NUMBER => field_value(self.previous.filter(|model| model.index() == row.index()))
                .map_or(0, |number| number.wrapping_add(1)),
            TIME => field_value(self.previous).unwrap_or(0),
            ACCEPTED => field_value(self.same_message).unwrap_or(row.time_ms()),
            ITEM => field_value(self.same_message).unwrap_or(0),
            _ => field_value(self.same_kind).unwrap_or(0),
        }
    }

    #[inline]
    fn text(&self, field: usize) -> &'a [u8] {
        let model = self
            .same_message
            .filter(|_| field < NODE)
            .or(self.same_kind);
        model.map_or(&[], |model| model.texts[field])
    }
}

/// Divides the events of Raft log entries `first..=last` into blocks. The events of one entry stay
/// in one block.
pub fn split<'r, 'a>(
    mut first: u64,
    last: u64,
    mut rows: &'r [Row<'a>],
) -> Vec<(Span, &'r [Row<'a>])> {
    let mut blocks = Vec::new();
    while first <= last {
        // A short remainder would compress badly, so it joins the last block.
        let end = if rows.len() > BLOCK_EVENTS * 3 / 2 {
            rows[BLOCK_EVENTS].index()
        } else {
            last
        };
        let (block, rest) = rows.split_at(rows.partition_point(|row| row.index() <= end));
        blocks.push((Span::from_rows(first, end, block), block));
        (first, rows) = (end + 1, rest);
    }
    blocks
}

/// Encodes the events in `rows` as one compressed block and appends it to `out`.
pub fn encode(span: &Span, rows: &[Row<'_>], out: &mut Vec<u8>) {
    let mut streams: [Vec<u8>; STREAMS] =
        std::array::from_fn(|_| Vec::with_capacity(16 * rows.len()));
    let mut known: [HashMap<&[u8], usize, RandomState>; TEXTS] = std::array::from_fn(|_| {
        HashMap::with_capacity_and_hasher(rows.len() / 2, RandomState::default())
    });
    let mut messages = HashMap::with_capacity_and_hasher(rows.len(), RandomState::default());
    let mut kinds = [None; 1 << KIND_BITS];
    for (at, row) in rows.iter().enumerate() {
        let mut mask = row.kind as u32;
        let earlier = messages.insert(row.message, at);
        match earlier {
            Some(earlier) => put_varint(&mut streams[VALUES], (at - earlier) as u64),
            None => {
                mask |= NEW_MESSAGE;
                streams[MESSAGES].extend_from_slice(&row.message);
            }
        }
        let models = Predictor {
            previous: rows[..at].last(),
            same_message: earlier.map(|at| &rows[at]),
            same_kind: kinds[row.kind as usize].replace(row),
        };
        for (field, number) in row.numbers.iter().enumerate() {
            let difference = number.wrapping_sub(models.number(field, row)) as i64;
            if difference != 0 {
                mask |= field_mask_bit(field);
                put_varint(
                    &mut streams[VALUES],
                    ((difference << 1) ^ (difference >> 63)) as u64,
                );
            }
        }
        for (field, (text, known)) in row.texts.into_iter().zip(&mut known).enumerate() {
            if text == models.text(field) {
                continue;
            }
            mask |= field_mask_bit(NUMBERS + field);
            // An even value is twice the length of a new text; an odd one refers to a known text.
            let next = known.len();
            let position = *known.entry(text).or_insert(next);
            if position == next {
                put_varint(&mut streams[VALUES], 2 * text.len() as u64);
                streams[text_stream(field)].extend_from_slice(text);
            } else {
                put_varint(&mut streams[VALUES], 2 * position as u64 + 1);
            }
        }
        streams[MASKS].extend_from_slice(&mask.to_le_bytes());
    }
    for (field, digits) in HEX_PACKED_FIELDS.into_iter().zip(DIGITS..) {
        let text = std::mem::take(&mut streams[field]);
        let mut rest = Vec::with_capacity(text.len());
        hex::pack(&text, &mut rest, &mut streams[digits]);
        streams[field] = rest;
    }
    span.write(out);
    for stream in &streams {
        put_varint(out, stream.len() as u64);
        put_bytes(out, &lz4_flex::block::compress(stream));
    }
}

/// A decompressed block of events. Decoded `Row`s borrow their text from it.
pub struct Block {
    pub span: Span,
    streams: [Vec<u8>; STREAMS],
}

impl Block {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut from = Reader(bytes);
        let span = Span::read(&mut from).filter(|span| span.first <= span.last)?;
        let mut streams: [Vec<u8>; STREAMS] = Default::default();
        for stream in &mut streams {
            let (length, compressed): (usize, _) = (from.number_as()?, from.bytes()?);
            if length > compressed.len() * EXPANSION_MAX {
                return None;
            }
            *stream = lz4_flex::block::decompress(compressed, length).ok()?;
        }
        for (field, digits) in HEX_PACKED_FIELDS.into_iter().zip(DIGITS..) {
            streams[field] = hex::unpack(&streams[field], &streams[digits])?;
        }
        Some(Self { span, streams })
    }

    pub fn rows(&self) -> Option<Vec<Row<'_>>> {
        let mut streams = self.streams.each_ref().map(|stream| Reader(stream));
        let mut known: [Vec<&[u8]>; TEXTS] = Default::default();
        let mut kinds = [None; 1 << KIND_BITS];
        let mut rows: Vec<Row<'_>> =
            Vec::with_capacity(self.span.events.min(2 * BLOCK_EVENTS as u64) as usize);
        while let Some(mask) = streams[MASKS].array().map(u32::from_le_bytes) {
            let kind = Kind::from_number(mask % (1 << KIND_BITS))?;
            let (same_message, message) = if mask & NEW_MESSAGE == 0 {
                let earlier = rows.get(rows.len().checked_sub(streams[VALUES].number_as()?)?)?;
                (Some(earlier), earlier.message)
            } else {
                (None, streams[MESSAGES].array()?)
            };
            let same_kind = kinds[kind as usize].replace(rows.len()).map(|at| &rows[at]);
            let models = Predictor {
                previous: rows.last(),
                same_message,
                same_kind,
            };
            let mut row = Row {
                kind,
                message,
                ..Row::default()
            };
            for field in 0..NUMBERS {
                let value = if mask & field_mask_bit(field) == 0 {
                    0
                } else {
                    streams[VALUES].number()?
                };
                let difference = (value >> 1) ^ (value & 1).wrapping_neg();
                row.numbers[field] = models.number(field, &row).wrapping_add(difference);
            }
            for (field, (text, known)) in row.texts.iter_mut().zip(&mut known).enumerate() {
                if mask & field_mask_bit(NUMBERS + field) == 0 {
                    *text = models.text(field);
                    continue;
                }
                let value: usize = streams[VALUES].number_as()?;
                if value.is_multiple_of(2) {
                    *text = streams[text_stream(field)].0.split_off(..value / 2)?;
                    known.push(text);
                } else {
                    *text = known.get(value / 2)?;
                }
            }
            if !(rows.last().map_or(self.span.first, Row::index)..=self.span.last)
                .contains(&row.index())
            {
                return None;
            }
            rows.push(row);
        }
        (Span::from_rows(self.span.first, self.span.last, &rows) == self.span).then_some(rows)
    }
}
