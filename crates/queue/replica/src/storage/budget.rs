//! The memory budget for cached log entries, shared by all Raft groups of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// Bytes of entries that all groups of a node may cache in total.
pub const ENTRY_CACHE_BYTES: usize = 64 << 20;
/// Lower bound in bytes for the cache limit when admitting unpersisted entries. They are admitted
/// up to twice the limit, so one append message always fits.
const MIN_CACHE_LIMIT_BYTES: usize = 1 << 20;
/// Approximate memory overhead of one cached log entry in bytes: a map node and two reference
/// counts.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Tracks the bytes of cached entries across all groups of a node.
#[derive(Debug)]
pub struct CacheBudget {
    used_bytes: AtomicUsize,
    limit: usize,
}

impl CacheBudget {
    /// Creates a budget of `limit` bytes, normally [`ENTRY_CACHE_BYTES`].
    pub fn new(limit: usize) -> Arc<CacheBudget> {
        Arc::new(CacheBudget {
            used_bytes: AtomicUsize::new(0),
            limit,
        })
    }

    /// Returns the cached bytes. This can exceed the limit, because unpersisted entries cannot be
    /// evicted.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes above the limit.
    pub(super) fn bytes_over_limit(&self) -> usize {
        self.used_bytes().saturating_sub(self.limit)
    }

    /// Returns whether too much unpersisted data is cached to accept more. Otherwise a follower
    /// with a hung disk would hold 32 MiB per group, or gigabytes per node (cockroach#90314,
    /// etcd#14624, nats#7233).
    pub(super) fn is_exhausted(&self) -> bool {
        self.used_bytes() >= 2 * self.limit.max(MIN_CACHE_LIMIT_BYTES)
    }

    pub(super) fn reserve(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

pub(super) fn cached_entry_bytes(context: &Bytes, data: &Bytes) -> usize {
    context.len() + data.len() + ENTRY_OVERHEAD_BYTES
}
