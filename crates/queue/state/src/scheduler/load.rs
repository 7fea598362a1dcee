//! Loads the `due` index into memory: scans rows that are due soon, and refills lanes from disk.

use std::collections::BTreeMap;

use message::{Destination, Ulid};

use super::lane::{Head, LaneId};
use super::span::{LaneGroup, PAGE_ROWS, Position, Span, SpanReader, Step};
use super::{Limits, READ_AHEAD_MS, Scheduler};
use crate::apply::next_ulid;
use crate::{DueKey, ItemId, LaneKey, LeaseSessionId, Rows, Timestamp};

/// Approximate row budget for one call of [`Scheduler::load`]. Takes a few milliseconds.
pub const LOAD_ROWS_MAX: usize = 4096;

/// Cost of looking up a row's tenant, in rows: two point reads, each more expensive than a range
/// step.
const LOOKUP_ROWS: usize = 4;

impl Scheduler {
    /// Creates a new leader's scheduler with the existing lease sessions and their leases, but no
    /// waiting items. `rows` must reflect exactly the effects that the scheduler will not observe.
    pub fn start(rows: &mut impl Rows, limits: Limits) -> Scheduler {
        let mut scheduler = Scheduler {
            now: rows.shard().time,
            ..Scheduler::default()
        };
        scheduler.lanes.limits = limits;
        scheduler.advance(scheduler.now);
        let mut from = None;
        loop {
            let page = rows.sessions().range(from.as_ref(), PAGE_ROWS);
            scheduler.consumers.extend(
                page.iter()
                    .map(|(session, _)| (*session, Default::default())),
            );
            match page.last() {
                Some((last, _)) if page.len() == PAGE_ROWS => {
                    from = Some(LeaseSessionId(last.0.saturating_add(1)))
                }
                _ => break,
            }
        }
        let mut from = None;
        loop {
            let page = rows.inflight().range(from.as_ref(), PAGE_ROWS);
            for ((session, item), _) in &page {
                let Some(row) = rows.items().get(item) else {
                    continue;
                };
                let Some(message) = rows.messages().get(&item.message) else {
                    continue;
                };
                let consumer = scheduler.consumers.entry(*session).or_default();
                consumer.add_unsettled(row.lane(&message), *item, 0);
            }
            match page.last() {
                Some(((session, item), _)) if page.len() == PAGE_ROWS => {
                    from = Some((*session, item.next()))
                }
                _ => return scheduler,
            }
        }
    }

    /// Loads waiting items and returns whether more can be read right away. Call at startup and
    /// whenever [`Scheduler::wants_load`] is true. `rows` must be at least as new as the last
    /// observed effect.
    pub fn load(&mut self, rows: &mut impl Rows, now: Timestamp) -> bool {
        self.advance(now);
        if self.stalled_on.is_some() && self.may_scan() {
            self.stalled_on = None;
        }
        let mut budget = LOAD_ROWS_MAX;
        if self.is_survey_due() {
            self.run_survey(rows, &mut budget);
        }
        if self.is_sweep_due() {
            self.run_sweep(rows, &mut budget);
        }
        // A refill may read many rows without finding its own, so half of the budget is reserved
        // for the scan.
        let for_scan = if self.may_scan() { budget / 2 } else { 0 };
        budget -= for_scan;
        while budget > 0
            && let Some(lane) = self.lanes.take_refill_lane()
        {
            self.refill_lane(rows, lane, &mut budget);
        }
        budget += for_scan;
        while budget > 0 && self.may_scan() {
            self.scan(rows, &mut budget);
        }
        self.wants_load()
    }

    /// Whether [`Scheduler::load`] has something to do.
    pub fn wants_load(&self) -> bool {
        self.lanes.needs_refill() || self.may_scan() || self.is_survey_due() || self.is_sweep_due()
    }

    fn may_scan(&self) -> bool {
        let room = match self.stalled_on {
            None => true,
            Some(due) => {
                self.lanes.has_room_again()
                    || (due <= self.now && !self.lanes.no_room_for_lane(due))
            }
        };
        room && self
            .cursor
            .as_ref()
            .is_none_or(|cursor| cursor.minute <= self.horizon())
    }

    /// Returns the last minute within the read-ahead range.
    fn horizon(&self) -> u64 {
        self.now.plus(READ_AHEAD_MS).0 / 60_000
    }

    /// Reads one page at the cursor.
    fn scan(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        let horizon = self.horizon();
        let end = minute_start(horizon.saturating_add(1));
        let page = rows.due().range(self.cursor.as_ref(), PAGE_ROWS);
        *budget = budget.saturating_sub(page.len() + 1);
        let whole = page.len() == PAGE_ROWS;
        let mut page = page.into_iter().map(|(key, _)| key).peekable();
        while let Some(key) = page.next() {
            if key.minute > horizon {
                self.cursor = Some(end);
                return;
            }
            self.cursor = Some(next_key(key.clone()));
            if self.is_tracked(&key.item) {
                continue;
            }
            let lane = lane_of(rows, &key, budget);
            let beside = |other: &DueKey| {
                (other.minute, &other.class, &other.destination)
                    == (key.minute, &key.class, &key.destination)
            };
            if page.peek().map_or(whole, beside) && self.skip_group_minute(&lane, &key) {
                while page.next_if(beside).is_some() {}
                continue;
            }
            self.cache_row(&lane, Head::from_key(&key));
            if self.stalled_on.is_some() {
                return;
            }
        }
        if !whole {
            self.cursor = Some(end);
        }
    }

