//! Segment garbage collector: picks a source segment, copies its live bodies and waits until the
//! metadata durably points to the copies. It has no threads or clock. `runtime::collect_thread`
//! drives it, as do tests that crash after any operation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wal::{
    CollectedWriter, DiskUsage, Location, LogReader, LogWriter, ReadError, RelocatedEntry,
    SegmentCursor, SegmentInfo, SegmentItem, Segments,
};

use super::copy::{CollectError, is_current_location, read_verified_body};
use super::plan::copy_bytes;
use super::read::SEGMENT_MISSING;
use super::{BodyIndex, CollectConfig, CollectionChoice, CorruptBody, Move, MoveBatch, Planner};
use crate::state::SegmentLiveData;

/// Maximum metadata rows scanned per step.
const MAX_ROWS_PER_STEP: usize = 4_096;

/// Maximum records scanned per step. Bounds the work for a segment with no live data.
const MAX_RECORDS_PER_STEP: usize = 16_384;

/// The log's garbage collector, owned by one thread.
pub struct Collector {
    pub(super) config: CollectConfig,
    pub(super) segments: Segments,
    pub(super) reader: LogReader,
    pub(super) writer: CollectedWriter,
    pub(super) index: Arc<dyn BodyIndex>,
    planner: Planner,
    pub(super) live: BTreeMap<u64, SegmentLiveData>,
    job: Option<Job>,
    examination: Option<Examination>,
    /// Source segments whose readable bodies are all copied, with the sequence number of their last
    /// moves.
    copied: BTreeMap<u64, u64>,
    /// Segments to check against their metadata rows. Those with a generation are also being
    /// collected.
    suspects: BTreeMap<u64, Option<u32>>,
    /// Source segments already examined once. Any body still live in them is corrupt.
    examined: BTreeSet<u64>,
    /// Segments with corruption. Startup reads all log segments and fails on corruption, so their
    /// live data is moved, regardless of cost, once the Raft log no longer needs them.
    corrupt_segments: BTreeSet<u64>,
    pub(super) number: u64,
    /// Bytes copied since startup.
    pub copied_bytes: u64,
}

/// Outcome of a garbage collection step.
#[derive(Debug)]
pub enum Step {
    /// There is nothing to do.
    Idle,
    /// Progress was made, with nothing for the caller to do.
    Worked {
        /// Bytes copied.
        bytes: u64,
    },
    /// Copies are durable, and the metadata rows must be updated to point to them.
    Moved(MoveBatch),
    /// Like `Moved`, but space ran out before everything was copied.
    NoRoom(MoveBatch),
    /// A segment was checked against its metadata rows.
    Examined {
        /// Bodies that were readable and were copied.
        moves: Option<MoveBatch>,
        /// Bodies that could not be read.
        damages: Vec<CorruptBody>,
    },
}

/// Breakdown of the log's disk space, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceUsage {
    /// Bytes in referenced bodies.
    pub live: u64,
    /// All other bytes in segments.
    pub dead: u64,
    /// In segments that are being collected.
    pub collecting: u64,
}

impl Collector {
    /// Creates a collector for `log`. `live` is each segment's live data according to the durable
    /// state.
    pub fn new(
        config: CollectConfig,
        log: &LogWriter,
        reader: LogReader,
        index: Arc<dyn BodyIndex>,
        live: BTreeMap<u64, SegmentLiveData>,
    ) -> Collector {
        let segments = log.segments();
        Collector {
            planner: Planner::new(config.clone(), segments.segment_bytes()),
            config,
            writer: log.gc_writer(),
            segments,
            reader,
            index,
            live,
            job: None,
            examination: None,
            copied: BTreeMap::new(),
            suspects: BTreeMap::new(),
            examined: BTreeSet::new(),
            corrupt_segments: BTreeSet::new(),
            number: 0,
            copied_bytes: 0,
        }
    }

    /// Runs one step, copying at most [`CollectConfig::step_bytes`].
    ///
    /// # Errors
    /// Returns a [`CollectError`], after which the replica node must stop.
    pub fn step(&mut self, now_ms: u64) -> Result<Step, CollectError> {
        if let Some(job) = self.job.take() {
            return self.continue_job(job, now_ms);
        }
        if let Some(examination) = self.examination.take() {
            return self.examine(examination, now_ms);
        }
        if let Some((segment, generation)) = self.suspects.pop_first() {
            self.examination = Some(Examination {
                segment,
                generation,
                from: (0, 0),
                damaged: 0,
            });
            return Ok(Step::Worked { bytes: 0 });
        }
        let disk = self.segments.disk();
        let segments = self.segments.list();
        if self.evacuate_corrupt_segment(&segments) {
            return Ok(Step::Worked { bytes: 0 });
        }
        let Some(choice) = self.planner.next(now_ms, &segments, &self.live, &disk) else {
            return Ok(Step::Idle);
        };
        self.begin(choice, now_ms);
        Ok(Step::Worked { bytes: 0 })
    }

