//! Record placement: in the active segment, or at the start of a new one if space allows.

use std::io;
use std::sync::Arc;

use super::batch::GroupState;
use super::planted::{InjectedBug, planted};
use super::record::{
    BLOCK_BYTES, END_RECORD_BYTES, HARD_STATE_PAYLOAD_BYTES, RECORD_HEADER_BYTES,
    STATE_PAYLOAD_BYTES, SegmentHeader, log_segment_file_name,
};
use super::segments::Segment;
use super::spare::is_no_space;
use super::{DiskFile, LogWriter, WriteTask};

/// The segment currently being written.
#[derive(Debug)]
pub(super) struct ActiveSegment {
    pub id: u64,
    pub file: Arc<dyn DiskFile>,
    /// File offset at which the next batch is written.
    pub tail: u64,
    /// Whether the segment file was taken from the spare files reserved for a full disk. If so,
    /// only urgent writes may use it.
    pub reserved: bool,
    /// Whether the segment's header and initial STATE records have not been written yet.
    pub header_pending: bool,
}

/// Priority of a write, which determines the reserved space it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WritePriority {
    /// New mail. May use neither the reserved segments nor the space held back at the end of a
    /// segment.
    Normal,
    /// Writes that free space. May use the reserved segments.
    Urgent,
    /// STATE records that must be durable before released segments can be recycled. May also use
    /// the space held back at the end of a segment, so that a full disk can recover.
    State,
    /// The garbage collector's copies of live data. May use the last reserved segment.
    Collection,
}

impl WritePriority {
    pub fn for_task(task: &WriteTask) -> Self {
        if task.urgent {
            Self::Urgent
        } else {
            Self::Normal
        }
    }
}

/// Reason a record could not be written.
pub(super) enum PlacementError {
    NoSpace,
    Fatal(io::Error),
}

impl From<io::Error> for PlacementError {
    fn from(error: io::Error) -> Self {
        Self::Fatal(error)
    }
}

impl LogWriter {
    /// Returns whether a record of this size and priority, plus the batch end record, fits in the
    /// active segment.
    pub(super) fn fits_in_active_segment(
        &mut self,
        payload: usize,
        priority: WritePriority,
    ) -> bool {
        let states =
            self.groups.len() * (RECORD_HEADER_BYTES + STATE_PAYLOAD_BYTES) + END_RECORD_BYTES;
        let kept = if priority == WritePriority::State {
            0
        } else {
            (states as u64).next_multiple_of(BLOCK_BYTES)
        };
        let needed = self
            .batch
            .len_with_record(payload)
            .next_multiple_of(BLOCK_BYTES)
            + kept;
        let capacity = self.segments.0.capacity;
        let Some(active) = &mut self.active else {
            return false;
        };
        if active.reserved && priority == WritePriority::Normal {
            active.reserved = !self.segments.0.has_full_reserve();
        }
        (priority != WritePriority::Normal || !active.reserved) && active.tail + needed <= capacity
    }

    /// Starts a new segment if the active one is full. The batch must be empty in that case.
    pub(super) fn ensure_room_for_record(
        &mut self,
        payload: usize,
        priority: WritePriority,
    ) -> Result<(), PlacementError> {
        if self.fits_in_active_segment(payload, priority) {
            return Ok(());
        }
        if self
            .active
            .as_ref()
            .is_some_and(|active| active.header_pending)
        {
            // A record only fails to fit in an empty segment if the segment is reserved for urgent
            // writes or the record exceeds `max_entry_bytes`.
            return Err(PlacementError::NoSpace);
        }
        let Some((spare, reserved)) = self.segments.0.take_spare(priority)? else {
            return Err(PlacementError::NoSpace);
        };
        let shared = &self.segments.0;
        let id = self.next_segment;
        let (from, to) = (
            shared.file_path(&spare.name),
            shared.file_path(&log_segment_file_name(id)),
        );
        if let Err(error) = shared.disk.rename(&from, &to) {
            shared.lock().spares.ready.push(spare);
            return Err(if is_no_space(&error) {
                PlacementError::NoSpace
            } else {
                PlacementError::Fatal(error)
            });
        }
        // Sync the rename before writing, or a crash could restore the old file name with new
        // content.
        if !planted(InjectedBug::NoDirSync) {
            shared.disk.sync_dir(&shared.dir)?;
        }
        self.next_segment += 1;
        let mut table = shared.lock();
        let segment = Segment {
            file: Some(spare.file.clone()),
            ..Segment::default()
        };
        table.segments.insert(id, segment);
        table.active = Some(id);
        table.active_durable = false;
        drop(table);
        self.active = Some(ActiveSegment {
            id,
            file: spare.file,
            tail: 0,
            reserved,
            header_pending: true,
        });
        self.begin_batch();
        Ok(())
    }

