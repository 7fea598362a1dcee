//! Reads segment files and in-memory recent events through one interface, as sequences of event
//! blocks.

use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use events::varint::VarintReader;

use crate::format::block::EventBlock;
use crate::format::bloom::BloomKeys;
use crate::format::frame::FrameType;
use crate::format::row::EventRow;
use crate::format::run::EventRun;
use crate::format::segment::{OpenSegmentFile, Segment, is_corruption};
use crate::format::span::LogEntrySpan;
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
    File(&'a Arc<Segment>, Rc<OpenSegmentFile>, Range<u64>),
    Memory(&'a EventRun),
}

/// Returns a shard's segment files and then its in-memory event runs, in log order.
pub fn event_sources(
    shard: &ShardHistory,
) -> impl Iterator<Item = (LogEntrySpan, EventSource<'_>)> {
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
    pub fn candidate_blocks(
        &self,
        keys: &BloomKeys,
    ) -> Result<Vec<(LogEntrySpan, BlockLocation<'a>)>, QueryError> {
        let segment = match *self {
            Self::Tail(run) => return Ok(vec![(run.span, BlockLocation::Memory(run))]),
            Self::Segment(segment) => segment,
        };
        let file = Rc::new(OpenSegmentFile::open(segment).map_err(segment_error_mapper(segment))?);
        let wanted = if keys.is_empty() {
            vec![true; file.blocks.len()]
        } else {
            let probe = |bytes: &[u8]| {
                let mut from = VarintReader(bytes);
                file.blocks
                    .iter()
                    .map(|_| Some(keys.may_be_in_filter(from.read_prefixed_bytes()?)))
                    .collect()
            };
            file.read_frame(&file.filters, FrameType::Filters, probe)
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
    pub fn with_decoded_rows<T>(
        &self,
        visit: impl FnOnce(&[EventRow<'_>]) -> T,
    ) -> Result<T, QueryError> {
        match self {
            Self::Memory(run) => Ok(visit(&run.rows().collect::<Vec<_>>())),
            Self::File(segment, file, place) => {
                let decode = |bytes: &[u8]| Some(visit(&EventBlock::decode(bytes)?.decode_rows()?));
                file.read_frame(place, FrameType::Block, decode)
                    .map_err(segment_error_mapper(segment))
            }
        }
    }
}
