//! The log thread: the only writer of the on-disk Raft log, for all of a node's Raft groups.
//!
//! The thread also releases log segments, since only it sees both conditions: all of a segment's
//! entries are truncated in every group, and the last durable state flush shows no live data in the
//! segment.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use replica::node::EntryToFetch;
use replica::state::SegmentLiveData;
use wal::{
    DiskUsage, LogReader, LogWriter, REMOVED_REPLICA_TRUNCATION_POINT, RecordLocation, Segments,
    WriteError, WriteTask,
};

use crate::cluster_view::ClusterView;
use crate::event::{LogThreadEvent, RaftThreadEvent, StateThreadEvent, ThreadMailboxes};
use crate::runtime::BodyRepairer;

/// Maximum size in bytes of one batch of log writes. About this much data accumulates during one
/// disk flush.
const WRITE_BATCH_BYTES_MAX: usize = 4 << 20;

/// Delay before retrying a log write that found no disk space. Completed deliveries may free log
/// segments in the meantime.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Idle time after which the log writes a durability marker for its last batch.
const DURABILITY_MARKER_DELAY: Duration = Duration::from_millis(50);

/// The disk size divided by this number is the default limit on log data retained only for lagging
/// followers, up to [`LOG_BUDGET_MAX`]. Beyond that limit, sending a snapshot is cheaper, so the
/// log is truncated without waiting for followers that have long been unresponsive.
const LOG_BUDGET_DIVISOR: u64 = 10;

/// Upper bound in bytes for the default limit on log data retained only for lagging followers. See
/// [`LOG_BUDGET_DIVISOR`].
const LOG_BUDGET_MAX: u64 = 20 << 30;

/// The history gives way to mail, but not at once. It therefore counts as free space only up to
/// this many times the space that is really free.
const HISTORY_PER_FREE_BYTE_MAX: u64 = 3;

/// Interval between disk usage checks.
const DISK_SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// State of the log thread.
pub struct LogThread {
    pub writer: LogWriter,
    pub reader: LogReader,
    pub segments: Segments,
    pub events: Receiver<LogThreadEvent>,
    pub mailboxes: ThreadMailboxes,
    pub directory: ClusterView,
    pub health: super::NodeHealth,
    pub body_repairer: BodyRepairer,
    /// The message bodies still in use in each log segment, as of the last durable state flush.
    pub live: BTreeMap<u64, SegmentLiveData>,
    /// The index up to which each replica's state is durable, as of the last durable state flush.
    pub applied: BTreeMap<u32, u64>,
    /// Whether live data or truncation changed since segments were last released.
    pub may_release: bool,
    /// Configured budget in bytes for log retained for lagging followers.
    pub budget: Option<u64>,
    /// How long a write may keep failing for lack of disk space before the replica node closes and
    /// reopens.
    pub no_space_timeout: Duration,
    /// Configured write rate limit.
    pub write_throttle: Option<WriteThrottle>,
    /// When entries or bodies were last written.
    pub written_at: Instant,
    /// Bytes of the disk used by the metadata store.
    pub metadata_bytes: u64,
    /// Bytes of the disk used by the history.
    pub history_bytes: u64,
    /// Number of log segments at the last disk usage check.
    pub segments_at_disk_check: usize,
    pub metrics: WriteMetrics,
}

/// Handles of the metrics that every write updates, so that they are looked up once.
pub struct WriteMetrics {
    flush_seconds: metrics::Histogram,
    bytes: metrics::Counter,
}

impl WriteMetrics {
    /// Registers the metrics with the installed recorder.
    pub fn register() -> WriteMetrics {
        WriteMetrics {
            flush_seconds: metrics::histogram!("postroad_log_flush_seconds"),
            bytes: metrics::counter!("postroad_log_bytes_total"),
        }
    }
}

/// Limits disk writes to a byte rate. Idle time earns no credit, so other users of the device never
/// see a burst.
pub struct WriteThrottle {
    per_second: NonZeroU64,
    free_at: Instant,
}

impl WriteThrottle {
    /// Creates a limiter with no pending delay.
    pub fn new(per_second: NonZeroU64) -> WriteThrottle {
        let free_at = Instant::now();
        WriteThrottle {
            per_second,
            free_at,
        }
    }

    /// Returns the earliest time at which a write started at `begun` may finish, given its size and
    /// earlier writes.
    fn completion_time(&mut self, begun: Instant, bytes: usize) -> Instant {
        let micros = bytes as u64 * 1_000_000 / self.per_second;
        self.free_at = self.free_at.max(begun) + Duration::from_micros(micros);
        self.free_at
    }
}

/// Retry state of a write that found no space.
struct BlockedWrite {
    since: Instant,
    retry_at: Instant,
}

