//! Computes reports that group or filter by tag, by reading the events.
//!
//! Rollups do not count tags: senders put IDs into tags, which would make a rollup larger than its
//! events.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use events::{
    CounterId, DomainPartition, EventCounts, EventFilter, OTHER_TAGS_KEY, ReportDimension,
    ReportTable,
};
use foldhash::fast::RandomState;
use xxhash_rust::xxh3::xxh3_128;

use super::Cancellation;
use super::report::{ReportGroups, row_key};
use super::source::{QueryError, event_sources};
use crate::format::bloom::BloomKeys;
use crate::format::rollup::{TenantClassHour, intern_key, keys_by_index, lowercase_domain};
use crate::format::row::EventRow;
use crate::format::span::LogEntrySpan;
use crate::shard::ShardHistory;
use crate::types::{Error, REPORT_ROWS_MAX, REPORT_TAGS_PER_TENANT_MAX};

type MapByText<T> = HashMap<Box<[u8]>, T, RandomState>;

/// The indexes of a report row's group (tenant, class and hour) and of its domain.
type GroupAndDomain = (u32, u32);

/// The counts of one of a tenant's tags.
#[derive(Default)]
struct TagCounts {
    events: u64,
    rows: HashMap<GroupAndDomain, EventCounts, RandomState>,
}

/// The counts of one tenant, so that its tags cannot push out those of another.
#[derive(Default)]
struct TenantTags {
    tags: MapByText<TagCounts>,
    /// The events without a tag, or all events if the report is not grouped by tag.
    untagged: TagCounts,
    /// The sum of the tags that were too rare to keep.
    others: TagCounts,
}

struct TagAggregator<'a> {
    groups: ReportGroups<'a>,
    part: DomainPartition,
    domains: MapByText<u32>,
    tenants: MapByText<TenantTags>,
    total: EventCounts,
    /// The number of rows in all of `tenants`.
    row_count: usize,
}

/// Returns the value for `key`, and copies the key only if it is new.
fn get_or_default<'m, T: Default>(map: &'m mut MapByText<T>, key: &[u8]) -> &'m mut T {
    if !map.contains_key(key) {
        map.insert(key.into(), T::default());
    }
    map.get_mut(key).expect("the key was inserted")
}

fn count_row(counts: &mut EventCounts, row: &EventRow<'_>) {
    if row.is_archive() {
        return;
    }
    if let Some(counter) = row.report_counter() {
        counts.increment_counter(counter, 1);
    }
    if row.supersedes_failure() {
        counts.increment_counter(CounterId::SUPERSEDED_FAILURES_COUNTER, 1);
    }
}

impl TagCounts {
    /// Counts an event. Returns the number of rows that this added.
    fn count(&mut self, key: GroupAndDomain, row: &EventRow<'_>) -> usize {
        let before = self.rows.len();
        self.events += 1;
        count_row(self.rows.entry(key).or_default(), row);
        self.rows.len() - before
    }
}

impl TenantTags {
    /// Moves the rarer half of the tags to `others`. Returns the number of rows that this removed.
    fn fold_rare_tags(&mut self) -> usize {
        let mut tags: Vec<_> = self.tags.drain().collect();
        tags.sort_unstable_by(|a, b| (Reverse(a.1.events), &a.0).cmp(&(Reverse(b.1.events), &b.0)));
        let mut rows_before = self.others.rows.len();
        for (_, rare) in tags.drain(tags.len() / 2..) {
            rows_before += rare.rows.len();
            for (key, counts) in rare.rows {
                self.others.rows.entry(key).or_default().merge(&counts);
            }
        }
        self.tags.extend(tags);
        rows_before - self.others.rows.len()
    }
}

