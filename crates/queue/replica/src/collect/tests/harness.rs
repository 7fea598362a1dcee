//! Test harness: a log and collector on a simulated disk, with periodically flushed rows and no
//! Raft.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use queue::ClusterId;
use wal::{
    Entry, EntryKind, Log, LogConfig, LogReader, LogWriter, RecordLocation, Segments, SimDisk,
    WriteError, WriteTask,
};

use super::super::{
    BodyLocationIndex, BodyMoveBatch, BodyReader, CorruptBody, GcStepOutcome, LogGarbageCollector,
    LogGcConfig,
};
use crate::state::{SegmentLiveData, StoreError};

/// Identifies a log entry by Raft group and index.
pub type EntryId = (u32, u64);
pub type BodyLocations = BTreeMap<EntryId, RecordLocation>;

/// The body locations as of the last flush, which is what the garbage collector thread sees.
#[derive(Default)]
pub struct DurableBodyLocations(Mutex<BodyLocations>);

impl DurableBodyLocations {
    fn rows(&self) -> BodyLocations {
        self.0.lock().clone()
    }
}

impl BodyLocationIndex for DurableBodyLocations {
    fn locate(&self, group: u32, index: u64) -> Result<Option<RecordLocation>, StoreError> {
        let rows = self.0.lock();
        Ok(rows.get(&(group, index)).copied())
    }

    fn local_replica_of_group(&self, group: u32) -> Option<u32> {
        Some(group)
    }

    fn list_locations(
        &self,
        from: (u32, u64),
        limit: usize,
    ) -> Result<Vec<(u32, u64, RecordLocation)>, StoreError> {
        let rows = self.0.lock();
        let from = rows.range(from..).take(limit);
        Ok(from.map(|((g, i), at)| (*g, *i, *at)).collect())
    }
}

/// A simulated replica for garbage collection tests. A crash loses only the body locations that
/// were not yet flushed.
pub struct CollectorHarness {
    pub disk: SimDisk,
    pub log_config: LogConfig,
    pub config: LogGcConfig,
    pub writer: LogWriter,
    pub reader: LogReader,
    pub segments: Segments,
    pub collector: LogGarbageCollector,
    pub durable: Arc<DurableBodyLocations>,
    durable_upto: BTreeMap<u32, u64>,
    /// Current body locations, including changes since the last flush.
    pub rows: BodyLocations,
    /// Entries whose messages were settled. Kept across crashes, because real settles are stored in
    /// the log.
    settled: BTreeSet<EntryId>,
    next_index: BTreeMap<u32, u64>,
    write_number: u64,
    /// Moves waiting to be applied by the state thread.
    pending_moves: VecDeque<BodyMoveBatch>,
    unflushed_pins: Vec<u64>,
    last_moves: u64,
    pub corrupt_bodies: Vec<CorruptBody>,
    pub now_ms: u64,
    pub appended: u64,
    pub moved: u64,
}

/// Returns a log config with 64 KiB segments.
pub fn small_log_config() -> LogConfig {
    LogConfig {
        segment_bytes: 64 << 10,
        max_entry_bytes: 16 << 10,
        batch_bytes: 24 << 10,
        background: false,
        ..LogConfig::new(ClusterId([7; 16]), 42)
    }
}

/// Returns a collector config with no minimum segment age and small steps, so that a collection
/// takes many steps.
pub fn eager_collect_config() -> LogGcConfig {
    LogGcConfig {
        min_age_ms: 0,
        step_bytes: 8 << 10,
        ..LogGcConfig::default()
    }
}

/// Returns deterministic data for an entry ID.
pub fn entry_data(id: EntryId, len: usize) -> Bytes {
    let byte = |at: usize| (id.1 * 31 + u64::from(id.0) * 7 + at as u64) as u8;
    (0..len).map(byte).collect::<Vec<_>>().into()
}