    fn begin(&mut self, choice: CollectionChoice, now_ms: u64) {
        let CollectionChoice { source, generation } = choice;
        match SegmentCursor::begin(&self.segments, source) {
            Ok(Some(walk)) => {
                self.planner.mark_started(source);
                self.job = Some(Job {
                    source,
                    generation,
                    walk,
                });
            }
            Ok(None) => {}
            Err(error) => {
                tracing::error!(segment = source, %error, "a segment cannot be opened, its mail cannot be read: look at the disk");
                self.planner.damaged(source, now_ms);
            }
        }
    }

    fn continue_job(&mut self, mut job: Job, now_ms: u64) -> Result<Step, CollectError> {
        match self.copy_some(&mut job)? {
            None => {
                self.copied.insert(job.source, self.number);
                Ok(Step::Worked { bytes: 0 })
            }
            Some(step @ Step::NoRoom(_)) => {
                self.planner.mark_finished(job.source);
                self.planner.no_room(job.source, now_ms);
                Ok(step)
            }
            Some(step) => {
                self.job = Some(job);
                Ok(step)
            }
        }
    }

    fn examine(&mut self, mut it: Examination, now_ms: u64) -> Result<Step, CollectError> {
        if let Some(step) = self.examine_some(&mut it)? {
            self.examination = Some(it);
            return Ok(step);
        }
        if it.damaged > 0 {
            self.planner.damaged(it.segment, now_ms);
        }
        if it.generation.is_some() {
            self.examined.insert(it.segment);
            self.copied.insert(it.segment, self.number);
        }
        Ok(Step::Worked { bytes: 0 })
    }

    /// Records that the state is durable up to moves `number`, and that `live` is the live data in
    /// that state.
    pub fn on_durable(&mut self, number: u64, live: BTreeMap<u64, SegmentLiveData>, now_ms: u64) {
        self.live = live;
        self.settle_copied(number, now_ms);
    }

    fn settle_copied(&mut self, durable: u64, now_ms: u64) {
        let (ended, wait): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.copied)
            .into_iter()
            .partition(|(_, last)| *last <= durable);
        self.copied = wait;
        for source in ended.into_keys() {
            self.planner.mark_finished(source);
            let left = self.live.get(&source).map_or(0, |live| live.count);
            if left == 0 {
                self.examined.remove(&source);
            } else if self.examined.remove(&source) {
                self.planner.damaged(source, now_ms);
            } else {
                let infos = self.segments.list();
                let of = infos.iter().find(|info| info.id == source);
                let generation = of.map_or(1, |info| info.generation + 1);
                let generation = generation.min(super::plan::GENERATION_MAX);
                self.planner.mark_started(source);
                self.suspects.insert(source, Some(generation));
            }
        }
    }

    /// Flags a segment as corrupt or unreadable. Its live bodies are checked, and the segment is
    /// freed as soon as possible.
    pub fn flag_corrupt(&mut self, segment: u64) {
        self.corrupt_segments.insert(segment);
        let segments = self.segments.list();
        let of = segments.iter().find(|it| it.id == segment);
        if of.is_none_or(|it| !self.can_evacuate(it)) {
            self.suspects.entry(segment).or_insert(None);
        }
    }

    fn can_evacuate(&self, segment: &SegmentInfo) -> bool {
        segment.sealed && segment.truncated && !self.planner.is_busy(segment.id)
    }

    /// Starts collecting a corrupt segment, if one is eligible. Returns whether it did.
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
        let generation = (segment.generation + 1).min(super::plan::GENERATION_MAX);
        self.planner.mark_started(segment.id);
        self.suspects.insert(segment.id, Some(generation));
        true
    }

    /// Returns statistics for metrics and status output.
    pub fn stats(&self, now_ms: u64) -> CollectorStats {
        let disk = self.segments.disk();
        let segments = self.segments.list();
        let mut ratio: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        let mut space = SpaceUsage::default();
        let capacity = self.segments.segment_bytes();
        for segment in &segments {
            let live = self.live.get(&segment.id).copied();
            let lives = copy_bytes(live).min(capacity);
            let of = ratio.entry(segment.generation).or_default();
            *of = (of.0 + lives, of.1 + capacity);
            space.live += lives;
            space.dead += capacity - lives;
            if self.is_busy(segment) {
                space.collecting += capacity;
            }
        }
        CollectorStats {
            space,
            ratio: ratio
                .into_iter()
                .map(|(generation, (lives, all))| (generation, lives as f64 / all as f64))
                .collect(),
            pinned: self.planner.pinned(now_ms, &segments, &disk),
            damaged_segments: self.planner.damaged_segments(),
            disk,
        }
    }

    fn is_busy(&self, segment: &SegmentInfo) -> bool {
        self.copied.contains_key(&segment.id)
            || self
                .job
                .as_ref()
                .is_some_and(|job| job.source == segment.id)
    }
}

