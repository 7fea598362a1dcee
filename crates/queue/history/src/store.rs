//! The public handle to the history store.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use events::{Dimension, DomainPartition, Event, EventId, Filter, ReportQuery, Table};

use crate::inbox::Job;
use crate::query::{self, QueryError};
use crate::shard::Shard;
use crate::shared::Shared;
use crate::types::{Error, Export, Page, REPORT_ROWS_MAX, Retention, Statistics};
use crate::writer::Writer;

/// How long a query waits for earlier appends to become visible. After that it answers without
/// them.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a caller waits for an import or a repair. Only a hanging disk takes that long.
const JOB_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum files repaired per query, so that it terminates on a disk that corrupts every write.
const REPAIRS_MAX: usize = 256;

/// The history of all shards of one node. Dropping the last clone syncs it.
///
/// Methods that return a `Result` use the disk, so async callers run them on a blocking thread.
/// They see all earlier appends. A shard that the store does not know is an empty one.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
    _writer: Arc<WriterThread>,
}

struct WriterThread(Arc<Shared>, Option<JoinHandle<()>>);

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.0.inbox.submit(Job::Stop);
        if let Some(thread) = self.1.take() {
            let _ = thread.join();
        }
    }
}

impl Store {
    /// Opens or creates the history in `directory` (`<data>/history`). Damage and a full disk do
    /// not make it fail. Everything is kept until [`Store::set_retention`] is called.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let writer = Writer::recover(directory, shared.clone())?;
        let thread = thread::Builder::new()
            .name("history".into())
            .spawn(|| writer.run())?;
        Ok(Self {
            _writer: Arc::new(WriterThread(shared.clone(), Some(thread))),
            shared,
        })
    }

    /// Records the events of these log entries, given in order of id. It never waits for the disk.
    ///
    /// Pass every entry from index 1 on, including those without events: skipped entries become a
    /// gap, and so do those for which the buffer has no room. Entries that were passed before are
    /// ignored.
    pub fn append(&self, shard: u32, entries: RangeInclusive<u64>, events: Vec<Event>) {
        self.shared.inbox.append(shard, entries, &events);
    }

    /// Makes all earlier appends durable, with one fsync. Returns false on a timeout or a failed
    /// write; a crash may then leave a gap.
    pub fn sync(&self, timeout: Duration) -> bool {
        self.submit_and_wait(Job::Sync, timeout).unwrap_or(false)
    }

    /// Sets the limits, without waiting for them to take effect.
    pub fn set_retention(&self, retention: Retention) {
        if std::mem::replace(&mut *self.shared.retention.lock(), retention) != retention {
            self.shared.inbox.submit(Job::Maintain);
        }
    }

    /// Makes retention go by this time instead of the wall clock, which may jump. The caller keeps
    /// it up to date.
    pub fn set_retention_time(&self, time_ms: u64) {
        *self.shared.retention_time_ms.lock() = Some(time_ms);
    }

    /// Records that the log continues after `index`, as it does after a snapshot. Missing entries
    /// up to there become a gap immediately.
    pub fn skip_to(&self, shard: u32, index: u64) {
        self.shared.inbox.submit(Job::Skip(shard, index));
    }

    /// Deletes the history of a shard, without waiting.
    pub fn remove_shard(&self, shard: u32) {
        self.shared.inbox.submit(Job::Remove(shard));
    }

    /// Registers `listener` to be called with the shard number whenever new events or a new gap can
    /// be read. It runs on the store's thread, so it must neither block nor own a `Store`.
    pub fn on_events(&self, listener: impl Fn(u32) + Send + 'static) {
        self.shared.listeners.lock().push(Box::new(listener));
    }

    /// The shards that have a history here.
    pub fn shards(&self) -> Vec<u32> {
        self.shared.shards.lock().keys().copied().collect()
    }

    /// The last entry that the store's thread has processed; 0 if there is none.
    pub fn last_index(&self, shard: u32) -> u64 {
        self.shared.shard(shard).last
    }

    /// The entries whose events are missing, oldest first. What retention removed is not among
    /// them.
    pub fn gaps(&self, shard: u32) -> Vec<RangeInclusive<u64>> {
        self.shared
            .shard(shard)
            .gaps()
            .iter()
            .map(|gap| gap.entries())
            .collect()
    }

    /// Returns statistics for metrics.
    pub fn statistics(&self) -> Statistics {
        self.shared.statistics()
    }

    /// Up to `limit` events that follow the cursor in its shard. A cursor behind retention gets a
    /// gap first. A gap's id has the last missing index and the number `u32::MAX`.
    pub fn read(&self, after: EventId, filter: &Filter, limit: usize) -> Result<Page, Error> {
        self.query(&[after.shard], |shards| {
            query::read(&shards[0], after, filter, limit)
        })
    }

    /// The cursor before the first event or gap at or after that time. `u64::MAX` gives the end.
    pub fn seek(&self, shard: u32, time_ms: u64) -> Result<EventId, Error> {
        self.query(&[shard], |shards| query::seek(&shards[0], time_ms))
    }

    /// The newest `limit` events and gaps that match, oldest first.
    pub fn find(&self, shards: &[u32], filter: &Filter, limit: usize) -> Result<Vec<Event>, Error> {
        let filter = Filter {
            since_ms: filter.since_ms.max(self.shared.cutoff_ms()),
            ..filter.clone()
        };
        self.query(shards, |shards| query::find(shards, &filter, limit))
    }

    /// An exact report. With `top` and by domain, it may be chosen from more than
    /// [`REPORT_ROWS_MAX`] rows.
    pub fn report(&self, shards: &[u32], query: &ReportQuery) -> Result<Table, Error> {
        let can_split =
            query.by.contains(&Dimension::Domain) && (1..=REPORT_ROWS_MAX).contains(&query.top);
        let mut table = Table::default();
        let mut parts = vec![DomainPartition::default()];
        while let Some(part) = parts.pop() {
            match (self.report_part(shards, query, part), part.split()) {
                (Err(Error::TooManyRows), Some(halves)) if can_split => parts.extend(halves),
                (whole, _) if part.depth == 0 => return whole,
                (rows, _) => {
                    table.merge(rows?);
                    table.keep_top(query.top);
                }
            }
        }
        Ok(table)
    }

    /// The report on one part of the recipient domains, for a caller that merges the reports of
    /// several nodes.
    pub fn report_part(
        &self,
        shards: &[u32],
        query: &ReportQuery,
        part: DomainPartition,
    ) -> Result<Table, Error> {
        let query = ReportQuery {
            since_ms: query.since_ms.max(self.shared.cutoff_ms()),
            ..query.clone()
        };
        self.query(shards, |shards| query::report(shards, &query, part))
    }

    /// Exports this replica's events for these entries, about 1 MiB at a time.
    pub fn export(&self, shard: u32, entries: RangeInclusive<u64>) -> Result<Export, Error> {
        self.query(&[shard], |shards| query::export(&shards[0], &entries))
    }

    /// Fills gaps with a peer's export, durably, and ignores the rest of it. Returns the number of
    /// entries that are no longer missing.
    pub fn import(&self, shard: u32, bytes: &[u8]) -> Result<u64, Error> {
        let import = crate::format::export::decode(shard, bytes).ok_or(Error::InvalidExport)?;
        Ok(self.submit_and_wait(|reply| Job::Import(shard, import, reply), JOB_TIMEOUT)??)
    }

    fn submit_and_wait<T>(
        &self,
        job: impl FnOnce(mpsc::Sender<T>) -> Job,
        timeout: Duration,
    ) -> io::Result<T> {
        let (reply, answer) = mpsc::channel();
        self.shared.inbox.submit(job(reply));
        answer
            .recv_timeout(timeout)
            .map_err(|_| io::ErrorKind::TimedOut.into())
    }

    /// Runs a query on a snapshot of the shards. If it meets a damaged file, that is repaired and
    /// the query starts again.
    fn query<T>(
        &self,
        shards: &[u32],
        run: impl Fn(&[Arc<Shard>]) -> Result<T, QueryError>,
    ) -> Result<T, Error> {
        self.shared.inbox.catch_up(CATCH_UP_TIMEOUT);
        let shards: std::collections::BTreeSet<u32> = shards.iter().copied().collect();
        for _ in 0..REPAIRS_MAX {
            let snapshot: Vec<_> = shards
                .iter()
                .map(|shard| self.shared.shard(*shard))
                .collect();
            match run(&snapshot) {
                Ok(answer) => return Ok(answer),
                Err(QueryError::Other(error)) => return Err(error),
                Err(QueryError::Damaged(segment)) => {
                    self.submit_and_wait(|reply| Job::Repair(segment, reply), JOB_TIMEOUT)??
                }
            }
        }
        Err(io::Error::other(format!("more than {REPAIRS_MAX} files are damaged")).into())
    }
}