impl CollectorHarness {
    pub fn new(disk: SimDisk, log_config: LogConfig, config: LogGcConfig) -> CollectorHarness {
        let durable = Arc::new(DurableBodyLocations::default());
        let (writer, reader, _) =
            Log::open_on_disk(Arc::new(disk.clone()), "/log".as_ref(), log_config.clone())
                .unwrap_or_else(|error| panic!("the log does not open: {error}"));
        let collector = LogGarbageCollector::new(
            config.clone(),
            &writer,
            reader.clone(),
            durable.clone(),
            BTreeMap::new(),
        );
        CollectorHarness {
            segments: writer.segments(),
            disk,
            log_config,
            config,
            writer,
            reader,
            collector,
            durable,
            durable_upto: BTreeMap::new(),
            rows: BodyLocations::new(),
            settled: BTreeSet::new(),
            next_index: BTreeMap::new(),
            write_number: 0,
            pending_moves: VecDeque::new(),
            unflushed_pins: Vec::new(),
            last_moves: 0,
            corrupt_bodies: Vec::new(),
            now_ms: 0,
            appended: 0,
            moved: 0,
        }
    }

    /// Appends and applies an entry. Returns `None` if the disk is full.
    pub fn append(&mut self, group: u32, len: usize) -> Result<Option<EntryId>, WriteError> {
        let index = self.next_index.get(&group).copied().unwrap_or(1);
        self.write_number += 1;
        let entry = Entry {
            index,
            term: 1,
            kind: EntryKind::Normal,
            context: Bytes::from_static(b"sixteen  octets."),
            data: entry_data((group, index), len),
        };
        let task = WriteTask {
            group,
            number: self.write_number,
            entries: vec![entry],
            hard_state: None,
            reset: None,
            urgent: false,
        };
        match self.writer.write(&[task]) {
            Ok(written) => {
                self.next_index.insert(group, index + 1);
                self.rows.insert((group, index), written[0].locations[0].1);
                self.appended += 1;
                Ok(Some((group, index)))
            }
            Err(WriteError::NoSpace { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Appends entries with one flush.
    pub fn append_many(
        &mut self,
        group: u32,
        len: usize,
        count: usize,
    ) -> Result<Vec<EntryId>, WriteError> {
        let first = self.next_index.get(&group).copied().unwrap_or(1);
        self.write_number += 1;
        let entry = |index| Entry {
            index,
            term: 1,
            kind: EntryKind::Normal,
            context: Bytes::from_static(b"sixteen  octets."),
            data: entry_data((group, index), len),
        };
        let written = self.writer.write(&[WriteTask {
            group,
            number: self.write_number,
            entries: (first..first + count as u64).map(entry).collect(),
            hard_state: None,
            reset: None,
            urgent: false,
        }])?;
        let places = &written[0].locations;
        self.rows
            .extend(places.iter().map(|(index, at)| ((group, *index), *at)));
        self.next_index.insert(group, first + count as u64);
        self.appended += count as u64;
        Ok(places.iter().map(|(index, _)| (group, *index)).collect())
    }

    pub fn settle_message(&mut self, id: EntryId) {
        self.settled.insert(id);
        self.rows.remove(&id);
    }

    /// Runs one garbage collection step and queues its body moves. Returns `false` if the collector
    /// is idle or out of space.
    pub fn run_gc_step(&mut self) -> Result<bool, String> {
        let step = self
            .collector
            .step(self.now_ms)
            .map_err(|e| e.to_string())?;
        match step {
            GcStepOutcome::Idle => return Ok(false),
            GcStepOutcome::Worked { .. } => {}
            GcStepOutcome::Moved(moves) => self.pending_moves.push_back(moves),
            GcStepOutcome::NoRoom(moves) => {
                self.pending_moves.push_back(moves);
                return Ok(false);
            }
            GcStepOutcome::Examined { moves, damages } => {
                self.pending_moves.extend(moves);
                self.corrupt_bodies.extend(damages);
            }
        }
        Ok(true)
    }

    /// Applies the queued moves, as the state thread would.
    pub fn apply_pending_moves(&mut self) {
        while let Some(moves) = self.pending_moves.pop_front() {
            self.apply_body_moves(moves);
        }
    }

    pub fn apply_body_moves(&mut self, moves: BodyMoveBatch) {
        for it in &moves.moves {
            if let Some(row) = self.rows.get_mut(&(it.replica, it.index))
                && *row == it.from
            {
                *row = it.to;
                self.moved += 1;
            }
        }
        self.unflushed_pins.push(moves.pin);
        self.last_moves = moves.number;
    }

    /// Flushes the rows, then truncates the log, releases pins and dead segments, and prepares
    /// spare segments.
    pub fn flush(&mut self) {
        *self.durable.0.lock() = self.rows.clone();
        let live = self.live_data_by_segment();
        for pin in std::mem::take(&mut self.unflushed_pins) {
            self.segments.unpin(pin);
        }
        self.collector
            .on_state_flushed(self.last_moves, live.clone(), self.now_ms);
        for (group, next) in &self.next_index {
            self.segments.set_truncation_point(*group, (next - 1, 1));
            self.durable_upto.insert(*group, next - 1);
        }
        for segment in self.segments.fully_truncated_segment_ids() {
            if !live.contains_key(&segment) {
                self.segments.release(segment);
            }
        }
        let _ = self.writer.write_durability_marker();
        self.segments.recycle_and_create_spares();
    }

    fn live_data_by_segment(&self) -> BTreeMap<u64, SegmentLiveData> {
        let mut live = BTreeMap::<u64, SegmentLiveData>::new();
        for location in self.durable.rows().values() {
            let of = live.entry(location.segment).or_default();
            of.count += 1;
            of.bytes += u64::from(location.data_len);
        }
        live
    }

    /// Runs garbage collection until there is nothing left to collect, flushing the body locations
    /// between rounds.
    pub fn run_gc_until_idle(&mut self) -> Result<(), String> {
        for _ in 0..1_000 {
            self.flush();
            let mut worked = false;
            while self.run_gc_step()? {
                worked = true;
            }
            self.apply_pending_moves();
            if !worked {
                self.flush();
                return Ok(());
            }
        }
        Err("the collection does not come to an end".to_owned())
    }

    /// Recovers the log after a crash and replays the entries written since the last flush.
    pub fn reopen(&mut self) -> Result<(), String> {
        let disk = Arc::new(self.disk.clone());
        let opened = Log::open_on_disk(disk, "/log".as_ref(), self.log_config.clone());
        let (writer, reader, recovered) = opened.map_err(|error| error.to_string())?;
        self.rows = self.durable.rows();
        self.next_index.clear();
        for (group, found) in &recovered.groups {
            let upto = self.durable_upto.get(group).copied().unwrap_or(0);
            let again = found.entries.iter().filter(|entry| entry.index > upto);
            self.rows
                .extend(again.map(|entry| ((*group, entry.index), entry.location)));
            self.next_index.insert(*group, found.last_index() + 1);
        }
        self.rows.retain(|id, _| !self.settled.contains(id));
        self.segments = writer.segments();
        self.pending_moves.clear();
        self.unflushed_pins.clear();
        self.last_moves = 0;
        self.collector = LogGarbageCollector::new(
            self.config.clone(),
            &writer,
            reader.clone(),
            self.durable.clone(),
            self.live_data_by_segment(),
        );
        (self.writer, self.reader) = (writer, reader);
        Ok(())
    }

    /// Checks that every live body is readable and matches what was appended.
    pub fn verify_bodies(&self) -> Result<(), String> {
        for (id, location) in &self.rows {
            let read = self.reader.read_entry(*location, id.0, id.1);
            let entry = read.map_err(|error| format!("{id:?}: {error}"))?;
            if entry.data != entry_data(*id, location.data_len as usize) {
                return Err(format!("{id:?} at {location:?} is another body"));
            }
        }
        Ok(())
    }

    pub fn body_reader(&self) -> (BodyReader, Arc<dyn BodyLocationIndex>) {
        let index: Arc<dyn BodyLocationIndex> = self.durable.clone();
        let reader = BodyReader::new(self.reader.clone(), &index);
        (reader, index)
    }

    /// Returns the highest generation of any segment.
    pub fn max_segment_generation(&self) -> u32 {
        let segments = self.segments.list();
        segments.iter().map(|it| it.generation).max().unwrap_or(0)
    }
}

/// The SplitMix64 pseudorandom number generator.
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    pub fn next_below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % end
    }

    /// Returns a random number between 0 and 1.
    pub fn next_f64(&mut self) -> f64 {
        self.next_below(1 << 53) as f64 / (1u64 << 53) as f64
    }
}
