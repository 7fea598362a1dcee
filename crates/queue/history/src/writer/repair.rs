//! Repairs corrupt segment files, recording lost events as gaps, and fills gaps with events from
//! other replicas.

use std::io;
use std::sync::Arc;

use super::Writer;
use super::directory::salvage;
use crate::format::block::Block;
use crate::format::export::{Import, RetentionFloor};
use crate::format::frame::{self, Tag};
use crate::format::run::EventRun;
use crate::format::segment::{Builder, Segment};

impl Writer {
    /// Replaces a damaged segment with segments of its intact blocks. Filters and rollups are
    /// computed again.
    pub(super) fn repair(&mut self, segment: Arc<Segment>) -> io::Result<()> {
        let (shard, span) = (segment.shard, segment.span);
        if !self
            .shared
            .shard(shard)
            .segments
            .iter()
            .any(|known| Arc::ptr_eq(known, &segment))
        {
            return Ok(());
        }
        let mut builders = Vec::new();
        let (mut builder, mut next) = (Builder::default(), span.first);
        for block in frame::scan(&salvage(&segment.path)?, Tag::Block).filter_map(Block::decode) {
            let belongs = block.span.first >= next && block.span.last <= span.last;
            let Some(rows) = block.rows().filter(|_| belongs) else {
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
        tracing::warn!(file = %segment.path.display(), lost, "a history file was damaged, and its readable events were kept; check the disk");
        self.shared.counters.lock().lost_to_damage += lost;
        self.shared.update(shard, |shard| {
            shard.replace(std::slice::from_ref(&segment), saved);
            shard.record_gap_cause(span.first..=span.last, "a file was damaged");
        });
        Ok(())
    }

    /// Fills a shard's missing ranges from another replica's export. Returns the number of Raft log
    /// entries that are no longer missing.
    pub(super) fn import(&mut self, number: u32, import: &Import) -> io::Result<u64> {
        let shard = self.shared.shard(number);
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
            self.raise_floor(number, floor);
        }
        let (entries, events) = self.fill_gaps(number, &import.runs)?;
        self.shared.counters.lock().imported += events;
        Ok(expired + entries)
    }

    /// Stores the parts of `runs` that fall in the shard's missing ranges. Returns the number of
    /// log entries and of events stored.
    pub(super) fn fill_gaps(&mut self, shard: u32, runs: &[EventRun]) -> io::Result<(u64, u64)> {
        let (mut entries, mut events) = (0, 0);
        for mut gap in self.shared.shard(shard).gaps() {
            let mut parts = Vec::new();
            for run in runs {
                if let Some((first, last)) = run.span.overlap(&gap.entries()) {
                    parts.push(Arc::new(run.slice(first, last)));
                    gap.first = last + 1;
                }
            }
            for consecutive in parts.chunk_by(|a, b| a.span.precedes(&b.span)) {
                let segment = self.write_runs(shard, consecutive)?;
                entries += segment.span.last - segment.span.first + 1;
                events += segment.span.events;
                self.shared
                    .update(shard, |shard| shard.replace(&[], [segment]));
            }
        }
        Ok((entries, events))
    }
}