/// Statistics returned by [`Collector::stats`].
#[derive(Debug)]
pub struct CollectorStats {
    /// The log's use of its disk.
    pub space: SpaceUsage,
    /// Fraction of live data in each generation's segments.
    pub ratio: BTreeMap<u32, f64>,
    /// Age in milliseconds of the oldest retained sealed segment, by retention reason.
    pub pinned: BTreeMap<&'static str, u64>,
    /// Segments in which a living body cannot be read.
    pub damaged_segments: usize,
    /// The disk as a whole.
    pub disk: DiskUsage,
}

/// Checks a segment using the metadata rows that point to it, rather than by scanning its records.
///
/// Rows are not indexed by segment, so this is slow. It runs only when bodies remain live in a
/// source segment after all its readable records were moved, or when the scrubber found corruption.
impl Collector {
    /// Checks the next batch of rows. Returns `None` when all rows are done.
    fn examine_some(&mut self, it: &mut Examination) -> Result<Option<Step>, CollectError> {
        let rows = self.index.rows(it.from, MAX_ROWS_PER_STEP)?;
        let Some(&(replica, index, _)) = rows.last() else {
            return Ok(None);
        };
        it.from = next_key(replica, index);
        let mut bytes = 0;
        let mut bodies = Vec::new();
        let mut damages = Vec::new();
        for (replica, index, location) in rows {
            if location.segment != it.segment {
                continue;
            }
            match read_verified_body(&self.reader, location, replica, index) {
                Ok(_) if it.generation.is_none() => {}
                Ok(body) => {
                    bytes += body.data.len();
                    bodies.push((location, body));
                    if bytes >= self.config.step_bytes {
                        it.from = next_key(replica, index);
                        break;
                    }
                }
                // If the body was moved or its segment recycled meanwhile, the row now points
                // elsewhere and this is not corruption.
                Err(error)
                    if is_current_location(self.index.as_ref(), replica, index, location)? =>
                {
                    let what = match error {
                        ReadError::Recycled { .. } => SEGMENT_MISSING.to_owned(),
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
        it.damaged += damages.len();
        let moves = match it.generation {
            Some(generation) if !bodies.is_empty() => Some(self.write(generation, bodies)?),
            _ => None,
        };
        Ok(Some(Step::Examined { moves, damages }))
    }
}

impl Collector {
    /// Copies the live bodies among the next records. Returns `None` at the end of the source
    /// segment.
    fn copy_some(&mut self, job: &mut Job) -> Result<Option<Step>, CollectError> {
        let mut looked = 0;
        let mut bytes = 0;
        let mut failed = None;
        let mut ended = false;
        let mut bodies = Vec::new();
        let (index, reader, most) = (&self.index, &self.reader, self.config.step_bytes);
        let walked = job.walk.visit(|found| {
            looked += 1;
            match found {
                SegmentItem::End => ended = true,
                SegmentItem::Gap | SegmentItem::Entry { intact: false, .. } => {}
                SegmentItem::Entry {
                    group: replica,
                    index: at,
                    location,
                    intact: true,
                } => match index.locate(replica, at) {
                    Ok(Some(named)) if named == location => {
                        // Unreadable bodies are examined after the rest has been moved.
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
            tracing::error!(segment = job.source, %error, "a segment cannot be read to its end");
            ended = true;
        }
        if bodies.is_empty() {
            return Ok((!ended).then_some(Step::Worked { bytes: 0 }));
        }
        let wanted = bodies.len();
        let moves = self.write(job.generation, bodies)?;
        Ok(Some(match moves.moves.len() == wanted {
            true => Step::Moved(moves),
            false => Step::NoRoom(moves),
        }))
    }

    /// Makes copies durable.
    pub(super) fn write(
        &mut self,
        generation: u32,
        bodies: Vec<(Location, RelocatedEntry)>,
    ) -> Result<MoveBatch, CollectError> {
        let (from, bodies): (Vec<_>, Vec<_>) = bodies.into_iter().unzip();
        let copies = self
            .writer
            .write(generation, &bodies)
            .map_err(CollectError::Write)?;
        let places = from.into_iter().zip(copies.locations);
        let moves: Vec<Move> = places
            .zip(&bodies)
            .map(|((from, to), body)| Move {
                replica: body.group,
                index: body.index,
                from,
                to,
            })
            .collect();
        self.number += 1;
        let copied = moves
            .iter()
            .map(|it| u64::from(it.to.data_len) + super::plan::COPY_OVERHEAD);
        self.copied_bytes += copied.sum::<u64>();
        Ok(MoveBatch {
            number: self.number,
            moves,
            pin: copies.pin,
        })
    }
}

/// Progress of checking one segment against its metadata rows.
#[derive(Debug)]
struct Examination {
    pub segment: u64,
    /// If set, the segment is being collected and readable bodies are copied to this generation.
    pub generation: Option<u32>,
    pub from: (u32, u64),
    pub damaged: usize,
}

/// A source that is being copied.
#[derive(Debug)]
struct Job {
    pub source: u64,
    pub generation: u32,
    pub walk: SegmentCursor,
}

fn next_key(replica: u32, index: u64) -> (u32, u64) {
    match index.checked_add(1) {
        Some(next) => (replica, next),
        None => (replica.saturating_add(1), 0),
    }
}
