//! The result of a report, and its encoding between nodes.

use std::cmp::Reverse;

use super::counts::EventCounts;
use crate::error::ParseError;
use crate::event::{Event, EventDetail, EventId, EventKind, HistoryGap};
use crate::varint::{VarintReader, put_length_prefixed_bytes, put_varint};

/// Format version, written as the first number of an encoded table.
const FORMAT_VERSION: u64 = 1;

/// The result of a report.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct ReportTable {
    /// The report's rows: a key with one value per grouping dimension, and its counts. Sorted by
    /// accepted recipients, then by events (both descending), then by key.
    pub rows: Vec<(Vec<String>, EventCounts)>,
    /// The sum of all rows, including rows dropped by the `top` limit.
    pub total: EventCounts,
    /// Start of the fully covered time range, in ms since the Unix epoch. Later than requested if
    /// retention removed events.
    pub since_ms: u64,
    /// End of the covered time range, in ms since the Unix epoch.
    pub until_ms: u64,
    /// The `HistoryGap` events, which mark missing history, within the report's time range.
    pub gaps: Vec<Event>,
}

impl ReportTable {
    /// Merges in the table for other shards or another part of the data.
    pub fn merge(&mut self, other: Self) {
        self.total.merge(&other.total);
        self.since_ms = self.since_ms.max(other.since_ms);
        self.until_ms = self.until_ms.max(other.until_ms);
        self.gaps.extend(other.gaps);
        self.gaps.sort_by_key(|gap| gap.id);
        self.gaps.dedup_by_key(|gap| gap.id);
        if self.rows.is_empty() {
            self.rows = other.rows;
        } else {
            let keys = self.rows.iter().map(|(key, _)| key);
            let known: std::collections::HashMap<_, usize> = keys.zip(0..).collect();
            let places: Vec<_> = other
                .rows
                .iter()
                .map(|(key, _)| known.get(key).copied())
                .collect();
            for (row, place) in other.rows.into_iter().zip(places) {
                match place {
                    Some(at) => self.rows[at].1.merge(&row.1),
                    None => self.rows.push(row),
                }
            }
        }
        self.sort_and_keep_top_rows(0);
    }

    /// Sorts the rows and keeps the first `top`; 0 keeps all.
    pub fn sort_and_keep_top_rows(&mut self, top: usize) {
        // Rows are large, so their positions are sorted instead.
        let size = |counts: &EventCounts| {
            Reverse((
                counts.count_for_kind(EventKind::Accepted),
                counts.total_events(),
            ))
        };
        let rows = self.rows.iter().enumerate();
        let mut order: Vec<_> = rows
            .map(|(at, (key, counts))| (size(counts), key, at))
            .collect();
        if (1..order.len()).contains(&top) {
            order.select_nth_unstable(top);
            order.truncate(top);
        }
        order.sort_unstable();
        let order: Vec<usize> = order.into_iter().map(|(.., at)| at).collect();
        self.rows = order
            .into_iter()
            .map(|at| std::mem::take(&mut self.rows[at]))
            .collect();
    }

    /// Encodes the table for sending to another node.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for number in [FORMAT_VERSION, self.since_ms, self.until_ms] {
            put_varint(&mut out, number);
        }
        encode_counts(&mut out, &self.total);
        put_varint(&mut out, self.rows.len() as u64);
        for (key, counts) in &self.rows {
            put_varint(&mut out, key.len() as u64);
            key.iter()
                .for_each(|value| put_length_prefixed_bytes(&mut out, value.as_bytes()));
            encode_counts(&mut out, counts);
        }
        let gaps = self.gaps.iter().filter_map(|event| match &event.detail {
            EventDetail::HistoryGap(gap) => Some((event.id, event.time_ms, gap)),
            _ => None,
        });
        put_varint(&mut out, gaps.clone().count() as u64);
        for (id, time_ms, gap) in gaps {
            for number in [
                id.shard.into(),
                id.index,
                id.number.into(),
                time_ms,
                gap.first_index,
                gap.since_ms,
            ] {
                put_varint(&mut out, number);
            }
            put_length_prefixed_bytes(&mut out, gap.cause.as_bytes());
        }
        out
    }

    /// Decodes the output of [`ReportTable::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ParseError> {
        read_table(&mut VarintReader(bytes)).ok_or(ParseError::Table)
    }
}

fn encode_counts(out: &mut Vec<u8>, counts: &EventCounts) {
    encode_id_count_pairs(out, (0..).zip(counts.plain).filter(|(_, count)| *count > 0));
    encode_id_count_pairs(out, counts.latency.non_empty_buckets());
}

fn encode_id_count_pairs(out: &mut Vec<u8>, pairs: impl Iterator<Item = (u16, u64)> + Clone) {
    put_varint(out, pairs.clone().count() as u64);
    for (number, count) in pairs {
        put_varint(out, number.into());
        put_varint(out, count);
    }
}

fn read_counts(from: &mut VarintReader<'_>) -> Option<EventCounts> {
    let mut counts = EventCounts::default();
    for _ in 0..from.read_varint()? {
        counts.add_to_non_latency_counter(from.read_varint_as()?, from.read_varint()?);
    }
    for _ in 0..from.read_varint()? {
        counts
            .latency
            .add_to_bucket(from.read_varint_as()?, from.read_varint()?);
    }
    Some(counts)
}

fn read_gap_event(from: &mut VarintReader<'_>) -> Option<Event> {
    Some(Event {
        id: EventId {
            shard: from.read_varint_as()?,
            index: from.read_varint()?,
            number: from.read_varint_as()?,
        },
        time_ms: from.read_varint()?,
        kind: EventKind::Gap,
        detail: EventDetail::HistoryGap(HistoryGap {
            first_index: from.read_varint()?,
            since_ms: from.read_varint()?,
            cause: from.read_str()?.into(),
        }),
        ..Event::default()
    })
}

fn read_table(from: &mut VarintReader<'_>) -> Option<ReportTable> {
    from.read_varint()
        .filter(|format| *format == FORMAT_VERSION)?;
    Some(ReportTable {
        since_ms: from.read_varint()?,
        until_ms: from.read_varint()?,
        total: read_counts(from)?,
        rows: from.read_list(|from| {
            let key = from.read_list(|from| from.read_str().map(str::to_owned))?;
            Some((key, read_counts(from)?))
        })?,
        gaps: from.read_list(read_gap_event)?,
    })
}
