//! The single writer for a device. Batches the tasks of all groups, with one `pwritev` and one
//! `fdatasync` per batch.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::batch::{Batch, GroupState};
use super::placement::{ActiveSegment, PlacementError, WritePriority};
use super::planted::{InjectedBug, planted};
use super::record::{HARD_STATE_PAYLOAD_BYTES, LogPosition, STATE_PAYLOAD_BYTES};
use super::spare::is_no_space;
use super::{
    CompletedWrite, Entry, GcSegmentWriter, HardState, LogConfig, RecordLocation, Segments,
    WriteError, WriteTask,
};

/// Idle time after a flush before a durability marker is written. The marker lets recovery tell a
/// torn tail from corruption.
const IDLE_MARKER_DELAY: Duration = Duration::from_millis(50);

/// Writes the log. One thread owns it.
#[derive(Debug)]
pub struct LogWriter {
    pub(super) segments: Segments,
    pub(super) config: LogConfig,
    pub(super) active: Option<ActiveSegment>,
    pub(super) groups: BTreeMap<u32, GroupState>,
    pub(super) next_segment: u64,
    pub(super) next_batch: u64,
    /// Everything before this position is durable.
    pub(super) durable: LogPosition,
    /// Whether the last batch still needs a later batch to record that it is durable.
    pub(super) needs_durable_mark: bool,
    pub(super) batch: Batch,
    pub(super) last_flush: Instant,
    /// Set after the first disk failure. All later writes fail.
    pub(super) poisoned: bool,
}

/// Status of the tasks in one `write` call.
#[derive(Default)]
struct WriteProgress {
    done: Vec<CompletedWrite>,
    /// Tasks fully added to the unflushed batch, with their positions in the input.
    buffered: Vec<(usize, CompletedWrite)>,
    unwritten: Vec<usize>,
    /// Groups with an unwritten task. Their later tasks must not be written either.
    blocked: BTreeSet<u32>,
}

impl LogWriter {
    /// Durably writes all tasks in order. [`WriteError::NoSpace`] lists the unwritten tasks. After
    /// [`WriteError::Fatal`], every call fails.
    pub fn write(&mut self, tasks: &[WriteTask]) -> Result<Vec<CompletedWrite>, WriteError> {
        self.check_not_poisoned()?;
        let mut progress = WriteProgress::default();
        self.begin_batch();
        for (at, task) in tasks.iter().enumerate() {
            if progress.blocked.contains(&task.group) {
                progress.unwritten.push(at);
                continue;
            }
            match self.add_task_to_batch(at, task, &mut progress) {
                Ok(()) => {}
                Err(PlacementError::NoSpace) => {
                    progress.unwritten.push(at);
                    progress.blocked.insert(task.group);
                }
                Err(PlacementError::Fatal(error)) => return Err(self.poison(error)),
            }
        }
        match self.flush(&mut progress) {
            Ok(()) | Err(PlacementError::NoSpace) => {}
            Err(PlacementError::Fatal(error)) => return Err(self.poison(error)),
        }
        let WriteProgress {
            done,
            mut unwritten,
            ..
        } = progress;
        if unwritten.is_empty() {
            return Ok(done);
        }
        unwritten.sort_unstable();
        Err(WriteError::NoSpace {
            written: done,
            unwritten,
        })
    }

    /// Durably writes bodies of committed entries received in a snapshot and returns their
    /// locations. They are garbage until the metadata refers to them, so pin their segments until
    /// then (see [`Segments::pin`]).
    ///
    /// # Errors
    /// [`WriteError::NoSpace`], in which case some unreferenced bodies may have been written, or
    /// [`WriteError::Fatal`].
    pub fn write_snapshot_bodies(
        &mut self,
        group: u32,
        bodies: &[(u64, Bytes)],
    ) -> Result<Vec<RecordLocation>, WriteError> {
        self.check_not_poisoned()?;
        self.begin_batch();
        let mut progress = WriteProgress::default();
        let mut locations = Vec::with_capacity(bodies.len());
        let mut add = |writer: &mut LogWriter, index: u64, data: &Bytes| {
            writer.make_room_for(data.len(), WritePriority::Normal, &mut progress)?;
            locations.push(writer.batch.add_relocated_body(group, index, data));
            Ok(())
        };
        let mut outcome = bodies
            .iter()
            .try_for_each(|(index, data)| add(self, *index, data));
        if outcome.is_ok() {
            outcome = self.flush(&mut progress);
        } else {
            self.begin_batch();
        }
        match outcome {
            Ok(()) => Ok(locations),
            Err(PlacementError::NoSpace) => Err(WriteError::NoSpace {
                written: Vec::new(),
                unwritten: (0..bodies.len()).collect(),
            }),
            Err(PlacementError::Fatal(error)) => Err(self.poison(error)),
        }
    }

