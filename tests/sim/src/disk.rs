//! A simulated replica disk. Writes complete in order, with a delay, and a crash loses unflushed
//! ones. Durable data is kept as a model, which is compared with the real log, if there is one, at
//! every read and start.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use wal::{EntryKind, HardState, RecordLocation, RecoveredEntry, RecoveredGroup, WriteTask};

use crate::real_log::ProductionWal;
use crate::replica::LiveBodyLocation;
use crate::rng::Rng;

#[derive(Clone, PartialEq, Debug)]
pub struct StoredEntry {
    pub term: u64,
    pub kind: EntryKind,
    pub context: Bytes,
    pub data: Bytes,
}

/// Why a disk operation failed.
pub enum DiskError {
    /// The disk failed: the replica stops for good.
    Failed(String),
    /// Power failed during the operation.
    PowerLoss,
    /// No space for an urgent write. The process exits and restarts later.
    NoSpace,
    /// A bug in the simulation or the log.
    InvariantViolated(String),
}

/// Flag that marks the locations of snapshot bodies. No real term has this bit set.
const SNAPSHOT_BODY_FLAG: u64 = 1 << 63;

/// A completed write: its number and the locations of its entries.
pub type CompletedWrite = (u64, Vec<(u64, RecordLocation)>);

#[derive(Default)]
pub struct SimulatedDisk {
    /// Entries by index - 1. `None` if a faulty disk lost the entry.
    entries: Vec<Option<StoredEntry>>,
    hard_state: HardState,
    /// Index and term of the point up to which the log is logically truncated. The truncated
    /// entries stay stored, as they would in an older generation of the real log.
    truncated: (u64, u64),
    /// Bodies received in snapshots, keyed by location.
    snapshot_bodies: BTreeMap<(u64, u64), StoredEntry>,
    /// Writes that are submitted but not durable.
    pub queue: VecDeque<WriteTask>,
    /// The production write-ahead log that runs alongside the model, if enabled.
    pub real_log: Option<ProductionWal>,
    /// The first write in `queue` is blocked for lack of space.
    pub out_of_space: bool,
}

impl SimulatedDisk {
    /// Makes up to `max_writes` of the oldest writes durable. With `lie`, simulates a faulty disk
    /// that reports them as durable but loses them.
    pub fn flush(
        &mut self,
        max_writes: usize,
        lie: bool,
    ) -> Result<Vec<CompletedWrite>, DiskError> {
        let count = max_writes.min(self.queue.len());
        let mut tasks: Vec<WriteTask> = self.queue.drain(..count).collect();
        let mut durable = None;
        if let Some(real) = self.real_log.as_mut() {
            let (done, left) = real.write(&tasks)?;
            self.out_of_space = !left.is_empty();
            for at in left.into_iter().rev() {
                self.queue.push_front(tasks.remove(at));
            }
            durable = Some(done);
        }
        for task in &tasks {
            self.apply_to_model(task, lie)
                .map_err(DiskError::InvariantViolated)?;
        }
        Ok(match durable {
            Some(durable) => durable,
            None => tasks.iter().map(|task| self.completion_for(task)).collect(),
        })
    }

    /// Applies a write to the model.
    fn apply_to_model(&mut self, task: &WriteTask, lie: bool) -> Result<(), String> {
        if let Some(new) = task.hard_state {
            let old = self.hard_state;
            if new.term < old.term
                || (new.term == old.term && old.vote != 0 && new.vote != old.vote)
            {
                return Err(format!("{new:?} is written over {old:?}"));
            }
            self.hard_state = new;
        }
        if let Some(begin) = task.reset {
            self.reset_to_snapshot(begin);
        }
        for entry in &task.entries {
            let at = entry.index as usize - 1;
            if at > self.entries.len() {
                return Err(format!("a write leaves a hole before {}", entry.index));
            }
            let stored = StoredEntry {
                term: entry.term,
                kind: entry.kind,
                context: entry.context.clone(),
                data: entry.data.clone(),
            };
            self.entries.truncate(at);
            self.entries.push(if lie { None } else { Some(stored) });
        }
        Ok(())
    }

    fn completion_for(&self, task: &WriteTask) -> CompletedWrite {
        let place = |entry: &wal::Entry| {
            let at = RecordLocation {
                segment: entry.term,
                offset: entry.index as u32,
                context_len: entry.context.len() as u32,
                data_len: entry.data.len() as u32,
            };
            (entry.index, at)
        };
        (task.number, task.entries.iter().map(place).collect())
    }

