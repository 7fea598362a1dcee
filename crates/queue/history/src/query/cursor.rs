//! Reads one shard's events in Raft log order, for cursors and for export to other replicas.

use std::ops::RangeInclusive;

use events::varint::put_length_prefixed_bytes;
use events::{Event, EventFilter, EventId};

use super::shared_labels::SharedLabels;
use super::source::{QueryError, event_sources};
use crate::format::bloom::BloomKeys;
use crate::format::export::{self, RetentionFloor};
use crate::format::rollup::DAY_MS;
use crate::format::span::LogEntrySpan;
use crate::format::{block, row};
use crate::shard::{MissingEventRange, ShardHistory};
use crate::types::{EventPage, ExportedEvents};

/// Maximum events that one read decodes before it returns a partial result. This limits a read to
/// about a tenth of a second.
const READ_EVENTS_MAX: u64 = 256 << 10;
/// Bytes of labels after which a read returns a partial result. Webhooks keep pages in memory.
const READ_LABEL_BYTES_MAX: usize = 2 << 20;
/// Size in bytes after which an export of events to another replica ends with the current block.
/// Well below the gRPC message limit.
const EXPORT_SOFT_LIMIT_BYTES: usize = 1 << 20;
/// Number of events after which an export to another replica ends, since the importer holds events
/// uncompressed.
const EXPORT_SOFT_LIMIT_EVENTS: usize = 16 << 10;
/// Bytes of labels that count as one more event of an export: the size of an uncompressed event.
const LABEL_BYTES_PER_EVENT: usize = 256;

fn missing_ranges(shard: &ShardHistory) -> impl Iterator<Item = MissingEventRange> {
    shard.expired_range().into_iter().chain(shard.gaps())
}

pub fn read_page(
    shard: &ShardHistory,
    after: EventId,
    filter: &EventFilter,
    limit: usize,
) -> Result<EventPage, QueryError> {
    // A file can reach back before a tenant's retention boundary.
    let start = after.max(shard.cursor_after(shard.floor.index));
    let (mut events, mut next) = scan_matching_events(shard, start, filter, limit)?;
    let unread = after
        .index
        .saturating_add((after.number == u32::MAX).into());
    for mut gap in missing_ranges(shard)
        .filter(|gap| gap.last >= unread && shard.cursor_after(gap.last) <= next)
    {
        gap.first = gap.first.max(unread);
        events.extend(Some(gap.event(shard)).filter(|event| filter.matches(event)));
    }
    events.sort_by_key(|event| event.id);
    if events.len() > limit {
        events.truncate(limit);
        next = events.last().map_or(after, |event| event.id);
    }
    Ok(EventPage {
        events,
        next,
        at_end: next >= shard.cursor_after(shard.last),
    })
}

/// Returns up to `limit` stored events after `after` that match `filter`, and the cursor up to
/// which the result is complete.
fn scan_matching_events(
    shard: &ShardHistory,
    after: EventId,
    filter: &EventFilter,
    limit: usize,
) -> Result<(Vec<Event>, EventId), QueryError> {
    let keys = BloomKeys::from_filter(filter);
    let wanted = |span: &LogEntrySpan| {
        shard.cursor_after(span.last) > after
            && span.overlaps_time(filter.since_ms, filter.until_ms)
    };
    let (mut events, mut decoded) = (Vec::new(), 0);
    let mut labels = SharedLabels::default();
    for (_, source) in event_sources(shard).filter(|(span, _)| wanted(span)) {
        for (span, place) in source
            .candidate_blocks(&keys)?
            .iter()
            .filter(|(span, _)| wanted(span))
        {
            if events.len() == limit
                || decoded >= READ_EVENTS_MAX
                || labels.bytes() >= READ_LABEL_BYTES_MAX
            {
                return Ok((events, after.max(shard.cursor_after(span.first - 1))));
            }
            decoded += span.events;
            let left_over = place.with_decoded_rows(|rows| {
                let rows = rows
                    .iter()
                    .filter(|row| row.event_id(shard.number) > after && keys.may_match_row(row));
                let mut found = rows
                    .map(|row| labels.event(row, shard.number))
                    .filter(|event| filter.matches(event));
                events.extend(found.by_ref().take(limit - events.len()));
                found.next()
            })?;
            if let Some(event) = left_over {
                return Ok((events, cursor_before(shard, event.id)));
            }
        }
    }
    Ok((events, after.max(shard.cursor_after(shard.last))))
}

fn cursor_before(shard: &ShardHistory, id: EventId) -> EventId {
    match id.number.checked_sub(1) {
        Some(number) => EventId { number, ..id },
        None => shard.cursor_after(id.index - 1),
    }
}

pub fn cursor_at_time(shard: &ShardHistory, time_ms: u64) -> Result<EventId, QueryError> {
    let filter = EventFilter {
        since_ms: time_ms,
        ..EventFilter::default()
    };
    let (events, end) = scan_matching_events(shard, shard.cursor_after(0), &filter, 1)?;
    let stored = events
        .first()
        .map_or(end, |event| cursor_before(shard, event.id));
    let gap = missing_ranges(shard).find(|gap| gap.until_ms >= time_ms);
    Ok(gap.map_or(stored, |gap| stored.min(shard.cursor_after(gap.first - 1))))
}

pub fn export_events(
    shard: &ShardHistory,
    entries: &RangeInclusive<u64>,
) -> Result<ExportedEvents, QueryError> {
    let (mut blocks, mut events, mut next_index) = (Vec::new(), 0, None);
    let mut since_ms = u64::MAX;
    'sources: for (_, source) in
        event_sources(shard).filter(|(span, _)| span.intersect_log_range(entries).is_some())
    {
        for (span, place) in source.candidate_blocks(&BloomKeys::default())? {
            let Some((first, last)) = span.intersect_log_range(entries) else {
                continue;
            };
            since_ms = since_ms.min(span.since_ms);
            // Limit an export to one day of events, because the importing replica writes it as one
            // segment file, which expires as a whole.
            let too_long = events > 0 && span.until_ms.saturating_sub(since_ms) > DAY_MS;
            if too_long
                || blocks.len() >= EXPORT_SOFT_LIMIT_BYTES
                || events >= EXPORT_SOFT_LIMIT_EVENTS
            {
                next_index = Some(first);
                break 'sources;
            }
            place.with_decoded_rows(|rows| {
                let (rows, mut encoded) = (row::rows_in_range(rows, first, last), Vec::new());
                block::encode(
                    &LogEntrySpan::from_rows(first, last, rows),
                    rows,
                    &mut encoded,
                );
                put_length_prefixed_bytes(&mut blocks, &encoded);
                let labels = rows.iter().filter_map(|row| row.extras.packed_labels());
                let label_bytes: usize = labels.flatten().map(<[u8]>::len).sum();
                events += rows.len() + label_bytes / LABEL_BYTES_PER_EVENT;
            })?;
        }
    }
    let floor = if *entries.start() <= shard.floor.index {
        shard.floor
    } else {
        RetentionFloor::default()
    };
    let mut bytes = export::encode(shard.number, floor, &blocks);
    let mut tenant_floors = Vec::from_iter(shard.tenant_floors.clone());
    tenant_floors.retain(|(_, floor)| floor.index >= *entries.start());
    export::append_tenant_floors(&mut bytes, &tenant_floors);
    Ok(ExportedEvents { bytes, next_index })
}
