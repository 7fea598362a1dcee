//! The format for sending stored events to a replica that lacks them: one checksummed frame with
//! the shard number, the sender's retention boundary and the event blocks.

use events::varint::{Reader, put_varint};

use super::block::Block;
use super::frame::{self, Tag};
use super::run::EventRun;

/// The retention boundary of a shard's history: events of Raft log entries up to `index` have
/// expired, and the last of them occurred at `until_ms`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct RetentionFloor {
    pub index: u64,
    pub until_ms: u64,
}

/// Events received from another replica, decoded from its export.
#[derive(Default)]
pub struct Import {
    pub floor: RetentionFloor,
    /// The events, in batches that cover ascending, non-overlapping ranges of Raft log entries.
    pub runs: Vec<EventRun>,
}

/// Encodes events for transfer to another replica. `blocks` holds encoded event blocks, each
/// prefixed with its length.
pub fn encode(shard: u32, floor: RetentionFloor, blocks: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    if floor.index > 0 || !blocks.is_empty() {
        frame::write(&mut out, Tag::Export, |out| {
            for number in [shard.into(), floor.index, floor.until_ms] {
                put_varint(out, number);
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
    import.floor = RetentionFloor {
        index: from.number()?,
        until_ms: from.number()?,
    };
    while !from.0.is_empty() {
        let block = Block::decode(from.bytes()?)?;
        import.runs.push(EventRun::new(
            block.span.first,
            block.span.last,
            block.rows()?,
        ));
    }
    import
        .runs
        .is_sorted_by(|a, b| a.span.last < b.span.first)
        .then_some(import)
}