    /// Writes a durability marker for the last batch if it has none and was flushed at least 50 ms
    /// ago. Also writes the STATE records that released segments are waiting for. Call this when
    /// idle.
    pub fn write_durability_marker_if_idle(&mut self) -> Result<(), WriteError> {
        if self.last_flush.elapsed() < IDLE_MARKER_DELAY {
            Ok(())
        } else {
            self.write_durability_marker()
        }
    }

    /// Writes a durability marker, which records that the last batch is durable, unless that batch
    /// already has one. Also writes the STATE records that released segments need before they can
    /// be recycled.
    pub fn write_durability_marker(&mut self) -> Result<(), WriteError> {
        self.check_not_poisoned()?;
        let wants_state = self.segments.0.lock().needs_state_records();
        if self
            .active
            .as_ref()
            .is_none_or(|active| active.header_pending)
            || !(self.needs_durable_mark || wants_state)
        {
            return Ok(());
        }
        self.begin_batch();
        let priority = if wants_state {
            WritePriority::State
        } else {
            WritePriority::Urgent
        };
        if !wants_state && !self.fits_in_active_segment(0, priority) {
            // No room for a durability marker here. The next segment's header will record the
            // durable position instead.
            return Ok(());
        }
        // On a full disk, recycling may depend on these STATE records, so they may use a reserved
        // segment.
        let added = self
            .ensure_room_for_record(0, priority)
            .map(|()| self.batch.add_durable_mark());
        match added.and_then(|()| self.flush(&mut WriteProgress::default())) {
            Ok(()) => {
                self.needs_durable_mark = false;
                Ok(())
            }
            // No space for the durability marker. The next batch will record the durable position
            // instead.
            Err(PlacementError::NoSpace) => Ok(()),
            Err(PlacementError::Fatal(error)) => Err(self.poison(error)),
        }
    }

    /// Durably initializes an empty log, so that a lost log can be told from a new one.
    ///
    /// # Errors
    /// [`WriteError::NoSpace`] without tasks, or [`WriteError::Fatal`].
    pub fn initialize(&mut self) -> Result<(), WriteError> {
        self.check_not_poisoned()?;
        if self.active.is_some() {
            return Ok(());
        }
        self.begin_batch();
        let mut progress = WriteProgress::default();
        let begun = self
            .ensure_room_for_record(0, WritePriority::Urgent)
            .and_then(|()| {
                self.batch.add_durable_mark();
                self.flush(&mut progress)
            });
        match begun {
            Ok(()) => Ok(()),
            Err(PlacementError::NoSpace) => Err(WriteError::NoSpace {
                written: Vec::new(),
                unwritten: Vec::new(),
            }),
            Err(PlacementError::Fatal(error)) => Err(self.poison(error)),
        }
    }

    /// Sets the truncation point (index, term) of `group`. Snapshots set it past the last entry,
    /// which empties the group's log.
    pub fn set_truncation_point(&mut self, group: u32, truncated: (u64, u64)) {
        self.segments.set_truncation_point(group, truncated);
    }

    /// Returns a shared handle to the log's segments.
    pub fn segments(&self) -> Segments {
        self.segments.clone()
    }

    /// Returns how many bytes of the segment that is being written are in use.
    pub fn open_segment_bytes(&self) -> u64 {
        self.active.as_ref().map_or(0, |active| active.tail)
    }

