//! The compressed encoding of about a thousand events.
//!
//! Each row is predicted from earlier ones: its envelope from the last event of the same message,
//! its detail from the last event of the same kind. A mask names the fields that differ. Numbers
//! are stored as differences and texts once for each field. Similar values share a stream, and LZ4
//! compresses each stream.

use std::collections::HashMap;

use events::Kind;
use events::varint::{Reader, put, put_bytes};
use foldhash::fast::RandomState;

use super::hex;
use super::row::{
    ACCEPTED, DOMAIN, HOST, INDEX, ITEM, MESSAGE_ID, NODE, NUMBER, NUMBERS, Row, TEXTS, TIME,
};
use super::span::Span;

/// Events after which a block ends with the current entry. A search decodes a whole block for each
/// hit.
const BLOCK_EVENTS: usize = 1024;
/// LZ4 cannot expand its input by more than this factor; a larger length is damage.
const EXPANSION_MAX: usize = 256;
/// The fields that go through `hex`: the Message-ID and the reply.
const WITH_DIGITS: [usize; 2] = [MESSAGE_ID, TEXTS - 1];

// Streams. The first `TEXTS` hold the new texts of each field.
const MASKS: usize = TEXTS;
const VALUES: usize = TEXTS + 1;
const MESSAGES: usize = TEXTS + 2;
const DIGITS: usize = TEXTS + 3;
const STREAMS: usize = DIGITS + WITH_DIGITS.len();
/// Bits of a mask that hold the kind.
const KIND_BITS: usize = 5;
/// The bit of a mask that marks a message's first event in the block.
const NEW_MESSAGE: u32 = 1 << 31;

/// Host names often contain the recipient's domain, so the two share a stream.
fn text_stream(field: usize) -> usize {
    if field == HOST { DOMAIN } else { field }
}

fn bit(field: usize) -> u32 {
    1 << (KIND_BITS + field)
}

/// The earlier rows used to predict a row's fields.
struct Predictor<'r, 'a> {
    previous: Option<&'r Row<'a>>,
    same_message: Option<&'r Row<'a>>,
    same_kind: Option<&'r Row<'a>>,
}

impl<'a> Predictor<'_, 'a> {
    /// Predicts a numeric field, using only the fields of `row` that precede it.
    #[inline]
    fn number(&self, field: usize, row: &Row<'_>) -> u64 {
        let of = |model: Option<&Row<'_>>| model.map(|model| model.numbers[field]);
        match field {
            INDEX => of(self.previous).unwrap_or(0).wrapping_add(1),
            NUMBER => of(self.previous.filter(|model| model.index() == row.index()))
                .map_or(0, |number| number.wrapping_add(1)),
            TIME => of(self.previous).unwrap_or(0),
            ACCEPTED => of(self.same_message).unwrap_or(row.time_ms()),
            ITEM => of(self.same_message).unwrap_or(0),
            _ => of(self.same_kind).unwrap_or(0),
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

/// Divides the entries `first..=last` into blocks. No entry is split.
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

/// Appends a block.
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
            Some(earlier) => put(&mut streams[VALUES], (at - earlier) as u64),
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
                mask |= bit(field);
                put(
                    &mut streams[VALUES],
                    ((difference << 1) ^ (difference >> 63)) as u64,
                );
            }
        }
        for (field, (text, known)) in row.texts.into_iter().zip(&mut known).enumerate() {
            if text == models.text(field) {
                continue;
            }
            mask |= bit(NUMBERS + field);
            // An even value is twice the length of a new text; an odd one refers to a known text.
            let next = known.len();
            let position = *known.entry(text).or_insert(next);
            if position == next {
                put(&mut streams[VALUES], 2 * text.len() as u64);
                streams[text_stream(field)].extend_from_slice(text);
            } else {
                put(&mut streams[VALUES], 2 * position as u64 + 1);
            }
        }
        streams[MASKS].extend_from_slice(&mask.to_le_bytes());
    }
    for (field, digits) in WITH_DIGITS.into_iter().zip(DIGITS..) {
        let text = std::mem::take(&mut streams[field]);
        let mut rest = Vec::with_capacity(text.len());
        hex::pack(&text, &mut rest, &mut streams[digits]);
        streams[field] = rest;
    }
    span.write(out);
    for stream in &streams {
        put(out, stream.len() as u64);
        put_bytes(out, &lz4_flex::block::compress(stream));
    }
}

/// A decompressed block, from which its rows borrow.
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
        for (field, digits) in WITH_DIGITS.into_iter().zip(DIGITS..) {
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
                let value = if mask & bit(field) == 0 {
                    0
                } else {
                    streams[VALUES].number()?
                };
                let difference = (value >> 1) ^ (value & 1).wrapping_neg();
                row.numbers[field] = models.number(field, &row).wrapping_add(difference);
            }
            for (field, (text, known)) in row.texts.iter_mut().zip(&mut known).enumerate() {
                if mask & bit(NUMBERS + field) == 0 {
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
