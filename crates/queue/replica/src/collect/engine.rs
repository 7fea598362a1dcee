//! Segment garbage collector: picks a source segment, copies its live bodies and waits until the
//! metadata durably points to the copies. It has no threads or clock. `runtime::collect_thread`
//! drives it, as do tests that crash after any operation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wal::{
    DiskUsage, GcSegmentWriter, LogReader, LogWriter, ReadError, RecordLocation, RelocatedEntry,
    SegmentCursor, SegmentInfo, SegmentScanItem, Segments,
};

use super::copy::{GarbageCollectionError, is_current_location, read_verified_body};
use super::plan::bytes_to_copy;
use super::read::SEGMENT_MISSING_MESSAGE;
use super::{
    BodyLocationIndex, BodyMove, BodyMoveBatch, CorruptBody, GcPlanner, LogGcConfig,
    SegmentToCollect,
};
use crate::state::SegmentLiveData;

/// Maximum number of body location rows scanned per garbage collection step.
const MAX_ROWS_PER_STEP: usize = 4_096;

/// Maximum number of log records scanned per garbage collection step. Bounds the work for a segment
/// with no live data.
const MAX_RECORDS_PER_STEP: usize = 16_384;

/// The log's garbage collector, owned by one thread.
pub struct LogGarbageCollector {
    pub(super) config: LogGcConfig,
    pub(super) segments: Segments,
    pub(super) reader: LogReader,
    pub(super) writer: GcSegmentWriter,
    pub(super) index: Arc<dyn BodyLocationIndex>,
    planner: GcPlanner,
    pub(super) live: BTreeMap<u64, SegmentLiveData>,
    job: Option<CopyJob>,
    examination: Option<SegmentCheckProgress>,
    /// Source segments whose readable bodies are all copied, each with the sequence number of its
    /// last batch of moves.
    copied: BTreeMap<u64, u64>,
    /// Log segments to verify using the metadata rows that point into them, each with an optional
    /// target generation. If one is set, the segment's readable message bodies are also copied to a
    /// segment of that generation.
    segments_to_examine: BTreeMap<u64, Option<u32>>,
    /// Source segments that were already verified using their metadata rows. Any body that is still
    /// live in such a segment is corrupt.
    examined: BTreeSet<u64>,
    /// Segments with corruption. Startup may read them and fail on the corruption, so their
    /// live data is moved, regardless of cost, once the Raft log no longer needs them.
    corrupt_segments: BTreeSet<u64>,
    pub(super) last_batch_number: u64,
    /// Bytes copied since startup.
    pub copied_bytes: u64,
}

/// Outcome of a garbage collection step.
#[derive(Debug)]
pub enum GcStepOutcome {
    /// No log segment needs garbage collection.
    Idle,
    /// Progress was made, with nothing for the caller to do.
    Worked {
        /// Bytes of message bodies copied in this step.
        bytes: u64,
    },
    /// Bodies were copied durably. The caller must update the metadata rows to point to the copies.
    Moved(BodyMoveBatch),
    /// Disk space ran out before all message bodies were copied. The caller must update the
    /// metadata rows of the bodies that were copied.
    NoRoom(BodyMoveBatch),
    /// The bodies in a segment were verified, using the metadata rows that point into the segment.
    Examined {
        /// Bodies that were readable and were copied.
        moves: Option<BodyMoveBatch>,
        /// Bodies that could not be read.
        damages: Vec<CorruptBody>,
    },
}

/// Breakdown of the log's disk space, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogSpaceUsage {
    /// Bytes of message bodies that are still referenced.
    pub live: u64,
    /// Bytes in log segments that hold no referenced body.
    pub dead: u64,
    /// Bytes in log segments that are being garbage collected.
    pub collecting: u64,
}

impl LogGarbageCollector {
    /// Creates a collector for `log`. `live` is each segment's live data according to the durable
    /// state.
    pub fn new(
        config: LogGcConfig,
        log: &LogWriter,
        reader: LogReader,
        index: Arc<dyn BodyLocationIndex>,
        live: BTreeMap<u64, SegmentLiveData>,
    ) -> LogGarbageCollector {
        let segments = log.segments();
        LogGarbageCollector {
            planner: GcPlanner::new(config.clone(), segments.segment_bytes()),
            config,
            writer: log.gc_writer(),
            segments,
            reader,
            index,
            live,
            job: None,
            examination: None,
            copied: BTreeMap::new(),
            segments_to_examine: BTreeMap::new(),
            examined: BTreeSet::new(),
            corrupt_segments: BTreeSet::new(),
            last_batch_number: 0,
            copied_bytes: 0,
        }
    }

