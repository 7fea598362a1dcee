//! Segments and tails, read alike as sequences of blocks.

use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use events::varint::Reader;

use crate::format::block::Block;
use crate::format::bloom::Keys;
use crate::format::frame::Tag;
use crate::format::row::Row;
use crate::format::run::Run;
use crate::format::segment::{Segment, SegmentFile, is_damage};
use crate::format::span::Span;
use crate::shard::Shard;
use crate::types::Error;

/// Error from a history query.
pub enum QueryError {
    /// The query can run again once this segment is repaired.
    Damaged(Arc<Segment>),
    Other(Error),
}

/// Classifies the errors of reading a segment.
pub fn failure(segment: &Arc<Segment>) -> impl Fn(io::Error) -> QueryError {
    |error| {
        if is_damage(&error) {
            QueryError::Damaged(segment.clone())
        } else {
            QueryError::Other(error.into())
        }
    }
}

pub enum Source<'a> {
    Segment(&'a Arc<Segment>),
    Tail(&'a Run),
}

/// Location of a block's rows.
pub enum BlockLocation<'a> {
    File(&'a Arc<Segment>, Rc<SegmentFile>, Range<u64>),
    Memory(&'a Run),
}

/// Everything that a shard has, in order.
pub fn sources(shard: &Shard) -> impl Iterator<Item = (Span, Source<'_>)> {
    let segments = shard
        .segments
        .iter()
        .map(|segment| (segment.span, Source::Segment(segment)));
    segments.chain(shard.tail.iter().map(|run| (run.span, Source::Tail(run))))
}

impl<'a> Source<'a> {
    /// The blocks that may have the keys, in order.
    pub fn blocks(&self, keys: &Keys) -> Result<Vec<(Span, BlockLocation<'a>)>, QueryError> {
        let segment = match *self {
            Self::Tail(run) => return Ok(vec![(run.span, BlockLocation::Memory(run))]),
            Self::Segment(segment) => segment,
        };
        let file = Rc::new(SegmentFile::open(segment).map_err(failure(segment))?);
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
                .map_err(failure(segment))?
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
                    .map_err(failure(segment))
            }
        }
    }
}
