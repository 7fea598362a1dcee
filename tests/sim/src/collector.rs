//! Drives the real log garbage collector step by step. Its body moves are applied by the apply
//! worker and become durable when the state is flushed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use replica::collect::{BodyIndex, BodyMove, CollectConfig, CollectStep, Collector, MoveBatch};
use replica::state::{SegmentLiveData, StoreError};
use wal::{Location, LogReader, LogWriter, Segments};

use crate::disk::DiskError;
use crate::replica::LiveEntry;

/// Body locations of a single replica, as of the last flush.
struct FlushedBodyIndex {
    replica: u32,
    locations: Mutex<BTreeMap<u64, Location>>,
}

impl FlushedBodyIndex {
    fn locations(&self) -> MutexGuard<'_, BTreeMap<u64, Location>> {
        self.locations.lock()
    }
}

impl BodyIndex for FlushedBodyIndex {
    fn locate(&self, replica: u32, index: u64) -> Result<Option<Location>, StoreError> {
        let found = self.locations().get(&index).copied();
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
        let locations = self.locations();
        let rows = locations.range(first..).take(limit);
        Ok(rows
            .map(|(index, at)| (self.replica, *index, *at))
            .collect())
    }
}

pub struct CollectorDriver {
    collector: Collector,
    index: Arc<FlushedBodyIndex>,
    segments: Segments,
    /// Body moves waiting to be applied.
    pending_moves: VecDeque<MoveBatch>,
    /// Pins that keep log segments from being deleted while body moves are applied but not yet
    /// flushed.
    pins: Vec<u64>,
    /// Sequence number of the last applied batch of body moves.
    last_applied_batch: u64,
}

impl CollectorDriver {
    pub fn new(
        replica: u32,
        writer: &LogWriter,
        reader: LogReader,
        live: &BTreeMap<u64, LiveEntry>,
    ) -> CollectorDriver {
        let index = Arc::new(FlushedBodyIndex {
            replica,
            locations: Mutex::default(),
        });
        // Aggressive settings: collect nearly every segment that has dead data.
        let config = CollectConfig {
            live_threshold_percent: Some(90),
            min_age_ms: 100,
            bytes_per_second: u64::MAX,
            step_bytes: 2 << 10,
        };
        let collector = Collector::new(
            config,
            writer,
            reader,
            index.clone(),
            live_data_by_segment(live),
        );
        let collecting = CollectorDriver {
            collector,
            index,
            segments: writer.segments(),
            pending_moves: VecDeque::new(),
            pins: Vec::new(),
            last_applied_batch: 0,
        };
        collecting.publish(live);
        collecting
    }

    fn publish(&self, live: &BTreeMap<u64, LiveEntry>) {
        let locations = live.iter().map(|(index, place)| (*index, place.at));
        *self.index.locations() = locations.collect();
    }

    /// Runs one collector step. Returns `true` if it made progress.
    pub fn step(&mut self, now_ms: u64) -> Result<bool, DiskError> {
        let step = self.collector.step(now_ms);
        match step.map_err(|error| DiskError::Failed(error.to_string()))? {
            CollectStep::Idle => return Ok(false),
            CollectStep::Worked { .. } => {}
            CollectStep::Moved(moves) => self.pending_moves.push_back(moves),
            CollectStep::NoRoom(moves) => {
                self.pending_moves.push_back(moves);
                return Ok(false);
            }
            CollectStep::Examined { moves, damages } => {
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
    pub fn take_moves(&mut self) -> Vec<BodyMove> {
        let mut all = Vec::new();
        for moves in self.pending_moves.drain(..) {
            self.pins.push(moves.pin);
            self.last_applied_batch = moves.number;
            all.extend(moves.moves);
        }
        all
    }

    /// Tells the collector that the state was flushed.
    pub fn on_flush(&mut self, live: &BTreeMap<u64, LiveEntry>, now_ms: u64) {
        self.publish(live);
        for pin in self.pins.drain(..) {
            self.segments.unpin(pin);
        }
        self.collector
            .on_durable(self.last_applied_batch, live_data_by_segment(live), now_ms);
    }

    /// Returns the bytes copied since the start.
    pub fn copied(&self) -> u64 {
        self.collector.copied_bytes
    }
}

fn live_data_by_segment(live: &BTreeMap<u64, LiveEntry>) -> BTreeMap<u64, SegmentLiveData> {
    let mut segments = BTreeMap::<u64, SegmentLiveData>::new();
    for place in live.values() {
        let of = segments.entry(place.at.segment).or_default();
        of.count += 1;
        of.bytes += u64::from(place.at.data_len);
    }
    segments
}
