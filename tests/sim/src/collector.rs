//! Drives the production garbage collector of the write-ahead log step by step. The collector
//! copies live message bodies to new segments; the apply worker records their new locations, which
//! become durable when the state is flushed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use replica::collect::{
    BodyLocationIndex, BodyMove, BodyMoveBatch, GcStepOutcome, LogGarbageCollector, LogGcConfig,
};
use replica::state::{SegmentLiveData, StoreError};
use wal::{LogReader, LogWriter, RecordLocation, Segments};

use crate::disk::DiskError;
use crate::replica::LiveBodyLocation;

/// The write-ahead log locations of one replica's message bodies, as of the last state flush.
struct FlushedBodyIndex {
    replica: u32,
    locations: Mutex<BTreeMap<u64, RecordLocation>>,
}

impl FlushedBodyIndex {
    fn locations(&self) -> MutexGuard<'_, BTreeMap<u64, RecordLocation>> {
        self.locations.lock()
    }
}

impl BodyLocationIndex for FlushedBodyIndex {
    fn locate(&self, replica: u32, index: u64) -> Result<Option<RecordLocation>, StoreError> {
        let found = self.locations().get(&index).copied();
        Ok(found.filter(|_| replica == self.replica))
    }

    fn local_replica_of_group(&self, _group: u32) -> Option<u32> {
        Some(self.replica)
    }

    fn list_locations(
        &self,
        from: (u32, u64),
        limit: usize,
    ) -> Result<Vec<(u32, u64, RecordLocation)>, StoreError> {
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

pub struct GarbageCollectorDriver {
    collector: LogGarbageCollector,
    index: Arc<FlushedBodyIndex>,
    segments: Segments,
    /// Batches of message bodies that the collector has copied, whose new locations are not yet
    /// applied to the state.
    pending_moves: VecDeque<BodyMoveBatch>,
    /// Pins that keep log segments from being deleted while body moves are applied but not yet
    /// flushed.
    pins: Vec<u64>,
    /// Sequence number of the last applied batch of body moves.
    last_applied_batch: u64,
}

impl GarbageCollectorDriver {
    pub fn new(
        replica: u32,
        writer: &LogWriter,
        reader: LogReader,
        live: &BTreeMap<u64, LiveBodyLocation>,
    ) -> GarbageCollectorDriver {
        let index = Arc::new(FlushedBodyIndex {
            replica,
            locations: Mutex::default(),
        });
        // Aggressive settings: collect nearly every segment that has dead data.
        let config = LogGcConfig {
            live_threshold_percent: Some(90),
            min_age_ms: 100,
            bytes_per_second: u64::MAX,
            step_bytes: 2 << 10,
        };
        let collector = LogGarbageCollector::new(
            config,
            writer,
            reader,
            index.clone(),
            live_data_by_segment(live),
        );
        let collecting = GarbageCollectorDriver {
            collector,
            index,
            segments: writer.segments(),
            pending_moves: VecDeque::new(),
            pins: Vec::new(),
            last_applied_batch: 0,
        };
        collecting.publish_body_locations(live);
        collecting
    }

    fn publish_body_locations(&self, live: &BTreeMap<u64, LiveBodyLocation>) {
        let locations = live.iter().map(|(index, place)| (*index, place.at));
        *self.index.locations() = locations.collect();
    }

    /// Runs one collector step. Returns `true` if it made progress.
    pub fn step(&mut self, now_ms: u64) -> Result<bool, DiskError> {
        let step = self.collector.step(now_ms);
        match step.map_err(|error| DiskError::Failed(error.to_string()))? {
            GcStepOutcome::Idle => return Ok(false),
            GcStepOutcome::Worked { .. } => {}
            GcStepOutcome::Moved(moves) => self.pending_moves.push_back(moves),
            GcStepOutcome::NoRoom(moves) => {
                self.pending_moves.push_back(moves);
                return Ok(false);
            }
            GcStepOutcome::Examined { moves, damages } => {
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

    /// Takes the new locations of the message bodies that the garbage collector has copied, so that
    /// they can be applied to the replica's state.
    pub fn take_body_moves(&mut self) -> Vec<BodyMove> {
        let mut all = Vec::new();
        for moves in self.pending_moves.drain(..) {
            self.pins.push(moves.pin);
            self.last_applied_batch = moves.number;
            all.extend(moves.moves);
        }
        all
    }

    /// Tells the collector that the state was flushed.
    pub fn on_state_flushed(&mut self, live: &BTreeMap<u64, LiveBodyLocation>, now_ms: u64) {
        self.publish_body_locations(live);
        for pin in self.pins.drain(..) {
            self.segments.unpin(pin);
        }
        self.collector.on_state_flushed(
            self.last_applied_batch,
            live_data_by_segment(live),
            now_ms,
        );
    }

    /// Returns the bytes copied since the start.
    pub fn copied_bytes(&self) -> u64 {
        self.collector.copied_bytes
    }
}

fn live_data_by_segment(live: &BTreeMap<u64, LiveBodyLocation>) -> BTreeMap<u64, SegmentLiveData> {
    let mut segments = BTreeMap::<u64, SegmentLiveData>::new();
    for place in live.values() {
        let of = segments.entry(place.at.segment).or_default();
        of.count += 1;
        of.bytes += u64::from(place.at.data_len);
    }
    segments
}
