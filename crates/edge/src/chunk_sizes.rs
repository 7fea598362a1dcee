//! How small the chunks of one message may be. Pure.

use crate::append::CHUNK_BYTES_MAX;

/// Chunks of a message that the queue takes (its `CHUNKS_MAX`: the message's row names each of them).
pub const CHUNKS_MAX: u32 = 256;
/// Chunks that may have any size: most messages never need more, and for them memory is given back as soon as it is short.
const UNRESTRICTED_CHUNKS: u32 = 64;
/// Chunks that are left for what comes unforeseen: the rest at the final dot, and a cut because of time.
const RESERVED_CHUNKS: u32 = 8;

/// The chunks of a message on its way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkSizes {
    /// Octets that may still come.
    left: u64,
    cut: u32,
}

impl ChunkSizes {
    /// None yet; `max_bytes`: of the whole message.
    pub fn new(max_bytes: u64) -> ChunkSizes {
        ChunkSizes {
            left: max_bytes,
            cut: 0,
        }
    }

    /// A chunk went to the queue.
    pub fn cut(&mut self, bytes: usize) {
        self.left = self.left.saturating_sub(bytes as u64);
        self.cut += 1;
    }

    /// Octets that the next chunk must have, unless it is the last: with smaller ones a message of the largest size would
    /// need more chunks than there are.
    pub fn min_size(&self) -> usize {
        if self.cut < UNRESTRICTED_CHUNKS {
            return 0;
        }
        let chunks = CHUNKS_MAX.saturating_sub(self.cut + RESERVED_CHUNKS).max(1);
        let min_size = self.left.div_ceil(u64::from(chunks));
        usize::try_from(min_size).map_or(CHUNK_BYTES_MAX, |min_size| min_size.min(CHUNK_BYTES_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_chunk_sizes_fit_largest_message() {
        for max_bytes in [1, 100_000, 50 << 20, 183 << 20] {
            let mut chunk_sizes = ChunkSizes::new(max_bytes);
            while chunk_sizes.left > 0 {
                let bytes = (chunk_sizes.left as usize).min(chunk_sizes.min_size().max(1));
                chunk_sizes.cut(bytes);
            }
            assert!(
                chunk_sizes.cut <= CHUNKS_MAX,
                "{max_bytes}: {}",
                chunk_sizes.cut
            );
        }
    }
}
