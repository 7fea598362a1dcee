//! Tracks existing segments, released segments and free space.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::record::segment_file_name;
use super::spare::SparePool;
use super::{Disk, DiskFile, DiskUsage, REMOVED_REPLICA_TRUNCATION_POINT, SegmentInfo};

/// Maximum number of open segment files. At the limit all are closed and reopened on demand.
const MAX_OPEN_FILES: usize = 512;
/// Minimum free space in bytes, below which the disk counts as full. Small disks use a lower
/// minimum.
const MIN_FREE_DISK_BYTES: u64 = 256 << 20;
/// Upper bound in bytes on the free space below which new mail is rejected.
///
/// That space must hold the reserved segments, garbage collection copies, a metadata flush and the
/// mail of the few seconds until rejection starts. None of these grows with the disk. Without the
/// bound, 5% of a shared 10 TB file system would reject mail with 500 GB free.
const MIN_FREE_DISK_BYTES_CAP: u64 = 2 << 30;

/// Handle to the log's segments, shared by the writer, the readers and the code that tracks live
/// data.
#[derive(Clone)]
pub struct Segments(pub(super) Arc<SharedSegments>);

/// State shared by all `Segments` handles.
pub(super) struct SharedSegments {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    /// Length of a segment file, bytes.
    pub capacity: u64,
    pub disk_bytes: Option<u64>,
    pub table: Mutex<SegmentTable>,
    /// Signalled when the background thread finishes zero-filling a spare segment.
    pub spare_returned: Condvar,
    /// Wakes the background thread that prepares spare segment files. `None` if there is no such
    /// thread.
    pub wake_spare_thread: Option<SyncSender<()>>,
    /// Total bytes flushed. The zero-filling thread uses this to detect a busy disk.
    pub flushed: AtomicU64,
}

/// The state of all segments.
#[derive(Debug, Default)]
pub(super) struct SegmentTable {
    pub segments: BTreeMap<u64, Segment>,
    /// ID of the segment currently being written. All other Raft log segments are sealed.
    pub active: Option<u64>,
    /// True once the first batch of the active segment, with its STATE records, is durable.
    pub active_durable: bool,
    /// Requested truncation point (index, term) of each group.
    pub requested_truncations: BTreeMap<u32, (u64, u64)>,
    /// Truncation point of each group according to durable STATE records.
    pub durable_truncations: BTreeMap<u32, (u64, u64)>,
    /// Segments released as holding no live data, but not yet recycled.
    pub released: BTreeSet<u64>,
    /// IDs of the segments that must not be recycled, keyed by the ID of the operation that pinned
    /// them (a snapshot, a repair or a garbage collection).
    pub pins: BTreeMap<u64, BTreeSet<u64>>,
    pub spares: SparePool,
    /// Highest ID of a garbage collector segment so far, or 0.
    pub last_collected: u64,
    /// Bytes of the disk budget used outside the log.
    pub other_bytes: u64,
    /// A disk error from outside the writer, returned by the next write.
    pub failed: Option<io::Error>,
}

/// One segment that holds records.
#[derive(Debug, Default)]
pub(super) struct Segment {
    pub last: BTreeMap<u32, u64>,
    pub file: Option<Arc<dyn DiskFile>>,
    /// Garbage collection generation; 0 for a Raft log segment.
    pub generation: u32,
    /// Whether the garbage collector is still writing to the segment.
    pub open: bool,
    /// End offset of the last batch. May be `None` for a segment that was not read at the last
    /// startup.
    pub end: Option<u64>,
}

impl fmt::Debug for Segments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segments")
            .field("dir", &self.0.dir)
            .finish_non_exhaustive()
    }
}

impl Segments {
    /// Sets the truncation point (index, term) of `group`, to be persisted in the next STATE
    /// record. It never moves backwards.
    pub fn set_truncation_point(&self, group: u32, truncated: (u64, u64)) {
        let mut table = self.0.lock();
        let wanted = table.requested_truncations.entry(group).or_default();
        *wanted = (*wanted).max(truncated);
    }