    /// Resets the log to start after a snapshot.
    pub fn reset_to_snapshot(&mut self, begin: (u64, u64)) {
        self.entries = vec![None; begin.0 as usize];
        self.truncated = begin;
    }

    /// Completes a snapshot installation that a crash interrupted, by resetting the log to the
    /// installed snapshot.
    pub fn finish_snapshot_install(
        &mut self,
        begin: (u64, u64),
        found: &mut RecoveredGroup,
    ) -> Result<(), DiskError> {
        if found.term_at_index(begin.0) == Some(begin.1) {
            return Ok(());
        }
        if let Some(real) = &mut self.real_log {
            real.reset_to_snapshot(begin)?;
        }
        self.reset_to_snapshot(begin);
        self.hard_state.commit = self.hard_state.commit.max(begin.0);
        found.truncated = begin;
        found.entries.clear();
        found.hard_state.commit = found.hard_state.commit.max(begin.0);
        Ok(())
    }

    /// Removes the node's replica. If the production write-ahead log is in use, the replica's data
    /// stays on disk until garbage collection.
    pub fn remove_replica(&mut self) {
        if let Some(real) = &mut self.real_log {
            real.remove_replica();
        }
    }

    /// Assigns a new, empty replica to the node. `group` is its ID in the log.
    pub fn assign_replica(&mut self, group: u32) {
        let mut real = self.real_log.take();
        if let Some(real) = &mut real {
            real.assign_replica(group);
        }
        *self = SimulatedDisk {
            real_log: real,
            ..SimulatedDisk::default()
        };
    }

