//! Checksummed frames: a marker, a tag, the payload's length (32 bits), its XXH3 (64 bits), and the
//! payload.

use events::varint::VarintReader;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Magic bytes that start each frame, so that a reader can find the next frame after corruption.
/// They are not valid UTF-8, so no event text contains them.
const FRAME_MAGIC: [u8; 3] = [0xff, b'H', b'1'];
pub const FRAME_HEADER_BYTES: usize = 16;

/// Frame type. The discriminants are persisted.
#[derive(Clone, Copy)]
pub enum FrameType {
    Run = 1,
    Block = 2,
    Filters = 3,
    Rollup = 4,
    Directory = 5,
    Export = 6,
    TenantFloors = 7,
}

/// Appends a checksummed frame to `out`. The `payload` closure writes the frame's contents.
pub fn write(out: &mut Vec<u8>, tag: FrameType, payload: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend(FRAME_MAGIC);
    out.push(tag as u8);
    out.resize(start + FRAME_HEADER_BYTES, 0);
    payload(out);
    let (header, payload) = out[start..].split_at_mut(FRAME_HEADER_BYTES);
    header[4..8].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    header[8..].copy_from_slice(&xxh3_64_with_seed(payload, tag as u64).to_le_bytes());
}

/// The payload of the frame at the start of `bytes`, if it is intact.
pub fn read(bytes: &[u8], tag: FrameType) -> Option<&[u8]> {
    let mut from = VarintReader(
        bytes
            .strip_prefix(&FRAME_MAGIC)?
            .strip_prefix(&[tag as u8])?,
    );
    let length = u32::from_le_bytes(from.read_array()?);
    let checksum = u64::from_le_bytes(from.read_array()?);
    let payload = from.0.get(..length as usize)?;
    (xxh3_64_with_seed(payload, tag as u64) == checksum).then_some(payload)
}

/// The payloads of all intact frames with this tag, whatever lies between them.
pub fn scan_intact_frames(mut bytes: &[u8], tag: FrameType) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        loop {
            bytes = &bytes[memchr::memchr(FRAME_MAGIC[0], bytes)?..];
            if let Some(payload) = read(bytes, tag) {
                bytes = &bytes[FRAME_HEADER_BYTES + payload.len()..];
                return Some(payload);
            }
            bytes = &bytes[1..];
        }
    })
}
