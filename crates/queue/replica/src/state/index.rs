//! Body locations as of the last durable flush, for the garbage collector and for readers whose
//! segment was recycled.

use std::sync::Arc;

use fjall::Keyspace;
use parking_lot::Mutex;
use wal::RecordLocation;

use super::StoreError;
use super::bodies::LiveBody;
use super::codec;
use super::durable::DurableStateSummary;
use super::key;

/// Looks up body locations as of the last durable flush, from threads other than the apply thread.
pub trait BodyLocationIndex: Send + Sync {
    /// Returns the location of an entry's data, or `None` if none of it is live or the replica was
    /// removed. `replica` is the replica's log ID ([`queue::control::log_group`]).
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn locate(&self, replica: u32, index: u64) -> Result<Option<RecordLocation>, StoreError>;

    /// Returns the log ID of this node's replica of `group`, or `None` if there is no replica with
    /// rows.
    fn local_replica_of_group(&self, group: u32) -> Option<u32>;

    /// Returns up to `limit` `(replica, entry index, location)` rows across all replicas, in order,
    /// starting at `from`.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn list_locations(
        &self,
        from: (u32, u64),
        limit: usize,
    ) -> Result<Vec<(u32, u64, RecordLocation)>, StoreError>;
}

/// The durable body location rows of all replicas. These locations are always readable, because a
/// segment is freed only once no durable row refers to it.
///
/// Keys begin with the replica's slot (key prefix), which a snapshot changes ([`super::import`]).
/// Slots that belong to no replica are staged or garbage, and are ignored.
#[derive(Clone)]
pub struct StoredBodyLocations {
    pub(super) locations: Keyspace,
    pub(super) messages: Keyspace,
    pub(super) durable: Arc<Mutex<DurableStateSummary>>,
}

impl StoredBodyLocations {
    pub(super) fn key_prefix(&self, replica: u32) -> Option<u32> {
        DurableStateSummary::lock(&self.durable).key_prefix_if_present(replica)
    }
}

impl BodyLocationIndex for StoredBodyLocations {
    fn locate(&self, replica: u32, index: u64) -> Result<Option<RecordLocation>, StoreError> {
        loop {
            let Some(slot) = self.key_prefix(replica) else {
                return Ok(None);
            };
            let key = key::encode_with_prefix(slot, &index);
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
                .ok_or_else(|| StoreError::unreadable_row(self.locations.name(), replica, &key));
        }
    }

    fn local_replica_of_group(&self, group: u32) -> Option<u32> {
        DurableStateSummary::lock(&self.durable).newest_replica_of_group(group)
    }

    fn list_locations(
        &self,
        from: (u32, u64),
        limit: usize,
    ) -> Result<Vec<(u32, u64, RecordLocation)>, StoreError> {
        // Iterate per replica, because callers page by replica and key prefixes are not in replica
        // order.
        let slots = DurableStateSummary::lock(&self.durable).key_prefixes_from(from.0);
        let mut rows = Vec::new();
        for (replica, slot) in slots {
            let first = if replica == from.0 { from.1 } else { 0 };
            let range =
                key::encode_with_prefix(slot, &first)..=key::encode_with_prefix(slot, &u64::MAX);
            for guard in self.locations.range(range).take(limit - rows.len()) {
                let (bytes, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
                let row = key::parse::<u64>(&bytes).zip(codec::decode::<LiveBody>(&value));
                let (index, kept) = row.ok_or_else(|| {
                    StoreError::unreadable_row(self.locations.name(), replica, &bytes)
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
