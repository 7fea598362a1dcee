//! The public handle to the history store.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use events::{
    DomainPartition, Event, EventFilter, EventId, ReportDimension, ReportQuery, ReportTable,
};

use crate::inbox::WriterJob;
use crate::query::{self, Cancellation, QueryError};
use crate::shard::ShardHistory;
use crate::shared::SharedHistoryState;
use crate::types::{
    Error, EventPage, ExportedEvents, HistoryStatistics, REPORT_ROWS_MAX, RetentionLimits,
};
use crate::writer::HistoryWriter;

/// How long a query waits for earlier appends to become visible. After that it answers without
/// them.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a caller waits for an import or a file repair. Only a hung disk takes that long.
const WRITER_JOB_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum files repaired per query, so that it terminates on a disk that corrupts every write.
const FILE_REPAIRS_PER_QUERY_MAX: usize = 256;

/// The mail event history of all shards on one node. Dropping the last clone syncs it to disk.
///
/// Methods that return a `Result` use the disk, so async callers must run them on a blocking
/// thread. They see all earlier appends. An unknown shard is treated as empty.
#[derive(Clone)]
pub struct HistoryStore {
    shared: Arc<SharedHistoryState>,
    cancellation: Cancellation,
    _writer: Arc<WriterThreadGuard>,
}

struct WriterThreadGuard(Arc<SharedHistoryState>, Option<JoinHandle<()>>);

impl Drop for WriterThreadGuard {
    fn drop(&mut self) {
        self.0.inbox.submit_job(WriterJob::Stop);
        if let Some(thread) = self.1.take() {
            let _ = thread.join();
        }
    }
}