impl LogThread {
    /// Runs the log thread until it receives a stop event or the disk fails.
    pub fn run(mut self) {
        let mut waiting: VecDeque<WriteTask> = VecDeque::new();
        let mut blocked: Option<BlockedWrite> = None;
        let mut next_scan = Instant::now();
        loop {
            let now = Instant::now();
            let pause = match &blocked {
                Some(blocked) => {
                    DURABILITY_MARKER_DELAY.min(blocked.retry_at.saturating_duration_since(now))
                }
                None if !waiting.is_empty() => Duration::ZERO,
                // Shortly after a write, wake up once to write the durability marker for the last
                // batch. After that, sleep until the next disk scan.
                None if now < self.written_at + 2 * DURABILITY_MARKER_DELAY => {
                    DURABILITY_MARKER_DELAY
                }
                None => next_scan.saturating_duration_since(now),
            };
            match self.events.recv_timeout(pause) {
                Ok(event) => {
                    if !self.handle_event(event, &mut waiting) {
                        return self.flush_on_shutdown(waiting);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            while let Ok(event) = self.events.try_recv() {
                if !self.handle_event(event, &mut waiting) {
                    return self.flush_on_shutdown(waiting);
                }
            }
            if std::mem::take(&mut self.may_release) {
                self.release_unused_segments();
            }
            let now = Instant::now();
            if now >= next_scan {
                next_scan = now + DISK_SCAN_INTERVAL;
                self.update_disk_metrics();
            }
            let waits = blocked
                .as_ref()
                .is_some_and(|blocked| now < blocked.retry_at);
            let written = if waiting.is_empty() || waits {
                self.write_durability_marker()
            } else {
                let written = self.write(&mut waiting);
                self.written_at = Instant::now();
                written
            };
            match written {
                Ok(_) if waits => {}
                Ok(true) => blocked = None,
                Ok(false) => {
                    let since = blocked.map_or(now, |blocked| blocked.since);
                    if now >= since + self.no_space_timeout {
                        self.request_node_reopen();
                    }
                    let again = now + NO_SPACE_RETRY_DELAY;
                    blocked = Some(BlockedWrite {
                        since,
                        retry_at: again,
                    });
                }
                Err(error) => {
                    self.report_if_fatal(&error);
                    return;
                }
            }
        }
    }

    fn handle_event(&mut self, event: LogThreadEvent, waiting: &mut VecDeque<WriteTask>) -> bool {
        match event {
            LogThreadEvent::Write(tasks) => waiting.extend(tasks),
            LogThreadEvent::Truncated { group, index, term } => {
                self.segments.set_truncation_point(group, (index, term));
                self.may_release = true;
            }
            LogThreadEvent::Durable { live, applied } => {
                self.live = live;
                self.applied = applied;
                self.may_release = true;
            }
            LogThreadEvent::ReplicaRemoved(replica) => {
                waiting.retain(|task| task.group != replica);
                self.segments
                    .set_truncation_point(replica, REMOVED_REPLICA_TRUNCATION_POINT);
                self.may_release = true;
            }
            LogThreadEvent::Fetch { group, id, entries } => {
                self.fetch_entries_for_follower(group, id, &entries)
            }
            LogThreadEvent::RepairBody {
                replica,
                index,
                from,
                data,
            } => self.rewrite_body(replica, index, from, data),
            LogThreadEvent::Unpin(pins) => {
                pins.into_iter().for_each(|pin| self.segments.unpin(pin));
                self.may_release = true;
            }
            LogThreadEvent::Bodies {
                pin_owner: pin_owner_id,
                replica,
                bodies,
                reply,
            } => {
                let written = self.write_bodies(replica, &bodies);
                match &written {
                    Ok(locations) => {
                        // Pin before any release, because the metadata does not refer to these
                        // bodies yet.
                        let segments = locations.iter().map(|location| location.segment);
                        self.segments.pin(pin_owner_id, segments);
                    }
                    Err(error) => self.report_if_fatal(error),
                }
                let _ = reply.send(written);
            }
            LogThreadEvent::MetadataBytes(bytes) => {
                self.metadata_bytes = bytes;
                self.segments.set_other_bytes(bytes + self.history_bytes);
            }
            LogThreadEvent::HistoryBytes(bytes) => {
                self.history_bytes = bytes;
                self.segments.set_other_bytes(bytes + self.metadata_bytes);
            }
            LogThreadEvent::Stop => return false,
        }
        true
    }

    /// Writes the queued tasks. Returns `Ok(false)` if space ran out, leaving the unwritten tasks
    /// in order at the front.
    fn write(&mut self, waiting: &mut VecDeque<WriteTask>) -> Result<bool, WriteError> {
        while !waiting.is_empty() {
            let mut bytes = 0;
            let mut batch = Vec::new();
            while bytes < WRITE_BATCH_BYTES_MAX
                && let Some(task) = waiting.pop_front()
            {
                bytes += task
                    .entries
                    .iter()
                    .map(|e| e.context.len() + e.data.len())
                    .sum::<usize>();
                batch.push(task);
            }
            let begun = Instant::now();
            match self.writer.write(&batch) {
                Ok(written) => {
                    if let Some(pace) = &mut self.write_throttle {
                        let over = pace.completion_time(begun, bytes);
                        thread::sleep(over.saturating_duration_since(Instant::now()));
                    }
                    self.metrics.flush_seconds.record(begun.elapsed());
                    self.metrics.bytes.increment(bytes as u64);
                    self.mailboxes
                        .raft
                        .send_and_process_inline(RaftThreadEvent::Persisted(written));
                    // Check immediately, or writes before the next scan could use the disk space
                    // reserved for recording delivery results. Segments are preallocated, so a
                    // write takes space only by starting one.
                    if self.segments.count() != self.segments_at_disk_check {
                        self.check_disk_full();
                    } else {
                        self.publish_free_space(self.health.disk_usage());
                    }
                }
                Err(WriteError::NoSpace { written, unwritten }) => {
                    if !written.is_empty() {
                        self.mailboxes
                            .raft
                            .send_and_process_inline(RaftThreadEvent::Persisted(written));
                    }
                    let left = batch
                        .into_iter()
                        .enumerate()
                        .filter(|(at, _)| unwritten.contains(at));
                    for (_, task) in left.collect::<Vec<_>>().into_iter().rev() {
                        waiting.push_front(task);
                    }
                    return Ok(false);
                }
                Err(e) => return self.filter_fatal_error(e),
            }
        }
        Ok(true)
    }

    /// Writes a durability marker for the last batch, and the STATE log records that must be on
    /// disk before released segments can be freed. These writes free a full disk, so they are made
    /// even while writes of mail are blocked.
    fn write_durability_marker(&mut self) -> Result<bool, WriteError> {
        let marked = self.writer.write_durability_marker_if_idle();
        marked
            .map(|()| true)
            .or_else(|e| self.filter_fatal_error(e))
    }

    /// Reopens the node to drop the writes blocked by a full disk, so that the recovered log can
    /// record delivery results and free space.
    fn request_node_reopen(&self) {
        self.health.reopen(
            "the queue's disk is full; discarding incoming mail that is not yet written, so that \
             delivery can continue and free space. That mail was not acknowledged, so its senders \
             will retry",
        );
        self.mailboxes.raft.send(RaftThreadEvent::Stop);
    }

    fn filter_fatal_error(&self, error: WriteError) -> Result<bool, WriteError> {
        match error {
            WriteError::NoSpace { .. } => Ok(false),
            WriteError::Fatal(_) => Err(error),
        }
    }

    /// Reads entries back for a follower that lags behind the cache.
    fn fetch_entries_for_follower(&self, group: u32, id: u64, entries: &[EntryToFetch]) {
        let reader = self.reader.clone();
        let raft = self.mailboxes.raft.clone();
        let repairer = self.body_repairer.clone();
        let entries = entries.to_vec();
        // Use a separate thread so that flushes do not wait for a follower's reads. Each follower
        // has one fetch at a time, which bounds the thread count.
        let raft_on_error = raft.clone();
        let spawned = super::helpers::spawn("fetch", &self.health, move || {
            let mut read = Vec::new();
            for entry in entries {
                let whole = reader
                    .read_entry(entry.location, group, entry.index)
                    .map(|e| (e.context, e.data))
                    .or_else(|error| repairer.fetch_entry_blocking(group, &entry, &error));
                match whole {
                    Ok((context, data)) => read.push((entry.index, context, data)),
                    Err(error) => {
                        tracing::error!(
                            group,
                            index = entry.index,
                            error = error.to_string(),
                            "failed to read a Raft log entry for a follower"
                        );
                        break;
                    }
                }
            }
            raft.send(RaftThreadEvent::Fetched {
                group,
                id,
                entries: read,
            });
        });
        if let Err(error) = spawned {
            // Report an empty result. Raft requests the entries again.
            tracing::warn!(group, %error, "failed to start a thread to read Raft log entries for a follower");
            let entries = Vec::new();
            raft_on_error.send(RaftThreadEvent::Fetched { group, id, entries });
        }
    }

    /// Rewrites a body fetched from another replica, pinning its segment until the durable state
    /// refers to it.
    fn rewrite_body(&mut self, replica: u32, index: u64, from: RecordLocation, data: bytes::Bytes) {
        match self.write_bodies(replica, &[(index, data)]) {
            Ok(written) => {
                let Some(to) = written.first().copied() else {
                    return;
                };
                let pin = self.body_repairer.next_segment_pin_id();
                self.segments.pin(pin, [to.segment]);
                let _ = self.mailboxes.state.send(StateThreadEvent::BodyRepaired {
                    replica,
                    index,
                    from,
                    to,
                    pin,
                });
            }
            // If there is no space, the body stays corrupt and the repair is retried.
            Err(error) => self.report_if_fatal(&error),
        }
    }

    fn write_bodies(
        &mut self,
        replica: u32,
        bodies: &[(u64, bytes::Bytes)],
    ) -> Result<Vec<RecordLocation>, WriteError> {
        let written = self.writer.write_snapshot_bodies(replica, bodies);
        self.written_at = Instant::now();
        written
    }

    /// Stops the node if the write error is fatal.
    fn report_if_fatal(&self, error: &WriteError) {
        if let Some(reason) = fatal_stop_reason(error) {
            self.mailboxes.raft.send(RaftThreadEvent::Failed(reason));
        }
    }

    fn release_unused_segments(&mut self) {
        for segment in self.segments.fully_truncated_segment_ids() {
            if self.live.get(&segment).is_none_or(|live| live.count == 0) {
                self.segments.release(segment);
            }
        }
    }

    /// Updates disk metrics and checks the budget for log retained for lagging followers.
    fn update_disk_metrics(&mut self) {
        let disk = self.check_disk_full();
        metrics::gauge!("postroad_disk_used_bytes").set(disk.used as f64);
        metrics::gauge!("postroad_disk_limit_bytes").set(disk.limit as f64);
        let lives = |segment| self.live.get(&segment).map_or(0, |live| live.bytes);
        let kept = self.segments.bytes_kept_for_followers(&self.applied, lives);
        metrics::gauge!("postroad_log_kept_for_followers_bytes").set(kept as f64);
        let default_budget = (disk.limit / LOG_BUDGET_DIVISOR).min(LOG_BUDGET_MAX);
        self.health
            .set_follower_log_over_budget(kept > self.budget.unwrap_or(default_budget));
    }

    /// Returns the disk usage. If the disk became full or has room again, logs the change and
    /// notifies the Raft thread.
    fn check_disk_full(&mut self) -> DiskUsage {
        self.segments_at_disk_check = self.segments.count();
        let disk = self.segments.disk_usage();
        if self.directory.is_own_disk_full() != disk.full {
            if disk.full {
                tracing::warn!(
                    used = disk.used,
                    limit = disk.limit,
                    "the queue's disk is full; a shard stops accepting new mail when most of its replicas have full disks, but delivery continues"
                );
            } else {
                tracing::info!(
                    used = disk.used,
                    limit = disk.limit,
                    "the queue's disk has free space again"
                );
            }
        }
        if self.directory.is_own_disk_full() != disk.full {
            self.directory.set_own_disk_full(disk.full);
            let (node, full) = (self.directory.own_node_id(), disk.full);
            self.mailboxes
                .raft
                .send(RaftThreadEvent::Full { node, full });
        }
        self.health.set_disk_usage(disk);
        self.publish_free_space(disk);
        disk
    }

    /// Publishes the space for new mail, by which tenants' shares are measured.
    fn publish_free_space(&self, disk: DiskUsage) {
        // Usage grows by a whole segment at a time. Counting the next segment as used to the extent
        // that the open one is filled makes the space shrink evenly.
        let open_bytes = self.writer.open_segment_bytes();
        let free = disk.bytes_until_full().saturating_sub(open_bytes);
        let yielded = (self.history_bytes).min(free.saturating_mul(HISTORY_PER_FREE_BYTE_MAX));
        let node = self.directory.own_node_id();
        self.directory.set_free_bytes(node, Some(free + yielded));
    }

    /// Writes the remaining tasks before a clean shutdown.
    fn flush_on_shutdown(mut self, mut waiting: VecDeque<WriteTask>) {
        if let Err(error) = self.write(&mut waiting)
            && let Some(reason) = fatal_stop_reason(&error)
        {
            tracing::error!(
                reason,
                "the final write to the Raft log failed during shutdown"
            );
        }
        let _ = self.writer.write_durability_marker_if_idle();
    }
}

/// Returns the stop reason for a fatal write error, or `None` if the disk was only full.
fn fatal_stop_reason(error: &WriteError) -> Option<String> {
    match error {
        WriteError::NoSpace { .. } => None,
        // Pages are marked clean after a failed flush: a retry would succeed without the data
        // (fsyncgate).
        other => Some(format!(
            "failed to write the Raft log: {other}; stopping this queue node"
        )),
    }
}
