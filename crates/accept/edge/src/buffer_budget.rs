//! Memory accounting for content that must be buffered at the edge: a header block being inspected
//! or repaired, or a whole message for milters.
//!
//! Streamed content releases its memory before waiting for more. Buffered content cannot, so partly
//! received messages could deadlock. Two rules prevent that:
//!
//! - Buffered content uses at most half of the node's memory budget. The other half is always
//!   released eventually.
//! - When that half is exhausted, one message at a time proceeds uncounted. The total is thus
//!   bounded by the budget plus one message.
//!
//! A header block of ordinary size is not counted, so streamed mail does not depend on that half.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::append_core::CHUNK_BYTES_MAX;
use crate::memory::{ALLOCATION_UNIT_BYTES, MemoryBudget, MemoryReservation};

/// Bytes of an incomplete header block that a session may buffer without charging the node's memory
/// budget. Most header blocks are under 10 KiB.
pub(crate) const UNCOUNTED_HEADER_BYTES: usize = 16 << 10;

/// How long a message waits for memory before it is deferred. Below the client's three-minute
/// timeout for sending a data block (RFC 5321 section 4.5.3.2.5).
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(150);

/// Minimum number of bytes by which a buffered message must grow between two stall checks. A slower
/// message is aborted when buffer memory is exhausted. With a check every two minutes, this is 9
/// kB/s.
const GROWTH_BYTES_MIN: usize = CHUNK_BYTES_MAX;

/// The part of the node's memory budget available for buffered content.
#[derive(Clone, Debug)]
pub(crate) struct BufferBudget {
    memory: MemoryBudget,
    /// Available memory, in units of `ALLOCATION_UNIT_BYTES`.
    free: Arc<Semaphore>,
    /// Semaphore with one permit, which lets one message at a time keep buffering beyond the
    /// budget. This prevents deadlock when the budget is exhausted.
    overdraft: Arc<Semaphore>,
}

/// Buffered content of one message. Its reservation is released on drop, even if the content was
/// moved out.
#[derive(Debug)]
pub(crate) struct BufferedContent {
    pub content: Vec<u8>,
    budget: BufferBudget,
    reservation: BufferReservation,
    /// Size of the last reservation request. The bytes may be stored outside `content`.
    reserved_bytes: usize,
    /// Time of the last progress check, and the size in bytes at that time.
    last_stall_check: (Instant, usize),
}

#[derive(Debug)]
enum BufferReservation {
    Counted(Option<OwnedSemaphorePermit>, MemoryReservation),
    Overdraft { _right: OwnedSemaphorePermit },
}

impl BufferBudget {
    /// Creates the budget. `memory` must still be unused.
    pub fn new(memory: &MemoryBudget) -> BufferBudget {
        BufferBudget {
            memory: memory.clone(),
            free: Arc::new(Semaphore::new(memory.free_allocation_units() / 2)),
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns an empty buffer.
    pub fn new_buffer(&self) -> BufferedContent {
        BufferedContent {
            content: Vec::new(),
            budget: self.clone(),
            reservation: BufferReservation::Counted(None, self.memory.empty_reservation()),
            reserved_bytes: 0,
            last_stall_check: (Instant::now(), 0),
        }
    }
}

impl BufferedContent {
    /// Grows the reservation to `size` bytes, waiting if necessary. Returns false on timeout.
    pub async fn reserve(&mut self, size: usize) -> bool {
        self.reserved_bytes = size;
        let BufferReservation::Counted(permits, share) = &mut self.reservation else {
            return true;
        };
        let has = permits.as_ref().map_or(0, |has| has.num_permits());
        let missing = size.div_ceil(ALLOCATION_UNIT_BYTES).saturating_sub(has) as u32;
        if missing == 0 {
            return true;
        }
        let more = match self.budget.free.clone().try_acquire_many_owned(missing) {
            Ok(more) => more,
            Err(_) => {
                let outcome = Box::pin(self.budget.wait_for_memory(missing)).await;
                // Restart the stall check, so that time spent waiting for memory does not count
                // against the client.
                self.last_stall_check = (Instant::now(), size);
                match outcome {
                    MemoryWaitOutcome::Memory(more) => more,
                    MemoryWaitOutcome::Overdraft(_right) => {
                        self.reservation = BufferReservation::Overdraft { _right };
                        return true;
                    }
                    MemoryWaitOutcome::Nothing => return false,
                }
            }
        };
        match permits {
            Some(permits) => permits.merge(more),
            None => *permits = Some(more),
        }
        if !share.try_grow(size) {
            share.grow(size).await;
        }
        true
    }

    /// Returns the time of the last progress check.
    pub fn last_stall_check(&self) -> Instant {
        self.last_stall_check.0
    }

    /// Checks progress. Returns true if memory is exhausted and the message has barely grown, so it
    /// should be aborted.
    pub fn check_stalled(&mut self, now: Instant) -> bool {
        let size = self.content.len().max(self.reserved_bytes);
        let (_, before) = std::mem::replace(&mut self.last_stall_check, (now, size));
        let is_slow = size.saturating_sub(before) < GROWTH_BYTES_MIN;
        is_slow && size > 0 && self.budget.free.available_permits() == 0
    }
}

/// The result of waiting for memory.
enum MemoryWaitOutcome {
    Memory(OwnedSemaphorePermit),
    Overdraft(OwnedSemaphorePermit),
    Nothing,
}

impl BufferBudget {
    async fn wait_for_memory(&self, units: u32) -> MemoryWaitOutcome {
        metrics::counter!("postroad_memory_waits_total").increment(1);
        // Neither semaphore is ever closed.
        tokio::select! {
            biased;
            Ok(more) = self.free.clone().acquire_many_owned(units) => {
                MemoryWaitOutcome::Memory(more)
            }
            Ok(right) = self.overdraft.clone().acquire_owned() => {
                MemoryWaitOutcome::Overdraft(right)
            }
            () = tokio::time::sleep(MEMORY_WAIT_TIMEOUT) => MemoryWaitOutcome::Nothing,
        }
    }
}
