//! Content that must be buffered at the edge: a header block being inspected or repaired, or a whole
//! message for milters.
//!
//! A header block of ordinary size is not counted, so streamed mail never waits for this memory.

use std::time::Instant;

use crate::shares::MemoryReservation;

/// Bytes of an incomplete header block that a session may buffer without charging the node's memory
/// budget. Most header blocks are under 10 KiB.
pub(crate) const UNCOUNTED_HEADER_BYTES: usize = 16 << 10;

/// Minimum number of bytes by which a buffered message must grow between two stall checks. A slower
/// message is aborted while another waits for memory. With a check every two minutes, this is the
/// average rate that every message must keep.
const GROWTH_BYTES_MIN: usize = 120 * smtp::limits::CONTENT_RATE_MIN as usize;

/// Buffered content of one message. Its reservation is released on drop, even if the content was
/// moved out.
#[derive(Debug)]
pub(crate) struct BufferedContent {
    pub content: Vec<u8>,
    reservation: MemoryReservation,
    /// Size of the last reservation request. The bytes may be stored outside `content`.
    reserved_bytes: usize,
    /// Time of the last progress check, and the size in bytes at that time.
    last_stall_check: (Instant, usize),
}

impl BufferedContent {
    pub fn new(reservation: MemoryReservation) -> BufferedContent {
        BufferedContent {
            content: Vec::new(),
            reservation,
            reserved_bytes: 0,
            last_stall_check: (Instant::now(), 0),
        }
    }

    /// Grows the reservation to `size` bytes, waiting if necessary. Returns false on timeout.
    pub async fn reserve(&mut self, size: usize) -> bool {
        self.reserved_bytes = size;
        if self.reservation.try_grow(size) {
            return true;
        }
        let is_reserved = self.reservation.grow(size).await;
        // Restart the stall check, so that time spent waiting for memory does not count against the
        // client.
        self.last_stall_check = (Instant::now(), size);
        is_reserved
    }

    /// Returns the time of the last progress check.
    pub fn last_stall_check(&self) -> Instant {
        self.last_stall_check.0
    }

    /// Checks progress. Returns true if the message has barely grown while another waits for memory,
    /// so it should be aborted.
    pub fn check_stalled(&mut self, now: Instant) -> bool {
        let size = self.content.len().max(self.reserved_bytes);
        let (_, before) = std::mem::replace(&mut self.last_stall_check, (now, size));
        let is_slow = size.saturating_sub(before) < GROWTH_BYTES_MIN;
        is_slow && self.reserved_bytes > 0 && self.reservation.is_contended()
    }
}
