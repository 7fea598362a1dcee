//! Runs a replica's production write-ahead log on an in-memory disk that can lose and tear sectors,
//! return errors and fill up.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use queue::ClusterId;
use replica::collect::BodyMove;
use wal::{
    Log, LogConfig, LogReader, LogWriter, OpenError, REMOVED_REPLICA_TRUNCATION_POINT,
    RecordLocation, RecoveredGroup, SimDisk, WriteError, WriteTask,
};

use crate::collector::GarbageCollectorDriver;
use crate::disk::{CompletedWrite, DiskError, StoredEntry};
use crate::replica::LiveBodyLocation;
use crate::rng::Rng;

const DIR: &str = "/log";
/// Size of a simulated disk in bytes: a few dozen segments.
const DISK_CAPACITY_BYTES: u64 = 6 << 20;
/// Maximum entry size in bytes. Segments are the smallest that this allows, about 160 KiB.
pub const ENTRY_BYTES_MAX: u32 = 32 << 10;
/// Batch size in bytes. A burst of writes needs several batches.
const WRITE_BATCH_BYTES: usize = 8 << 10;

pub struct ProductionWal {
    disk: SimDisk,
    /// The log's ID for the node's replica.
    group: u32,
    /// Whether garbage collection is enabled.
    gc_enabled: bool,
    collector: Option<GarbageCollectorDriver>,
    /// Bytes copied by the collector in earlier processes.
    gc_copied_bytes: u64,
    open: Option<(LogWriter, LogReader)>,
    /// Writes in flight at the last crash, which may have reached the disk.
    in_flight: Vec<WriteTask>,
    /// Whether the next startup is interrupted by another crash.
    crash_in_start: bool,
    /// Number of segments released so far.
    pub recycled: u64,
}

impl ProductionWal {
    /// Creates an empty log. `group` is the log's ID for the node's replica.
    pub fn new(seed: u64, group: u32, collects: bool) -> ProductionWal {
        ProductionWal {
            disk: SimDisk::new(DISK_CAPACITY_BYTES, seed),
            group,
            gc_enabled: collects,
            collector: None,
            gc_copied_bytes: 0,
            open: None,
            in_flight: Vec::new(),
            crash_in_start: false,
            recycled: 0,
        }
    }

    fn config(&self) -> LogConfig {
        LogConfig {
            replicas: Some([self.group].into()),
            segment_bytes: 0,
            max_entry_bytes: ENTRY_BYTES_MAX,
            batch_bytes: WRITE_BATCH_BYTES,
            startup_check_bytes: 0,
            background: false,
            ..LogConfig::new(ClusterId([7; 16]), 7)
        }
    }

    /// Opens the log at startup. Returns the recovered group and the writes in flight at the last
    /// crash. `live` has the body locations from the state store.
    pub fn open(
        &mut self,
        rng: &mut Rng,
        live: &BTreeMap<u64, LiveBodyLocation>,
    ) -> Result<(RecoveredGroup, Vec<WriteTask>), DiskError> {
        if std::mem::take(&mut self.crash_in_start) {
            self.disk.crash_after(rng.below(12));
        }
        let disk = Arc::new(self.disk.clone());
        let opened = Log::open_on_disk(disk.clone(), Path::new(DIR), self.config());
        let opened = match opened {
            Err(_) if self.disk.has_lost_power() => {
                self.disk.restart();
                Log::open_on_disk(disk, Path::new(DIR), self.config())
            }
            other if self.disk.has_lost_power() => {
                drop(other);
                self.disk.restart();
                Log::open_on_disk(disk, Path::new(DIR), self.config())
            }
            other => other,
        };
        let (writer, reader, mut found) = opened.map_err(|error| match error {
            OpenError::Io { .. } => DiskError::Failed(error.to_string()),
            _ => DiskError::InvariantViolated(format!("no start: {error}")),
        })?;
        self.disk.crash_after(u64::MAX);
        self.collector = self
            .gc_enabled
            .then(|| GarbageCollectorDriver::new(self.group, &writer, reader.clone(), live));
        self.open = Some((writer, reader));
        if let Some(damaged) = found.damaged.first() {
            return Err(DiskError::InvariantViolated(format!(
                "no bits rot here, but {damaged:?}"
            )));
        }
        let group = found.groups.remove(&self.group).unwrap_or_default();
        Ok((group, std::mem::take(&mut self.in_flight)))
    }

