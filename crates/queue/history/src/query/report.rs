//! Computes aggregate reports from the precomputed counts (rollups) in segment files and from the
//! recent events still in memory.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;

use events::{CounterId, DomainPartition, ReportDimension, ReportQuery, ReportTable};
use foldhash::fast::RandomState;
use util::clock::unix_ms;
use xxhash_rust::xxh3::xxh3_128;

use super::Cancellation;
use super::matrix::ReportCounterMatrix;
use super::source::{QueryError, segment_error_mapper};
use super::tag_report::count_tagged_events;
use crate::format::frame::FrameType;
use crate::format::rollup::{
    self, EventCountRollup, HOUR_MS, TenantClassHour, intern_key, keys_by_index,
};
use crate::format::segment::{OpenSegmentFile, corruption_error};
use crate::shard::ShardHistory;
use crate::types::{Error, REPORT_ROWS_MAX};

/// The tenant, class and hour that identify a report row. Dimensions that the report is not grouped
/// by are empty or 0.
pub type ReportGroupKey = (Vec<u8>, Vec<u8>, u64);

/// Selects the tenants, classes and hours of a query, and numbers their groups.
pub struct ReportGroups<'a> {
    pub query: &'a ReportQuery,
    hours: Range<u64>,
    pub indexes: HashMap<ReportGroupKey, u32, RandomState>,
}

impl ReportGroups<'_> {
    /// Returns the index of the report group for this tenant, class and hour, or `None` if the
    /// query filters it out.
    pub fn index_for_label(&mut self, label: &TenantClassHour<'_>) -> Option<u32> {
        let ReportQuery {
            group_by: by,
            tenant,
            class,
            ..
        } = self.query;
        // Compare the tenant case-sensitively, because access control depends on it.
        let wanted = tenant
            .as_ref()
            .is_none_or(|tenant| tenant.as_bytes() == label.tenant)
            && matches_filter(class.as_deref(), label.class);
        (wanted && self.hours.contains(&label.hour)).then(|| {
            let text = |dimension, text: &[u8]| {
                if by.contains(&dimension) {
                    text.to_vec()
                } else {
                    Vec::new()
                }
            };
            let hour = match (
                by.contains(&ReportDimension::Hour),
                by.contains(&ReportDimension::Day),
            ) {
                (true, _) => label.hour,
                (false, true) => label.hour / 24 * 24,
                (false, false) => 0,
            };
            intern_key(
                &mut self.indexes,
                (
                    text(ReportDimension::Tenant, label.tenant),
                    text(ReportDimension::Class, label.class),
                    hour,
                ),
            )
        })
    }

    /// Returns true if the query counts this lowercase recipient domain.
    pub fn includes_domain(&self, domain: &[u8]) -> bool {
        let wanted = self.query.domain.as_deref();
        matches_filter(wanted.map(|wanted| wanted.trim_start_matches('@')), domain)
    }
}

/// Returns the key of a report row, with one value for each of the query's dimensions.
pub fn row_key(
    query: &ReportQuery,
    group: &ReportGroupKey,
    domain: &[u8],
    tag: &[u8],
) -> Vec<String> {
    let (tenant, class, hour) = group;
    let key = query.group_by.iter().map(|dimension| match dimension {
        ReportDimension::Domain => String::from_utf8_lossy(domain).into(),
        ReportDimension::Tenant => String::from_utf8_lossy(tenant).into(),
        ReportDimension::Class => String::from_utf8_lossy(class).into(),
        ReportDimension::Tag => String::from_utf8_lossy(tag).into(),
        ReportDimension::Day => format_hour(*hour, "%Y-%m-%d"),
        ReportDimension::Hour => format_hour(*hour, "%Y-%m-%dT%H:00:00Z"),
    });
    key.collect()
}

struct ReportAggregator<'a> {
    query: &'a ReportQuery,
    part: DomainPartition,
    groups: ReportGroups<'a>,
    /// Index of each report row, keyed by its group (tenant, class and hour) and a 128-bit hash of
    /// its domain. Comparing domain names would cost another cache miss.
    positions: HashMap<(u32, [u8; 16]), u32, RandomState>,
    keys: Vec<(u32, Box<[u8]>)>,
    counts: ReportCounterMatrix,
}

