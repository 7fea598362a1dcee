//! Schedules chunks of large message bodies into the Raft log, a few at a time and round-robin
//! across uploads.
//!
//! The limit is on log entries in flight, not on uploads, because a slow client may take an hour
//! and must not block other uploads meanwhile. Small entries get the disk and network between
//! chunks.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use message::Ulid;

use crate::RequestId;

/// Maximum proposed but unapplied chunk entries per shard. That is at most 4 MiB, or tens of
/// milliseconds of disk time ahead of a small entry.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 4;

/// A body chunk waiting to be proposed. Its bytes count against the node's admission limit
/// (`queue-node/src/serve`) until the request is answered.
pub struct BodyChunk {
    /// The message ID.
    pub message: Ulid,
    /// The chunk's sequence number within the message body.
    pub seq: u32,
    /// The chunk's bytes.
    pub data: Bytes,
    /// The append request to respond to once the chunk is stored.
    pub request: RequestId,
}

/// One shard's queue of body chunks waiting to be proposed.
#[derive(Default)]
pub struct BodyChunkQueue {
    in_flight: usize,
    /// Message IDs of the uploads that have waiting chunks, in round-robin order.
    ring: VecDeque<Ulid>,
    waiting: HashMap<Ulid, VecDeque<BodyChunk>>,
}

impl BodyChunkQueue {
    /// Queues a chunk.
    pub fn push(&mut self, chunk: BodyChunk) {
        let message = chunk.message;
        let upload_chunks = self.waiting.entry(message).or_default();
        if upload_chunks.is_empty() {
            self.ring.push_back(message);
        }
        upload_chunks.push_back(chunk);
    }

    /// Returns the next chunk that may be proposed. It counts as in flight until
    /// [`BodyChunkQueue::mark_chunk_completed`].
    pub fn next(&mut self) -> Option<BodyChunk> {
        debug_assert_eq!(
            self.ring.len(),
            self.waiting.len(),
            "each upload with waiting chunks is in the ring once"
        );
        if self.in_flight >= CHUNKS_IN_FLIGHT_MAX {
            return None;
        }
        let message = self.ring.pop_front()?;
        let upload_chunks = self.waiting.get_mut(&message)?;
        let chunk = upload_chunks.pop_front()?;
        if upload_chunks.is_empty() {
            self.waiting.remove(&message);
        } else {
            self.ring.push_back(message);
        }
        self.in_flight += 1;
        Some(chunk)
    }

    /// Records that a proposed chunk was applied or failed.
    pub fn mark_chunk_completed(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Removes and returns the chunks that were never proposed.
    pub fn drain_unproposed(&mut self) -> Vec<BodyChunk> {
        let waiting = &mut self.waiting;
        let uploads = self.ring.drain(..);
        uploads
            .filter_map(|message| waiting.remove(&message))
            .flatten()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(upload: u128, seq: u32) -> BodyChunk {
        BodyChunk {
            message: Ulid::from_parts(1, upload),
            seq,
            data: Bytes::new(),
            request: 0,
        }
    }

    #[test]
    fn chunks_are_round_robin_with_four_in_flight() {
        let mut chunks = BodyChunkQueue::default();
        for seq in 0..6 {
            chunks.push(chunk(1, seq));
        }
        chunks.push(chunk(2, 0));
        chunks.push(chunk(3, 0));
        let mut order = Vec::new();
        while let Some(chunk) = chunks.next() {
            order.push((chunk.message.random(), chunk.seq));
        }
        assert_eq!(order, [(1, 0), (2, 0), (3, 0), (1, 1)]);
        assert!(chunks.next().is_none(), "four are in flight");
        chunks.mark_chunk_completed();
        assert_eq!(chunks.next().map(|chunk| chunk.seq), Some(2));
        assert_eq!(
            chunks.drain_unproposed().len(),
            3,
            "the rest was never proposed"
        );
        chunks.mark_chunk_completed();
        assert!(chunks.next().is_none(), "nothing waits");
    }
}
