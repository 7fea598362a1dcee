//! Computes aggregate reports from the precomputed counts (rollups) in segment files and from the
//! recent events still in memory.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;

use events::{Counter, Dimension, DomainPartition, ReportQuery, Table};
use foldhash::fast::RandomState;
use util::clock::unix_ms;
use xxhash_rust::xxh3::xxh3_128;

use super::matrix::Matrix;
use super::source::{QueryError, segment_error_mapper};
use crate::format::frame::Tag;
use crate::format::rollup::{self, HOUR_MS, Label, Rollup, intern, keys_by_index};
use crate::format::segment::{SegmentFile, corruption_error};
use crate::shard::ShardHistory;
use crate::types::{Error, REPORT_ROWS_MAX};

/// The tenant, class and hour that identify a report row. Dimensions that the report is not grouped
/// by are empty or 0.
type Group = (Vec<u8>, Vec<u8>, u64);

struct ReportAggregator<'a> {
    query: &'a ReportQuery,
    part: DomainPartition,
    hours: Range<u64>,
    groups: HashMap<Group, u32, RandomState>,
    /// Index of each row, by group and 128-bit domain hash. Comparing names would cost another
    /// cache miss.
    positions: HashMap<(u32, [u8; 16]), u32, RandomState>,
    keys: Vec<(u32, Box<[u8]>)>,
    counts: Matrix,
}

fn matches_filter(wanted: Option<&str>, value: &[u8]) -> bool {
    wanted.is_none_or(|wanted| wanted.as_bytes().eq_ignore_ascii_case(value))
}

fn format_hour(hour: u64, format: &str) -> String {
    let time = jiff::Timestamp::from_second(hour as i64 * 3600).unwrap_or(jiff::Timestamp::MAX);
    time.strftime(format).to_string()
}

