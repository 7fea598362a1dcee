//! Rollups: exact event counts by domain, tenant, class and hour.
//!
//! An encoded rollup is a list of labels (tenant, class, hour), followed by each domain with its
//! cells. A cell holds a label's index, a counter ID and a count.

use std::borrow::Cow;
use std::collections::HashMap;

use events::CounterId;
use events::varint::{VarintReader, put_length_prefixed_bytes, put_varint};
use foldhash::fast::RandomState;

use super::row::{EventRow, MAIL_CLASS_FIELD, RECIPIENT_DOMAIN_FIELD, TENANT_FIELD};

pub const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// The tenant, class and hour by which event counts are grouped, in addition to the recipient
/// domain.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TenantClassHour<'a> {
    pub tenant: &'a [u8],
    pub class: &'a [u8],
    /// Hours since the Unix epoch.
    pub hour: u64,
}

impl<'a> TenantClassHour<'a> {
    pub fn of_row(row: &EventRow<'a>) -> Self {
        Self {
            tenant: row.texts[TENANT_FIELD],
            class: row.texts[MAIL_CLASS_FIELD],
            hour: row.time_ms() / HOUR_MS,
        }
    }
}

/// Returns the recipient's domain as reports show it.
pub fn lowercase_domain<'a>(row: &EventRow<'a>) -> Cow<'a, [u8]> {
    let mut domain = Cow::from(
        row.texts[RECIPIENT_DOMAIN_FIELD]
            .get(1..)
            .unwrap_or_default(),
    );
    if domain.iter().any(u8::is_ascii_uppercase) {
        domain.to_mut().make_ascii_lowercase();
    }
    domain
}

/// A view of an encoded rollup: event counts by domain, tenant, class and hour.
pub struct EventCountRollup<'a> {
    pub labels: Vec<TenantClassHour<'a>>,
    for_each_domain: VarintReader<'a>,
}

impl<'a> EventCountRollup<'a> {
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut from = VarintReader(bytes);
        let labels = from.read_list(|from| {
            Some(TenantClassHour {
                tenant: from.read_prefixed_bytes()?,
                class: from.read_prefixed_bytes()?,
                hour: from.read_varint()?,
            })
        })?;
        Some(Self {
            labels,
            for_each_domain: from,
        })
    }

    /// Calls `visit` with each recipient domain and its event counts. Returns `None` if the data is
    /// corrupt or `visit` returns `None`.
    pub fn domains(
        &self,
        mut visit: impl FnMut(&'a [u8], DomainCountCells<'a>) -> Option<()>,
    ) -> Option<()> {
        let mut from = self.for_each_domain;
        while !from.0.is_empty() {
            visit(
                from.read_prefixed_bytes()?,
                DomainCountCells(VarintReader(from.read_prefixed_bytes()?)),
            )?;
        }
        Some(())
    }
}

/// The encoded event counts of one domain. Each cell holds a label index, a counter ID and a count.
pub struct DomainCountCells<'a>(VarintReader<'a>);

impl DomainCountCells<'_> {
    /// Calls `visit` with the label (tenant, class and hour) index, counter ID and event count of
    /// each cell.
    #[inline]
    pub fn for_each_cell(
        mut self,
        mut visit: impl FnMut(usize, CounterId, u64) -> Option<()>,
    ) -> Option<()> {
        while !self.0.0.is_empty() {
            visit(
                self.0.read_varint_as()?,
                CounterId(self.0.read_varint_as()?),
                self.0.read_varint()?,
            )?;
        }
        Some(())
    }
}

/// Builds a rollup (event counts by domain, tenant, class and hour) from events or from other
/// rollups.
#[derive(Default)]
pub struct RollupBuilder<'a> {
    labels: HashMap<TenantClassHour<'a>, u32, RandomState>,
    domains: HashMap<Cow<'a, [u8]>, u32, RandomState>,
    /// The event counts. Each is a sort key that packs the domain index (24 bits), label index (24)
    /// and counter ID (16), and the count. A segment file has fewer than 2^24 events.
    cells: Vec<(u64, u64)>,
}

/// Returns the index of `key` in insertion order, adding it to `known` if it is new.
pub fn intern_key<K: Eq + std::hash::Hash>(
    known: &mut HashMap<K, u32, RandomState>,
    key: K,
) -> u32 {
    let next = known.len() as u32;
    *known.entry(key).or_insert(next)
}

/// Returns the interned keys, ordered by their index.
pub fn keys_by_index<K>(known: HashMap<K, u32, RandomState>) -> Vec<K> {
    let mut keys: Vec<Option<K>> = known.iter().map(|_| None).collect();
    known
        .into_iter()
        .for_each(|(key, at)| keys[at as usize] = Some(key));
    keys.into_iter().flatten().collect()
}

impl<'a> RollupBuilder<'a> {
    pub fn count_event_row(&mut self, row: &EventRow<'a>) {
        if row.is_archive() {
            return;
        }
        let domain = intern_key(&mut self.domains, lowercase_domain(row));
        let label = intern_key(&mut self.labels, TenantClassHour::of_row(row));
        if let Some(counter) = row.report_counter() {
            self.add_count(domain, label, counter, 1);
        }
        if row.supersedes_failure() {
            self.add_count(domain, label, CounterId::SUPERSEDED_FAILURES_COUNTER, 1);
        }
    }

    pub fn add_rollup(&mut self, bytes: &'a [u8]) -> Option<()> {
        let rollup = EventCountRollup::decode(bytes)?;
        let labels: Vec<u32> = rollup
            .labels
            .iter()
            .map(|label| intern_key(&mut self.labels, *label))
            .collect();
        rollup.domains(|domain, cells| {
            let domain = intern_key(&mut self.domains, domain.into());
            cells.for_each_cell(|label, counter, count| {
                self.add_count(domain, *labels.get(label)?, counter, count);
                Some(())
            })
        })
    }

    fn add_count(&mut self, domain: u32, label: u32, counter: CounterId, count: u64) {
        self.cells.push((
            (u64::from(domain) << 40) | (u64::from(label) << 16) | u64::from(counter.0),
            count,
        ));
    }

    pub fn encode(mut self) -> Vec<u8> {
        let (mut out, mut encoded) = (Vec::new(), Vec::new());
        put_varint(&mut out, self.labels.len() as u64);
        for label in keys_by_index(self.labels) {
            put_length_prefixed_bytes(&mut out, label.tenant);
            put_length_prefixed_bytes(&mut out, label.class);
            put_varint(&mut out, label.hour);
        }
        let domains = keys_by_index(self.domains);
        self.cells.sort_unstable_by_key(|(key, _)| *key);
        for cells in self.cells.chunk_by(|a, b| a.0 >> 40 == b.0 >> 40) {
            encoded.clear();
            for equal in cells.chunk_by(|a, b| a.0 == b.0) {
                put_varint(&mut encoded, (equal[0].0 >> 16) & 0xff_ffff);
                put_varint(&mut encoded, equal[0].0 & 0xffff);
                put_varint(&mut encoded, equal.iter().map(|(_, count)| count).sum());
            }
            put_length_prefixed_bytes(&mut out, &domains[(cells[0].0 >> 40) as usize]);
            put_length_prefixed_bytes(&mut out, &encoded);
        }
        out
    }
}