fn matches_filter(wanted: Option<&str>, value: &[u8]) -> bool {
    wanted.is_none_or(|wanted| wanted.as_bytes().eq_ignore_ascii_case(value))
}

fn format_hour(hour: u64, format: &str) -> String {
    let time = jiff::Timestamp::from_second(hour as i64 * 3600).unwrap_or(jiff::Timestamp::MAX);
    time.strftime(format).to_string()
}

impl ReportAggregator<'_> {
    /// Adds the counts of an encoded rollup to the report. Returns `None` if the rollup is corrupt.
    fn add_rollup(&mut self, bytes: &[u8]) -> Option<()> {
        let rollup = EventCountRollup::decode(bytes)?;
        let groups: Vec<_> = rollup
            .labels
            .iter()
            .map(|label| self.groups.index_for_label(label))
            .collect();
        let by_domain = self.query.group_by.contains(&ReportDimension::Domain);
        // Decoding, lookups and additions are separate loops, so that the cache misses of each
        // overlap.
        let mut rows: Vec<(_, &[u8])> = Vec::with_capacity(bytes.len() / 24);
        let mut additions: Vec<(u32, CounterId, u64)> = Vec::with_capacity(bytes.len() / 4);
        rollup.domains(|domain, cells| {
            let hash = xxh3_128(domain);
            if !self.part.contains(hash as u64) || !self.groups.includes_domain(domain) {
                return Some(());
            }
            let (hash, domain) = if by_domain {
                (hash.to_le_bytes(), domain)
            } else {
                Default::default()
            };
            let mut current = None;
            cells.for_each_cell(|label, counter, count| {
                if let Some(group) = *groups.get(label)? {
                    if current.replace(group) != Some(group) {
                        rows.push(((group, hash), domain));
                    }
                    additions.push((rows.len() as u32 - 1, counter, count));
                }
                Some(())
            })
        })?;
        let positions: Vec<usize> = rows
            .into_iter()
            .map(|(key, domain)| self.find_or_insert_row(key, domain))
            .collect();
        for (row, counter, count) in additions {
            self.counts
                .add_to_counter(positions[row as usize], counter, count);
        }
        Some(())
    }

    /// Returns the index of the report row for `key`, adding the row if it is new.
    #[inline]
    fn find_or_insert_row(&mut self, key: (u32, [u8; 16]), domain: &[u8]) -> usize {
        let at = intern_key(&mut self.positions, key) as usize;
        if at == self.keys.len() {
            self.keys.push((key.0, domain.into()));
            self.counts.add_row();
        }
        at
    }

    fn add_shard(
        &mut self,
        shard: &ShardHistory,
        since_ms: u64,
        until_ms: u64,
        cancellation: &Cancellation,
    ) -> Result<(), QueryError> {
        for segment in shard
            .segments
            .iter()
            .filter(|segment| segment.span.overlaps_time(since_ms, until_ms))
        {
            cancellation.check()?;
            let file = OpenSegmentFile::open(segment).map_err(segment_error_mapper(segment))?;
            file.read_frame(&file.rollup, FrameType::Rollup, |bytes| {
                self.add_rollup(bytes)
            })
            .map_err(segment_error_mapper(segment))?;
            self.check_row_limit()?;
        }
        let mut tail = rollup::RollupBuilder::default();
        shard
            .tail
            .iter()
            .flat_map(|run| run.rows())
            .for_each(|row| tail.count_event_row(&row));
        self.add_rollup(&tail.encode())
            .ok_or_else(|| QueryError::Other(corruption_error().into()))?;
        self.check_row_limit()
    }

    fn merge(&mut self, other: Self) {
        let groups: Vec<u32> = keys_by_index(other.groups.indexes)
            .into_iter()
            .map(|group| intern_key(&mut self.groups.indexes, group))
            .collect();
        for (row, (group, hash)) in keys_by_index(other.positions).into_iter().enumerate() {
            let at = self.find_or_insert_row((groups[group as usize], hash), &other.keys[row].1);
            self.counts.merge_row(at, &other.counts, row);
        }
    }

    fn check_row_limit(&self) -> Result<(), QueryError> {
        if self.keys.len() > REPORT_ROWS_MAX {
            return Err(QueryError::Other(Error::TooManyRows));
        }
        Ok(())
    }

    fn write_into_table(self, table: &mut ReportTable) {
        let top = self.query.top;
        // Build the key strings only for rows that can be among the `top` largest.
        let mut sizes: Vec<_> = (0..self.keys.len())
            .map(|row| Reverse(self.counts.accepted_count(row)))
            .collect();
        let least = if (1..sizes.len()).contains(&top) {
            sizes.select_nth_unstable(top).1.0
        } else {
            0
        };
        let groups = keys_by_index(self.groups.indexes);
        table.total = self.counts.total_counts();
        for (row, (group, domain)) in self.keys.into_iter().enumerate() {
            if self.counts.accepted_count(row) < least {
                continue;
            }
            let key = row_key(self.query, &groups[group as usize], &domain, &[]);
            table.rows.push((key, self.counts.row_counts(row)));
        }
        table.sort_and_keep_top_rows(top);
    }
}

