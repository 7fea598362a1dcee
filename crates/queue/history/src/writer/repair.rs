//! Repairs corrupt segment files, recording lost events as gaps, and fills gaps with events from
//! other replicas.

use std::io;
use std::sync::Arc;

use super::HistoryWriter;
use super::directory::read_damaged_file;
use crate::format::block::EventBlock;
use crate::format::export::{ImportedEvents, RetentionFloor};
use crate::format::frame::{self, FrameType};
use crate::format::run::EventRun;
use crate::format::segment::{Segment, SegmentBuilder};

impl HistoryWriter {
    /// Replaces a corrupt segment file with new files that hold its intact event blocks. Their
    /// Bloom filters and aggregated counts are recomputed.
    pub(super) fn repair_segment(&mut self, segment: Arc<Segment>) -> io::Result<()> {
        let (shard, span) = (segment.shard, segment.span);
        if !self
            .shared
            .shard_snapshot(shard)
            .segments
            .iter()
            .any(|known| Arc::ptr_eq(known, &segment))
        {
            return Ok(());
        }
        let mut builders = Vec::new();
        let (mut builder, mut next) = (SegmentBuilder::default(), span.first);
        for block in frame::scan_intact_frames(&read_damaged_file(&segment.path)?, FrameType::Block)
            .filter_map(EventBlock::decode)
        {
            let belongs = block.span.first >= next && block.span.last <= span.last;
            let Some(rows) = block.decode_rows().filter(|_| belongs) else {
                continue;
            };
            if block.span.first > next {
                builders.push(std::mem::take(&mut builder));
            }
            builder.add_rows(block.span.first, block.span.last, &rows);
            next = block.span.last + 1;
        }
        builders.push(builder);
        // Treat blocks that cannot be rewritten as lost. Otherwise no query would succeed on a full
        // disk.
        let write = |builder| self.directory.write_segment(shard, builder).ok();
        let saved: Vec<Segment> = builders.into_iter().filter_map(write).collect();
        let lost = span
            .events
            .saturating_sub(saved.iter().map(|segment| segment.span.events).sum());
        tracing::warn!(file = %segment.path.display(), lost, "an event history file was corrupt; kept the events that were still readable. Check the disk");
        self.shared.counters.lock().lost_to_damage += lost;
        self.shared.update_shard(shard, |shard| {
            shard.replace_segments(std::slice::from_ref(&segment), saved);
            shard.record_gap_cause(span.first..=span.last, "a file was damaged");
        });
        Ok(())
    }

    /// Fills a shard's missing ranges from another replica's export. Returns the number of Raft log
    /// entries that are no longer missing.
    pub(super) fn import_events(
        &mut self,
        number: u32,
        import: &ImportedEvents,
    ) -> io::Result<u64> {
        let shard = self.shared.shard_snapshot(number);
        let mut expired = 0;
        // A new replica lacks events from the first log entry on. Treat the range that the peer's
        // retention has removed as expired, not as missing.
        if let Some(gap) = shard.gaps().first()
            && gap.first == shard.floor.index + 1
            && gap.first <= import.floor.index
        {
            let floor = RetentionFloor {
                index: gap.last.min(import.floor.index),
                until_ms: gap.until_ms.min(import.floor.until_ms),
            };
            expired = floor.index - shard.floor.index;
            self.advance_retention_floor(number, floor);
        }
        let (entries, events) = self.store_missing_events(number, &import.runs)?;
        self.shared.counters.lock().imported += events;
        // The imported range lacks the events that the peer has deleted for single tenants.
        if let Some(last) = import.runs.last().filter(|_| entries > 0) {
            for &(tenant, mut floor) in &import.tenant_floors {
                floor.index = floor.index.min(last.span.last);
                self.raise_tenant_floor(number, tenant, floor)?;
            }
        }
        Ok(expired + entries)
    }

    /// Stores the parts of `runs` that fall in the shard's missing ranges. Returns the number of
    /// log entries and of events stored.
    pub(super) fn store_missing_events(
        &mut self,
        shard: u32,
        runs: &[EventRun],
    ) -> io::Result<(u64, u64)> {
        let (mut entries, mut events) = (0, 0);
        for mut gap in self.shared.shard_snapshot(shard).gaps() {
            let mut parts = Vec::new();
            for run in runs {
                if let Some((first, last)) = run.span.intersect_log_range(&gap.log_index_range()) {
                    parts.push(Arc::new(run.slice_by_log_index(first, last)));
                    gap.first = last + 1;
                }
            }
            for consecutive in parts.chunk_by(|a, b| a.span.directly_precedes(&b.span)) {
                let segment = self.write_runs_as_segment(shard, consecutive)?;
                entries += segment.span.last - segment.span.first + 1;
                events += segment.span.events;
                self.shared
                    .update_shard(shard, |shard| shard.replace_segments(&[], [segment]));
            }
        }
        Ok((entries, events))
    }
}