    /// Runs one step, copying at most [`LogGcConfig::step_bytes`].
    ///
    /// # Errors
    /// Returns a [`GarbageCollectionError`], after which the replica node must stop.
    pub fn step(&mut self, now_ms: u64) -> Result<GcStepOutcome, GarbageCollectionError> {
        if let Some(job) = self.job.take() {
            return self.continue_copy_job(job, now_ms);
        }
        if let Some(examination) = self.examination.take() {
            return self.continue_segment_check(examination, now_ms);
        }
        if let Some((segment, generation)) = self.segments_to_examine.pop_first() {
            self.examination = Some(SegmentCheckProgress {
                segment,
                generation,
                next_row: (0, 0),
                corrupt_count: 0,
            });
            return Ok(GcStepOutcome::Worked { bytes: 0 });
        }
        let disk = self.segments.disk_usage();
        let segments = self.segments.list();
        if self.evacuate_corrupt_segment(&segments) {
            return Ok(GcStepOutcome::Worked { bytes: 0 });
        }
        let Some(choice) = self
            .planner
            .next_segment_to_collect(now_ms, &segments, &self.live, &disk)
        else {
            return Ok(GcStepOutcome::Idle);
        };
        self.start_copy_job(choice, now_ms);
        Ok(GcStepOutcome::Worked { bytes: 0 })
    }

    fn start_copy_job(&mut self, choice: SegmentToCollect, now_ms: u64) {
        let SegmentToCollect { source, generation } = choice;
        match SegmentCursor::open(&self.segments, source) {
            Ok(Some(walk)) => {
                self.planner.mark_collection_started(source);
                self.job = Some(CopyJob {
                    source,
                    generation,
                    cursor: walk,
                });
            }
            Ok(None) => {}
            Err(error) => {
                tracing::error!(segment = source, %error, "failed to open a Raft log segment, so the mail in it is unreadable; check the disk");
                self.planner.damaged(source, now_ms);
            }
        }
    }

    fn continue_copy_job(
        &mut self,
        mut job: CopyJob,
        now_ms: u64,
    ) -> Result<GcStepOutcome, GarbageCollectionError> {
        match self.copy_next_records(&mut job)? {
            None => {
                self.copied.insert(job.source, self.last_batch_number);
                Ok(GcStepOutcome::Worked { bytes: 0 })
            }
            Some(step @ GcStepOutcome::NoRoom(_)) => {
                self.planner.mark_collection_finished(job.source);
                self.planner.postpone_for_no_space(job.source, now_ms);
                Ok(step)
            }
            Some(step) => {
                self.job = Some(job);
                Ok(step)
            }
        }
    }

    fn continue_segment_check(
        &mut self,
        mut check: SegmentCheckProgress,
        now_ms: u64,
    ) -> Result<GcStepOutcome, GarbageCollectionError> {
        if let Some(step) = self.examine_next_rows(&mut check)? {
            self.examination = Some(check);
            return Ok(step);
        }
        if check.corrupt_count > 0 {
            self.planner.damaged(check.segment, now_ms);
        }
        if check.generation.is_some() {
            self.examined.insert(check.segment);
            self.copied.insert(check.segment, self.last_batch_number);
        }
        Ok(GcStepOutcome::Worked { bytes: 0 })
    }

    /// Records a durable state flush. `number` is the sequence number of the last batch of body
    /// moves that it includes, and `live` is each segment's live data in the flushed state.
    pub fn on_state_flushed(
        &mut self,
        number: u64,
        live: BTreeMap<u64, SegmentLiveData>,
        now_ms: u64,
    ) {
        self.live = live;
        self.finish_copied_segments(number, now_ms);
    }

