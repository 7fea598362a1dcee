//! Summary of the durable state, shared with threads other than the apply thread.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use queue::control::raft_group_of_replica;

use super::bodies::SegmentLiveData;

/// Per-replica state as of the last durable flush.
#[derive(Default)]
pub(super) struct DurableStateSummary {
    pub(super) applied: BTreeMap<u32, u64>,
    pub(super) segments: BTreeMap<u32, BTreeMap<u64, SegmentLiveData>>,
    /// Key prefix of each group whose rows are not stored under its own number (see
    /// [`super::import`]).
    pub(super) key_prefixes: BTreeMap<u32, u32>,
    /// Raft groups that are being flushed. The database (fjall) may already show newer rows for
    /// them than this summary does.
    pub(super) flushing: BTreeSet<u32>,
}

impl DurableStateSummary {
    /// Locks the shared summary of the durable state.
    pub(super) fn lock(shared: &Mutex<DurableStateSummary>) -> MutexGuard<'_, DurableStateSummary> {
        shared.lock()
    }

    /// Returns the key prefix of a group's rows.
    pub(super) fn key_prefix(&self, group: u32) -> u32 {
        self.key_prefixes.get(&group).copied().unwrap_or(group)
    }

    /// Returns a replica's key prefix, if it still exists and has a durable flush.
    pub(super) fn key_prefix_if_present(&self, replica: u32) -> Option<u32> {
        let here = self.applied.contains_key(&replica);
        here.then(|| self.key_prefix(replica))
    }

    /// Returns the log group ID of this node's newest replica of `group` that has stored rows.
    pub(super) fn newest_replica_of_group(&self, group: u32) -> Option<u32> {
        let replicas = self.applied.keys().copied();
        replicas
            .filter(|replica| raft_group_of_replica(*replica) == group)
            .max()
    }

    /// Returns the ID and key prefix of each replica that has rows, starting at replica ID `first`.
    pub(super) fn key_prefixes_from(&self, first: u32) -> Vec<(u32, u32)> {
        let replicas = self.applied.range(first..);
        replicas
            .map(|(replica, _)| (*replica, self.key_prefix(*replica)))
            .collect()
    }
}
