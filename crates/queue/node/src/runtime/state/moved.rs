//! Updates the locations of bodies copied by the collector. This happens only on the thread that
//! applies entries, so a settle between copy and update wins: the row is gone and the copy is
//! garbage.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;
use std::time::Instant;

use queue::control::group_of;
use replica::collect::{CollectEvent, MoveBatch};
use replica::state::SegmentLiveData;
use wal::Location;

use super::StateThread;
use crate::event::LogEvent;

/// Body relocations that are not yet durable.
pub struct PendingRelocations {
    collect: Sender<CollectEvent>,
    /// Segment pins of relocations since the last freeze.
    waiting: Vec<u64>,
    /// Segment pins of relocations in the current flush.
    flushing: Vec<u64>,
    /// Sequence number of the latest relocation batch. `frozen` is the latest one included in a
    /// flush.
    last: u64,
    frozen: u64,
}

impl PendingRelocations {
    /// Creates an empty tracker.
    pub fn new(collect: Sender<CollectEvent>) -> PendingRelocations {
        PendingRelocations {
            collect,
            waiting: Vec::new(),
            flushing: Vec::new(),
            last: 0,
            frozen: 0,
        }
    }

    /// Assigns pending relocations to the flush that is starting.
    ///
    /// Must not be called while a snapshot install excludes a group from flushes. Its relocations
    /// would count as durable, and if the install failed, a later flush would reference unpinned
    /// copies.
    pub(super) fn freeze(&mut self) {
        self.flushing.append(&mut self.waiting);
        self.frozen = self.last;
    }

    /// Releases the pins after a durable flush. The log thread must already have received the new
    /// live set.
    pub(super) fn durable(&mut self, log: &Sender<LogEvent>, live: BTreeMap<u64, SegmentLiveData>) {
        if !self.flushing.is_empty() {
            let _ = log.send(LogEvent::Unpin(std::mem::take(&mut self.flushing)));
        }
        let moves = self.frozen;
        let _ = self.collect.send(CollectEvent::Durable { moves, live });
    }
}

impl StateThread {
    pub(super) fn relocate(&mut self, moves: MoveBatch, flush_now: bool) {
        for it in moves.moves {
            self.move_row(it.replica, it.index, it.from, it.to);
        }
        self.moved.waiting.push(moves.pin);
        self.moved.last = moves.number;
        if flush_now {
            self.next_flush = Instant::now();
        }
    }

    /// Updates a body's location. Does nothing if the body was settled or moved meanwhile, the
    /// replica was removed, or a snapshot (which has its own copy) is replacing the group's rows.
    /// The pin is released with the next full flush either way.
    pub(super) fn move_row(&mut self, replica: u32, index: u64, from: Location, to: Location) {
        let group = group_of(replica);
        if self.installing.contains_key(&group) || self.replica(group) != Some(replica) {
            return;
        }
        if let Some(shard) = self.shards.get_mut(&group) {
            shard.rows.relocate(index, from, to);
        } else if let Some(control) = &mut self.control {
            control.rows().relocate(index, from, to);
        }
    }
}