    fn finish_copied_segments(&mut self, durable: u64, now_ms: u64) {
        let (ended, wait): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.copied)
            .into_iter()
            .partition(|(_, last)| *last <= durable);
        self.copied = wait;
        for source in ended.into_keys() {
            self.planner.mark_collection_finished(source);
            let left = self.live.get(&source).map_or(0, |live| live.count);
            if left == 0 {
                self.examined.remove(&source);
            } else if self.examined.remove(&source) {
                self.planner.damaged(source, now_ms);
            } else {
                let infos = self.segments.list();
                let of = infos.iter().find(|info| info.id == source);
                let generation = of.map_or(1, |info| info.generation + 1);
                let generation = generation.min(super::plan::SEGMENT_GENERATION_MAX);
                self.planner.mark_collection_started(source);
                self.segments_to_examine.insert(source, Some(generation));
            }
        }
    }

    /// Flags a segment as corrupt or unreadable. Its live bodies are checked, and the segment is
    /// freed as soon as possible.
    pub fn flag_corrupt_segment(&mut self, segment: u64) {
        self.corrupt_segments.insert(segment);
        let segments = self.segments.list();
        let of = segments.iter().find(|check| check.id == segment);
        if of.is_none_or(|check| !self.can_evacuate(check)) {
            self.segments_to_examine.entry(segment).or_insert(None);
        }
    }

    fn can_evacuate(&self, segment: &SegmentInfo) -> bool {
        segment.sealed && segment.truncated && !self.planner.is_being_collected(segment.id)
    }

    /// Starts garbage collection of a corrupt log segment, if one is eligible. Returns whether a
    /// collection was started.
    fn evacuate_corrupt_segment(&mut self, segments: &[SegmentInfo]) -> bool {
        self.corrupt_segments
            .retain(|id| segments.iter().any(|segment| segment.id == *id));
        let ready = |segment: &&SegmentInfo| {
            self.corrupt_segments.contains(&segment.id) && self.can_evacuate(segment)
        };
        let Some(segment) = segments.iter().find(ready) else {
            return false;
        };
        self.corrupt_segments.remove(&segment.id);
        // A segment without live data is freed without collection.
        if self
            .live
            .get(&segment.id)
            .is_none_or(|live| live.count == 0)
        {
            return false;
        }
        let generation = (segment.generation + 1).min(super::plan::SEGMENT_GENERATION_MAX);
        self.planner.mark_collection_started(segment.id);
        self.segments_to_examine
            .insert(segment.id, Some(generation));
        true
    }

    /// Returns statistics for metrics and status output.
    pub fn stats(&self, now_ms: u64) -> CollectorStats {
        let disk = self.segments.disk_usage();
        let segments = self.segments.list();
        let mut ratio: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        let mut space = LogSpaceUsage::default();
        let capacity = self.segments.segment_bytes();
        for segment in &segments {
            let live = self.live.get(&segment.id).copied();
            let lives = bytes_to_copy(live).min(capacity);
            let of = ratio.entry(segment.generation).or_default();
            *of = (of.0 + lives, of.1 + capacity);
            space.live += lives;
            space.dead += capacity - lives;
            if self.is_being_collected(segment) {
                space.collecting += capacity;
            }
        }
        CollectorStats {
            space,
            live_ratio: ratio
                .into_iter()
                .map(|(generation, (lives, all))| (generation, lives as f64 / all as f64))
                .collect(),
            oldest_retained_ms: self
                .planner
                .oldest_retained_by_reason(now_ms, &segments, &disk),
            damaged_segments: self.planner.damaged_segment_count(),
            disk,
        }
    }

    fn is_being_collected(&self, segment: &SegmentInfo) -> bool {
        self.copied.contains_key(&segment.id)
            || self
                .job
                .as_ref()
                .is_some_and(|job| job.source == segment.id)
    }
}

/// Statistics returned by [`LogGarbageCollector::stats`].
#[derive(Debug)]
pub struct CollectorStats {
    /// The log's use of its disk.
    pub space: LogSpaceUsage,
    /// Fraction of live data in the log segments of each generation. Data moves to a higher
    /// generation when garbage collection copies it.
    pub live_ratio: BTreeMap<u32, f64>,
    /// Age in milliseconds of the oldest retained sealed segment, by retention reason.
    pub oldest_retained_ms: BTreeMap<&'static str, u64>,
    /// Number of log segments that contain an unreadable live body.
    pub damaged_segments: usize,
    /// Usage of the whole disk.
    pub disk: DiskUsage,
}

/// Checks a segment using the metadata rows that point to it, rather than by scanning its records.
///
/// Rows are not indexed by segment, so this is slow. It runs only when bodies remain live in a
/// source segment after all its readable records were moved, or when the scrubber found corruption.
impl LogGarbageCollector {
    /// Verifies the message bodies that the next batch of metadata rows locates in the segment
    /// being checked. Returns `None` when all rows are done.
    fn examine_next_rows(
        &mut self,
        check: &mut SegmentCheckProgress,
    ) -> Result<Option<GcStepOutcome>, GarbageCollectionError> {
        let rows = self
            .index
            .list_locations(check.next_row, MAX_ROWS_PER_STEP)?;
        let Some(&(replica, index, _)) = rows.last() else {
            return Ok(None);
        };
        check.next_row = next_body_index_key(replica, index);
        let mut bytes = 0;
        let mut bodies = Vec::new();
        let mut damages = Vec::new();
        for (replica, index, location) in rows {
            if location.segment != check.segment {
                continue;
            }
            match read_verified_body(&self.reader, location, replica, index) {
                Ok(_) if check.generation.is_none() => {}
                Ok(body) => {
                    bytes += body.data.len();
                    bodies.push((location, body));
                    if bytes >= self.config.step_bytes {
                        check.next_row = next_body_index_key(replica, index);
                        break;
                    }
                }
                // If the body was moved or its segment recycled meanwhile, the row now points
                // elsewhere and this is not corruption.
                Err(error)
                    if is_current_location(self.index.as_ref(), replica, index, location)? =>
                {
                    let what = match error {
                        ReadError::Recycled { .. } => SEGMENT_MISSING_MESSAGE.to_owned(),
                        error => error.to_string(),
                    };
                    damages.push(CorruptBody {
                        replica,
                        index,
                        location,
                        reason: what,
                    });
                }
                Err(_) => {}
            }
        }
        check.corrupt_count += damages.len();
        let moves = match check.generation {
            Some(generation) if !bodies.is_empty() => {
                Some(self.write_body_copies(generation, bodies)?)
            }
            _ => None,
        };
        Ok(Some(GcStepOutcome::Examined { moves, damages }))
    }
}

