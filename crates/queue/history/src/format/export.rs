//! The format for sending stored events to a replica that lacks them: one checksummed frame with
//! the shard number, the sender's retention boundary and the event blocks. A second frame follows
//! if some tenants have a later boundary.

use events::varint::{VarintReader, put_varint};

use super::block::EventBlock;
use super::frame::{self, FrameType};
use super::run::EventRun;
use super::usage::TenantKey;

/// The retention boundary of a shard's history: events of Raft log entries up to `index` have
/// expired, and the last of them occurred at `until_ms`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct RetentionFloor {
    pub index: u64,
    pub until_ms: u64,
}

/// Events received from another replica, decoded from its export.
#[derive(Default)]
pub struct ImportedEvents {
    pub floor: RetentionFloor,
    pub tenant_floors: Vec<(TenantKey, RetentionFloor)>,
    /// The events, in batches that cover ascending, non-overlapping ranges of Raft log entries.
    pub runs: Vec<EventRun>,
}

/// Encodes events for transfer to another replica. `blocks` holds encoded event blocks, each
/// prefixed with its length.
pub fn encode(shard: u32, floor: RetentionFloor, blocks: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    if floor.index > 0 || !blocks.is_empty() {
        frame::write(&mut out, FrameType::Export, |out| {
            for number in [shard.into(), floor.index, floor.until_ms] {
                put_varint(out, number);
            }
            out.extend_from_slice(blocks);
        });
    }
    out
}

/// Appends the retention boundaries of single tenants to the output of [`encode`].
pub fn append_tenant_floors(out: &mut Vec<u8>, floors: &[(TenantKey, RetentionFloor)]) {
    if out.is_empty() || floors.is_empty() {
        return;
    }
    frame::write(out, FrameType::TenantFloors, |out| {
        for (tenant, floor) in floors {
            for number in [tenant.0, floor.index, floor.until_ms] {
                put_varint(out, number);
            }
        }
    });
}

pub fn decode(shard: u32, bytes: &[u8]) -> Option<ImportedEvents> {
    let mut import = ImportedEvents::default();
    if bytes.is_empty() {
        return Some(import);
    }
    let mut from = VarintReader(frame::read(bytes, FrameType::Export)?);
    let rest = &bytes[frame::FRAME_HEADER_BYTES + from.0.len()..];
    if !rest.is_empty() {
        let mut floors = VarintReader(frame::read(rest, FrameType::TenantFloors)?);
        while let Some(tenant) = floors.read_varint() {
            let (index, until_ms) = (floors.read_varint()?, floors.read_varint()?);
            (import.tenant_floors).push((TenantKey(tenant), RetentionFloor { index, until_ms }));
        }
    }
    from.read_varint_as().filter(|sent: &u32| *sent == shard)?;
    import.floor = RetentionFloor {
        index: from.read_varint()?,
        until_ms: from.read_varint()?,
    };
    while !from.0.is_empty() {
        let block = EventBlock::decode(from.read_prefixed_bytes()?)?;
        import.runs.push(EventRun::new(
            block.span.first,
            block.span.last,
            block.decode_rows()?,
        ));
    }
    import
        .runs
        .is_sorted_by(|a, b| a.span.last < b.span.first)
        .then_some(import)
}
