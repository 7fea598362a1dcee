//! Format for filling another replica's history gap: one frame with the shard, the sender's
//! retention floor and blocks.

use events::varint::{Reader, put};

use super::block::Block;
use super::frame::{self, Tag};
use super::run::Run;

/// Retention has removed the entries up to `index`, whose last event was at `until_ms`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Floor {
    pub index: u64,
    pub until_ms: u64,
}

/// A decoded export.
#[derive(Default)]
pub struct Import {
    pub floor: Floor,
    /// In order, without overlap.
    pub runs: Vec<Run>,
}

/// Each of the `blocks` is preceded by its length.
pub fn encode(shard: u32, floor: Floor, blocks: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    if floor.index > 0 || !blocks.is_empty() {
        frame::write(&mut out, Tag::Export, |out| {
            for number in [shard.into(), floor.index, floor.until_ms] {
                put(out, number);
            }
            out.extend_from_slice(blocks);
        });
    }
    out
}

pub fn decode(shard: u32, bytes: &[u8]) -> Option<Import> {
    let mut import = Import::default();
    if bytes.is_empty() {
        return Some(import);
    }
    let mut from = Reader(frame::read(bytes, Tag::Export)?);
    from.number_as().filter(|sent: &u32| *sent == shard)?;
    import.floor = Floor {
        index: from.number()?,
        until_ms: from.number()?,
    };
    while !from.0.is_empty() {
        let block = Block::decode(from.bytes()?)?;
        import
            .runs
            .push(Run::new(block.span.first, block.span.last, block.rows()?));
    }
    import
        .runs
        .is_sorted_by(|a, b| a.span.last < b.span.first)
        .then_some(import)
}