    /// If the row's lane has no room, skips the rest of its group's minute with one seek and leaves
    /// that range to the lane and the survey. Returns whether it skipped.
    fn skip_group_minute(&mut self, lane: &LaneKey, key: &DueKey) -> bool {
        let Some((id, _)) = self.lanes.find(lane) else {
            return false;
        };
        if !self.lanes.is_full(id) && !self.lanes.no_room(key.due) {
            return false;
        }
        let (group, from) = (LaneGroup::from_lane(lane), Position::from_key(key));
        if !self.survey.has_room(&group, self.lanes.limits.per_shard) {
            return false;
        }
        let through = Position::last(key.minute);
        self.cursor = Some(group.key(through));
        self.lanes.add_disk_span(id, Span { from, through });
        let from = from.next();
        self.survey.add(group, Span { from, through });
        true
    }

    /// Whether the item is already cached or picked, so its row can be ignored.
    pub(super) fn is_tracked(&self, item: &ItemId) -> bool {
        self.lanes.holds(item) || self.picked.contains_key(item)
    }

    /// Refills a lane from its span until it is full. Other lanes of the group whose spans start
    /// along the way are filled in the same pass, so tenants with interleaved rows share one read.
    fn refill_lane(&mut self, rows: &mut impl Rows, id: LaneId, budget: &mut usize) {
        let Some((lane, span)) = self
            .lanes
            .get(id)
            .and_then(|l| Some((&l.key, l.disk_span?)))
        else {
            return;
        };
        let group = LaneGroup::from_lane(lane);
        // By the scheduler's invariant, unknown rows then belong to this lane and need no tenant
        // lookup.
        let alone = !self.survey.may_find(lane) && self.lanes.has_at_most_one_span(&group);
        let only = alone.then(|| lane.clone());
        // The lanes being refilled, with the ends of the spans taken from them.
        let mut span_ends = BTreeMap::new();
        self.lanes
            .take_spans(&group, span.from..=span.from, &mut span_ends);
        let mut reader = SpanReader::new(group.clone(), span);
        let rest = loop {
            let before = reader.position();
            let key = match reader.step(rows, self.cursor.as_ref(), budget) {
                Step::Row(key) => key,
                Step::Stop(rest) => break Some(rest),
                Step::End => break None,
            };
            let from = Position::from_key(&key);
            self.lanes.take_spans(&group, before..=from, &mut span_ends);
            if self.is_tracked(&key.item) {
                continue;
            }
            let lane = only.clone().unwrap_or_else(|| lane_of(rows, &key, budget));
            let found = self.lanes.find(&lane);
            let Some((&refilled, &end)) = found.and_then(|(id, _)| span_ends.get_key_value(&id))
            else {
                continue;
            };
            let ripe = key.due <= self.now && !self.lanes.is_ready(refilled);
            if !self.lanes.no_room(key.due) && (ripe || !self.lanes.is_full(refilled)) {
                self.cache_row(&lane, Head::from_key(&key));
                continue;
            }
            span_ends.remove(&refilled);
            let through = end.max(from);
            self.lanes.add_disk_span(refilled, Span { from, through });
            if refilled == id {
                break Some(from.next());
            }
        };
        *budget = budget.saturating_sub(span_ends.len());
        for (refilled, through) in span_ends {
            match rest.filter(|from| *from <= through) {
                Some(from) => self.lanes.add_disk_span(refilled, Span { from, through }),
                None => self.lanes.update_refill_state(refilled),
            }
        }
    }
}

/// Looks up a row's lane. If the item or message is missing, the tenant is empty and the grant will
/// detect it.
pub(super) fn lane_of(rows: &mut impl Rows, key: &DueKey, budget: &mut usize) -> LaneKey {
    *budget = budget.saturating_sub(LOOKUP_ROWS);
    let item = rows.items().get(&key.item);
    let both = item.zip(rows.messages().get(&key.item.message));
    let tenant = both.map(|(item, message)| item.tenant(&message).clone());
    LaneKey {
        destination: key.destination.clone(),
        class: key.class.clone(),
        tenant: tenant.unwrap_or_default(),
    }
}

impl ItemId {
    /// The lowest item ID.
    pub(crate) const FIRST: ItemId = ItemId {
        message: Ulid::nil(),
        number: 0,
    };

    /// Returns the ID following this one, saturating at the maximum message ID.
    pub(crate) fn next(self) -> ItemId {
        match self.number.checked_add(1) {
            Some(number) => ItemId { number, ..self },
            None => ItemId {
                message: next_ulid(self.message),
                number: 0,
            },
        }
    }
}

pub(super) fn next_key(key: DueKey) -> DueKey {
    DueKey {
        item: key.item.next(),
        ..key
    }
}

fn minute_start(minute: u64) -> DueKey {
    DueKey {
        minute,
        class: "".into(),
        destination: Destination::from_canonical(""),
        rank: i8::MIN,
        due: Timestamp(0),
        item: ItemId::FIRST,
    }
}