    /// Marks a segment for recycling. It must hold no live data and be durably applied. Recycling
    /// waits for a newer durable STATE record that covers it. Unknown and active segments are
    /// ignored.
    pub fn release(&self, segment: u64) {
        let mut table = self.0.lock();
        // Do not release a pinned segment, since its data may be about to become live. The caller
        // releases it again after the unpin.
        let open = table.segments.get(&segment).is_none_or(|it| it.open);
        if !open && table.active != Some(segment) && !table.is_pinned(segment) {
            table.released.insert(segment);
        }
        drop(table);
        self.0.wake_spare_thread();
    }

    /// Prevents segments, even released ones, from being recycled until [`Segments::unpin`]. Used
    /// while a snapshot is read from them, or was written to them but is not yet referenced. Adds
    /// to the owner's existing pins.
    pub fn pin(&self, owner: u64, segments: impl IntoIterator<Item = u64>) {
        let mut table = self.0.lock();
        table.pins.entry(owner).or_default().extend(segments);
    }

    /// Removes all pins made under the ID `owner`, so that those segments can be recycled again.
    pub fn unpin(&self, owner: u64) {
        let known = self.0.lock().pins.remove(&owner).is_some();
        if known {
            self.0.wake_spare_thread();
        }
    }

    /// Sealed segments, not yet released, whose entries are all truncated in every group.
    pub fn fully_truncated_segment_ids(&self) -> Vec<u64> {
        let table = self.0.lock();
        let covered = |id: &u64, segment: &Segment| {
            table.active != Some(*id)
                && !table.released.contains(id)
                && !segment.open
                && !table.is_pinned(*id)
                && is_fully_truncated(&table.requested_truncations, segment)
        };
        table
            .segments
            .iter()
            .filter(|(id, segment)| covered(id, segment))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the bytes of log retained only for lagging followers.
    ///
    /// Counts the dead bytes in sealed Raft log segments that are durably applied (`applied` has
    /// each group's index) but not fully truncated. `live_bytes` returns a segment's live bytes, so
    /// that a few long-queued messages per segment do not hide the rest.
    pub fn bytes_kept_for_followers(
        &self,
        applied: &BTreeMap<u32, u64>,
        live_bytes: impl Fn(u64) -> u64,
    ) -> u64 {
        let table = self.0.lock();
        let done = |segment: &Segment| {
            let of = |group: &u32| match table.requested_truncations.get(group) {
                // A removed replica counts as fully applied, since it will never apply another
                // entry.
                Some(&REMOVED_REPLICA_TRUNCATION_POINT) => u64::MAX,
                _ => applied.get(group).copied().unwrap_or(0),
            };
            segment.last.iter().all(|(group, last)| of(group) >= *last)
        };
        let kept = table.segments.iter().filter(|(id, segment)| {
            segment.generation == 0
                && table.active != Some(**id)
                && done(segment)
                && !is_fully_truncated(&table.requested_truncations, segment)
        });
        kept.map(|(id, _)| self.0.capacity.saturating_sub(live_bytes(*id)))
            .sum()
    }

    /// Returns a summary of every segment that holds records, oldest first.
    pub fn list(&self) -> Vec<SegmentInfo> {
        let table = self.0.lock();
        let info = |(id, segment): (&u64, &Segment)| SegmentInfo {
            id: *id,
            generation: segment.generation,
            sealed: table.active != Some(*id) && !segment.open,
            truncated: !table.is_pinned(*id)
                && is_fully_truncated(&table.requested_truncations, segment),
            last: segment.last.clone(),
        };
        table.segments.iter().map(info).collect()
    }

    /// Returns the number of segments that hold records.
    pub fn count(&self) -> usize {
        self.0.lock().segments.len()
    }

    /// Returns disk usage. Queries the file system, which takes a few microseconds.
    pub fn disk_usage(&self) -> DiskUsage {
        self.0.compute_disk_usage(&self.0.lock())
    }

    /// Length of a segment's file, bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.0.capacity
    }

