//! In-memory log storage for raft-rs.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::storage::{GetEntriesContext, RaftState};
use raft::{Storage, StorageError};
use wal::EntryKind;

/// Per-entry overhead in bytes, for Raft's message size limit.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// A suffix of the Raft log, held in memory.
pub struct MemoryStorage {
    hard_state: HardState,
    members: ConfState,
    /// Index and term of the entry before the first.
    last_compacted: (u64, u64),
    entries: VecDeque<Entry>,
}

impl MemoryStorage {
    /// An empty log of a new cluster.
    pub fn new(voters: impl Iterator<Item = u64>) -> MemoryStorage {
        MemoryStorage {
            hard_state: HardState::default(),
            members: ConfState::from((voters.collect::<Vec<_>>(), Vec::new())),
            last_compacted: (0, 0),
            entries: VecDeque::new(),
        }
    }

    /// Appends entries, replacing any at the same or later indexes.
    pub fn append(&mut self, entries: &[Entry]) {
        if let Some(first) = entries.first() {
            let kept = first.index.saturating_sub(self.last_compacted.0 + 1);
            self.entries.truncate(kept as usize);
            self.entries.extend(entries.iter().cloned());
        }
    }

    /// Stores Raft's term, vote and commit index.
    pub fn set_hard_state(&mut self, state: HardState) {
        self.hard_state = state;
    }

    /// Discards entries up to `index`.
    pub fn compact(&mut self, index: u64) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.last_compacted = (entry.index, entry.term);
        }
    }

    /// Returns the index and term of the last discarded entry.
    pub fn last_compacted(&self) -> (u64, u64) {
        self.last_compacted
    }

    fn entry_at(&self, index: u64) -> raft::Result<&Entry> {
        if index <= self.last_compacted.0 {
            return Err(StorageError::Compacted.into());
        }
        let entry = self
            .entries
            .get((index - self.last_compacted.0 - 1) as usize);
        entry.ok_or_else(|| StorageError::Unavailable.into())
    }
}

impl Storage for MemoryStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.members.clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let most = max_size.into().unwrap_or(u64::MAX);
        let (mut found, mut size) = (Vec::new(), 0);
        for index in low..high {
            let entry = self.entry_at(index)?;
            size += entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES;
            if size > most && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.last_compacted.0 {
            return Ok(self.last_compacted.1);
        }
        self.entry_at(index).map(|entry| entry.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.last_compacted.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_compacted.0 + self.entries.len() as u64)
    }

    fn snapshot(&self, _index: u64, _to: u64) -> raft::Result<Snapshot> {
        // This workload never leaves a follower far enough behind to need a snapshot. Raft retries
        // later.
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

/// Converts a Raft entry to the log's type.
pub fn to_wal_entry(mut entry: Entry) -> wal::Entry {
    wal::Entry {
        index: entry.index,
        term: entry.term,
        kind: EntryKind::Normal,
        context: entry.take_context(),
        data: entry.take_data(),
    }
}

/// Converts a Raft hard state to the log's type.
pub fn to_wal_hard_state(state: &HardState) -> wal::HardState {
    wal::HardState {
        term: state.term,
        vote: state.vote,
        commit: state.commit,
    }
}
