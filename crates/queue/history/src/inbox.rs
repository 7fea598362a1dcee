//! The bounded buffer between callers and the store's thread.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use events::{Event, Kind};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::format::export::Import;
use crate::format::row::Row;
use crate::format::run::EventRun;
use crate::format::segment::Segment;

/// Buffer size in bytes beyond which appends are dropped. This holds over 100,000 events, or
/// seconds of a disk stall at full load.
pub const BUFFER_BYTES_MAX: usize = 32 << 20;
/// How long appended events are batched before they are written, so that the writer thread wakes up
/// rarely.
const LINGER: Duration = Duration::from_millis(50);
/// Maximum pending jobs. Beyond this, jobs that expect a reply fail immediately. Jobs pile up only
/// while the disk hangs.
const JOBS_MAX: usize = 256;

/// A request to the history store's writer thread, other than appending events.
pub enum Job {
    /// Replies when earlier appends are visible.
    CatchUp(Sender<()>),
    /// Replies whether earlier appends are durable.
    Sync(Sender<bool>),
    Import(u32, Import, Sender<io::Result<u64>>),
    Repair(Arc<Segment>, Sender<io::Result<()>>),
    Remove(u32),
    Skip(u32, u64),
    Maintain,
    Stop,
}

/// The work handled in one iteration of the store's thread.
#[derive(Default)]
pub struct Batch {
    pub runs: BTreeMap<u32, Vec<EventRun>>,
    pub jobs: Vec<Job>,
    bytes: usize,
}

#[derive(Default)]
struct InboxState {
    batch: Batch,
    /// Whether the writer thread is still processing a batch that it has taken.
    busy: bool,
    lost: u64,
}

#[derive(Default)]
pub struct Inbox {
    state: Mutex<InboxState>,
    wake: Condvar,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.jobs.is_empty()
    }
}

impl Inbox {
    fn state(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock()
    }

    pub fn append(&self, shard: u32, entries: RangeInclusive<u64>, events: &[Event]) {
        let (first, last) = ((*entries.start()).max(1), *entries.end());
        if first > last {
            return;
        }
        let InboxState { batch, lost, .. } = &mut *self.state();
        if batch.is_empty() {
            self.wake.notify_one();
        }
        let runs = batch.runs.entry(shard).or_default();
        if batch.bytes >= BUFFER_BYTES_MAX {
            *lost += events.len() as u64;
            let earlier = runs
                .pop_if(|run| run.is_position())
                .map_or(0, |run| run.span.last);
            runs.push(EventRun::position(last.max(earlier)));
            return;
        }
        let stored =
            |event: &&Event| event.kind != Kind::Gap && (first..=last).contains(&event.id.index);
        let rows = events.iter().filter(stored).map(Row::new);
        match runs.last_mut().filter(|run| run.can_append(first)) {
            Some(run) => {
                batch.bytes -= run.memory_bytes();
                run.extend(last, rows);
            }
            None => runs.push(EventRun::new(first, last, rows)),
        }
        batch.bytes += runs.last().map_or(0, EventRun::memory_bytes);
    }

    pub fn submit(&self, job: Job) {
        let batch = &mut self.state().batch;
        match &job {
            Job::Remove(shard) => {
                batch.runs.remove(shard);
                batch
                    .jobs
                    .retain(|job| !matches!(job, Job::Skip(skipped, _) if skipped == shard));
            }
            Job::Skip(..) | Job::Stop => {}
            _ if batch.jobs.len() >= JOBS_MAX => return,
            _ => {}
        }
        batch.jobs.push(job);
        self.wake.notify_one();
    }

    /// Waits until queries see all earlier appends.
    pub fn catch_up(&self, timeout: Duration) {
        let state = self.state();
        if state.busy || !state.batch.is_empty() {
            drop(state);
            let (reply, answer) = mpsc::channel();
            self.submit(Job::CatchUp(reply));
            let _ = answer.recv_timeout(timeout);
        }
    }

    /// Waits for pending events or jobs and takes them all. Returns an empty batch on timeout.
    pub fn take(&self, timeout: Duration) -> Batch {
        let mut state = self.state();
        self.wake
            .wait_while_for(&mut state, |state| state.batch.is_empty(), timeout);
        self.wake
            .wait_while_for(&mut state, |state| state.batch.jobs.is_empty(), LINGER);
        state.busy = true;
        std::mem::take(&mut state.batch)
    }

    /// Marks the taken batch as visible to queries.
    pub fn finish(&self) {
        self.state().busy = false;
    }

    pub fn lost(&self) -> u64 {
        self.state().lost
    }
}