    /// Writes `tasks` to the log. Returns the completed writes, and the indexes of the tasks that
    /// found no space.
    pub fn write(
        &mut self,
        tasks: &[WriteTask],
    ) -> Result<(Vec<CompletedWrite>, Vec<usize>), DiskError> {
        let Some((writer, _)) = &mut self.open else {
            return Err(DiskError::InvariantViolated(
                "a closed log is written".into(),
            ));
        };
        let (written, left) = match writer.write(tasks) {
            Ok(written) => (written, Vec::new()),
            Err(WriteError::NoSpace { written, unwritten }) => (written, unwritten),
            Err(WriteError::Fatal(_)) if self.disk.has_lost_power() => {
                self.in_flight = tasks.to_vec();
                return Err(DiskError::PowerLoss);
            }
            Err(WriteError::Fatal(error)) => return Err(DiskError::Failed(error.to_string())),
        };
        let durable = written
            .into_iter()
            .map(|written| (written.number, written.locations));
        Ok((durable.collect(), left))
    }

    pub fn read(&self, index: u64, at: RecordLocation) -> Option<StoredEntry> {
        let (_, reader) = self.open.as_ref()?;
        let entry = reader.read_entry(at, self.group, index).ok()?;
        Some(StoredEntry {
            term: entry.term,
            kind: entry.kind,
            context: entry.context,
            data: entry.data,
        })
    }

    /// Marks the replica as removed, which makes its log data garbage.
    pub fn remove_replica(&mut self) {
        if let Some((writer, _)) = &mut self.open {
            writer.set_truncation_point(self.group, REMOVED_REPLICA_TRUNCATION_POINT);
        }
    }

    /// Assigns a new, empty replica to the node.
    pub fn assign_replica(&mut self, group: u32) {
        self.group = group;
        self.in_flight.clear();
    }

    /// Resets the log to a snapshot at startup, completing an installation that a crash
    /// interrupted.
    pub fn reset_to_snapshot(&mut self, begin: (u64, u64)) -> Result<(), DiskError> {
        let task = WriteTask {
            group: self.group,
            number: 0,
            entries: Vec::new(),
            hard_state: None,
            reset: Some(begin),
            urgent: true,
        };
        let (_, left) = self.write(&[task])?;
        if left.is_empty() {
            Ok(())
        } else {
            Err(DiskError::NoSpace)
        }
    }

    /// Writes a snapshot's bodies. They stay pinned until [`ProductionWal::on_snapshot_installed`].
    pub fn store_snapshot_bodies(
        &mut self,
        snapshot: u64,
        bodies: &[(u64, Bytes)],
    ) -> Result<Vec<RecordLocation>, DiskError> {
        let Some((writer, _)) = &mut self.open else {
            return Err(DiskError::InvariantViolated(
                "a snapshot comes to a closed log".into(),
            ));
        };
        let kept = writer.write_snapshot_bodies(self.group, bodies);
        let locations = kept.map_err(|error| match error {
            WriteError::NoSpace { .. } => DiskError::NoSpace,
            WriteError::Fatal(_) if self.disk.has_lost_power() => DiskError::PowerLoss,
            WriteError::Fatal(error) => DiskError::Failed(error.to_string()),
        })?;
        let segments = locations.iter().map(|location| location.segment);
        writer.segments().pin(snapshot, segments);
        Ok(locations)
    }

    /// Unpins a snapshot's bodies, once the durable state refers to them.
    pub fn on_snapshot_installed(
        &mut self,
        snapshot: u64,
        live: &BTreeMap<u64, LiveBodyLocation>,
        now_ms: u64,
    ) {
        self.on_state_flushed(live, now_ms);
        if let Some((writer, _)) = &mut self.open {
            writer.segments().unpin(snapshot);
        }
    }