impl HistoryStore {
    /// Opens or creates the history in `directory` (`<data>/history`). Damage and a full disk do
    /// not make it fail. Everything is kept until [`HistoryStore::set_retention`] is called.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let shared = Arc::new(SharedHistoryState::default());
        let writer = HistoryWriter::recover(directory, shared.clone())?;
        let thread = thread::Builder::new()
            .name("history".into())
            .spawn(|| writer.run())?;
        Ok(Self {
            _writer: Arc::new(WriterThreadGuard(shared.clone(), Some(thread))),
            shared,
            cancellation: Cancellation::default(),
        })
    }

    /// Returns a handle whose searches and reports end with [`Error::Cancelled`] once they are
    /// cancelled.
    #[must_use]
    pub fn until(&self, cancellation: Cancellation) -> HistoryStore {
        HistoryStore {
            cancellation,
            ..self.clone()
        }
    }

    /// Records the events of the Raft log entries in `entries`. `events` must be sorted by ID.
    /// Never waits for the disk.
    ///
    /// Pass every entry from index 1 on, including those without events. Skipped entries are
    /// recorded as missing (a gap), and so are those that do not fit in the buffer. Entries that
    /// were already passed are ignored.
    pub fn append(&self, shard: u32, entries: RangeInclusive<u64>, events: Vec<Event>) {
        self.shared.inbox.append_events(shard, entries, &events);
    }

    /// Makes all earlier appends durable, with one fsync. Returns false on a timeout or a failed
    /// write; a crash may then leave a gap.
    pub fn sync(&self, timeout: Duration) -> bool {
        self.submit_and_wait(WriterJob::Sync, timeout)
            .unwrap_or(false)
    }

    /// Sets the age and size limits of the history, without waiting for them to take effect.
    pub fn set_retention(&self, retention: RetentionLimits) {
        if std::mem::replace(&mut *self.shared.retention.lock(), retention) != retention {
            self.shared.inbox.submit_job(WriterJob::Maintain);
        }
    }

    /// Sets the current time used for retention, in ms since the Unix epoch, in place of the wall
    /// clock, which may jump. The caller keeps it up to date.
    pub fn set_retention_time(&self, time_ms: u64) {
        *self.shared.retention_time_ms.lock() = Some(time_ms);
    }

    /// Records that the Raft log resumes after `index`, as it does after a snapshot is installed.
    /// Entries up to `index` that were never appended are immediately recorded as missing.
    pub fn skip_to_log_index(&self, shard: u32, index: u64) {
        self.shared.inbox.submit_job(WriterJob::Skip(shard, index));
    }

    /// Deletes the history of a shard, without waiting.
    pub fn remove_shard(&self, shard: u32) {
        self.shared.inbox.submit_job(WriterJob::Remove(shard));
    }

    /// Registers `listener` to be called with the shard number whenever new events or a new gap can
    /// be read. It runs on the store's thread, so it must neither block nor own a `HistoryStore`.
    pub fn add_event_listener(&self, listener: impl Fn(u32) + Send + 'static) {
        self.shared.listeners.lock().push(Box::new(listener));
    }

    /// Returns the numbers of the shards that have history in this store.
    pub fn shard_numbers(&self) -> Vec<u32> {
        self.shared.shards.lock().keys().copied().collect()
    }

    /// Returns the index of the shard's last Raft log entry that the store has processed, or 0 if
    /// there is none.
    pub fn last_log_index(&self, shard: u32) -> u64 {
        self.shared.shard_snapshot(shard).last
    }

    /// Returns the ranges of Raft log entries whose events are missing, oldest first. Ranges
    /// removed by retention are not included.
    pub fn missing_log_ranges(&self, shard: u32) -> Vec<RangeInclusive<u64>> {
        self.shared
            .shard_snapshot(shard)
            .gaps()
            .iter()
            .map(|gap| gap.log_index_range())
            .collect()
    }

    /// Returns statistics for metrics.
    pub fn statistics(&self) -> HistoryStatistics {
        self.shared.statistics()
    }

    /// Returns up to `limit` events after the cursor `after`, from that cursor's shard. If events
    /// after the cursor have expired, a gap marker comes first. A gap marker's ID has the last
    /// missing log index and the number `u32::MAX`.
    pub fn read(
        &self,
        after: EventId,
        filter: &EventFilter,
        limit: usize,
    ) -> Result<EventPage, Error> {
        self.run_query_with_repair(&[after.shard], filter.tenant.as_deref(), |shards| {
            query::read_page(&shards[0], after, filter, limit)
        })
    }

    /// Returns the cursor before the first event or gap marker at or after `time_ms`. Pass
    /// `u64::MAX` to seek to the end.
    pub fn cursor_at_time(&self, shard: u32, time_ms: u64) -> Result<EventId, Error> {
        self.run_query_with_repair(&[shard], None, |shards| {
            query::cursor_at_time(&shards[0], time_ms)
        })
    }

    /// Returns the newest `limit` matching events, oldest first, including gap markers for missing
    /// history.
    pub fn find_events(
        &self,
        shards: &[u32],
        filter: &EventFilter,
        limit: usize,
    ) -> Result<Vec<Event>, Error> {
        let filter = EventFilter {
            since_ms: filter.since_ms.max(self.shared.retention_cutoff_ms()),
            ..filter.clone()
        };
        self.run_query_with_repair(shards, filter.tenant.as_deref(), |shards| {
            query::find_newest_events(shards, &filter, limit, &self.cancellation)
        })
    }

    /// Computes an exact report of event counts. A query for the `top` rows by domain works even if
    /// there are more than [`REPORT_ROWS_MAX`] rows to choose from.
    pub fn compute_report(
        &self,
        shards: &[u32],
        query: &ReportQuery,
    ) -> Result<ReportTable, Error> {
        let can_split = query.group_by.contains(&ReportDimension::Domain)
            && (1..=REPORT_ROWS_MAX).contains(&query.top);
        let mut table = ReportTable::default();
        let mut parts = vec![DomainPartition::default()];
        while let Some(part) = parts.pop() {
            match (
                self.compute_report_partition(shards, query, part),
                part.split(),
            ) {
                (Err(Error::TooManyRows), Some(halves)) if can_split => parts.extend(halves),
                (whole, _) if part.depth == 0 => return whole,
                (rows, _) => {
                    table.merge(rows?);
                    table.sort_and_keep_top_rows(query.top);
                }
            }
        }
        Ok(table)
    }

    /// Computes the report for one hash partition of the recipient domains, for a caller that
    /// merges reports from several nodes.
    pub fn compute_report_partition(
        &self,
        shards: &[u32],
        query: &ReportQuery,
        part: DomainPartition,
    ) -> Result<ReportTable, Error> {
        let query = ReportQuery {
            since_ms: query.since_ms.max(self.shared.retention_cutoff_ms()),
            ..query.clone()
        };
        self.run_query_with_repair(shards, query.tenant.as_deref(), |shards| {
            query::compute_report(shards, &query, part, &self.cancellation)
        })
    }

    /// Encodes this replica's events of the Raft log entries in `entries` for transfer to another
    /// replica, about 1 MiB per call.
    pub fn export_events(
        &self,
        shard: u32,
        entries: RangeInclusive<u64>,
    ) -> Result<ExportedEvents, Error> {
        self.run_query_with_repair(&[shard], None, |shards| {
            query::export_events(&shards[0], &entries)
        })
    }

    /// Durably fills ranges of missing events from another replica's export, ignoring events that
    /// are already stored. Returns the number of Raft log entries that are no longer missing.
    pub fn import_events(&self, shard: u32, bytes: &[u8]) -> Result<u64, Error> {
        let import = crate::format::export::decode(shard, bytes).ok_or(Error::InvalidExport)?;
        Ok(self.submit_and_wait(
            |reply| WriterJob::Import(shard, import, reply),
            WRITER_JOB_TIMEOUT,
        )??)
    }

    fn submit_and_wait<T>(
        &self,
        job: impl FnOnce(mpsc::Sender<T>) -> WriterJob,
        timeout: Duration,
    ) -> io::Result<T> {
        let (reply, answer) = mpsc::channel();
        self.shared.inbox.submit_job(job(reply));
        answer
            .recv_timeout(timeout)
            .map_err(|_| io::ErrorKind::TimedOut.into())
    }

    /// Runs a query about one tenant or all on a snapshot of the shards. If it meets a damaged
    /// file, that is repaired and the query starts again.
    fn run_query_with_repair<T>(
        &self,
        shards: &[u32],
        tenant: Option<&str>,
        run: impl Fn(&[Arc<ShardHistory>]) -> Result<T, QueryError>,
    ) -> Result<T, Error> {
        self.shared
            .inbox
            .wait_until_appends_visible(CATCH_UP_TIMEOUT);
        let shards: std::collections::BTreeSet<u32> = shards.iter().copied().collect();
        for _ in 0..FILE_REPAIRS_PER_QUERY_MAX {
            let snapshot: Vec<_> = shards
                .iter()
                .map(|shard| self.shared.shard_snapshot(*shard))
                .map(|shard| match tenant {
                    Some(tenant) => shard.for_tenant(tenant),
                    None => shard,
                })
                .collect();
            match run(&snapshot) {
                Ok(answer) => return Ok(answer),
                Err(QueryError::Other(error)) => return Err(error),
                Err(QueryError::Damaged(segment)) => self.submit_and_wait(
                    |reply| WriterJob::Repair(segment, reply),
                    WRITER_JOB_TIMEOUT,
                )??,
            }
        }
        Err(io::Error::other(format!(
            "more than {FILE_REPAIRS_PER_QUERY_MAX} event history files are corrupt; check this \
             queue node's disk"
        ))
        .into())
    }
}
