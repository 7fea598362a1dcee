//! Chooses the next segment to collect from its live data, its age and disk usage. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use wal::{DiskUsage, SegmentInfo};

use super::LogGcConfig;
use crate::state::SegmentLiveData;

/// Highest segment generation that garbage collection copies bodies to. Each generation has its own
/// open segment. Three generations keep apart mail that is queued for minutes, hours and days.
pub const SEGMENT_GENERATION_MAX: u32 = 3;

/// Bytes that each copy of a message body takes in addition to its data: the record header and the
/// digest.
pub const BODY_COPY_OVERHEAD_BYTES: u64 = 64;

/// Disk usage percentage above which the disk is under pressure.
pub const DISK_PRESSURE_PERCENT: u8 = 80;

/// Disk usage percentage from which the middle value of [`LIVE_PERCENT_THRESHOLDS`] applies.
const MODERATE_USAGE_PERCENT: u8 = 60;

/// A segment is collected when its percentage of live data is below the threshold. The three values
/// apply to disk usage below [`MODERATE_USAGE_PERCENT`], above it, and above
/// [`DISK_PRESSURE_PERCENT`].
const LIVE_PERCENT_THRESHOLDS: [u8; 3] = [25, 50, 75];

/// Under disk pressure, the minimum age of a segment before collection is divided by this factor.
/// Most mail leaves the queue within two seconds.
const PRESSURE_AGE_DIVISOR: u64 = 30;

/// Maximum number of log segments under garbage collection whose body moves are not yet durable.
/// Lets copying run ahead of state flushes.
const MAX_PENDING_SOURCES: usize = 8;

/// Retry delay for a segment with a corrupt body, in milliseconds.
const CORRUPT_RETRY_MS: u64 = 3_600_000;

/// Retry delay after running out of space, in milliseconds. Shorter than [`CORRUPT_RETRY_MS`],
/// because space returns sooner.
const NO_SPACE_RETRY_MS: u64 = 1_000;

/// Reasons a sealed segment is retained. See [`GcPlanner::oldest_retained_by_reason`].
pub const RETENTION_REASONS: [&str; 6] = [
    "collecting",
    "damaged",
    "no room",
    "follower or state",
    "young",
    "live",
];

/// A log segment chosen for garbage collection, and the target for its live data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentToCollect {
    /// ID of the segment to copy from.
    pub source: u64,
    /// Segment generation that the live bodies are copied to. Higher generations hold mail that has
    /// been queued longer.
    pub generation: u32,
}

/// Selects segments for garbage collection.
#[derive(Debug)]
pub struct GcPlanner {
    config: LogGcConfig,
    capacity: u64,
    /// Time in milliseconds at which each segment was first seen sealed, by segment ID.
    sealed_at_ms: BTreeMap<u64, u64>,
    busy: BTreeSet<u64>,
    /// Earliest retry time of each postponed segment, in milliseconds.
    retry_at: BTreeMap<u64, u64>,
    damaged: BTreeSet<u64>,
}

impl GcPlanner {
    /// Creates a planner for segments of `capacity` bytes.
    pub fn new(config: LogGcConfig, capacity: u64) -> GcPlanner {
        GcPlanner {
            config,
            capacity,
            sealed_at_ms: BTreeMap::new(),
            busy: BTreeSet::new(),
            retry_at: BTreeMap::new(),
            damaged: BTreeSet::new(),
        }
    }

    /// Returns the segment with the least live data among those that may be collected now.
    pub fn next_segment_to_collect(
        &mut self,
        now_ms: u64,
        segments: &[SegmentInfo],
        live: &BTreeMap<u64, SegmentLiveData>,
        disk: &DiskUsage,
    ) -> Option<SegmentToCollect> {
        self.refresh_tracked_segments(now_ms, segments);
        let ahead = if disk.full { 1 } else { MAX_PENDING_SOURCES };
        if self.busy.len() >= ahead {
            return None;
        }
        let threshold = u64::from(self.live_percent_threshold(disk));
        let cost = |segment: &SegmentInfo| bytes_to_copy(live.get(&segment.id).copied());
        segments
            .iter()
            .filter(|segment| self.retention_reason(now_ms, segment, disk).is_none())
            .filter(|segment| cost(segment) > 0 && cost(segment) * 100 < threshold * self.capacity)
            .min_by_key(|segment| cost(segment))
            .map(|segment| SegmentToCollect {
                source: segment.id,
                generation: (segment.generation + 1).min(SEGMENT_GENERATION_MAX),
            })
    }

