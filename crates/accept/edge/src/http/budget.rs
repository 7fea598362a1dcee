//! The part of the node's memory budget that HTTP request bodies may use.
//!
//! A request reserves all the memory it will need before its body is read, and holds none while it
//! waits, so requests cannot deadlock. Small and large requests have separate pools, so small ones
//! never wait behind large ones. A request that needs more than the large pool takes all of it and
//! runs alone; the total is thus bounded by the budget plus one request.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::memory::{ALLOCATION_UNIT_BYTES, MemoryBudget, MemoryReservation, shrink_permit};

/// The pools' shares of the budget, in sixteenths. Content buffered for milters may take eight, so
/// at least one is always left for streamed messages.
const SMALL_POOL_SIXTEENTHS: usize = 2;
const LARGE_POOL_SIXTEENTHS: usize = 5;
/// A request is small if this many like it fit in the small pool.
const SMALL_REQUESTS_MIN: usize = 8;
/// How long a request waits for memory before it gets 503. Enough for dozens of the largest
/// requests to take turns.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(150);

/// One semaphore for each tenant that has made a request.
#[derive(Debug)]
pub(super) struct TenantSemaphores {
    permits: usize,
    tenants: Mutex<HashMap<Box<str>, Arc<Semaphore>>>,
}

impl TenantSemaphores {
    pub fn new(permits: usize) -> TenantSemaphores {
        TenantSemaphores {
            permits,
            tenants: Mutex::default(),
        }
    }

    /// Waits for `wanted` of the tenant's permits, or for all if it has fewer.
    pub async fn acquire(&self, tenant: &str, wanted: usize) -> Option<OwnedSemaphorePermit> {
        let semaphore = self.semaphore_of(tenant);
        let permits = wanted.min(self.permits) as u32;
        semaphore.acquire_many_owned(permits).await.ok()
    }

    fn semaphore_of(&self, tenant: &str) -> Arc<Semaphore> {
        let mut tenants = self.tenants.lock();
        if let Some(known) = tenants.get(tenant) {
            return known.clone();
        }
        let new = Arc::new(Semaphore::new(self.permits));
        tenants.insert(tenant.into(), new.clone());
        new
    }
}

/// Memory for requests of similar size, in units of [`ALLOCATION_UNIT_BYTES`].
#[derive(Debug)]
struct Pool {
    units: usize,
    free: Arc<Semaphore>,
    /// Limits each tenant to three quarters of the pool. A tenant's backlog waits here and not in
    /// `free`, so tenants take turns.
    shares: TenantSemaphores,
    /// The number of requests that are within their tenant's share and wait for `free`.
    waiting: AtomicUsize,
}

impl Pool {
    fn new(units: usize) -> Arc<Pool> {
        Arc::new(Pool {
            units,
            free: Arc::new(Semaphore::new(units)),
            shares: TenantSemaphores::new(units - units / 4),
            waiting: AtomicUsize::new(0),
        })
    }

    async fn acquire(&self, units: usize) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.free.clone().try_acquire_many_owned(units as u32) {
            return Some(permit);
        }
        metrics::counter!("postroad_memory_waits_total").increment(1);
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiter = PoolWaiter(self);
        let permit = self.free.clone().acquire_many_owned(units as u32);
        permit.await.ok()
    }
}

/// Removes a request from [`Pool::waiting`], also if its wait is cancelled.
struct PoolWaiter<'a>(&'a Pool);

impl Drop for PoolWaiter<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The memory for the bodies of a node's HTTP requests.
#[derive(Debug)]
pub(super) struct RequestBudget {
    memory: MemoryBudget,
    small: Arc<Pool>,
    large: Arc<Pool>,
}

/// One request's memory, released on drop.
#[derive(Debug)]
pub(super) struct RequestReservation {
    pool: Arc<Pool>,
    memory: MemoryReservation,
    permits: [OwnedSemaphorePermit; 2],
}

