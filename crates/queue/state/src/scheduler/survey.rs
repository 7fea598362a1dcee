//! The survey is a background pass that reads, once, the ranges the scan skipped because of a full
//! lane, since they may hold other tenants' rows. Groups take turns, so millions of rows for a dead
//! destination do not hide those of a healthy one.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use super::Scheduler;
use super::lane::Head;
use super::load::lane_of;
use super::span::{LaneGroup, Position, Span, SpanReader, Step};
use crate::{LaneKey, Rows, Timestamp};

/// Rows per survey step. With their lookups, this is half of one load's budget.
pub const SURVEY_ROWS: usize = 400;

/// Cluster time between survey steps, in ms. Gives 20,000 rows per second, so a campaign is read
/// within seconds while the thread stays mostly free for mail.
pub const SURVEY_EVERY_MS: u64 = 20;

/// The skipped ranges that remain to be read.
#[derive(Debug, Default)]
pub(super) struct Survey {
    spans: BTreeMap<LaneGroup, Span>,
    /// The group read last, for round-robin.
    last: Option<LaneGroup>,
    /// Earliest time of the next step.
    next: Timestamp,
}

impl Survey {
    /// Whether the survey may still find rows of the lane.
    pub(super) fn may_find(&self, lane: &LaneKey) -> bool {
        !self.spans.is_empty() && self.spans.contains_key(&LaneGroup::from_lane(lane))
    }

    /// Whether a span for this group can be added without exceeding `groups` groups. If not, the
    /// scan reads those rows itself.
    pub(super) fn has_room(&self, group: &LaneGroup, groups: usize) -> bool {
        self.spans.len() < groups || self.spans.contains_key(group)
    }

    pub(super) fn add(&mut self, group: LaneGroup, span: Span) {
        let known = self.spans.entry(group).or_insert(span);
        *known = known.join(span);
    }

    fn take_next(&mut self) -> Option<(LaneGroup, Span)> {
        let after = self.last.as_ref().map_or(Unbounded, Excluded);
        let later = self.spans.range((after, Unbounded)).next();
        let group = later.or(self.spans.first_key_value())?.0.clone();
        let taken = self.spans.remove_entry(&group);
        self.last = Some(group);
        taken
    }
}

impl Scheduler {
    /// Returns when [`Scheduler::load`] should run the next survey step, even if no consumer has
    /// credit. `None` if nothing is left to survey.
    pub fn next_survey(&self) -> Option<Timestamp> {
        (!self.survey.spans.is_empty()).then_some(self.survey.next)
    }

    pub(super) fn is_survey_due(&self) -> bool {
        self.next_survey().is_some_and(|next| next <= self.now)
    }

    /// Runs one survey step. Each row read ends up cached or within its lane's span.
    pub(super) fn run_survey(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        self.survey.next = self.now.plus(SURVEY_EVERY_MS);
        let mut left = SURVEY_ROWS;
        while left > 0
            && let Some((group, span)) = self.survey.take_next()
        {
            let mut reader = SpanReader::new(group.clone(), span);
            let rest = loop {
                let key = match reader.step(rows, self.cursor.as_ref(), &mut left) {
                    Step::Row(key) if self.is_tracked(&key.item) => continue,
                    Step::Row(key) => key,
                    Step::Stop(rest) => break Some(rest),
                    Step::End => break None,
                };
                let lane = lane_of(rows, &key, budget);
                if !self.lanes.will_read(&lane, Position::from_key(&key)) {
                    self.cache_row(&lane, Head::from_key(&key));
                }
            };
            if let Some(from) = rest.filter(|from| *from <= span.through) {
                self.survey.add(group, Span { from, ..span });
            }
        }
        *budget = budget.saturating_sub(SURVEY_ROWS - left);
    }
}
