//! Reads segment files and in-memory recent events through one interface, as sequences of event
//! blocks.

use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use events::varint::Reader;

use crate::format::block::Block;
use crate::format::bloom::BloomKeys;
use crate::format::frame::Tag;
use crate::format::row::Row;
use crate::format::run::EventRun;
use crate::format::segment::{Segment, SegmentFile, is_corruption};
use crate::format::span::Span;
use crate::shard::ShardHistory;
use crate::types::Error;

/// Error from a history query.
pub enum QueryError {
    /// This segment file is corrupt. The query can be retried once it is repaired.
    Damaged(Arc<Segment>),
    Other(Error),
}

/// Returns a function that converts an I/O error from reading `segment` into a `QueryError`,
/// distinguishing corruption from other failures.
pub fn segment_error_mapper(segment: &Arc<Segment>) -> impl Fn(io::Error) -> QueryError {
    |error| {
        if is_corruption(&error) {
            QueryError::Damaged(segment.clone())
        } else {
            QueryError::Other(error.into())
        }
    }
}

pub enum EventSource<'a> {
    Segment(&'a Arc<Segment>),
    Tail(&'a EventRun),
}

/// Where a block of events is stored: in a segment file or in memory.
pub enum BlockLocation<'a> {
    File(&'a Arc<Segment>, Rc<SegmentFile>, Range<u64>),
    Memory(&'a EventRun),
}

/// Returns a shard's segment files and then its in-memory event runs, in log order.
pub fn sources(shard: &ShardHistory) -> impl Iterator<Item = (Span, EventSource<'_>)> {
    let segments = shard
        .segments
        .iter()
        .map(|segment| (segment.span, EventSource::Segment(segment)));
    segments.chain(
        shard
            .tail
            .iter()
            .map(|run| (run.span, EventSource::Tail(run))),
    )
}

impl<'a> EventSource<'a> {
    /// Returns, in log order, the event blocks that the Bloom filters do not rule out for `keys`.
    pub fn blocks(&self, keys: &BloomKeys) -> Result<Vec<(Span, BlockLocation<'a>)>, QueryError> {
        let segment = match *self {
            Self::Tail(run) => return Ok(vec![(run.span, BlockLocation::Memory(run))]),
            Self::Segment(segment) => segment,
        };
        let file = Rc::new(SegmentFile::open(segment).map_err(segment_error_mapper(segment))?);
        let wanted = if keys.is_empty() {
            vec![true; file.blocks.len()]
        } else {
            let probe = |bytes: &[u8]| {
                let mut from = Reader(bytes);
                file.blocks
                    .iter()
                    .map(|_| Some(keys.may_be_in(from.bytes()?)))
                    .collect()
            };
            file.read(&file.filters, Tag::Filters, probe)
                .map_err(segment_error_mapper(segment))?
        };
        let blocks = file.blocks.iter().zip(wanted).filter(|(_, wanted)| *wanted);
        Ok(blocks
            .map(|((span, place), _)| {
                (
                    *span,
                    BlockLocation::File(segment, file.clone(), place.clone()),
                )
            })
            .collect())
    }
}

impl BlockLocation<'_> {
    pub fn with_rows<T>(&self, visit: impl FnOnce(&[Row<'_>]) -> T) -> Result<T, QueryError> {
        match self {
            Self::Memory(run) => Ok(visit(&run.rows().collect::<Vec<_>>())),
            Self::File(segment, file, place) => {
                let decode = |bytes: &[u8]| Some(visit(&Block::decode(bytes)?.rows()?));
                file.read(place, Tag::Block, decode)
                    .map_err(segment_error_mapper(segment))
            }
        }
    }
}
