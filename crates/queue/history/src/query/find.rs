//! Searches the history for the newest events that match a filter.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use events::{Event, EventId, Filter};

use super::source::{QueryError, sources};
use crate::format::bloom::BloomKeys;
use crate::format::span::Span;
use crate::shard::ShardHistory;

/// Collects the newest `limit` events that match `filter` during a search.
struct NewestMatches<'a> {
    events: BTreeMap<(u64, EventId), Event>,
    filter: &'a Filter,
    limit: usize,
}

impl NewestMatches<'_> {
    /// Returns the time before which events can no longer enter the result.
    fn since_ms(&self) -> u64 {
        let oldest = self
            .events
            .first_key_value()
            .filter(|_| self.events.len() == self.limit);
        oldest.map_or(self.filter.since_ms, |((time_ms, _), _)| *time_ms)
    }

    fn wants(&self, span: &Span) -> bool {
        self.limit > 0 && span.overlaps_time(self.since_ms(), self.filter.until_ms)
    }

    fn offer(&mut self, event: Event) {
        if self.filter.matches(&event) {
            self.events.insert((event.time_ms, event.id), event);
            if self.events.len() > self.limit {
                self.events.pop_first();
            }
        }
    }
}

pub fn find(
    shards: &[Arc<ShardHistory>],
    filter: &Filter,
    limit: usize,
) -> Result<Vec<Event>, QueryError> {
    let keys = BloomKeys::from_filter(filter);
    let mut newest = NewestMatches {
        events: BTreeMap::new(),
        filter,
        limit,
    };
    let mut all = Vec::new();
    for shard in shards {
        shard
            .gaps()
            .iter()
            .for_each(|gap| newest.offer(gap.event(shard)));
        all.extend(sources(shard).map(|(span, source)| (span, source, shard.number)));
    }
    all.sort_by_key(|(span, ..)| Reverse(span.until_ms));
    for (span, source, shard) in all {
        if !newest.wants(&span) {
            continue;
        }
        for (span, place) in source.blocks(&keys)?.iter().rev() {
            if !newest.wants(span) {
                continue;
            }
            place.with_rows(|rows| {
                for row in rows.iter().rev().filter(|row| keys.may_match(row)) {
                    if row.time_ms() >= newest.since_ms() {
                        newest.offer(row.event(shard));
                    }
                }
            })?;
        }
    }
    Ok(newest.events.into_values().collect())
}