impl RequestBudget {
    /// Creates the budget. `memory` must still be unused.
    pub fn new(memory: &MemoryBudget) -> RequestBudget {
        let sixteenth = memory.free_allocation_units() / 16;
        RequestBudget {
            memory: memory.clone(),
            small: Pool::new(sixteenth * SMALL_POOL_SIXTEENTHS),
            large: Pool::new(sixteenth * LARGE_POOL_SIXTEENTHS),
        }
    }

    /// Waits for `bytes` of memory. Returns `None` on timeout. The caller must hold no reservation.
    pub async fn reserve(&self, tenant: &str, bytes: usize) -> Option<RequestReservation> {
        let units = bytes.div_ceil(ALLOCATION_UNIT_BYTES);
        let pool = if units <= self.small.units / SMALL_REQUESTS_MIN {
            &self.small
        } else {
            &self.large
        };
        let units = units.min(pool.units);
        let reservation = async {
            let share = pool.shares.acquire(tenant, units).await?;
            let permit = pool.acquire(units).await?;
            let mut memory = self.memory.empty_reservation();
            if !memory.try_grow(units * ALLOCATION_UNIT_BYTES) {
                memory.grow(units * ALLOCATION_UNIT_BYTES).await;
            }
            Some(RequestReservation {
                pool: pool.clone(),
                memory,
                permits: [permit, share],
            })
        };
        let reservation = tokio::time::timeout(MEMORY_WAIT_TIMEOUT, reservation).await;
        reservation.ok().flatten()
    }
}

impl RequestReservation {
    /// Gives back all but `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        self.memory.shrink(bytes);
        for permit in &mut self.permits {
            shrink_permit(permit, bytes);
        }
    }

    /// Returns true if a request that is within its tenant's share waits for memory of this pool.
    pub fn is_contended(&self) -> bool {
        self.pool.waiting.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;
    use crate::config::BODY_BYTES_MAX;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn oversized_requests_run_alone_and_tenants_take_turns() {
        let memory = MemoryBudget::new(BODY_BYTES_MAX);
        let (all, budget) = (memory.free_allocation_units(), RequestBudget::new(&memory));
        let first = budget.reserve("a", 100 * MIB).await.unwrap();
        assert_eq!(memory.free_allocation_units(), all / 16 * 11);

        let mut backlog = Box::pin(budget.reserve("a", 100 * MIB));
        assert!(poll!(&mut backlog).is_pending());
        assert!(!first.is_contended(), "a tenant's own backlog");
        let mut other = Box::pin(budget.reserve("b", 100 * MIB));
        assert!(poll!(&mut other).is_pending());
        assert!(first.is_contended());
        assert!(poll!(Box::pin(budget.reserve("a", 64 << 10))).is_ready());

        drop(first);
        assert!(poll!(&mut backlog).is_pending());
        let other = other.await.unwrap();
        assert!(other.is_contended());
        drop(backlog);
        assert!(!other.is_contended(), "the waiting request has left");
        drop(other);
        assert_eq!(memory.free_allocation_units(), all);
    }

    #[tokio::test]
    async fn shrinking_lets_other_requests_in() {
        let memory = MemoryBudget::new(BODY_BYTES_MAX);
        let budget = RequestBudget::new(&memory);
        let mut first = budget.reserve("a", 100 * MIB).await.unwrap();
        let mut second = Box::pin(budget.reserve("a", 10 * MIB));
        first.shrink(100 * MIB);
        assert!(poll!(&mut second).is_pending());
        first.shrink(20 * MIB);
        let free_bytes = memory.free_allocation_units() * ALLOCATION_UNIT_BYTES;
        assert_eq!(free_bytes, BODY_BYTES_MAX - 20 * MIB);
        assert!(poll!(&mut second).is_ready());
    }

    #[tokio::test]
    async fn one_tenant_cannot_fill_the_small_pool() {
        let budget = RequestBudget::new(&MemoryBudget::new(BODY_BYTES_MAX));
        let mut held = Vec::new();
        for _ in 0..12 {
            held.push(budget.reserve("a", MIB).await.unwrap());
        }
        assert!(poll!(Box::pin(budget.reserve("a", MIB))).is_pending());
        assert!(poll!(Box::pin(budget.reserve("b", MIB))).is_ready());
    }
}