    /// Sets how many bytes of `disk_bytes` are used outside the log (by the metadata store).
    pub fn set_other_bytes(&self, bytes: u64) {
        self.0.lock().other_bytes = bytes;
    }

    /// Recycles released segments and creates spare segment files. Only needed when the log was
    /// opened without `background`.
    pub fn recycle_and_create_spares(&self) {
        self.0.recycle_and_create_spares();
    }
}

impl Segment {
    /// Returns the segment's file name.
    pub fn file_name(&self, id: u64) -> String {
        segment_file_name(id, self.generation)
    }
}

/// Returns whether all entries in the segment are truncated.
fn is_fully_truncated(truncated: &BTreeMap<u32, (u64, u64)>, segment: &Segment) -> bool {
    segment
        .last
        .iter()
        .all(|(group, last)| truncated.get(group).is_some_and(|(index, _)| index >= last))
}

impl SegmentTable {
    fn is_pinned(&self, id: u64) -> bool {
        self.pins.values().any(|pinned| pinned.contains(&id))
    }

    /// Removes the released segments that are ready for recycling and returns their file names. A
    /// Raft log segment must first be covered by a newer durable STATE record. Garbage collector
    /// segments hold no Raft state and need not wait.
    pub fn take_recyclable(&mut self) -> Vec<String> {
        let active = self.active.filter(|_| self.active_durable);
        let ready = |id: &u64| {
            !self.is_pinned(*id)
                && self.segments.get(id).is_some_and(|segment| {
                    segment.generation > 0
                        || active.is_some_and(|active| *id < active)
                            && is_fully_truncated(&self.durable_truncations, segment)
                })
        };
        let ids: Vec<u64> = self.released.iter().copied().filter(ready).collect();
        let take = |id: u64| {
            self.released.remove(&id);
            self.segments
                .remove(&id)
                .map(|segment| segment.file_name(id))
        };
        ids.into_iter().filter_map(take).collect()
    }

    /// Drops and returns the removed replicas that have no entries in any segment. They need no
    /// more STATE records.
    pub fn prune_removed_replicas(&mut self) -> Vec<u32> {
        let held = |group: &u32| self.segments.values().any(|s| s.last.contains_key(group));
        let wanted = self.requested_truncations.iter();
        let gone: Vec<u32> = wanted
            .filter(|(group, truncated)| {
                **truncated == REMOVED_REPLICA_TRUNCATION_POINT && !held(group)
            })
            .map(|(group, _)| *group)
            .collect();
        for group in &gone {
            self.requested_truncations.remove(group);
            self.durable_truncations.remove(group);
        }
        gone
    }

    /// Returns whether a released segment is waiting for STATE records to be written.
    pub fn needs_state_records(&self) -> bool {
        let waits = |segment: &Segment| {
            is_fully_truncated(&self.requested_truncations, segment)
                && !is_fully_truncated(&self.durable_truncations, segment)
        };
        self.released
            .iter()
            .any(|id| self.segments.get(id).is_some_and(waits))
    }
}

