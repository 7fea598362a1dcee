//! The octets of message content that a node holds at once, shared among its SMTP sessions.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory is taken in pieces of this many octets, so that a small message asks once.
pub(crate) const ALLOCATION_UNIT: usize = 16 << 10;

/// All of it.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    /// In grains.
    free: Arc<Semaphore>,
}

/// One message's part, given back when dropped.
#[derive(Debug)]
pub(crate) struct MemoryReservation {
    budget: MemoryBudget,
    held: Option<OwnedSemaphorePermit>,
}

impl MemoryBudget {
    /// At least room for one chunk beside what may be held (see `held.rs`), or nothing larger could ever pass.
    pub fn new(size: usize) -> MemoryBudget {
        let size = size.max(2 * crate::append::CHUNK_BYTES_MAX);
        MemoryBudget {
            free: Arc::new(Semaphore::new(size / ALLOCATION_UNIT)),
        }
    }

    /// Grains that nobody holds.
    pub fn free_units(&self) -> usize {
        self.free.available_permits()
    }

    /// A part that holds nothing yet.
    pub fn share(&self) -> MemoryReservation {
        MemoryReservation {
            budget: self.clone(),
            held: None,
        }
    }
}

impl MemoryReservation {
    /// Takes what is missing to hold `size`, if it is free.
    pub fn try_grow(&mut self, size: usize) -> bool {
        let missing = self.missing(size);
        if missing == 0 {
            return true;
        }
        match self.budget.free.clone().try_acquire_many_owned(missing) {
            Ok(more) => self.add(more),
            Err(_) => return false,
        }
        true
    }

    /// Takes what is missing to hold `size`, waiting for others to give it back.
    pub async fn grow(&mut self, size: usize) {
        let missing = self.missing(size);
        metrics::counter!("postroad_memory_waits_total").increment(1);
        // The semaphore is never closed.
        if let Ok(more) = self.budget.free.clone().acquire_many_owned(missing).await {
            self.add(more);
        }
    }

    fn missing(&self, size: usize) -> u32 {
        let held = self.held.as_ref().map_or(0, |held| held.num_permits());
        size.div_ceil(ALLOCATION_UNIT).saturating_sub(held) as u32
    }

    fn add(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.held {
            Some(held) => held.merge(more),
            None => self.held = Some(more),
        }
    }
}