impl ReportAggregator<'_> {
    /// Returns the index of the report group for this tenant, class and hour, or `None` if the
    /// query filters it out.
    fn group(&mut self, label: &Label<'_>) -> Option<u32> {
        let ReportQuery {
            group_by: by,
            tenant,
            class,
            ..
        } = self.query;
        // The tenant is compared exactly, because access depends on it.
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
            let hour = match (by.contains(&Dimension::Hour), by.contains(&Dimension::Day)) {
                (true, _) => label.hour,
                (false, true) => label.hour / 24 * 24,
                (false, false) => 0,
            };
            intern(
                &mut self.groups,
                (
                    text(Dimension::Tenant, label.tenant),
                    text(Dimension::Class, label.class),
                    hour,
                ),
            )
        })
    }

    /// Adds the counts of an encoded rollup to the report. Returns `None` if the rollup is corrupt.
    fn add(&mut self, bytes: &[u8]) -> Option<()> {
        let rollup = Rollup::decode(bytes)?;
        let groups: Vec<_> = rollup
            .labels
            .iter()
            .map(|label| self.group(label))
            .collect();
        let by_domain = self.query.group_by.contains(&Dimension::Domain);
        let wanted = self
            .query
            .domain
            .as_deref()
            .map(|domain| domain.trim_start_matches('@'));
        // Decoding, lookups and additions are separate loops, so that the cache misses of each
        // overlap.
        let mut rows: Vec<(_, &[u8])> = Vec::with_capacity(bytes.len() / 24);
        let mut additions: Vec<(u32, Counter, u64)> = Vec::with_capacity(bytes.len() / 4);
        rollup.domains(|domain, cells| {
            let hash = xxh3_128(domain);
            if !self.part.contains(hash as u64) || !matches_filter(wanted, domain) {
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
            .map(|(key, domain)| self.position(key, domain))
            .collect();
        for (row, counter, count) in additions {
            self.counts
                .increase(positions[row as usize], counter, count);
        }
        Some(())
    }

    /// Returns the index of the report row for `key`, adding the row if it is new.
    #[inline]
    fn position(&mut self, key: (u32, [u8; 16]), domain: &[u8]) -> usize {
        let at = intern(&mut self.positions, key) as usize;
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
    ) -> Result<(), QueryError> {
        for segment in shard
            .segments
            .iter()
            .filter(|segment| segment.span.overlaps_time(since_ms, until_ms))
        {
            let file = SegmentFile::open(segment).map_err(segment_error_mapper(segment))?;
            file.read(&file.rollup, Tag::Rollup, |bytes| self.add(bytes))
                .map_err(segment_error_mapper(segment))?;
            self.check_size()?;
        }
        let mut tail = rollup::Builder::default();
        shard
            .tail
            .iter()
            .flat_map(|run| run.rows())
            .for_each(|row| tail.add_row(&row));
        self.add(&tail.encode())
            .ok_or_else(|| QueryError::Other(corruption_error().into()))?;
        self.check_size()
    }

    fn merge(&mut self, other: Self) {
        let groups: Vec<u32> = keys_by_index(other.groups)
            .into_iter()
            .map(|group| intern(&mut self.groups, group))
            .collect();
        for (row, (group, hash)) in keys_by_index(other.positions).into_iter().enumerate() {
            let at = self.position((groups[group as usize], hash), &other.keys[row].1);
            self.counts.merge_row(at, &other.counts, row);
        }
    }

    fn check_size(&self) -> Result<(), QueryError> {
        if self.keys.len() > REPORT_ROWS_MAX {
            return Err(QueryError::Other(Error::TooManyRows));
        }
        Ok(())
    }

    fn finish(self, table: &mut Table) {
        let top = self.query.top;
        // Build the key strings only for rows that can be among the `top` largest.
        let mut sizes: Vec<_> = (0..self.keys.len())
            .map(|row| Reverse(self.counts.accepted(row)))
            .collect();
        let least = if (1..sizes.len()).contains(&top) {
            sizes.select_nth_unstable(top).1.0
        } else {
            0
        };
        let groups = keys_by_index(self.groups);
        table.total = self.counts.total();
        for (row, (group, domain)) in self.keys.into_iter().enumerate() {
            if self.counts.accepted(row) < least {
                continue;
            }
            let (tenant, class, hour) = &groups[group as usize];
            let key = self.query.group_by.iter().map(|dimension| match dimension {
                Dimension::Domain => String::from_utf8_lossy(&domain).into(),
                Dimension::Tenant => String::from_utf8_lossy(tenant).into(),
                Dimension::Class => String::from_utf8_lossy(class).into(),
                Dimension::Day => format_hour(*hour, "%Y-%m-%d"),
                Dimension::Hour => format_hour(*hour, "%Y-%m-%dT%H:00:00Z"),
            });
            table.rows.push((key.collect(), self.counts.counts(row)));
        }
        table.keep_top(top);
    }
}

/// Aggregates the shards in two halves, using a second thread if one can be started. Each thread
/// needs its own table in memory, so at most two are used.
fn sum_in_halves<'a>(
    shards: &[Arc<ShardHistory>],
    sum: impl Fn(&[Arc<ShardHistory>]) -> Result<ReportAggregator<'a>, QueryError> + Sync,
) -> Result<ReportAggregator<'a>, QueryError> {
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
        whole.merge(half);
        whole.check_size()?;
        Ok(whole)
    })
}

pub fn report(
    shards: &[Arc<ShardHistory>],
    query: &ReportQuery,
    part: DomainPartition,
) -> Result<Table, QueryError> {
    let end = if query.until_ms == 0 {
        u64::MAX
    } else {
        query.until_ms
    };
    let hours = query.since_ms / HOUR_MS..end.div_ceil(HOUR_MS);
    let (since_ms, until_ms) = (hours.start * HOUR_MS, hours.end.saturating_mul(HOUR_MS));
    let mut table = Table {
        since_ms,
        until_ms: until_ms.min(unix_ms()),
        ..Table::default()
    };
    let sum = sum_in_halves(shards, |half| {
        let mut sum = ReportAggregator {
            query,
            part,
            hours: hours.clone(),
            groups: HashMap::default(),
            positions: HashMap::default(),
            keys: Vec::new(),
            counts: Matrix::default(),
        };
        for shard in half {
            sum.add_shard(shard, since_ms, until_ms)?;
        }
        Ok(sum)
    })?;
    for shard in shards {
        let gaps = shard
            .gaps()
            .into_iter()
            .filter(|gap| gap.until_ms >= since_ms && gap.since_ms < until_ms);
        table.gaps.extend(gaps.map(|gap| gap.event(shard)));
        if let Some(expired) = shard.expired() {
            table.since_ms = table.since_ms.max(expired.until_ms.saturating_add(1));
        }
    }
    table.since_ms = table.since_ms.min(table.until_ms);
    sum.finish(&mut table);
    Ok(table)
}
