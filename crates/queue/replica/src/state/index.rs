//! Body locations as of the last durable flush, for the garbage collector and for readers whose
//! segment was recycled.

use std::sync::Arc;

use fjall::Keyspace;
use parking_lot::Mutex;
use wal::Location;

use super::StoreError;
use super::bodies::LiveBody;
use super::codec;
use super::durable::DurableSummary;
use super::key;

/// Looks up body locations as of the last durable flush, from threads other than the apply thread.
pub trait BodyIndex: Send + Sync {
    /// Returns the location of an entry's data, or `None` if none of it is live or the replica was
    /// removed. `replica` is the replica's log ID ([`queue::control::log_group`]).
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn locate(&self, replica: u32, index: u64) -> Result<Option<Location>, StoreError>;

    /// Returns the log ID of this node's replica of `group`, or `None` if there is no replica with
    /// rows.
    fn replica_of(&self, group: u32) -> Option<u32>;

    /// Returns up to `limit` `(replica, entry index, location)` rows across all replicas, in order,
    /// starting at `from`.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn rows(&self, from: (u32, u64), limit: usize)
    -> Result<Vec<(u32, u64, Location)>, StoreError>;
}

/// The durable body location rows of all replicas. These locations are always readable, because a
/// segment is freed only once no durable row refers to it.
///
/// Keys begin with the replica's slot (key prefix), which a snapshot changes ([`super::import`]).
/// Slots that belong to no replica are staged or garbage, and are ignored.
#[derive(Clone)]
pub struct StoredBodies {
    pub(super) locations: Keyspace,
    pub(super) messages: Keyspace,
    pub(super) durable: Arc<Mutex<DurableSummary>>,
}

impl StoredBodies {
    pub(super) fn key_prefix(&self, replica: u32) -> Option<u32> {
        DurableSummary::lock(&self.durable).key_prefix_if_present(replica)
    }
}

impl BodyIndex for StoredBodies {
    fn locate(&self, replica: u32, index: u64) -> Result<Option<Location>, StoreError> {
        loop {
            let Some(slot) = self.key_prefix(replica) else {
                return Ok(None);
            };
            let key = key::prefixed(slot, &index);
            let value = self.locations.get(&key).map_err(StoreError::from_fjall)?;
            if self.key_prefix(replica) != Some(slot) {
                // A snapshot was installed during the read, so the rows under the old key prefix
                // may be gone. Retry.
                continue;
            }
            let Some(value) = value else {
                return Ok(None);
            };
            return codec::decode::<LiveBody>(&value)
                .map(|kept| Some(kept.location))
                .ok_or_else(|| StoreError::unreadable(self.locations.name(), replica, &key));
        }
    }

    fn replica_of(&self, group: u32) -> Option<u32> {
        DurableSummary::lock(&self.durable).replica_of(group)
    }

    fn rows(
        &self,
        from: (u32, u64),
        limit: usize,
    ) -> Result<Vec<(u32, u64, Location)>, StoreError> {
        // Iterate per replica, because callers page by replica and key prefixes are not in replica
        // order.
        let slots = DurableSummary::lock(&self.durable).key_prefixes_from(from.0);
        let mut rows = Vec::new();
        for (replica, slot) in slots {
            let first = if replica == from.0 { from.1 } else { 0 };
            let range = key::prefixed(slot, &first)..=key::prefixed(slot, &u64::MAX);
            for guard in self.locations.range(range).take(limit - rows.len()) {
                let (bytes, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
                let row = key::parse::<u64>(&bytes).zip(codec::decode::<LiveBody>(&value));
                let (index, kept) = row.ok_or_else(|| {
                    StoreError::unreadable(self.locations.name(), replica, &bytes)
                })?;
                rows.push((replica, index, kept.location));
            }
            if rows.len() >= limit {
                break;
            }
        }
        Ok(rows)
    }
}