impl SharedSegments {
    pub fn lock(&self) -> MutexGuard<'_, SegmentTable> {
        // The table is changed by assignments that cannot stop half way, so a panic elsewhere
        // leaves it usable.
        self.table.lock()
    }

    /// Wakes the background thread that prepares spare segment files.
    pub fn wake_spare_thread(&self) {
        if let Some(wake) = &self.wake_spare_thread {
            // A full channel means a wake-up is already pending.
            let _ = wake.try_send(());
        }
    }

    pub fn file_path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns a segment's file, opening it if needed. Returns `None` if the segment was recycled.
    pub fn segment_file(&self, id: u64) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let mut table = self.lock();
        match table.segments.get(&id) {
            None => return Ok(None),
            Some(Segment {
                file: Some(file), ..
            }) => return Ok(Some(file.clone())),
            Some(_) => {}
        }
        let name = table.segments.get(&id).map(|segment| segment.file_name(id));
        let file = self.disk.open(&self.file_path(&name.unwrap_or_default()))?;
        if table
            .segments
            .values()
            .filter(|segment| segment.file.is_some())
            .count()
            >= MAX_OPEN_FILES
        {
            table
                .segments
                .values_mut()
                .for_each(|segment| segment.file = None);
        }
        if let Some(segment) = table.segments.get_mut(&id) {
            segment.file = Some(file.clone());
        }
        Ok(Some(file))
    }

    /// Returns the end offset of the last batch in segment `id`, if known. See [`Segment::end`].
    pub fn segment_end_offset(&self, id: u64) -> Option<u64> {
        self.lock()
            .segments
            .get(&id)
            .and_then(|segment| segment.end)
    }

    /// Returns whether the segment exists and has not been recycled.
    pub fn has_segment(&self, id: u64) -> bool {
        self.lock().segments.contains_key(&id)
    }

    /// Returns the log's size limit and free space in bytes. Spare segment files count as free.
    fn limit_and_free_bytes(&self, table: &SegmentTable) -> (u64, u64) {
        let (fs_free, fs_total) = self.disk.free_and_total_bytes(&self.dir).unwrap_or((0, 0));
        let limit = self
            .disk_bytes
            .map_or(fs_total, |bytes| bytes.min(fs_total.max(1)));
        let in_use = table.segments.len() as u64 * self.capacity + table.other_bytes;
        let spare = table.spares.count() as u64 * self.capacity;
        (limit, limit.saturating_sub(in_use).min(fs_free + spare))
    }

    /// Returns whether there is space for another segment file.
    pub fn has_space_for_new_segment(&self, table: &SegmentTable) -> bool {
        let (_, free) = self.limit_and_free_bytes(table);
        free >= (table.spares.count() as u64 + 1) * self.capacity
    }

    pub fn compute_disk_usage(&self, table: &SegmentTable) -> DiskUsage {
        let (limit, free) = self.limit_and_free_bytes(table);
        let used = limit.saturating_sub(free);
        let free_segments = free / self.capacity;
        let reserve = min_free_bytes(limit);
        DiskUsage {
            limit,
            used,
            free_segments,
            reserved: (super::spare::RESERVED_SPARE_SEGMENTS as u64 + 1) * self.capacity,
            full: free_segments <= super::spare::RESERVED_SPARE_SEGMENTS as u64 || free < reserve,
            used_percent: (used.saturating_mul(100) / limit.max(1)).min(100) as u8,
        }
    }

    /// Adds `bytes` to the total number of bytes flushed.
    pub fn add_flushed_bytes(&self, bytes: u64) {
        self.flushed.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl DiskUsage {
    /// Bytes that can still be used before the disk counts as full.
    pub fn bytes_until_full(&self) -> u64 {
        let free = self.limit.saturating_sub(self.used);
        free.saturating_sub(self.reserved.max(min_free_bytes(self.limit)))
    }
}

/// Returns the free bytes below which a disk of `limit` bytes rejects new mail: 5%, within bounds.
fn min_free_bytes(limit: u64) -> u64 {
    (limit / 20)
        .max(MIN_FREE_DISK_BYTES.min(limit / 8))
        .min(MIN_FREE_DISK_BYTES_CAP)
}

#[cfg(test)]
mod tests {
    use super::min_free_bytes;

    #[test]
    fn reserve_is_five_percent_within_bounds() {
        let (mib, gib) = (1_u64 << 20, 1_u64 << 30);
        assert_eq!(min_free_bytes(64 * mib), 8 * mib);
        assert_eq!(min_free_bytes(2 * gib), 256 * mib);
        assert_eq!(min_free_bytes(20 * gib), gib);
        // A shared 252 GB file system with 7 GB free must not reject mail with 452.
        assert_eq!(min_free_bytes(252 * gib), 2 * gib);
        assert_eq!(min_free_bytes(10 << 40), 2 * gib);
    }
}
