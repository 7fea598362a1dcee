//! Runs the log's garbage collector and background scrubber.
//!
//! They read and write whole segments, so they have their own thread to avoid delaying mail. This
//! thread never modifies rows; the state thread does.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use queue::control::raft_group_of_replica;
use replica::collect::{
    BodyLocationIndex, BodyMoveBatch, BodyReader, ByteThrottle, CorruptBodyCallback,
    GarbageCollectionError, GcStepOutcome, GcThreadEvent, LogGarbageCollector, LogGcConfig,
    Scrubber,
};
use replica::state::StoredBodyLocations;
use wal::Segments;

use super::BodyRepairer;
use super::recover::RecoveredNode;
use crate::event::{RaftThreadEvent, StateThreadEvent, ThreadMailboxes};

/// How long the log garbage collector sleeps when it has nothing to do. Segments become eligible
/// with age, or after a state flush, which wakes the thread.
const GC_IDLE_SLEEP: Duration = Duration::from_millis(500);

/// Interval between metric updates.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// State of the garbage collector thread.
pub struct LogGcThread {
    pub collector: LogGarbageCollector,
    pub config: LogGcConfig,
    pub segments: Segments,
    pub mail: Receiver<GcThreadEvent>,
    pub to: ThreadMailboxes,
    pub health: super::NodeHealth,
    pub on_damage: CorruptBodyCallback,
}

/// The garbage collector thread's rate-limiting state and its counters of copied and checked bytes.
struct GcProgress {
    begun: Instant,
    pace: ByteThrottle,
    scrub: Scrubber,
    next_metrics_update: Instant,
    idle: bool,
    copied: u64,
    scrubbed: u64,
}

impl LogGcThread {
    /// Creates the garbage collector thread's state from the recovered log, with a reader that
    /// follows relocated message bodies. Corrupt bodies that are still needed are reported to the
    /// given body repairer.
    pub fn new(
        recovered: &RecoveredNode,
        mail: Receiver<GcThreadEvent>,
        to: ThreadMailboxes,
        health: super::NodeHealth,
        repairer: BodyRepairer,
        index: Arc<StoredBodyLocations>,
    ) -> (LogGcThread, BodyReader) {
        let store = &recovered.state.store;
        let index: Arc<dyn BodyLocationIndex> = index;
        let reader = recovered.reader.clone();
        let bodies = BodyReader::new(reader.clone(), &index);
        let (config, live) = (LogGcConfig::default(), store.live_data_by_segment());
        let thread = LogGcThread {
            collector: LogGarbageCollector::new(
                config.clone(),
                &recovered.writer,
                reader,
                index,
                live,
            ),
            config,
            segments: recovered.writer.segments(),
            mail,
            to,
            health,
            on_damage: Arc::new(move |it| {
                repairer.report_corrupt(raft_group_of_replica(it.replica), it.index, it.location)
            }),
        };
        (thread, bodies)
    }

