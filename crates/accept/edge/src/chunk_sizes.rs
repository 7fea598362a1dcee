//! Computes the minimum chunk size for a message. No I/O.

use crate::append::CHUNK_BYTES_MAX;

/// Maximum chunks per message. Matches the limit of the queue, which lists every chunk in its
/// database record for the message.
pub const CHUNKS_PER_MESSAGE_MAX: u32 = 256;
/// Number of initial chunks of a message upload that are exempt from the minimum chunk size. Most
/// messages need no more chunks than this, so they can flush their buffer whenever memory runs low.
const CHUNKS_WITHOUT_MIN_SIZE: u32 = 64;
/// Number of chunks, out of a message's maximum, that are set aside for the content left at the end
/// of DATA and for flushes triggered by a timeout.
const CHUNKS_RESERVED_FOR_FLUSHES: u32 = 8;

/// Tracks the chunks sent for one message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkSizeTracker {
    /// Bytes left until the maximum message size.
    remaining_bytes: u64,
    chunks_sent: u32,
}

impl ChunkSizeTracker {
    /// Creates a tracker for a message of at most `max_bytes` bytes.
    pub fn new(max_bytes: u64) -> ChunkSizeTracker {
        ChunkSizeTracker {
            remaining_bytes: max_bytes,
            chunks_sent: 0,
        }
    }

    /// Records a chunk sent to the queue.
    pub fn record_chunk(&mut self, bytes: usize) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes as u64);
        self.chunks_sent += 1;
    }

    /// Returns the minimum size of the next chunk, unless it is the last. With smaller chunks, a
    /// maximum-size message would exceed the chunk limit.
    pub fn min_next_chunk_bytes(&self) -> usize {
        if self.chunks_sent < CHUNKS_WITHOUT_MIN_SIZE {
            return 0;
        }
        let chunks = CHUNKS_PER_MESSAGE_MAX
            .saturating_sub(self.chunks_sent + CHUNKS_RESERVED_FOR_FLUSHES)
            .max(1);
        let min_size = self.remaining_bytes.div_ceil(u64::from(chunks));
        usize::try_from(min_size).map_or(CHUNK_BYTES_MAX, |min_size| min_size.min(CHUNK_BYTES_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_chunk_sizes_fit_largest_message() {
        for max_bytes in [1, 100_000, 50 << 20, 183 << 20] {
            let mut chunk_sizes = ChunkSizeTracker::new(max_bytes);
            while chunk_sizes.remaining_bytes > 0 {
                let bytes = (chunk_sizes.remaining_bytes as usize)
                    .min(chunk_sizes.min_next_chunk_bytes().max(1));
                chunk_sizes.record_chunk(bytes);
            }
            assert!(
                chunk_sizes.chunks_sent <= CHUNKS_PER_MESSAGE_MAX,
                "{max_bytes}: {}",
                chunk_sizes.chunks_sent
            );
        }
    }
}
