//! The history store's writer thread, which makes every change to the shards and their files.

mod directory;
mod journal;
mod maintenance;
mod repair;
mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::directory::{HistoryDirectory, JOURNAL_FILE_NAME, read_damaged_file};
use self::journal::Journal;
use crate::format::run::EventRun;
use crate::format::segment::{Segment, SegmentBuilder};
use crate::inbox::{WriterBatch, WriterJob};
use crate::shared::SharedHistoryState;
use crate::types::RetentionLimits;

/// Size in bytes at which a shard's in-memory events are written to a segment file. That is about
/// 4,000 events for two fsyncs.
const BUFFERED_EVENT_BYTES_MAX: usize = 1 << 20;
/// Journal size in bytes that triggers a rewrite. Startup reads the whole journal. The in-memory
/// events of all shards together may use a third of this.
const JOURNAL_BYTES_MAX: u64 = 48 << 20;
/// Lower bound of the journal's size limit, so that rewrites stay rare with a small retention.
const JOURNAL_BYTES_MIN: u64 = 96 << 10;
/// How often an idle store looks for expired events.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

pub struct HistoryWriter {
    shared: Arc<SharedHistoryState>,
    directory: HistoryDirectory,
    journal: Journal,
    retention: RetentionLimits,
    /// Shards with new segments, which may need merging.
    merge_candidates: BTreeSet<u32>,
    /// Whether the deletion of old events was interrupted to let other work through.
    has_more_to_delete: bool,
    last_maintenance: Instant,
    last_journal_rewrite: Instant,
}

impl HistoryWriter {
    pub fn recover(path: &Path, shared: Arc<SharedHistoryState>) -> io::Result<Self> {
        let mut this = Self {
            directory: HistoryDirectory::load(path, &shared)?,
            shared,
            journal: Journal::default(),
            retention: RetentionLimits::default(),
            merge_candidates: BTreeSet::new(),
            has_more_to_delete: false,
            last_maintenance: Instant::now(),
            last_journal_rewrite: Instant::now(),
        };
        let records = read_damaged_file(&path.join(JOURNAL_FILE_NAME))?;
        this.journal.size_bytes = records.len() as u64;
        this.shared.counters.lock().disk_bytes = this.journal.size_bytes;
        for (shard, run) in EventRun::scan_journal(&records) {
            if let Some(run) = this.trim_known_entries(shard, run) {
                this.push(shard, run);
            }
        }
        Ok(this)
    }

    pub fn run(mut self) {
        loop {
            let timeout = if self.merge_candidates.is_empty() && !self.has_more_to_delete {
                MAINTENANCE_INTERVAL
            } else {
                Duration::ZERO
            };
            let batch = self.shared.inbox.take_batch(timeout);
            let stop = batch.jobs.iter().any(|job| matches!(job, WriterJob::Stop));
            self.process_batch(batch);
            if stop {
                return;
            }
            self.merge_one_segment_group();
        }
    }

    fn process_batch(&mut self, WriterBatch { runs, jobs, .. }: WriterBatch) {
        let retention = *self.shared.retention.lock();
        let limits_changed = std::mem::replace(&mut self.retention, retention) != retention;
        // Handle shard removals before appends. The inbox has already dropped the events that were
        // queued before each removal.
        for job in &jobs {
            if let WriterJob::Remove(shard) = job {
                self.remove(*shard);
            }
        }
        let mut changed = BTreeSet::new();
        if retention.days == 0 {
            self.shared
                .all_shard_snapshots()
                .iter()
                .for_each(|shard| self.remove(shard.number));
        } else {
            changed = self.append_event_runs(runs);
            for job in &jobs {
                if let WriterJob::Skip(shard, index) = *job
                    && index > self.shared.shard_snapshot(shard).last
                {
                    self.push(shard, EventRun::position_marker(index));
                    self.journal.close();
                    changed.insert(shard);
                }
            }
        }
        if limits_changed || self.last_maintenance.elapsed() >= MAINTENANCE_INTERVAL {
            self.run_periodic_maintenance();
        }
        self.flush_largest_event_buffers();
        if !self.merge_candidates.is_empty() || self.has_more_to_delete {
            self.delete_expired_segments();
        }
        self.shared.inbox.mark_batch_done();
        for listener in self.shared.listeners.lock().iter() {
            changed.iter().copied().for_each(listener);
        }
        if self.journal.size_bytes > self.journal_size_limit_bytes() {
            self.journal.close();
        }
        if self.journal.needs_rewrite() {
            self.journal
                .rewrite(&self.directory, &self.shared.all_shard_snapshots());
            self.last_journal_rewrite = Instant::now();
        }
        self.shared.counters.lock().disk_bytes = self.journal.size_bytes;
        for job in jobs {
            // Ignore send errors: a caller that timed out has dropped its receiver.
            match job {
                WriterJob::CatchUp(reply) => _ = reply.send(()),
                WriterJob::Sync(reply) => _ = reply.send(self.journal.sync()),
                WriterJob::Import(shard, import, reply) => {
                    _ = reply.send(self.import_events(shard, &import))
                }
                WriterJob::Repair(segment, reply) => _ = reply.send(self.repair_segment(segment)),
                WriterJob::Stop => _ = self.journal.sync(),
                WriterJob::Skip(..) | WriterJob::Remove(_) | WriterJob::Maintain => {}
            }
        }
    }

