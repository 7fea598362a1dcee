//! Records this node's current and removed replicas, and deletes the rows of removed ones.

use std::collections::BTreeMap;
use std::ops::Bound;

use fjall::{Database, Keyspace, PersistMode};

use super::keyspaces::Keyspaces;
use super::store::is_kept_after_replica_deletion;
use super::store::{
    KEY_TAG_CONF_STATE, KEY_TAG_REPLICA_MARKER, group_scalar_key, parse_group_scalar_key,
};
use super::{MetadataStore, StoreError};

/// Number of rows deleted per batch. A batch writes a few hundred kilobytes to the journal, so
/// other writers are not delayed.
const ROWS_PER_BATCH: usize = 4096;

/// First byte of a [`KEY_TAG_REPLICA_MARKER`] value for a current replica. The 8-byte placement
/// version follows.
const REPLICA_PRESENT: u8 = 1;
/// The [`KEY_TAG_REPLICA_MARKER`] value for a removed replica.
const REPLICA_REMOVED: u8 = 0;

/// A task that deletes a removed replica's rows. It is idempotent, and resumes at the next startup
/// after a crash.
#[must_use]
pub struct ReplicaRowDeletion {
    pub(super) database: Database,
    pub(super) keyspaces: Keyspaces,
    pub(super) replica: u32,
    /// Key prefix of the replica's rows (see [`super::import`]).
    pub(super) key_prefix: u32,
}

impl MetadataStore {
    /// Returns this node's replicas by log ID, each with the placement version it was created for,
    /// or `None` if it was removed.
    ///
    /// # Errors
    /// [`StoreError`] if they cannot be read.
    pub fn replica_placement_versions(&self) -> Result<BTreeMap<u32, Option<u64>>, StoreError> {
        let mut replicas = BTreeMap::new();
        for guard in self.keyspaces.fixed.iter() {
            let (key, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            if let Some((replica, KEY_TAG_REPLICA_MARKER)) = parse_group_scalar_key(&key) {
                let made_at = match value.split_first() {
                    Some((&REPLICA_PRESENT, version)) => Some(
                        <[u8; 8]>::try_from(version)
                            .map(u64::from_be_bytes)
                            .map_err(|_| StoreError::unreadable_row("fixed", replica, &key))?,
                    ),
                    _ => None,
                };
                replicas.insert(replica, made_at);
            }
        }
        Ok(replicas)
    }

    /// Durably creates a replica for a placement version, with the group's initial membership as
    /// its only state.
    ///
    /// # Errors
    /// As [`super::PendingFlush::run`].
    pub fn create(&self, replica: u32, conf_state: &[u8], version: u64) -> Result<(), StoreError> {
        let mut batch = self.database.batch().durability(Some(PersistMode::SyncAll));
        let key = |tag| group_scalar_key(replica, tag);
        let here = [&[REPLICA_PRESENT][..], &version.to_be_bytes()].concat();
        batch.insert(&self.keyspaces.fixed, key(KEY_TAG_REPLICA_MARKER), here);
        batch.insert(&self.keyspaces.fixed, key(KEY_TAG_CONF_STATE), conf_state);
        batch.commit().map_err(StoreError::from_fjall)
    }

    /// Durably marks a replica as removed, so that late messages cannot recreate it.
    /// [`MetadataStore::delete_replica_rows`] deletes its rows.
    ///
    /// # Errors
    /// As [`super::PendingFlush::run`].
    pub fn mark_replica_removed(&self, replica: u32) -> Result<(), StoreError> {
        let mut batch = self.database.batch().durability(Some(PersistMode::SyncAll));
        let key = group_scalar_key(replica, KEY_TAG_REPLICA_MARKER);
        batch.insert(&self.keyspaces.fixed, key, [REPLICA_REMOVED]);
        batch.commit().map_err(StoreError::from_fjall)
    }
}

impl ReplicaRowDeletion {
    /// Deletes the rows in batches and returns their count. `is_cancelled` cancels between batches.
    /// Nothing is synced, since remaining rows are deleted at the next startup.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub fn run(self, is_cancelled: impl Fn() -> bool) -> Result<usize, StoreError> {
        let Keyspaces {
            body_locations: kept,
            segments,
            fixed,
            ..
        } = &self.keyspaces;
        let replicated = self.keyspaces.replicated_tables();
        let replicated = replicated
            .iter()
            .map(|(_, table)| (*table, self.key_prefix));
        let local = [(kept, self.key_prefix), (segments, self.key_prefix)];
        // Delete the replica's single values (the `fixed` table) last, because they hold the key
        // prefix of its other rows.
        let all = replicated.chain(local).chain([(fixed, self.replica)]);
        let mut rows = 0;
        for (keyspace, prefix) in all {
            if !self.delete_rows_with_prefix(keyspace, prefix, &is_cancelled, &mut rows)? {
                break;
            }
        }
        Ok(rows)
    }

    /// Deletes the rows with `prefix`. Returns `false` if cancelled.
    fn delete_rows_with_prefix(
        &self,
        keyspace: &Keyspace,
        prefix: u32,
        is_cancelled: &impl Fn() -> bool,
        rows: &mut usize,
    ) -> Result<bool, StoreError> {
        let mut from = Bound::Included(prefix.to_be_bytes().to_vec());
        let end = Bound::Excluded(prefix.saturating_add(1).to_be_bytes().to_vec());
        loop {
            if is_cancelled() {
                return Ok(false);
            }
            let mut batch = self.database.batch();
            let mut last = None;
            let mut seen = 0;
            for guard in keyspace
                .range((from.clone(), end.clone()))
                .take(ROWS_PER_BATCH)
            {
                let key = guard.key().map_err(StoreError::from_fjall)?;
                seen += 1;
                if !is_kept_after_replica_deletion(&key)
                    || !std::ptr::eq(keyspace, &self.keyspaces.fixed)
                {
                    batch.remove(keyspace, key.clone());
                    *rows += 1;
                }
                last = Some(key.to_vec());
            }
            batch.commit().map_err(StoreError::from_fjall)?;
            match last {
                Some(last) if seen == ROWS_PER_BATCH => from = Bound::Excluded(last),
                _ => return Ok(true),
            }
        }
    }
}
