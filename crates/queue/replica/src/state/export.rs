//! The rows of a group as of its last flush, for a snapshot. They are read by fjall's MVCC while
//! flushes go on.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use fjall::Readable;
use wal::Location;

use super::bodies::LiveBody;
use super::codec;
use super::key;
use super::keyspaces::Keyspaces;
use super::store::{
    self, FIXED_APPLIED, FIXED_GARBAGE, FIXED_INSTALLED, FIXED_REPLICA, FIXED_SLOT, fixed_key,
};
use super::{Store, StoreError};

/// A consistent view of a group's rows at one index. fjall retains overwritten versions while it
/// exists, so do not hold it for hours.
pub struct Export {
    snapshot: fjall::Snapshot,
    keyspaces: Keyspaces,
    group: u32,
    slot: u32,
    /// Index and term of the last entry that the rows contain.
    pub applied: (u64, u64),
    /// Membership at that index, as encoded by the driver. Empty means the initial membership.
    pub conf_state: Bytes,
    /// Total bytes of live bodies.
    pub body_bytes: u64,
    /// Log segments that contain the live bodies.
    pub segments: BTreeSet<u64>,
}

impl fmt::Debug for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export")
            .field("group", &self.group)
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}

/// An entry whose data is referred to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExportedBody {
    /// Raft index of the entry that brought it.
    pub index: u64,
    /// Location in this replica's log.
    pub location: Location,
    /// Live extents.
    pub extents: u32,
    /// Total bytes of the live extents.
    pub bytes: u64,
}

impl Store {
    /// Exports a group's durable state. Pin its segments before the next flush.
    ///
    /// Returns `None` if nothing is durable yet, or during a flush, whose rows may already be
    /// visible and refer to segments that would not be pinned.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the group's fixed values cannot be read.
    pub fn export(&self, group: u32) -> Result<Option<Export>, StoreError> {
        if self.is_flushing(group) {
            return Ok(None);
        }
        let snapshot = self.database.snapshot();
        let table = &self.keyspaces.fixed;
        let get = |tag: u8| {
            let key = [&group.to_be_bytes()[..], &[tag]].concat();
            snapshot.get(table, key).map_err(StoreError::from_fjall)
        };
        let Some(applied) = get(FIXED_APPLIED)? else {
            return Ok(None);
        };
        let applied = store::read_applied(&applied)
            .ok_or_else(|| StoreError::unreadable("fixed", group, &[FIXED_APPLIED]))?;
        let conf_state = get(store::FIXED_CONF_STATE)?
            .map_or_else(Bytes::new, |value| Bytes::copy_from_slice(&value));
        let segments = self.segments_of(group);
        Ok(Some(Export {
            keyspaces: self.keyspaces.clone(),
            group,
            slot: self.slot(group),
            applied,
            conf_state,
            body_bytes: segments.values().map(|live| live.bytes).sum(),
            segments: segments.into_keys().collect(),
            snapshot,
        }))
    }
}

impl Export {
    /// Calls `take` with the table number, unprefixed key and value of every replicated row.
    ///
    /// # Errors
    /// Stops at the first error from the store or `take`.
    pub fn rows<E: From<StoreError>>(
        &self,
        mut take: impl FnMut(u8, &[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        for guard in self
            .snapshot
            .prefix(&self.keyspaces.fixed, self.group.to_be_bytes())
        {
            let (key, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            let local = [FIXED_SLOT, FIXED_GARBAGE, FIXED_INSTALLED, FIXED_REPLICA];
            if fixed_key(&key).is_some_and(|(_, tag)| !local.contains(&tag)) {
                take(0, &key[4..], &value)?;
            }
        }
        for (number, table) in self.keyspaces.replicated() {
            for guard in self.snapshot.prefix(table, self.slot.to_be_bytes()) {
                let (key, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
                take(number, &key[4..], &value)?;
            }
        }
        Ok(())
    }

    /// Calls `take` for every live body in index order, which is roughly log order.
    ///
    /// # Errors
    /// Stops at the first error from the store or `take`.
    pub fn bodies<E: From<StoreError>>(
        &self,
        mut take: impl FnMut(ExportedBody) -> Result<(), E>,
    ) -> Result<(), E> {
        for guard in self
            .snapshot
            .prefix(&self.keyspaces.kept, self.slot.to_be_bytes())
        {
            let (bytes, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            let row = key::parse::<u64>(&bytes).zip(codec::decode::<LiveBody>(&value));
            let (index, kept) =
                row.ok_or_else(|| StoreError::unreadable("bodies", self.group, &bytes))?;
            take(ExportedBody {
                index,
                location: kept.location,
                extents: kept.extents,
                bytes: kept.bytes,
            })?;
        }
        Ok(())
    }
}