    fn journal_size_limit_bytes(&self) -> u64 {
        (self.retention.max_bytes / 8).clamp(JOURNAL_BYTES_MIN, JOURNAL_BYTES_MAX)
    }

    /// Adds event runs to their shards and to the journal. Returns the shards that have new events
    /// or new missing ranges.
    fn append_event_runs(&mut self, runs: BTreeMap<u32, Vec<EventRun>>) -> BTreeSet<u32> {
        let mut changed = BTreeSet::new();
        let mut records =
            Vec::with_capacity(runs.values().flatten().map(EventRun::memory_bytes).sum());
        for (shard, runs) in runs {
            // A power failure can corrupt the journal's unsynced end. The Raft log is then replayed
            // from an earlier point, so use the replayed events to restore any that are missing.
            let last = self.shared.shard_snapshot(shard).last;
            if runs.iter().any(|run| run.span.first <= last)
                && let Err(error) = self.store_missing_events(shard, &runs)
            {
                tracing::warn!(shard, %error, "failed to restore missing events from the Raft log \
                 to the event history; check the disk");
            }
            for run in runs {
                let Some(run) = self.trim_known_entries(shard, run) else {
                    continue;
                };
                let next = self.shared.shard_snapshot(shard).last + 1;
                if run.is_position_marker() {
                    let last = run.span.last;
                    tracing::warn!(
                        shard,
                        first = next,
                        last,
                        "events are missing from the event history because the disk was too slow"
                    );
                    self.shared.update_shard(shard, |shard| {
                        shard.record_gap_cause(
                            next..=last,
                            "the queue node's disk was too slow \
                         to store the events",
                        )
                    });
                }
                if run.span.events > 0 || run.span.first > next {
                    changed.insert(shard);
                }
                self.shared.counters.lock().appended += run.span.events;
                run.write(shard, &mut records);
                self.push(shard, run);
            }
        }
        self.journal.append(&records);
        changed
    }

    /// Writes the largest in-memory event buffers to segment files until the rest use at most a
    /// third of the journal's size limit.
    fn flush_largest_event_buffers(&mut self) {
        let mut tails: Vec<_> = self
            .shared
            .all_shard_snapshots()
            .iter()
            .map(|shard| (shard.in_memory_bytes() as u64, shard.number))
            .collect();
        tails.sort_unstable();
        let mut kept = 0;
        for (bytes, shard) in tails {
            kept += bytes;
            if kept > self.journal_size_limit_bytes() / 3 {
                self.flush_buffered_events(shard);
            }
        }
    }

    /// Returns the part of `run` after the shard's last known log entry, or `None` if all of it is
    /// already known.
    fn trim_known_entries(&self, shard: u32, run: EventRun) -> Option<EventRun> {
        let last = self.shared.shard_snapshot(shard).last;
        (run.span.last > last).then(|| {
            if run.span.first > last {
                run
            } else {
                run.slice_by_log_index(last + 1, run.span.last)
            }
        })
    }

    fn push(&mut self, shard: u32, run: EventRun) {
        if run.span.first > self.shared.shard_snapshot(shard).last + 1 {
            self.flush_buffered_events(shard);
        }
        self.shared.update_shard(shard, |shard| shard.push(run));
        if self.shared.shard_snapshot(shard).in_memory_bytes() >= BUFFERED_EVENT_BYTES_MAX {
            self.flush_buffered_events(shard);
        }
    }

    /// Writes a shard's in-memory events to a segment file. If the write fails, they are recorded
    /// as missing.
    fn flush_buffered_events(&mut self, number: u32) {
        let shard = self.shared.shard_snapshot(number);
        let Some(span) = shard.in_memory_span() else {
            return;
        };
        let written = self.write_runs_as_segment(number, &shard.tail);
        if let Err(error) = &written {
            tracing::warn!(shard = number, events = span.events, %error, "events are missing from the event history because a write failed; check the disk");
            self.shared.counters.lock().lost_to_write_errors += span.events;
        }
        self.shared.update_shard(number, |shard| {
            shard.tail.clear();
            match written {
                Ok(segment) => shard.replace_segments(&[], [segment]),
                Err(_) => shard.record_gap_cause(
                    span.first..=span.last,
                    "the events could not be \
                     written because the queue node's disk was full or failed",
                ),
            }
        });
    }

    /// Writes consecutive runs (batches of encoded events) of one shard as a single segment file.
    fn write_runs_as_segment(&mut self, shard: u32, runs: &[Arc<EventRun>]) -> io::Result<Segment> {
        let mut builder = SegmentBuilder::default();
        if let Some(span) = runs.iter().map(|run| run.span).reduce(|a, b| a.join(b)) {
            let mut rows = Vec::with_capacity(span.events as usize);
            runs.iter().for_each(|run| rows.extend(run.rows()));
            builder.add_rows(span.first, span.last, &rows);
        }
        let segment = self.directory.write_segment(shard, builder)?;
        self.merge_candidates.insert(shard);
        Ok(segment)
    }

    fn remove(&mut self, number: u32) {
        let removed = self.shared.shards.lock().remove(&number);
        if let Some(shard) = removed {
            shard
                .segments
                .iter()
                .for_each(|segment| segment.mark_for_deletion());
            self.directory
                .remove_retention_floor_file(number, shard.floor);
            self.remove_tenant_floor_files(&shard, u64::MAX);
            self.journal.close();
        }
    }
}