/// Aggregates the shards in two halves, using a second thread if one can be started. Each thread
/// needs its own table in memory, so at most two are used.
fn aggregate_on_two_threads<T: Send>(
    shards: &[Arc<ShardHistory>],
    sum: impl Fn(&[Arc<ShardHistory>]) -> Result<T, QueryError> + Sync,
    merge: fn(&mut T, T),
) -> Result<T, QueryError> {
    if shards.len() < 2 {
        return sum(shards);
    }
    let (first, second) = shards.split_at(shards.len() / 2);
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("history-report".into());
        let Ok(helper) = builder.spawn_scoped(scope, || sum(second)) else {
            return sum(shards);
        };
        let mut whole = sum(first)?;
        let half = helper.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        merge(&mut whole, half);
        Ok(whole)
    })
}

pub fn compute_report(
    shards: &[Arc<ShardHistory>],
    query: &ReportQuery,
    part: DomainPartition,
    cancellation: &Cancellation,
) -> Result<ReportTable, QueryError> {
    let end = if query.until_ms == 0 {
        u64::MAX
    } else {
        query.until_ms
    };
    let hours = query.since_ms / HOUR_MS..end.div_ceil(HOUR_MS);
    let (since_ms, until_ms) = (hours.start * HOUR_MS, hours.end.saturating_mul(HOUR_MS));
    let groups = || ReportGroups {
        query,
        hours: hours.clone(),
        indexes: HashMap::default(),
    };
    let mut table = ReportTable::default();
    if query.uses_tags() {
        let sum = |half: &[_]| {
            count_tagged_events(half, groups(), part, since_ms..until_ms, cancellation)
        };
        table = aggregate_on_two_threads(shards, sum, ReportTable::merge)?;
        table.sort_and_keep_top_rows(query.top);
    } else {
        let sum = |half: &[Arc<ShardHistory>]| {
            let mut sum = ReportAggregator {
                query,
                part,
                groups: groups(),
                positions: HashMap::default(),
                keys: Vec::new(),
                counts: ReportCounterMatrix::default(),
            };
            for shard in half {
                sum.add_shard(shard, since_ms, until_ms, cancellation)?;
            }
            Ok(sum)
        };
        let sum = aggregate_on_two_threads(shards, sum, ReportAggregator::merge)?;
        sum.check_row_limit()?;
        sum.write_into_table(&mut table);
    }
    (table.since_ms, table.until_ms) = (since_ms, until_ms.min(unix_ms()));
    for shard in shards {
        let partly_expired = shard
            .partly_expired_range()
            .filter(|_| query.tenant.is_none());
        let gaps = partly_expired
            .into_iter()
            .chain(shard.gaps())
            .filter(|gap| gap.until_ms >= since_ms && gap.since_ms < until_ms);
        table.gaps.extend(gaps.map(|gap| gap.event(shard)));
        if let Some(expired) = shard.expired_range() {
            table.since_ms = table.since_ms.max(expired.until_ms.saturating_add(1));
        }
    }
    table.since_ms = table.since_ms.min(table.until_ms);
    Ok(table)
}
