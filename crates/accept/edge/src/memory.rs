//! The memory budget for message content, shared by a node's SMTP sessions.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Allocation unit in bytes, large enough that a small message reserves only once.
pub(crate) const ALLOCATION_UNIT_BYTES: usize = 16 << 10;

/// A node's memory budget for message content.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    /// Available memory, in units of `ALLOCATION_UNIT_BYTES`.
    free: Arc<Semaphore>,
}

/// One message's memory reservation, released on drop.
#[derive(Debug)]
pub(crate) struct MemoryReservation {
    budget: MemoryBudget,
    permit: Option<OwnedSemaphorePermit>,
}

impl MemoryBudget {
    /// Creates a budget of `size` bytes, raised to at least two chunks. Fully buffered content may
    /// use half of the budget, and large messages need room for one chunk in the other half.
    pub fn new(size: usize) -> MemoryBudget {
        let size = size.max(2 * crate::append::CHUNK_BYTES_MAX);
        MemoryBudget {
            free: Arc::new(Semaphore::new(size / ALLOCATION_UNIT_BYTES)),
        }
    }

    /// Returns the number of free allocation units.
    pub fn free_allocation_units(&self) -> usize {
        self.free.available_permits()
    }

    /// Returns an empty reservation.
    pub fn empty_reservation(&self) -> MemoryReservation {
        MemoryReservation {
            budget: self.clone(),
            permit: None,
        }
    }
}

impl MemoryReservation {
    /// Grows the reservation to `size` bytes without waiting. Returns false if too little is free.
    pub fn try_grow(&mut self, size: usize) -> bool {
        let missing = self.additional_units_needed(size);
        if missing == 0 {
            return true;
        }
        match self.budget.free.clone().try_acquire_many_owned(missing) {
            Ok(more) => self.merge_permit(more),
            Err(_) => return false,
        }
        true
    }

    /// Grows the reservation to `size` bytes, waiting for memory if necessary.
    pub async fn grow(&mut self, size: usize) {
        let missing = self.additional_units_needed(size);
        metrics::counter!("postroad_memory_waits_total").increment(1);
        // The semaphore is never closed.
        if let Ok(more) = self.budget.free.clone().acquire_many_owned(missing).await {
            self.merge_permit(more);
        }
    }

    /// Gives back all but `size` bytes.
    pub fn shrink(&mut self, size: usize) {
        if let Some(permit) = &mut self.permit {
            shrink_permit(permit, size);
        }
    }

    fn additional_units_needed(&self, size: usize) -> u32 {
        let held = self.permit.as_ref().map_or(0, |held| held.num_permits());
        size.div_ceil(ALLOCATION_UNIT_BYTES).saturating_sub(held) as u32
    }

    fn merge_permit(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.permit {
            Some(held) => held.merge(more),
            None => self.permit = Some(more),
        }
    }
}

/// Releases the allocation units of `permit` beyond those that `size` bytes need.
pub(crate) fn shrink_permit(permit: &mut OwnedSemaphorePermit, size: usize) {
    let needed = size.div_ceil(ALLOCATION_UNIT_BYTES);
    drop(permit.split(permit.num_permits().saturating_sub(needed)));
}