    /// Returns the index of the last entry that is durable or covered by the snapshot.
    pub fn last_index(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns whether `index` is covered by the snapshot at the start of the log.
    pub fn is_covered_by_snapshot(&self, index: u64) -> bool {
        index <= self.truncated.0 && self.get(index).is_none()
    }

    /// Stores the bodies of a snapshot and returns their locations.
    pub fn store_snapshot_bodies(
        &mut self,
        snapshot: u64,
        bodies: &[(u64, Bytes)],
    ) -> Result<Vec<RecordLocation>, DiskError> {
        match &mut self.real_log {
            Some(real) => real.store_snapshot_bodies(snapshot, bodies),
            None => Ok(bodies
                .iter()
                .map(|(index, data)| {
                    self.store_snapshot_body_in_model(snapshot, *index, data.clone())
                })
                .collect()),
        }
    }

    fn store_snapshot_body_in_model(
        &mut self,
        snapshot: u64,
        index: u64,
        data: Bytes,
    ) -> RecordLocation {
        let at = RecordLocation {
            segment: SNAPSHOT_BODY_FLAG | snapshot >> 1,
            offset: index as u32,
            context_len: 0,
            data_len: data.len() as u32,
        };
        let stored = StoredEntry {
            term: 0,
            kind: EntryKind::Normal,
            context: Bytes::new(),
            data,
        };
        self.snapshot_bodies.insert((at.segment, index), stored);
        at
    }

    /// Returns the durable entry at `index`.
    pub fn get(&self, index: u64) -> Option<&StoredEntry> {
        self.entries.get(index as usize - 1)?.as_ref()
    }

    /// Reads the entry at a location, unless the location is stale.
    pub fn read(&self, index: u64, at: RecordLocation) -> Option<StoredEntry> {
        match &self.real_log {
            Some(real) => real.read(index, at),
            None if at.segment & SNAPSHOT_BODY_FLAG != 0 => {
                self.snapshot_bodies.get(&(at.segment, index)).cloned()
            }
            None => {
                let stored = self.get(index)?;
                (synthetic_location(index, stored) == at).then(|| stored.clone())
            }
        }
    }

    pub fn truncate_before(&mut self, first: u64) {
        let before = first - 1;
        let term = self
            .get(before)
            .map_or(self.truncated.1, |stored| stored.term);
        self.truncated = (before, term);
        if let Some(real) = &mut self.real_log {
            real.truncate(self.truncated);
        }
    }

    /// Runs idle maintenance on the real log, if any: releases old segments without live bodies and
    /// writes the log's durability markers.
    pub fn run_maintenance(&mut self, live: &BTreeSet<u64>) -> Result<(), DiskError> {
        match &mut self.real_log {
            Some(real) => real.run_maintenance(live),
            None => Ok(()),
        }
    }

    /// Simulates a process crash. `power` also loses unflushed data, and `in_write` crashes during
    /// a write.
    pub fn crash(&mut self, rng: &mut Rng, power: bool, in_write: bool) {
        self.out_of_space = false;
        let waiting: Vec<WriteTask> = self.queue.drain(..).collect();
        if let Some(real) = &mut self.real_log {
            real.crash(rng, waiting, power, in_write);
        }
    }

    /// Returns the log state recovered at startup.
    pub fn recover(
        &mut self,
        rng: &mut Rng,
        live: &BTreeMap<u64, LiveBodyLocation>,
    ) -> Result<RecoveredGroup, DiskError> {
        let Some(real) = &mut self.real_log else {
            return Ok(self.recover_from_model());
        };
        let (found, in_flight) = real.open(rng, live)?;
        self.check_and_adopt_recovered_log(&found, &in_flight)
            .map_err(DiskError::InvariantViolated)?;
        Ok(found)
    }

    fn recover_from_model(&self) -> RecoveredGroup {
        let from = self.truncated.0 as usize;
        let kept = self.entries.iter().skip(from).map_while(Option::as_ref);
        let entries = (self.truncated.0 + 1..)
            .zip(kept)
            .map(|(index, stored)| RecoveredEntry {
                index,
                term: stored.term,
                kind: stored.kind,
                location: synthetic_location(index, stored),
            });
        RecoveredGroup {
            hard_state: self.hard_state,
            truncated: self.truncated,
            entries: entries.collect(),
        }
    }

    /// Checks the recovered log. It must contain all durable writes, may contain in-flight writes,
    /// and nothing else.
    fn check_and_adopt_recovered_log(
        &mut self,
        found: &RecoveredGroup,
        in_flight: &[WriteTask],
    ) -> Result<(), String> {
        let (old, new) = (self.hard_state, found.hard_state);
        let written = |state: HardState| {
            in_flight
                .iter()
                .filter_map(|task| task.hard_state)
                .any(|task| (task.term, task.vote) == (state.term, state.vote))
        };
        if (new.term, new.vote) != (old.term, old.vote) && !written(new) {
            return Err(format!("the log comes back with {new:?}, and had {old:?}"));
        }
        // If an in-flight write that resets the log to a snapshot reached the disk, reset the model
        // too.
        let reset = in_flight.iter().filter_map(|task| task.reset).next_back();
        if let Some(begin) = reset.filter(|begin| found.truncated.0 >= begin.0) {
            self.reset_to_snapshot(begin);
        }
        let overwritten = in_flight
            .iter()
            .flat_map(|task| &task.entries)
            .map(|entry| entry.index)
            .min()
            .unwrap_or(u64::MAX);
        let mut entries = std::mem::take(&mut self.entries);
        let kept = found.last_index().max(self.truncated.0) as usize;
        if kept < entries.len() && overwritten as usize > kept + 1 {
            return Err(format!(
                "the log comes back with {kept} entries, and had {}",
                entries.len()
            ));
        }
        entries.truncate(kept);
        for entry in &found.entries {
            let at = entry.index as usize - 1;
            let same = entries.get(at).and_then(Option::as_ref);
            if same.is_some_and(|stored| stored.term == entry.term) {
                continue;
            }
            let sent = in_flight
                .iter()
                .rev()
                .flat_map(|task| &task.entries)
                .find(|sent| (sent.index, sent.term) == (entry.index, entry.term));
            let Some(sent) = sent else {
                return Err(format!("nobody wrote what the log has as {entry:?}"));
            };
            entries.truncate(at);
            entries.push(Some(StoredEntry {
                term: sent.term,
                kind: sent.kind,
                context: sent.context.clone(),
                data: sent.data.clone(),
            }));
        }
        self.entries = entries;
        self.hard_state = new;
        for entry in found.entries.iter().rev().take(8) {
            if self.read(entry.index, entry.location).as_ref() != self.get(entry.index) {
                return Err(format!("the log reads other bytes at {entry:?}"));
            }
        }
        Ok(())
    }
}

/// Encodes term and index in the location, so that stale locations are detected.
fn synthetic_location(index: u64, stored: &StoredEntry) -> RecordLocation {
    RecordLocation {
        segment: stored.term,
        offset: index as u32,
        context_len: stored.context.len() as u32,
        data_len: stored.data.len() as u32,
    }
}