    /// Records when each segment was first seen sealed, and forgets segments that no longer exist.
    fn refresh_tracked_segments(&mut self, now_ms: u64, segments: &[SegmentInfo]) {
        let known: BTreeSet<u64> = segments.iter().map(|segment| segment.id).collect();
        for segment in segments.iter().filter(|segment| segment.sealed) {
            self.sealed_at_ms.entry(segment.id).or_insert(now_ms);
        }
        self.sealed_at_ms.retain(|id, _| known.contains(id));
        self.busy.retain(|id| known.contains(id));
        self.damaged.retain(|id| known.contains(id));
        self.retry_at
            .retain(|id, until| known.contains(id) && *until > now_ms);
    }

    /// Returns the reason a segment cannot be collected regardless of its live data, if any.
    fn retention_reason(
        &self,
        now_ms: u64,
        segment: &SegmentInfo,
        disk: &DiskUsage,
    ) -> Option<&'static str> {
        let age = self
            .sealed_at_ms
            .get(&segment.id)
            .map_or(0, |since| now_ms.saturating_sub(*since));
        if !segment.sealed {
            Some("open")
        } else if self.busy.contains(&segment.id) {
            Some("collecting")
        } else if self.retry_at.contains_key(&segment.id) {
            Some(if self.damaged.contains(&segment.id) {
                "damaged"
            } else {
                "no room"
            })
        } else if !segment.truncated {
            Some("follower or state")
        } else if age < self.min_segment_age_ms(disk) {
            Some("young")
        } else {
            None
        }
    }

    /// Returns the live percentage below which a segment is collected.
    pub fn live_percent_threshold(&self, disk: &DiskUsage) -> u8 {
        let [usual, half, pressed] = LIVE_PERCENT_THRESHOLDS;
        self.config
            .live_threshold_percent
            .unwrap_or(match disk.used_percent {
                percent if percent > DISK_PRESSURE_PERCENT || disk.full => pressed,
                percent if percent >= MODERATE_USAGE_PERCENT => half,
                _ => usual,
            })
    }

    /// Returns the age in milliseconds that a log segment must reach before garbage collection.
    /// Waiting for its mail to be delivered saves copying, but the age is reduced when disk space
    /// is short.
    fn min_segment_age_ms(&self, disk: &DiskUsage) -> u64 {
        match disk.used_percent {
            _ if disk.full => 0,
            percent if percent > DISK_PRESSURE_PERCENT => {
                self.config.min_age_ms / PRESSURE_AGE_DIVISOR
            }
            _ => self.config.min_age_ms,
        }
    }

    /// Marks a segment as being collected.
    pub fn mark_collection_started(&mut self, source: u64) {
        self.busy.insert(source);
    }

    /// Returns whether a segment is being collected.
    pub fn is_being_collected(&self, source: u64) -> bool {
        self.busy.contains(&source)
    }

    /// Records that a segment's moves are durable or its collection was abandoned.
    pub fn mark_collection_finished(&mut self, source: u64) {
        self.busy.remove(&source);
    }

    /// Records that a segment has unreadable data, and postpones it.
    pub fn damaged(&mut self, source: u64, now_ms: u64) {
        self.damaged.insert(source);
        self.retry_at.insert(source, now_ms + CORRUPT_RETRY_MS);
    }

    /// Postpones garbage collection of a segment because there was no disk space to copy its live
    /// data to.
    pub fn postpone_for_no_space(&mut self, source: u64, now_ms: u64) {
        self.retry_at.insert(source, now_ms + NO_SPACE_RETRY_MS);
    }

    /// Returns the number of corrupt segments.
    pub fn damaged_segment_count(&self) -> usize {
        self.damaged.len()
    }

    /// Returns the age in milliseconds of the oldest retained sealed segment, by retention reason.
    pub fn oldest_retained_by_reason(
        &self,
        now_ms: u64,
        segments: &[SegmentInfo],
        disk: &DiskUsage,
    ) -> BTreeMap<&'static str, u64> {
        let mut oldest = BTreeMap::new();
        for segment in segments.iter().filter(|segment| segment.sealed) {
            let reason = self
                .retention_reason(now_ms, segment, disk)
                .unwrap_or("live");
            let age = self
                .sealed_at_ms
                .get(&segment.id)
                .map_or(0, |at| now_ms.saturating_sub(*at));
            let entry = oldest.entry(reason).or_insert(0);
            *entry = age.max(*entry);
        }
        oldest
    }
}