    pub fn truncate(&mut self, truncated: (u64, u64)) {
        if let Some((writer, _)) = &mut self.open {
            writer.set_truncation_point(self.group, truncated);
        }
    }

    /// Releases unreferenced log segments and writes the durability marker that an idle log
    /// records.
    pub fn run_maintenance(&mut self, live: &BTreeSet<u64>) -> Result<(), DiskError> {
        let Some((writer, _)) = &mut self.open else {
            return Ok(());
        };
        let segments = writer.segments();
        for segment in segments.fully_truncated_segment_ids() {
            if !live.contains(&segment) {
                segments.release(segment);
                self.recycled += 1;
            }
        }
        segments.recycle_and_create_spares();
        match writer.write_durability_marker() {
            Ok(()) | Err(WriteError::NoSpace { .. }) => Ok(()),
            Err(WriteError::Fatal(_)) if self.disk.has_lost_power() => Err(DiskError::PowerLoss),
            Err(WriteError::Fatal(error)) => Err(DiskError::Failed(error.to_string())),
        }
    }

    /// Runs one garbage collector step. Returns `true` if it made progress.
    pub fn step_garbage_collector(&mut self, now_ms: u64) -> Result<bool, DiskError> {
        let Some(collecting) = &mut self.collector else {
            return Ok(false);
        };
        match collecting.step(now_ms) {
            Err(DiskError::Failed(_)) if self.disk.has_lost_power() => Err(DiskError::PowerLoss),
            other => other,
        }
    }

    /// Takes the new locations of the message bodies that the garbage collector has copied. They
    /// must be applied to the replica's state.
    pub fn take_body_moves(&mut self) -> Vec<BodyMove> {
        let collecting = self.collector.as_mut();
        collecting.map_or_else(Vec::new, GarbageCollectorDriver::take_body_moves)
    }

    /// Tells the collector that the state was flushed.
    pub fn on_state_flushed(&mut self, live: &BTreeMap<u64, LiveBodyLocation>, now_ms: u64) {
        if let Some(collecting) = &mut self.collector {
            collecting.on_state_flushed(live, now_ms);
        }
    }

    /// Returns the total bytes copied by the collector.
    pub fn gc_copied_bytes(&self) -> u64 {
        self.gc_copied_bytes
            + self
                .collector
                .as_ref()
                .map_or(0, GarbageCollectorDriver::copied_bytes)
    }

    /// Returns whether the disk is too full to accept mail.
    pub fn is_disk_full(&self) -> bool {
        let open = self.open.as_ref();
        open.is_some_and(|(writer, _)| writer.segments().disk_usage().full)
    }

    pub fn crash(&mut self, rng: &mut Rng, waiting: Vec<WriteTask>, power: bool, in_write: bool) {
        if in_write
            && !waiting.is_empty()
            && let Some((writer, _)) = &mut self.open
        {
            self.disk.crash_after(rng.below(6));
            // Ignore the result: the process crashes before it could report the write.
            let _ = writer.write(&waiting);
        }
        // Even without a crash during a write, a task that ran out of space may be partly on disk.
        // Tasks left by a crash in `write` come first.
        self.in_flight.extend(waiting);
        self.open = None;
        self.gc_copied_bytes += self.collector.take().map_or(0, |it| it.copied_bytes());
        if power {
            self.disk.restart();
            self.crash_in_start = rng.one_in(4);
        } else {
            self.disk.kill_process();
        }
    }

    /// Makes the next flush or the next write fail.
    pub fn inject_io_error(&mut self, rng: &mut Rng) {
        if rng.one_in(2) {
            self.disk.fail_next_sync()
        } else {
            self.disk.fail_next_write(io::ErrorKind::Other)
        }
    }

    /// Fills `fill_percent` percent of the disk with unrelated data. `None` removes it.
    pub fn fill_disk(&mut self, fill_percent: Option<u64>) {
        let taken = fill_percent.map_or(0, |percent| DISK_CAPACITY_BYTES * percent / 100);
        self.disk.set_foreign_bytes(taken);
    }
}