    /// Starts an empty write batch at the end of the active segment. A segment's first batch also
    /// gets the segment header and a STATE record for every Raft group.
    pub(super) fn begin_batch(&mut self) {
        let Some(active) = &self.active else {
            self.batch.begin(0, 0, self.next_batch);
            return;
        };
        self.batch.begin(active.id, active.tail, self.next_batch);
        if active.header_pending {
            self.batch.prepend_segment_header(&SegmentHeader {
                segment: active.id,
                generation: 0,
                created_ms: util::clock::unix_ms(),
                cluster: self.config.cluster_id,
                incarnation: self.config.incarnation,
                capacity: self.segments.0.capacity,
                durable: self.durable,
            });
            self.add_needed_state_records(true);
        } else {
            let wanted = self.segments.0.lock().needs_state_records();
            self.add_needed_state_records(wanted);
        }
    }

    /// Adds STATE records: for every group at the start of a segment, otherwise only for groups
    /// whose truncation is not yet durable.
    fn add_needed_state_records(&mut self, wanted: bool) {
        if !wanted {
            return;
        }
        let head = self
            .active
            .as_ref()
            .is_some_and(|active| active.header_pending);
        let mut table = self.segments.0.lock();
        if head {
            for group in table.prune_removed_replicas() {
                self.groups.remove(&group);
            }
        }
        for (group, truncated) in &table.requested_truncations {
            self.groups
                .entry(*group)
                .or_default()
                .apply_truncation(*truncated);
        }
        let stale = |group: &u32, state: &GroupState| {
            table
                .durable_truncations
                .get(group)
                .copied()
                .unwrap_or_default()
                < state.truncated
        };
        let due: Vec<(u32, GroupState)> = self
            .groups
            .iter()
            .filter(|(group, state)| head || stale(group, state))
            .map(|(group, state)| (*group, *state))
            .collect();
        drop(table);
        for (group, state) in due {
            if head || self.fits_in_active_segment(STATE_PAYLOAD_BYTES, WritePriority::State) {
                self.batch.add_group_state(group, &state);
            }
        }
    }
}

impl GroupState {
    /// Resets the group to a snapshot, discarding its whole log.
    pub fn reset_to_snapshot(&mut self, snapshot: (u64, u64)) {
        self.truncated = snapshot;
        self.last = snapshot.0;
        self.hard_state.commit = self.hard_state.commit.max(snapshot.0);
    }

    /// Applies a truncation. Truncating past the last entry empties the group's log.
    pub fn apply_truncation(&mut self, truncated: (u64, u64)) {
        self.truncated = self.truncated.max(truncated);
        self.last = self.last.max(truncated.0);
        self.hard_state.commit = self.hard_state.commit.max(truncated.0);
    }
}

/// Bytes a segment needs in addition to one maximum-size entry: the header, STATE records for 256
/// shards and the control group, hard states and the batch end.
pub(super) const SEGMENT_OVERHEAD_BYTES: u64 = 2 * BLOCK_BYTES
    + 257 * (RECORD_HEADER_BYTES + STATE_PAYLOAD_BYTES) as u64
    + 4 * (RECORD_HEADER_BYTES + HARD_STATE_PAYLOAD_BYTES) as u64
    + END_RECORD_BYTES as u64;
