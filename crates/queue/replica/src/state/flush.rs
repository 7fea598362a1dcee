//! Writes all groups' changes since the last flush in one batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use fjall::{Database, Keyspace, OwnedWriteBatch, PersistMode};

use super::StoreError;
use super::bodies::SegmentLiveData;
use super::codec;
use super::group::GroupScalarValues;
use super::key;
use super::keyspaces::Keyspaces;
use super::store;
use super::table::FrozenLayer;

/// One Raft group's in-memory state changes, set aside to be written by a flush.
pub(super) struct FrozenGroupChanges {
    pub(super) group: u32,
    /// Key prefix of the group's rows.
    pub(super) slot: u32,
    pub(super) fixed: GroupScalarValues,
    pub(super) layers: Vec<(Keyspace, Arc<dyn FrozenLayer>)>,
    pub(super) changed_segments: Vec<(u64, Option<SegmentLiveData>)>,
    /// Live data of all the group's segments, for [`super::MetadataStore::live_data_by_segment`].
    pub(super) segments: BTreeMap<u64, SegmentLiveData>,
}

/// A set of in-memory changes, frozen and ready to be written by a helper thread. If it is dropped
/// without [`PendingFlush::run`], the changes are lost and the store must be closed, as after an
/// error.
#[must_use]
pub struct PendingFlush {
    pub(super) database: Database,
    pub(super) keyspaces: Keyspaces,
    pub(super) groups: Vec<FrozenGroupChanges>,
}

/// The result of a durable flush. Pass it to [`super::MetadataStore::finish_flush`].
#[must_use]
#[derive(Debug)]
pub struct CompletedFlush {
    pub(super) groups: Vec<(u32, u64, BTreeMap<u64, SegmentLiveData>)>,
    /// Number of rows that the flush wrote or deleted.
    pub rows: usize,
}

impl PendingFlush {
    /// Encodes, writes and fsyncs the frozen changes. Takes milliseconds, or longer when fjall
    /// stalls. Nothing is visible before it is durable.
    ///
    /// # Errors
    /// Returns [`StoreError::NoSpace`] or [`StoreError::Fatal`]. In both cases the store must be
    /// closed, because fjall rejects all writes after a failed one.
    pub fn run(self) -> Result<CompletedFlush, StoreError> {
        let mut batch = self.database.batch().durability(Some(PersistMode::SyncAll));
        let mut rows = 0;
        // Write the applied index first: startup recognizes a flush by it (see `journal`).
        for frozen in &self.groups {
            rows += frozen.encode_fixed_and_segments(&self.keyspaces, &mut batch);
            for (keyspace, layer) in &frozen.layers {
                rows += layer.encode(frozen.slot, keyspace, &mut batch);
            }
        }
        batch.commit().map_err(StoreError::from_fjall)?;
        let groups = self
            .groups
            .into_iter()
            .map(|it| (it.group, it.fixed.applied.0, it.segments))
            .collect();
        Ok(CompletedFlush { groups, rows })
    }
}

impl FrozenGroupChanges {
    fn encode_fixed_and_segments(
        &self,
        keyspaces: &Keyspaces,
        batch: &mut OwnedWriteBatch,
    ) -> usize {
        let fixed = store::write_group_scalars(self.group, &self.fixed, &keyspaces.fixed, batch);
        for (segment, live) in &self.changed_segments {
            let key = key::encode_with_prefix(self.slot, segment);
            match live {
                Some(live) => batch.insert(&keyspaces.segments, key, codec::encode(live)),
                None => batch.remove(&keyspaces.segments, key),
            }
        }
        self.changed_segments.len() + fixed
    }
}
