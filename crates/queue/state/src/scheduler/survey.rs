//! The survey is a background pass that reads, once, the ranges the scan skipped because of a full
//! lane, since they may hold other tenants' rows. Groups take turns, so millions of rows for a dead
//! destination do not hide those of a healthy one.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use super::span::{DestinationClassKey, DueIndexRange};
use crate::{LaneKey, Timestamp};

/// Number of rows read per step from the ranges that the scan skipped. With their tenant lookups,
/// this is half of one load's budget.
pub const SKIPPED_ROWS_PER_READ: usize = 400;

/// Cluster time in ms between steps that read the ranges skipped by the scan. Gives 20,000 rows per
/// second, so a bulk mailing is read within seconds while the thread stays mostly free for mail.
pub const SKIPPED_RANGE_READ_INTERVAL_MS: u64 = 20;

/// The ranges of the `due` index that the scan skipped and that remain to be read.
#[derive(Debug, Default)]
pub(super) struct SkippedRanges {
    pub(super) spans: BTreeMap<DestinationClassKey, DueIndexRange>,
    /// The destination and class whose skipped range was read last, for round-robin.
    last: Option<DestinationClassKey>,
    /// Earliest cluster time at which the next batch of skipped rows is read.
    pub(super) next: Timestamp,
}

impl SkippedRanges {
    /// Returns whether an unread skipped range may still hold rows of the lane.
    pub(super) fn may_contain_lane(&self, lane: &LaneKey) -> bool {
        !self.spans.is_empty()
            && self
                .spans
                .contains_key(&DestinationClassKey::from_lane(lane))
    }

    /// Returns whether a skipped range for this destination and class can be recorded without
    /// tracking more than `groups` of them. If not, the main scan reads those rows itself.
    pub(super) fn has_room(&self, group: &DestinationClassKey, groups: usize) -> bool {
        self.spans.len() < groups || self.spans.contains_key(group)
    }

    pub(super) fn add(&mut self, group: DestinationClassKey, span: DueIndexRange) {
        let known = self.spans.entry(group).or_insert(span);
        *known = known.covering_range(span);
    }

    pub(super) fn take_next(&mut self) -> Option<(DestinationClassKey, DueIndexRange)> {
        let after = self.last.as_ref().map_or(Unbounded, Excluded);
        let later = self.spans.range((after, Unbounded)).next();
        let group = later.or(self.spans.first_key_value())?.0.clone();
        let taken = self.spans.remove_entry(&group);
        self.last = Some(group);
        taken
    }
}