/// Returns the bytes needed to copy a segment's live data.
pub fn bytes_to_copy(live: Option<SegmentLiveData>) -> u64 {
    live.map_or(0, |live| live.bytes + live.count * BODY_COPY_OVERHEAD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_CAPACITY_BYTES: u64 = 1000 * BODY_COPY_OVERHEAD_BYTES;

    fn segment(id: u64, generation: u32) -> SegmentInfo {
        SegmentInfo {
            id,
            generation,
            sealed: true,
            truncated: true,
            last: BTreeMap::new(),
        }
    }

    fn live_data_percent(percent: u64) -> SegmentLiveData {
        SegmentLiveData {
            bytes: SEGMENT_CAPACITY_BYTES * percent / 100 - BODY_COPY_OVERHEAD_BYTES,
            count: 1,
        }
    }

    fn disk(percent: u8) -> DiskUsage {
        DiskUsage {
            used_percent: percent,
            full: percent > 95,
            ..DiskUsage::default()
        }
    }

    fn chosen_segment(percent: u8, live_percent: u64, age: u64) -> Option<u64> {
        let mut planner = GcPlanner::new(LogGcConfig::default(), SEGMENT_CAPACITY_BYTES);
        let segments = [segment(7, 0)];
        let live = [(7, live_data_percent(live_percent))].into();
        planner.next_segment_to_collect(0, &segments, &live, &disk(percent));
        let choice = planner.next_segment_to_collect(age, &segments, &live, &disk(percent));
        choice.map(|choice| choice.source)
    }

    #[test]
    fn threshold_and_min_age_follow_disk_usage() {
        assert_eq!(chosen_segment(10, 24, 60_000), Some(7));
        assert_eq!(chosen_segment(10, 26, 60_000), None);
        assert_eq!(chosen_segment(10, 24, 59_999), None, "young");
        assert_eq!(chosen_segment(60, 49, 60_000), Some(7));
        assert_eq!(chosen_segment(80, 51, 60_000), None);
        assert_eq!(
            chosen_segment(81, 74, 2_000),
            Some(7),
            "a pressed disk waits less"
        );
        assert_eq!(chosen_segment(81, 76, 90_000), None);
        assert_eq!(
            chosen_segment(96, 74, 0),
            Some(7),
            "a full one does not wait"
        );
    }

    #[test]
    fn picks_emptiest_eligible_segment_first() {
        let mut planner = GcPlanner::new(LogGcConfig::default(), SEGMENT_CAPACITY_BYTES);
        let mut segments: Vec<_> = (1..=5).map(|id| segment(id, 0)).collect();
        segments[0].truncated = false;
        segments[1].sealed = false;
        segments[4].generation = 2;
        let live = [(1, 1), (2, 1), (3, 20), (4, 10), (5, 15)];
        let live = live
            .map(|(id, percent)| (id, live_data_percent(percent)))
            .into();
        let next = |planner: &mut GcPlanner, now| {
            planner.next_segment_to_collect(now, &segments, &live, &disk(0))
        };
        assert_eq!(next(&mut planner, 0), None);
        let mut order = Vec::new();
        while let Some(choice) = next(&mut planner, 60_000) {
            planner.mark_collection_started(choice.source);
            order.push((choice.source, choice.generation));
        }
        assert_eq!(order, [(4, 1), (5, 3), (3, 1)]);
    }

    #[test]
    fn corrupt_segment_does_not_block_others() {
        let mut planner = GcPlanner::new(LogGcConfig::default(), SEGMENT_CAPACITY_BYTES);
        let segments = [segment(1, 0), segment(2, 0)];
        let live = [(1, live_data_percent(1)), (2, live_data_percent(2))].into();
        let next = |planner: &mut GcPlanner, now| {
            let choice = planner.next_segment_to_collect(now, &segments, &live, &disk(0));
            choice.map(|choice| choice.source)
        };
        next(&mut planner, 0);
        assert_eq!(next(&mut planner, 60_000), Some(1));
        planner.damaged(1, 60_000);
        assert_eq!(next(&mut planner, 60_001), Some(2));
        let pinned = planner.oldest_retained_by_reason(60_001, &segments, &disk(0));
        assert_eq!(pinned["damaged"], 60_001);
        assert_eq!(
            next(&mut planner, 60_000 + CORRUPT_RETRY_MS),
            Some(1),
            "tried again"
        );
    }
}