    /// Runs until it receives `Stop` or the disk fails.
    pub fn run(mut self) {
        let mut progress = GcProgress {
            begun: Instant::now(),
            pace: ByteThrottle::default(),
            scrub: Scrubber::starting_at(rand::random::<u32>() as usize),
            next_metrics_update: Instant::now(),
            idle: false,
            copied: 0,
            scrubbed: 0,
        };
        loop {
            let now_us = progress.begun.elapsed().as_micros() as u64;
            let copy = if progress.idle {
                GC_IDLE_SLEEP
            } else {
                progress.pace.delay_until_next_step(now_us)
            };
            let mut next = self.mail.recv_timeout(
                copy.min(progress.scrub.delay_until_next_step(now_us))
                    .min(GC_IDLE_SLEEP),
            );
            loop {
                match next {
                    Ok(event) => {
                        progress.idle = false;
                        if !self.handle_event(event, &progress) {
                            return;
                        }
                    }
                    Err(RecvTimeoutError::Timeout) => break,
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                next = self.mail.recv_timeout(Duration::ZERO);
            }
            if let Err(error) = self.run_gc_and_scrub_steps(&mut progress) {
                return self.report_fatal_error(&error);
            }
        }
    }

    fn handle_event(&mut self, event: GcThreadEvent, progress: &GcProgress) -> bool {
        match event {
            GcThreadEvent::Durable { moves, live } => {
                let now_ms = progress.begun.elapsed().as_millis() as u64;
                self.collector.on_state_flushed(moves, live, now_ms);
            }
            GcThreadEvent::Stop => return false,
        }
        true
    }

    /// Runs one garbage collection step and one scrub (integrity check) step, each only if it is
    /// due.
    fn run_gc_and_scrub_steps(
        &mut self,
        progress: &mut GcProgress,
    ) -> Result<(), GarbageCollectionError> {
        let now_us = progress.begun.elapsed().as_micros() as u64;
        if progress.pace.delay_until_next_step(now_us).is_zero() {
            let step = self.collector.step(now_us / 1_000)?;
            progress.idle = matches!(step, GcStepOutcome::Idle | GcStepOutcome::NoRoom(_));
            self.handle_gc_step_result(step);
            let copied = self.collector.copied_bytes - progress.copied;
            progress.copied = self.collector.copied_bytes;
            metrics::counter!("postroad_collect_copied_bytes_total").increment(copied);
            if !self.under_disk_pressure() {
                progress
                    .pace
                    .record_work(copied, self.config.bytes_per_second, now_us);
            }
        }
        if progress.scrub.delay_until_next_step(now_us).is_zero() {
            let segment_bytes = self.segments.segment_bytes();
            if let Some(segment) = progress.scrub.step(&self.segments, segment_bytes, now_us) {
                tracing::error!(
                    segment,
                    "the integrity check found corruption in a Raft log segment; the message \
                     bodies in it will be checked, and the segment will be freed once it is no \
                     longer needed. If this node is stopped before then, it may fail to start and \
                     must then be replaced"
                );
                metrics::counter!("postroad_scrub_damaged_segments_total").increment(1);
                self.collector.flag_corrupt_segment(segment);
                progress.idle = false;
            }
            let read = progress.scrub.read_bytes - progress.scrubbed;
            progress.scrubbed = progress.scrub.read_bytes;
            metrics::counter!("postroad_scrub_read_bytes_total").increment(read);
        }
        let now = Instant::now();
        if now >= progress.next_metrics_update {
            progress.next_metrics_update = now + METRICS_INTERVAL;
            self.update_metrics(now_us / 1_000);
        }
        Ok(())
    }

    fn handle_gc_step_result(&self, step: GcStepOutcome) {
        match step {
            GcStepOutcome::Idle | GcStepOutcome::Worked { .. } => {}
            GcStepOutcome::Moved(moves) | GcStepOutcome::NoRoom(moves) => {
                self.send_relocated_bodies(moves, self.under_disk_pressure())
            }
            GcStepOutcome::Examined { moves, damages } => {
                damages.iter().for_each(|damage| (self.on_damage)(damage));
                if let Some(moves) = moves {
                    self.send_relocated_bodies(moves, self.under_disk_pressure());
                }
            }
        }
    }

    fn send_relocated_bodies(&self, moves: BodyMoveBatch, hurry: bool) {
        let _ = self.to.state.send(StateThreadEvent::Moved { moves, hurry });
    }

    /// Returns whether disk space is low, in which case copying is not rate limited.
    fn under_disk_pressure(&self) -> bool {
        let disk = self.health.disk_usage();
        disk.full || disk.used_percent > replica::collect::DISK_PRESSURE_PERCENT
    }

    fn update_metrics(&self, now_ms: u64) {
        let stats = self.collector.stats(now_ms);
        self.health.set_log_space_usage(stats.space);
        for (generation, ratio) in stats.live_ratio {
            metrics::gauge!("postroad_log_live_ratio", "generation" => generation.to_string())
                .set(ratio);
        }
        for reason in replica::collect::RETENTION_REASONS {
            let age = stats.oldest_retained_ms.get(reason).copied().unwrap_or(0);
            metrics::gauge!("postroad_log_pinned_segment_age_seconds", "reason" => reason)
                .set(age as f64 / 1_000.0);
        }
        metrics::gauge!("postroad_log_damaged_segments").set(stats.damaged_segments as f64);
        metrics::gauge!("postroad_log_dead_bytes").set(stats.space.dead as f64);
        metrics::gauge!("postroad_log_live_bytes").set(stats.space.live as f64);
    }

    fn report_fatal_error(&self, error: &GarbageCollectionError) {
        let reason = format!("{error}; stopping this queue node");
        self.to.raft.send(RaftThreadEvent::Failed(reason));
    }
}
