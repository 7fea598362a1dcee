//! Tracks each lane's span (the range of its rows left on disk) and which lanes need a refill.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::lane::LaneId;
use super::lanes::Lanes;
use super::span::{DestinationClassKey, DueIndexPosition, DueIndexRange};
use crate::LaneKey;

impl Lanes {
    /// Returns whether some lane (a queue per tenant, class and destination) needs a refill from
    /// disk and memory has room.
    pub(super) fn needs_refill(&self) -> bool {
        !self.refill_queue.is_empty() && !self.is_cache_full(self.now)
    }

    /// Takes the next lane to refill, in round-robin order.
    pub(super) fn take_refill_lane(&mut self) -> Option<LaneId> {
        let later = self.refill_queue.range(self.next_refill..).next();
        let id = *later
            .or(self.refill_queue.first())
            .filter(|_| self.needs_refill())?;
        self.refill_queue.remove(&id);
        self.next_refill = id.wrapping_add(1);
        Some(id)
    }

    /// Returns whether the range of rows that the lane left on disk contains this position.
    pub(super) fn disk_range_contains(&self, lane: &LaneKey, at: DueIndexPosition) -> bool {
        let span = self.find(lane).and_then(|(_, lane)| lane.disk_span);
        span.is_some_and(|span| (span.from..=span.through).contains(&at))
    }

    /// Returns whether at most one lane of this destination and class has left rows on disk.
    pub(super) fn has_at_most_one_span(&self, group: &DestinationClassKey) -> bool {
        let all = DueIndexPosition::first_in_minute(0)..=DueIndexPosition::last_in_minute(u64::MAX);
        self.spans_starting_in(group, all).nth(1).is_none()
    }

    /// Returns the lanes of this destination and class whose on-disk ranges start within `range`.
    fn spans_starting_in(
        &self,
        group: &DestinationClassKey,
        range: RangeInclusive<DueIndexPosition>,
    ) -> impl Iterator<Item = LaneId> {
        let first = (group.clone(), *range.start(), LaneId::MIN);
        let last = (group.clone(), *range.end(), LaneId::MAX);
        self.disk_spans.range(first..=last).map(|(.., id)| *id)
    }

    /// Takes the spans that start within `range` from their lanes and records their ends in
    /// `span_ends`. The caller must return unread parts with [`Lanes::add_disk_span`], or else call
    /// [`Lanes::update_refill_state`].
    pub(super) fn take_disk_ranges(
        &mut self,
        group: &DestinationClassKey,
        range: RangeInclusive<DueIndexPosition>,
        span_ends: &mut BTreeMap<LaneId, DueIndexPosition>,
    ) {
        let lanes: Vec<LaneId> = self.spans_starting_in(group, range).collect();
        for id in lanes {
            let Some(span) = self.get_mut(id).and_then(|lane| lane.disk_span.take()) else {
                continue;
            };
            self.disk_spans.remove(&(group.clone(), span.from, id));
            self.refill_queue.remove(&id);
            let through = span_ends.entry(id).or_insert(span.through);
            *through = span.through.max(*through);
        }
    }

    /// Records that the lane may have more rows on disk within `span`.
    pub(super) fn add_disk_span(&mut self, id: LaneId, span: DueIndexRange) {
        self.extend_disk_range(id, span);
        self.update_refill_state(id);
    }

    /// Extends the range of rows that a lane left on disk, without updating its refill state. Used
    /// when the lane is about to swap a cached item.
    pub(super) fn extend_disk_range(&mut self, id: LaneId, span: DueIndexRange) {
        let Some(lane) = self.get_mut(id) else { return };
        let before = lane.disk_span;
        lane.disk_span = Some(before.map_or(span, |before| before.covering_range(span)));
        if before.is_some_and(|before| before.from <= span.from) {
            return;
        }
        let group = DestinationClassKey::from_lane(&lane.key);
        if let Some(before) = before {
            self.disk_spans.remove(&(group.clone(), before.from, id));
        }
        self.disk_spans.insert((group, span.from, id));
    }

    /// Updates a lane's refill state. A lane with rows on disk needs a refill if it is below half
    /// its cap, or has nothing ready while a row on disk may be due. An empty lane with nothing on
    /// disk is removed.
    pub(super) fn update_refill_state(&mut self, id: LaneId) {
        if let Some(due) = self.get_mut(id).and_then(|lane| lane.recheck_at.take()) {
            self.rechecks.remove(&(due, id));
        }
        let Some(lane) = self.get(id) else { return };
        let Some(span) = lane.disk_span else {
            if lane.len() == 0 {
                self.remove_lane(id);
            }
            return;
        };
        let small = lane.len() < self.per_lane_limit() / 2;
        if !small && lane.has_due_item() {
            return;
        }
        let due = span.from.earliest_due_time();
        if due <= self.now || (small && !self.is_cache_full(due)) {
            self.refill_queue.insert(id);
        } else if let Some(lane) = self.get_mut(id) {
            lane.recheck_at = Some(due);
            self.rechecks.insert((due, id));
        }
    }
}
