//! The bounded buffer of events and jobs between callers of the history store and its writer
//! thread.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use events::{Event, EventKind};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::format::export::ImportedEvents;
use crate::format::row::EventRow;
use crate::format::run::EventRun;
use crate::format::segment::Segment;

/// Buffer size in bytes beyond which appends are dropped. This holds over 100,000 events, or
/// seconds of a disk stall at full load.
pub const EVENT_BUFFER_BYTES_MAX: usize = 32 << 20;
/// How long appended events are batched before they are written, so that the writer thread wakes up
/// rarely.
const WRITE_BATCH_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of jobs waiting for the history writer thread. Beyond this, jobs that expect a
/// reply fail immediately. Jobs pile up only while the disk hangs.
const PENDING_JOBS_MAX: usize = 256;

/// A request to the history store's writer thread, other than appending events.
pub enum WriterJob {
    /// Replies once all events appended earlier are visible to queries.
    CatchUp(Sender<()>),
    /// Syncs the journal and replies whether all events appended earlier are durable.
    Sync(Sender<bool>),
    Import(u32, ImportedEvents, Sender<io::Result<u64>>),
    Repair(Arc<Segment>, Sender<io::Result<()>>),
    Remove(u32),
    Skip(u32, u64),
    Maintain,
    Stop,
}

/// The events and jobs that the history writer thread handles in one iteration.
#[derive(Default)]
pub struct WriterBatch {
    pub runs: BTreeMap<u32, Vec<EventRun>>,
    pub jobs: Vec<WriterJob>,
    bytes: usize,
}

#[derive(Default)]
struct InboxState {
    batch: WriterBatch,
    /// Whether the writer thread is still processing a batch that it has taken.
    busy: bool,
    lost: u64,
}

#[derive(Default)]
pub struct WriterInbox {
    state: Mutex<InboxState>,
    wake: Condvar,
}

impl WriterBatch {
    fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.jobs.is_empty()
    }
}

impl WriterInbox {
    fn state(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock()
    }

    pub fn append_events(&self, shard: u32, entries: RangeInclusive<u64>, events: &[Event]) {
        let (first, last) = ((*entries.start()).max(1), *entries.end());
        if first > last {
            return;
        }
        let InboxState { batch, lost, .. } = &mut *self.state();
        if batch.is_empty() {
            self.wake.notify_one();
        }
        let runs = batch.runs.entry(shard).or_default();
        if batch.bytes >= EVENT_BUFFER_BYTES_MAX {
            *lost += events.len() as u64;
            let earlier = runs
                .pop_if(|run| run.is_position_marker())
                .map_or(0, |run| run.span.last);
            runs.push(EventRun::position_marker(last.max(earlier)));
            return;
        }
        let stored = |event: &&Event| {
            event.kind != EventKind::Gap && (first..=last).contains(&event.id.index)
        };
        let rows = events.iter().filter(stored).map(EventRow::new);
        match runs.last_mut().filter(|run| run.can_append(first)) {
            Some(run) => {
                batch.bytes -= run.memory_bytes();
                run.extend(last, rows);
            }
            None => runs.push(EventRun::new(first, last, rows)),
        }
        batch.bytes += runs.last().map_or(0, EventRun::memory_bytes);
    }

    pub fn submit_job(&self, job: WriterJob) {
        let batch = &mut self.state().batch;
        match &job {
            WriterJob::Remove(shard) => {
                batch.runs.remove(shard);
                batch
                    .jobs
                    .retain(|job| !matches!(job, WriterJob::Skip(skipped, _) if skipped == shard));
            }
            WriterJob::Skip(..) | WriterJob::Stop => {}
            _ if batch.jobs.len() >= PENDING_JOBS_MAX => return,
            _ => {}
        }
        batch.jobs.push(job);
        self.wake.notify_one();
    }

    /// Waits until queries see all earlier appends.
    pub fn wait_until_appends_visible(&self, timeout: Duration) {
        let state = self.state();
        if state.busy || !state.batch.is_empty() {
            drop(state);
            let (reply, answer) = mpsc::channel();
            self.submit_job(WriterJob::CatchUp(reply));
            let _ = answer.recv_timeout(timeout);
        }
    }

    /// Waits for pending events or jobs and takes them all. Returns an empty batch on timeout.
    pub fn take_batch(&self, timeout: Duration) -> WriterBatch {
        let mut state = self.state();
        self.wake
            .wait_while_for(&mut state, |state| state.batch.is_empty(), timeout);
        self.wake.wait_while_for(
            &mut state,
            |state| state.batch.jobs.is_empty(),
            WRITE_BATCH_DELAY,
        );
        state.busy = true;
        std::mem::take(&mut state.batch)
    }

    /// Records that the writer thread has finished its current batch, so the batch's events are
    /// visible to queries.
    pub fn mark_batch_done(&self) {
        self.state().busy = false;
    }

    pub fn dropped_event_count(&self) -> u64 {
        self.state().lost
    }
}
