//! Exports a Raft group's rows as of its last flush, for a snapshot. Reads use fjall's MVCC, so
//! flushes can continue meanwhile.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use fjall::Readable;
use wal::RecordLocation;

use super::bodies::LiveBody;
use super::codec;
use super::key;
use super::keyspaces::Keyspaces;
use super::store::{
    self, KEY_TAG_APPLIED_INDEX, KEY_TAG_GARBAGE_MARKER, KEY_TAG_INSTALLED_SNAPSHOT,
    KEY_TAG_REPLICA_MARKER, KEY_TAG_ROW_PREFIX, parse_group_scalar_key,
};
use super::{MetadataStore, StoreError};

/// A consistent view of a group's rows at one index. fjall retains overwritten versions while it
/// exists, so do not hold it for hours.
pub struct SnapshotExport {
    snapshot: fjall::Snapshot,
    keyspaces: Keyspaces,
    group: u32,
    key_prefix: u32,
    /// Index and term of the last entry that the rows contain.
    pub applied: (u64, u64),
    /// The encoded Raft membership as of the applied index. Empty means the initial membership.
    pub conf_state: Bytes,
    /// Total bytes of live bodies.
    pub body_bytes: u64,
    /// Log segments that contain the live bodies.
    pub segments: BTreeSet<u64>,
}

impl fmt::Debug for SnapshotExport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export")
            .field("group", &self.group)
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}

/// A log entry in a snapshot export whose body data is still referenced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExportedBody {
    /// Raft index of the entry that contains the body data.
    pub index: u64,
    /// Location in this replica's log.
    pub location: RecordLocation,
    /// Number of byte ranges (extents) in the entry's data that messages still refer to.
    pub extents: u32,
    /// Total length of the byte ranges in the entry's data that messages still refer to.
    pub bytes: u64,
}

impl MetadataStore {
    /// Returns a view of a Raft group's durable state, for a snapshot. The caller must pin the
    /// export's log segments before the next flush.
    ///
    /// Returns `None` if nothing is durable yet, or during a flush, whose rows may already be
    /// visible and refer to segments that would not be pinned.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the group's applied index or membership cannot be read.
    pub fn export_snapshot(&self, group: u32) -> Result<Option<SnapshotExport>, StoreError> {
        if self.is_flushing(group) {
            return Ok(None);
        }
        let snapshot = self.database.snapshot();
        let table = &self.keyspaces.fixed;
        let get = |tag: u8| {
            let key = [&group.to_be_bytes()[..], &[tag]].concat();
            snapshot.get(table, key).map_err(StoreError::from_fjall)
        };
        let Some(applied) = get(KEY_TAG_APPLIED_INDEX)? else {
            return Ok(None);
        };
        let applied = store::decode_index_and_term(&applied)
            .ok_or_else(|| StoreError::unreadable_row("fixed", group, &[KEY_TAG_APPLIED_INDEX]))?;
        let conf_state = get(store::KEY_TAG_CONF_STATE)?
            .map_or_else(Bytes::new, |value| Bytes::copy_from_slice(&value));
        let segments = self.live_data_of_group(group);
        Ok(Some(SnapshotExport {
            keyspaces: self.keyspaces.clone(),
            group,
            key_prefix: self.key_prefix(group),
            applied,
            conf_state,
            body_bytes: segments.values().map(|live| live.bytes).sum(),
            segments: segments.into_keys().collect(),
            snapshot,
        }))
    }
}

impl SnapshotExport {
    /// Calls `visit` with the table number, unprefixed key and value of every replicated row.
    ///
    /// # Errors
    /// Stops at the first error from the store or `visit`.
    pub fn for_each_row<E: From<StoreError>>(
        &self,
        mut visit: impl FnMut(u8, &[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        for guard in self
            .snapshot
            .prefix(&self.keyspaces.fixed, self.group.to_be_bytes())
        {
            let (key, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            let local = [
                KEY_TAG_ROW_PREFIX,
                KEY_TAG_GARBAGE_MARKER,
                KEY_TAG_INSTALLED_SNAPSHOT,
                KEY_TAG_REPLICA_MARKER,
            ];
            if parse_group_scalar_key(&key).is_some_and(|(_, tag)| !local.contains(&tag)) {
                visit(0, &key[4..], &value)?;
            }
        }
        for (number, table) in self.keyspaces.replicated_tables() {
            for guard in self.snapshot.prefix(table, self.key_prefix.to_be_bytes()) {
                let (key, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
                visit(number, &key[4..], &value)?;
            }
        }
        Ok(())
    }

    /// Calls `visit` for every live body in index order, which is roughly log order.
    ///
    /// # Errors
    /// Stops at the first error from the store or `visit`.
    pub fn for_each_body<E: From<StoreError>>(
        &self,
        mut visit: impl FnMut(ExportedBody) -> Result<(), E>,
    ) -> Result<(), E> {
        for guard in self.snapshot.prefix(
            &self.keyspaces.body_locations,
            self.key_prefix.to_be_bytes(),
        ) {
            let (bytes, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            let row = key::parse::<u64>(&bytes).zip(codec::decode::<LiveBody>(&value));
            let (index, kept) =
                row.ok_or_else(|| StoreError::unreadable_row("bodies", self.group, &bytes))?;
            visit(ExportedBody {
                index,
                location: kept.location,
                extents: kept.extents,
                bytes: kept.bytes,
            })?;
        }
        Ok(())
    }
}