impl TagAggregator<'_> {
    fn add_block(&mut self, rows: &[EventRow<'_>]) {
        let query = self.groups.query;
        let by_domain = query.group_by.contains(&ReportDimension::Domain);
        let by_tag = query.group_by.contains(&ReportDimension::Tag);
        let mut groups: HashMap<_, _, RandomState> = HashMap::default();
        for row in rows {
            let label = TenantClassHour::of_row(row);
            let group = groups
                .entry(label)
                .or_insert_with(|| self.groups.index_for_label(&label));
            let has_tag = |wanted: &str| row.extras.tags().any(|tag| tag == wanted.as_bytes());
            let Some(group) = group.filter(|_| query.tag.as_deref().is_none_or(has_tag)) else {
                continue;
            };
            let domain = lowercase_domain(row);
            if !self.groups.includes_domain(&domain)
                || !self.part.contains(xxh3_128(&domain) as u64)
            {
                continue;
            }
            let domain: &[u8] = if by_domain { &domain } else { &[] };
            let known = self.domains.get(domain).copied();
            let key = (
                group,
                known.unwrap_or_else(|| intern_key(&mut self.domains, domain.into())),
            );
            count_row(&mut self.total, row);
            let tenant = get_or_default(&mut self.tenants, label.tenant);
            if !by_tag || row.extras.tags().next().is_none() {
                self.row_count += tenant.untagged.count(key, row);
                continue;
            }
            for tag in row.extras.tags() {
                self.row_count += get_or_default(&mut tenant.tags, tag).count(key, row);
            }
            if tenant.tags.len() > REPORT_TAGS_PER_TENANT_MAX {
                self.row_count -= tenant.fold_rare_tags();
            }
        }
    }

    fn into_table(self) -> ReportTable {
        let query = self.groups.query;
        let (groups, domains) = (
            keys_by_index(self.groups.indexes),
            keys_by_index(self.domains),
        );
        // Several tenants share a row unless the report is grouped by tenant.
        let mut rows: HashMap<Vec<String>, EventCounts, RandomState> = HashMap::default();
        for tenant in self.tenants.into_values() {
            let rest = [("", tenant.untagged), (OTHER_TAGS_KEY, tenant.others)];
            let rest = rest.map(|(name, counts)| (Box::from(name.as_bytes()), counts));
            for (tag, counts) in tenant.tags.into_iter().chain(rest) {
                for ((group, domain), counts) in counts.rows {
                    let key = row_key(
                        query,
                        &groups[group as usize],
                        &domains[domain as usize],
                        &tag,
                    );
                    rows.entry(key).or_default().merge(&counts);
                }
            }
        }
        ReportTable {
            rows: rows.into_iter().collect(),
            total: self.total,
            ..ReportTable::default()
        }
    }
}

/// Counts the events of `shards` in the time span `span_ms`. The rows are not sorted.
pub fn count_tagged_events(
    shards: &[Arc<ShardHistory>],
    groups: ReportGroups<'_>,
    part: DomainPartition,
    span_ms: Range<u64>,
    cancellation: &Cancellation,
) -> Result<ReportTable, QueryError> {
    let keys = BloomKeys::from_filter(&EventFilter {
        tenant: groups.query.tenant.clone(),
        classes: groups.query.class.iter().cloned().collect(),
        tag: groups.query.tag.clone(),
        ..EventFilter::default()
    });
    let mut sum = TagAggregator {
        groups,
        part,
        domains: HashMap::default(),
        tenants: HashMap::default(),
        total: EventCounts::default(),
        row_count: 0,
    };
    let is_wanted = |span: &LogEntrySpan| span.overlaps_time(span_ms.start, span_ms.end);
    let sources = shards.iter().flat_map(|shard| event_sources(shard));
    for (_, source) in sources.filter(|(span, _)| is_wanted(span)) {
        cancellation.check()?;
        let blocks = source.candidate_blocks(&keys)?;
        for (_, place) in blocks.iter().filter(|(span, _)| is_wanted(span)) {
            cancellation.check()?;
            place.with_decoded_rows(|rows| sum.add_block(rows))?;
            if sum.row_count > REPORT_ROWS_MAX {
                return Err(QueryError::Other(Error::TooManyRows));
            }
        }
    }
    Ok(sum.into_table())
}