impl LogGarbageCollector {
    /// Copies the live bodies among the next records. Returns `None` at the end of the source
    /// segment.
    fn copy_next_records(
        &mut self,
        job: &mut CopyJob,
    ) -> Result<Option<GcStepOutcome>, GarbageCollectionError> {
        let mut looked = 0;
        let mut bytes = 0;
        let mut failed = None;
        let mut ended = false;
        let mut bodies = Vec::new();
        let (index, reader, most) = (&self.index, &self.reader, self.config.step_bytes);
        let walked = job.cursor.visit_records(|found| {
            looked += 1;
            match found {
                SegmentScanItem::End => ended = true,
                SegmentScanItem::Gap | SegmentScanItem::Entry { intact: false, .. } => {}
                SegmentScanItem::Entry {
                    group: replica,
                    index: at,
                    location,
                    intact: true,
                } => match index.locate(replica, at) {
                    Ok(Some(named)) if named == location => {
                        // Skip unreadable bodies for now. They are examined after the segment's
                        // other bodies have been moved.
                        if let Ok(body) = read_verified_body(reader, location, replica, at) {
                            bytes += body.data.len();
                            bodies.push((location, body));
                        }
                    }
                    Ok(_) => {}
                    Err(error) => failed = Some(error),
                },
            }
            !ended && failed.is_none() && bytes < most && looked < MAX_RECORDS_PER_STEP
        });
        if let Some(error) = failed {
            return Err(error.into());
        }
        if let Err(error) = walked {
            tracing::error!(segment = job.source, %error, "failed to read a Raft log segment to the end during garbage collection");
            ended = true;
        }
        if bodies.is_empty() {
            return Ok((!ended).then_some(GcStepOutcome::Worked { bytes: 0 }));
        }
        let wanted = bodies.len();
        let moves = self.write_body_copies(job.generation, bodies)?;
        Ok(Some(if moves.moves.len() == wanted {
            GcStepOutcome::Moved(moves)
        } else {
            GcStepOutcome::NoRoom(moves)
        }))
    }

    /// Writes copies of `bodies` to a segment of the given generation, fsyncs them and returns the
    /// resulting moves.
    pub(super) fn write_body_copies(
        &mut self,
        generation: u32,
        bodies: Vec<(RecordLocation, RelocatedEntry)>,
    ) -> Result<BodyMoveBatch, GarbageCollectionError> {
        let (from, bodies): (Vec<_>, Vec<_>) = bodies.into_iter().unzip();
        let copies = self
            .writer
            .write(generation, &bodies)
            .map_err(GarbageCollectionError::Write)?;
        let places = from.into_iter().zip(copies.locations);
        let moves: Vec<BodyMove> = places
            .zip(&bodies)
            .map(|((from, to), body)| BodyMove {
                replica: body.group,
                index: body.index,
                from,
                to,
            })
            .collect();
        self.last_batch_number += 1;
        let copied = moves
            .iter()
            .map(|check| u64::from(check.to.data_len) + super::plan::BODY_COPY_OVERHEAD_BYTES);
        self.copied_bytes += copied.sum::<u64>();
        Ok(BodyMoveBatch {
            number: self.last_batch_number,
            moves,
            pin: copies.pin,
        })
    }
}

/// Progress of verifying the message bodies in one log segment, using the metadata rows that point
/// into it.
#[derive(Debug)]
struct SegmentCheckProgress {
    pub segment: u64,
    /// If set, the segment is being collected and readable bodies are copied to this generation.
    pub generation: Option<u32>,
    pub next_row: (u32, u64),
    pub corrupt_count: usize,
}

/// Progress of copying the live bodies out of one source segment.
#[derive(Debug)]
struct CopyJob {
    pub source: u64,
    pub generation: u32,
    pub cursor: SegmentCursor,
}

fn next_body_index_key(replica: u32, index: u64) -> (u32, u64) {
    match index.checked_add(1) {
        Some(next) => (replica, next),
        None => (replica.saturating_add(1), 0),
    }
}
