//! Searches the history for the newest events that match a filter.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use events::{Event, EventFilter, EventId};

use super::Cancellation;
use super::shared_labels::SharedLabels;
use super::source::{QueryError, event_sources};
use crate::format::bloom::BloomKeys;
use crate::format::span::LogEntrySpan;
use crate::shard::ShardHistory;
use crate::types::{Error, SEARCH_LABEL_BYTES_MAX};

/// Collects the newest `limit` events that match `filter` during a search.
struct NewestMatches<'a> {
    events: BTreeMap<(u64, EventId), Event>,
    filter: &'a EventFilter,
    limit: usize,
}

impl NewestMatches<'_> {
    /// Returns the time before which events can no longer enter the result.
    fn earliest_relevant_ms(&self) -> u64 {
        let oldest = self
            .events
            .first_key_value()
            .filter(|_| self.events.len() == self.limit);
        oldest.map_or(self.filter.since_ms, |((time_ms, _), _)| *time_ms)
    }

    fn may_have_matches_in(&self, span: &LogEntrySpan) -> bool {
        self.limit > 0 && span.overlaps_time(self.earliest_relevant_ms(), self.filter.until_ms)
    }

    fn insert_if_matching(&mut self, event: Event) {
        if self.filter.matches(&event) {
            self.events.insert((event.time_ms, event.id), event);
            if self.events.len() > self.limit {
                self.events.pop_first();
            }
        }
    }
}

pub fn find_newest_events(
    shards: &[Arc<ShardHistory>],
    filter: &EventFilter,
    limit: usize,
    cancellation: &Cancellation,
) -> Result<Vec<Event>, QueryError> {
    let keys = BloomKeys::from_filter(filter);
    let mut newest = NewestMatches {
        events: BTreeMap::new(),
        filter,
        limit,
    };
    let mut labels = SharedLabels::default();
    let mut all = Vec::new();
    for shard in shards {
        shard
            .gaps()
            .iter()
            .for_each(|gap| newest.insert_if_matching(gap.event(shard)));
        all.extend(event_sources(shard).map(|(span, source)| (span, source, shard.number)));
    }
    all.sort_by_key(|(span, ..)| Reverse(span.until_ms));
    for (span, source, shard) in all {
        if !newest.may_have_matches_in(&span) {
            continue;
        }
        cancellation.check()?;
        for (span, place) in source.candidate_blocks(&keys)?.iter().rev() {
            if !newest.may_have_matches_in(span) {
                continue;
            }
            cancellation.check()?;
            place.with_decoded_rows(|rows| {
                for row in rows.iter().rev().filter(|row| keys.may_match_row(row)) {
                    if row.time_ms() >= newest.earliest_relevant_ms() {
                        newest.insert_if_matching(labels.event(row, shard));
                    }
                }
            })?;
            // The margin keeps the cleanups rare.
            if labels.bytes() > SEARCH_LABEL_BYTES_MAX * 5 / 4 {
                labels.drop_unused();
                if labels.bytes() > SEARCH_LABEL_BYTES_MAX {
                    return Err(QueryError::Other(Error::TooManyLabels));
                }
            }
        }
    }
    Ok(newest.events.into_values().collect())
}
