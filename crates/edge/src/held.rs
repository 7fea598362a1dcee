//! Content that stays at the edge until more of it has come: a header block that is inspected or repaired, or a whole message for milters.
//!
//! Content that streams gives its memory back before it waits for more. Held content cannot, so messages that are each half there could
//! wait for each other for ever. Two rules prevent that:
//!
//! - All held content together takes half of the node's memory at most. The other half always comes free again.
//! - When that half is used up, one message at a time goes on without being counted. So the bound is the node's memory and one message.
//!
//! A header block of ordinary size is not counted, so mail that streams does not depend on that half.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::append_core::CHUNK_BYTES_MAX;
use crate::memory::{ALLOCATION_UNIT, MemoryBudget, MemoryReservation};

/// Bytes of an unfinished header block that a session keeps without counting them, like its read buffer. Most blocks have under 10 KiB.
pub(crate) const HEADER_BYTES_FREE: usize = 16 << 10;

/// How long a message waits for memory before it is deferred. A client waits three minutes for us to read on (RFC 5321 section 4.5.3.2.5).
const WAIT_MAX: Duration = Duration::from_secs(150);

/// Octets that a message must grow by between two looks to keep its memory while that is short: with a look every two minutes, 9 kB a second.
const GROWTH_BYTES_MIN: usize = CHUNK_BYTES_MAX;

/// The part of a node's memory that may be held.
#[derive(Clone, Debug)]
pub(crate) struct BufferBudget {
    memory: MemoryBudget,
    /// In grains.
    free: Arc<Semaphore>,
    /// One permit: the right to go on without being counted.
    overdraft: Arc<Semaphore>,
}

/// One message's content. Its memory is given back when this is dropped, also if the content was taken out.
#[derive(Debug)]
pub(crate) struct BufferedContent {
    pub content: Vec<u8>,
    budget: BufferBudget,
    reservation: Reservation,
    /// Bytes that were last asked for. They may be kept outside of `content`.
    reserved_bytes: usize,
    /// When its growth was last looked at, and its octets then.
    last_check: (Instant, usize),
}

#[derive(Debug)]
enum Reservation {
    Counted(Option<OwnedSemaphorePermit>, MemoryReservation),
    Overdraft { _right: OwnedSemaphorePermit },
}

impl BufferBudget {
    /// Of a memory that nobody uses yet.
    pub fn new(memory: &MemoryBudget) -> BufferBudget {
        BufferBudget {
            memory: memory.clone(),
            free: Arc::new(Semaphore::new(memory.free_units() / 2)),
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    /// Nothing yet.
    pub fn hold(&self) -> BufferedContent {
        BufferedContent {
            content: Vec::new(),
            budget: self.clone(),
            reservation: Reservation::Counted(None, self.memory.share()),
            reserved_bytes: 0,
            last_check: (Instant::now(), 0),
        }
    }
}

impl BufferedContent {
    /// Counts so many octets as held, and waits for memory if it must; false: none came in time.
    pub async fn reserve(&mut self, size: usize) -> bool {
        self.reserved_bytes = size;
        let Reservation::Counted(permits, share) = &mut self.reservation else {
            return true;
        };
        let has = permits.as_ref().map_or(0, |has| has.num_permits());
        let missing = size.div_ceil(ALLOCATION_UNIT).saturating_sub(has) as u32;
        if missing == 0 {
            return true;
        }
        let more = match self.budget.free.clone().try_acquire_many_owned(missing) {
            Ok(more) => more,
            Err(_) => {
                let outcome = Box::pin(self.budget.wait(missing)).await;
                // The wait was not the client's fault.
                self.last_check = (Instant::now(), size);
                match outcome {
                    WaitOutcome::Memory(more) => more,
                    WaitOutcome::Overdraft(_right) => {
                        self.reservation = Reservation::Overdraft { _right };
                        return true;
                    }
                    WaitOutcome::Nothing => return false,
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

    /// When its growth was last looked at.
    pub fn last_check(&self) -> Instant {
        self.last_check.0
    }

    /// Looks at its growth. True: it keeps memory from others and hardly grows, so it should be given up.
    pub fn check_stalled(&mut self, now: Instant) -> bool {
        let size = self.content.len().max(self.reserved_bytes);
        let (_, before) = std::mem::replace(&mut self.last_check, (now, size));
        let is_slow = size.saturating_sub(before) < GROWTH_BYTES_MIN;
        is_slow && size > 0 && self.budget.free.available_permits() == 0
    }
}

/// How a wait ended.
enum WaitOutcome {
    Memory(OwnedSemaphorePermit),
    Overdraft(OwnedSemaphorePermit),
    Nothing,
}

impl BufferBudget {
    async fn wait(&self, grains: u32) -> WaitOutcome {
        metrics::counter!("postroad_memory_waits_total").increment(1);
        // Neither semaphore is ever closed.
        tokio::select! {
            biased;
            Ok(more) = self.free.clone().acquire_many_owned(grains) => WaitOutcome::Memory(more),
            Ok(right) = self.overdraft.clone().acquire_owned() => WaitOutcome::Overdraft(right),
            () = tokio::time::sleep(WAIT_MAX) => WaitOutcome::Nothing,
        }
    }
}