    /// Returns a writer for garbage collector segments.
    pub fn gc_writer(&self) -> GcSegmentWriter {
        GcSegmentWriter::new(&self.segments, &self.config)
    }

    fn check_not_poisoned(&mut self) -> Result<(), WriteError> {
        let failed = self.segments.0.lock().failed.take();
        match failed {
            Some(error) => Err(self.poison(error)),
            None if self.poisoned => Err(WriteError::Fatal(io::Error::other(
                "the Raft log accepts no more writes because an earlier disk operation failed",
            ))),
            None => Ok(()),
        }
    }

    fn poison(&mut self, error: io::Error) -> WriteError {
        self.poisoned = true;
        WriteError::Fatal(error)
    }

    fn add_task_to_batch(
        &mut self,
        at: usize,
        task: &WriteTask,
        progress: &mut WriteProgress,
    ) -> Result<(), PlacementError> {
        self.persist_truncation(task, progress)?;
        if let Some(snapshot) = task.reset {
            self.make_room_for(STATE_PAYLOAD_BYTES, WritePriority::Urgent, progress)?;
            let state = self.state_in_batch(task.group);
            state.reset_to_snapshot(snapshot);
            let state = *state;
            self.batch.add_group_state(task.group, &state);
            self.segments.set_truncation_point(task.group, snapshot);
        }
        if let Some(wanted) = task.hard_state {
            // Write the hard state first, so no entry is durable before its term. Cap the commit
            // index at entries that are durable and that this task does not overwrite: an earlier
            // attempt may have written part of the task before running out of space, and rewriting
            // it truncates what follows.
            let state = self.groups.get(&task.group).copied().unwrap_or_default();
            let first = task.entries.first().map(|entry| entry.index - 1);
            let kept = state.last.min(first.unwrap_or(state.last));
            let commit = wanted.commit.min(kept).max(state.hard_state.commit);
            self.add_hard_state(task, HardState { commit, ..wanted }, progress)?;
        }
        let mut locations = Vec::with_capacity(task.entries.len());
        for entry in &task.entries {
            let len = entry.context.len() + entry.data.len();
            if len > self.config.max_entry_bytes as usize {
                let text = format!(
                    "Raft group {}: entry {} is {len} bytes, which exceeds the maximum log entry \
                     size",
                    task.group, entry.index
                );
                return Err(PlacementError::Fatal(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    text,
                )));
            }
            self.make_room_for(len, WritePriority::for_task(task), progress)?;
            self.check_entry_is_contiguous(task.group, entry)?;
            locations.push((entry.index, self.batch.add_entry(task.group, entry)));
            self.state_in_batch(task.group).last = entry.index;
        }
        if let Some(wanted) = task.hard_state {
            let state = self.groups.get(&task.group).copied().unwrap_or_default();
            let commit = wanted.commit.min(state.last);
            if commit > state.hard_state.commit {
                self.add_hard_state(task, HardState { commit, ..wanted }, progress)?;
            }
        }
        progress.buffered.push((
            at,
            CompletedWrite {
                group: task.group,
                number: task.number,
                locations,
            },
        ));
        Ok(())
    }

    fn add_hard_state(
        &mut self,
        task: &WriteTask,
        state: HardState,
        progress: &mut WriteProgress,
    ) -> Result<(), PlacementError> {
        self.make_room_for(
            HARD_STATE_PAYLOAD_BYTES,
            WritePriority::for_task(task),
            progress,
        )?;
        self.batch.add_hard_state(task.group, state);
        self.state_in_batch(task.group).hard_state = state;
        Ok(())
    }

    /// Returns the group's state for modification, saving it for rollback if the batch is not
    /// written.
    fn state_in_batch(&mut self, group: u32) -> &mut GroupState {
        let state = self.groups.entry(group).or_default();
        self.batch.previous_states.entry(group).or_insert(*state);
        state
    }

    /// Fails on a non-contiguous index, which would make the log unreadable at the next startup.
    fn check_entry_is_contiguous(&self, group: u32, entry: &Entry) -> Result<(), PlacementError> {
        let state = self.groups.get(&group).copied().unwrap_or_default();
        if entry.index > state.last + 1 || entry.index <= state.truncated.0 {
            let text = format!(
                "Raft group {group}: log entry {} is out of sequence (last index {}, log \
                 truncated to index {})",
                entry.index, state.last, state.truncated.0
            );
            return Err(PlacementError::Fatal(io::Error::new(
                io::ErrorKind::InvalidInput,
                text,
            )));
        }
        Ok(())
    }

    /// Persists a truncation past the last entry (a new group starting from a snapshot) before any
    /// later entries.
    fn persist_truncation(
        &mut self,
        task: &WriteTask,
        progress: &mut WriteProgress,
    ) -> Result<(), PlacementError> {
        let wanted = self
            .segments
            .0
            .lock()
            .requested_truncations
            .get(&task.group)
            .copied()
            .unwrap_or_default();
        if wanted.0
            > self
                .groups
                .get(&task.group)
                .copied()
                .unwrap_or_default()
                .last
        {
            self.make_room_for(STATE_PAYLOAD_BYTES, WritePriority::for_task(task), progress)?;
            let state = self.state_in_batch(task.group);
            state.apply_truncation(wanted);
            let state = *state;
            self.batch.add_group_state(task.group, &state);
        }
        Ok(())
    }

    fn make_room_for(
        &mut self,
        payload: usize,
        priority: WritePriority,
        progress: &mut WriteProgress,
    ) -> Result<(), PlacementError> {
        let full = self.batch.len_with_record(payload) > self.config.batch_bytes as u64
            && !self.batch.is_empty();
        if full || !self.fits_in_active_segment(payload, priority) {
            self.flush(progress)?;
        }
        self.ensure_room_for_record(payload, priority)
    }

    /// Writes the batch with one `pwritev` and one `fdatasync`, then starts a new batch.
    fn flush(&mut self, progress: &mut WriteProgress) -> Result<(), PlacementError> {
        let Some(active) = self.active.as_mut().filter(|_| !self.batch.is_empty()) else {
            progress
                .done
                .extend(progress.buffered.drain(..).map(|(_, written)| written));
            return Ok(());
        };
        let (parts, range) = self.batch.finish(self.durable);
        if let Err(error) = active.file.write_parts_at(&parts, range.start) {
            if !is_no_space(&error) {
                return Err(PlacementError::Fatal(error));
            }
            // A batch without its end record is invalid, and the next batch overwrites it, so no
            // hole remains.
            for (at, written) in progress.buffered.drain(..) {
                progress.unwritten.push(at);
                progress.blocked.insert(written.group);
            }
            self.groups.append(&mut self.batch.previous_states);
            self.begin_batch();
            return Err(PlacementError::NoSpace);
        }
        if !planted(InjectedBug::NoSync) {
            active.file.sync_data()?;
        }
        active.tail = range.end;
        self.segments.0.add_flushed_bytes(range.end - range.start);
        self.durable = (active.id, active.tail);
        let freshly = mem::take(&mut active.header_pending);
        let id = active.id;
        self.next_batch += 1;
        self.needs_durable_mark = true;
        self.last_flush = Instant::now();
        progress
            .done
            .extend(progress.buffered.drain(..).map(|(_, written)| written));
        self.update_segment_table(id, freshly);
        self.begin_batch();
        Ok(())
    }

    /// Updates the shared segment table after a flush.
    fn update_segment_table(&mut self, id: u64, head: bool) {
        let mut table = self.segments.0.lock();
        table.active_durable = true;
        for (group, truncated) in &self.batch.truncated {
            let durable = table.durable_truncations.entry(*group).or_default();
            *durable = (*durable).max(*truncated);
        }
        if let Some(segment) = table.segments.get_mut(&id) {
            segment.end = Some(self.durable.1);
            for (group, index) in &self.batch.last_indexes {
                let last = segment.last.entry(*group).or_default();
                *last = (*last).max(*index);
            }
        }
        let released = !table.released.is_empty() && (head || !self.batch.truncated.is_empty());
        drop(table);
        if released {
            self.segments.0.wake_spare_thread();
        }
    }
}
