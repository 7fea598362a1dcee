//! Retention, and the merging of small segments.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use util::clock::unix_ms;

use super::HistoryWriter;
use crate::format::export::RetentionFloor;
use crate::format::rollup::HOUR_MS;
use crate::format::segment::{Segment, SegmentBuilder, is_corruption};

/// Target size of a merged segment in bytes. Larger segments speed up reports, but merging is done
/// in memory and delays syncs.
const MERGE_TARGET_BYTES: u64 = 8 << 20;
/// Maximum number of segment files in one merge, which bounds its duration.
const MERGED_SEGMENTS_MAX: usize = 64;
/// Maximum time range of a merged segment file, in milliseconds. Files are deleted whole, so
/// expired events can stay on disk this long.
const MERGED_TIME_RANGE_MS_MAX: u64 = 24 * HOUR_MS;
/// Age at which a shard's in-memory events are written to a segment file and the journal is
/// rewritten, so that events of quiet shards expire too.
const TAIL_AGE_MAX: Duration = Duration::from_secs(6 * 3600);
/// Time after which the rewriting of files pauses for appends and syncs.
const REWRITE_TIME_MAX: Duration = Duration::from_millis(200);

/// Returns the first group of small consecutive segments to merge: one that reaches `target` bytes
/// or cannot grow further.
fn find_mergeable_segments(mut segments: &[Arc<Segment>], target: u64) -> Option<&[Arc<Segment>]> {
    let is_small = |segment: &Segment| segment.size_bytes < target / 2;
    loop {
        let first = segments.first()?;
        let (mut span, mut bytes, mut count) = (first.span, first.size_bytes, 1);
        while is_small(first) && bytes < target && count < MERGED_SEGMENTS_MAX {
            let next = segments.get(count)?;
            let joined = span.join(next.span);
            let too_long =
                joined.until_ms.saturating_sub(joined.since_ms) > MERGED_TIME_RANGE_MS_MAX;
            if too_long || !is_small(next) || !span.directly_precedes(&next.span) {
                break;
            }
            (span, bytes, count) = (joined, bytes + next.size_bytes, count + 1);
        }
        if count > 1 {
            return Some(&segments[..count]);
        }
        segments = &segments[1..];
    }
}

/// Returns a shard's first non-empty segment and the time of its last event. If a wrong clock put
/// that time after `future_ms`, a later segment's time is used, because the segment would otherwise
/// block all deletion.
fn oldest_segment_with_time(
    segments: &[Arc<Segment>],
    future_ms: u64,
) -> Option<(&Arc<Segment>, u64)> {
    let mut filled = segments.iter().filter(|segment| segment.span.events > 0);
    let first = filled.clone().next()?;
    let dated = filled.find(|segment| segment.span.until_ms <= future_ms);
    Some((first, dated.unwrap_or(first).span.until_ms))
}

impl HistoryWriter {
    pub(super) fn run_periodic_maintenance(&mut self) {
        self.last_maintenance = Instant::now();
        let old_ms = unix_ms().saturating_sub(TAIL_AGE_MAX.as_millis() as u64);
        for shard in self.shared.all_shard_snapshots() {
            if shard
                .in_memory_span()
                .is_some_and(|span| span.since_ms < old_ms)
            {
                self.flush_buffered_events(shard.number);
            }
            self.merge_candidates.insert(shard.number);
        }
        if self.last_journal_rewrite.elapsed() >= TAIL_AGE_MAX {
            self.journal.close();
        }
    }

    /// Deletes the oldest events until both the age and size limits are met.
    pub(super) fn delete_expired_segments(&mut self) {
        let pause_at = Instant::now() + REWRITE_TIME_MAX;
        self.has_more_to_delete = false;
        let cutoff_ms = self.shared.retention_cutoff_ms();
        let future_ms = unix_ms() + HOUR_MS;
        let budget = self
            .retention
            .max_bytes
            .saturating_sub(self.journal_size_limit_bytes());
        loop {
            let shards = self.shared.all_shard_snapshots();
            let bytes: u64 = shards
                .iter()
                .flat_map(|shard| &shard.segments)
                .map(|segment| segment.size_bytes)
                .sum();
            let firsts = shards
                .iter()
                .filter_map(|shard| oldest_segment_with_time(&shard.segments, future_ms));
            match firsts.min_by_key(|(_, until_ms)| *until_ms) {
                Some((oldest, until_ms)) if bytes > budget || until_ms < cutoff_ms => {
                    if until_ms < cutoff_ms || !self.delete_events_of_large_tenants(&shards, oldest)
                    {
                        let index = oldest.span.last;
                        self.advance_retention_floor(
                            oldest.shard,
                            RetentionFloor { index, until_ms },
                        );
                    } else if Instant::now() >= pause_at {
                        self.has_more_to_delete = true;
                        return;
                    }
                }
                _ => return,
            }
        }
    }

    pub(super) fn advance_retention_floor(&mut self, number: u32, floor: RetentionFloor) {
        let shard = self.shared.shard_snapshot(number);
        if let Err(error) = self
            .directory
            .update_retention_floor_file(number, shard.floor, floor)
        {
            tracing::warn!(shard = number, %error, "failed to record which events have expired from the event history; check the disk");
        }
        let expired = &shard.segments[..shard
            .segments
            .partition_point(|segment| segment.span.last <= floor.index)];
        self.remove_tenant_floor_files(&shard, floor.index);
        self.shared.update_shard(number, |shard| {
            shard.floor = floor;
            shard.tenant_floors.retain(|_, own| own.index > floor.index);
            shard.replace_segments(expired, []);
        });
    }

    /// Performs at most one merge of small segment files, so that appends and syncs are not delayed
    /// for long.
    pub(super) fn merge_one_segment_group(&mut self) {
        // Limit the merged size, so that deleting one file for the size limit removes only a small
        // part of a shard's history.
        let shards = self.shared.shards.lock().len().max(1) as u64;
        let target = (self.retention.max_bytes / shards / 8).min(MERGE_TARGET_BYTES);
        while let Some(number) = self.merge_candidates.pop_first() {
            let shard = self.shared.shard_snapshot(number);
            if let Some(group) = find_mergeable_segments(&shard.segments, target) {
                match self.merge_segments(number, group) {
                    Ok(()) => _ = self.merge_candidates.insert(number),
                    Err(error) => {
                        tracing::warn!(shard = number, %error, "failed to merge event history files; check the disk")
                    }
                }
                return;
            }
        }
    }

    fn merge_segments(&mut self, shard: u32, group: &[Arc<Segment>]) -> io::Result<()> {
        let mut builder = SegmentBuilder::default();
        for segment in group {
            if let Err(error) = builder.add_segment(segment) {
                if is_corruption(&error) {
                    self.repair_segment(segment.clone())?;
                }
                return Err(error);
            }
        }
        let merged = self.directory.write_segment(shard, builder)?;
        self.shared
            .update_shard(shard, |shard| shard.replace_segments(group, [merged]));
        Ok(())
    }
}
