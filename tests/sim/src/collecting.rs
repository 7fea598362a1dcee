//! Drives the real log garbage collector step by step. Its body moves are applied by the apply
//! worker and become durable when the state is flushed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use replica::collect::{BodyIndex, CollectConfig, Collector, Move, MoveBatch, Step};
use replica::state::{SegmentLiveData, StoreError};
use wal::{Location, LogReader, LogWriter, Segments};

use crate::disk::DiskError;
use crate::replica::LiveEntry;

/// Body locations of a single replica, as of the last flush.
struct Index {
    replica: u32,
    places: Mutex<BTreeMap<u64, Location>>,
}

impl Index {
    fn places(&self) -> MutexGuard<'_, BTreeMap<u64, Location>> {
        self.places.lock()
    }
}

impl BodyIndex for Index {
    fn locate(&self, replica: u32, index: u64) -> Result<Option<Location>, StoreError> {
        let found = self.places().get(&index).copied();
        Ok(found.filter(|_| replica == self.replica))
    }

    fn replica_of(&self, _group: u32) -> Option<u32> {
        Some(self.replica)
    }

    fn rows(
        &self,
        from: (u32, u64),
        limit: usize,
    ) -> Result<Vec<(u32, u64, Location)>, StoreError> {
        if from.0 > self.replica {
            return Ok(Vec::new());
        }
        let first = if from.0 == self.replica { from.1 } else { 0 };
        let places = self.places();
        let rows = places.range(first..).take(limit);
        Ok(rows
            .map(|(index, at)| (self.replica, *index, *at))
            .collect())
    }
}

pub struct CollectorDriver {
    collector: Collector,
    index: Arc<Index>,
    segments: Segments,
    /// Body moves waiting to be applied.
    pending_moves: VecDeque<MoveBatch>,
    /// Segment pins of moves that are applied but not flushed.
    pins: Vec<u64>,
    /// Number of the last applied batch of moves.
    moved: u64,
}

impl CollectorDriver {
    pub fn new(
        replica: u32,
        writer: &LogWriter,
        reader: LogReader,
        live: &BTreeMap<u64, LiveEntry>,
    ) -> CollectorDriver {
        let index = Arc::new(Index {
            replica,
            places: Mutex::default(),
        });
        // Aggressive settings: collect nearly every segment that has dead data.
        let config = CollectConfig {
            threshold: Some(90),
            min_age_ms: 100,
            rate: u64::MAX,
            step_bytes: 2 << 10,
        };
        let collector = Collector::new(config, writer, reader, index.clone(), by_segment(live));
        let collecting = CollectorDriver {
            collector,
            index,
            segments: writer.segments(),
            pending_moves: VecDeque::new(),
            pins: Vec::new(),
            moved: 0,
        };
        collecting.publish(live);
        collecting
    }

    fn publish(&self, live: &BTreeMap<u64, LiveEntry>) {
        let places = live.iter().map(|(index, place)| (*index, place.at));
        *self.index.places() = places.collect();
    }

    /// Runs one collector step. Returns `true` if it made progress.
    pub fn step(&mut self, now_ms: u64) -> Result<bool, DiskError> {
        let step = self.collector.step(now_ms);
        match step.map_err(|error| DiskError::Failed(error.to_string()))? {
            Step::Idle => return Ok(false),
            Step::Worked { .. } => {}
            Step::Moved(moves) => self.pending_moves.push_back(moves),
            Step::NoRoom(moves) => {
                self.pending_moves.push_back(moves);
                return Ok(false);
            }
            Step::Examined { moves, damages } => {
                self.pending_moves.extend(moves);
                if let Some(damage) = damages.first() {
                    return Err(DiskError::InvariantViolated(format!(
                        "the collector finds {damage:?}"
                    )));
                }
            }
        }
        Ok(true)
    }

    /// Takes the pending body moves for the apply worker.
    pub fn moves(&mut self) -> Vec<Move> {
        let mut all = Vec::new();
        for moves in self.pending_moves.drain(..) {
            self.pins.push(moves.pin);
            self.moved = moves.number;
            all.extend(moves.moves);
        }
        all
    }

    /// Tells the collector that the state was flushed.
    pub fn flushed(&mut self, live: &BTreeMap<u64, LiveEntry>, now_ms: u64) {
        self.publish(live);
        for pin in self.pins.drain(..) {
            self.segments.unpin(pin);
        }
        self.collector
            .on_durable(self.moved, by_segment(live), now_ms);
    }

    /// Returns the bytes copied since the start.
    pub fn copied(&self) -> u64 {
        self.collector.copied_bytes
    }
}

fn by_segment(live: &BTreeMap<u64, LiveEntry>) -> BTreeMap<u64, SegmentLiveData> {
    let mut segments = BTreeMap::<u64, SegmentLiveData>::new();
    for place in live.values() {
        let of = segments.entry(place.at.segment).or_default();
        of.count += 1;
        of.bytes += u64::from(place.at.data_len);
    }
    segments
}
