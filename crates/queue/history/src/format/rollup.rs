//! Rollups: exact event counts by domain, tenant, class and hour.
//!
//! An encoded rollup is a list of labels (tenant, class, hour), followed by each domain with its
//! cells. A cell holds a label's index, a counter ID and a count.

use std::borrow::Cow;
use std::collections::HashMap;

use events::Counter;
use events::varint::{Reader, put_bytes, put_varint};
use foldhash::fast::RandomState;

use super::row::{CLASS, DOMAIN, Row, TENANT};

pub const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// The tenant, class and hour by which event counts are grouped, in addition to the recipient
/// domain.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Label<'a> {
    pub tenant: &'a [u8],
    pub class: &'a [u8],
    /// Hours since the Unix epoch.
    pub hour: u64,
}

/// A view of an encoded rollup: event counts by domain, tenant, class and hour.
pub struct Rollup<'a> {
    pub labels: Vec<Label<'a>>,
    domains: Reader<'a>,
}

impl<'a> Rollup<'a> {
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut from = Reader(bytes);
        let labels = from.list(|from| {
            Some(Label {
                tenant: from.bytes()?,
                class: from.bytes()?,
                hour: from.number()?,
            })
        })?;
        Some(Self {
            labels,
            domains: from,
        })
    }

    /// Calls `visit` with each recipient domain and its event counts. Returns `None` if the data is
    /// corrupt or `visit` returns `None`.
    pub fn domains(&self, mut visit: impl FnMut(&'a [u8], Cells<'a>) -> Option<()>) -> Option<()> {
        let mut from = self.domains;
        while !from.0.is_empty() {
            visit(from.bytes()?, Cells(Reader(from.bytes()?)))?;
        }
        Some(())
    }
}

/// The encoded event counts of one domain. Each cell holds a label index, a counter ID and a count.
pub struct Cells<'a>(Reader<'a>);

impl Cells<'_> {
    /// Calls `visit` with the label index, counter ID and count of each cell.
    #[inline]
    pub fn for_each_cell(
        mut self,
        mut visit: impl FnMut(usize, Counter, u64) -> Option<()>,
    ) -> Option<()> {
        while !self.0.0.is_empty() {
            visit(
                self.0.number_as()?,
                Counter(self.0.number_as()?),
                self.0.number()?,
            )?;
        }
        Some(())
    }
}

/// Builds a rollup (event counts by domain, tenant, class and hour) from events or from other
/// rollups.
#[derive(Default)]
pub struct Builder<'a> {
    labels: HashMap<Label<'a>, u32, RandomState>,
    domains: HashMap<Cow<'a, [u8]>, u32, RandomState>,
    /// Domain (24 bits), label (24) and counter (16) as one sort key, and the count. A segment has
    /// fewer than 2^24 events.
    cells: Vec<(u64, u64)>,
}

/// Returns the index of `key` in insertion order, adding it to `known` if it is new.
pub fn intern<K: Eq + std::hash::Hash>(known: &mut HashMap<K, u32, RandomState>, key: K) -> u32 {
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

impl<'a> Builder<'a> {
    pub fn add_row(&mut self, row: &Row<'a>) {
        let mut domain = Cow::from(row.texts[DOMAIN].get(1..).unwrap_or_default());
        if domain.iter().any(u8::is_ascii_uppercase) {
            domain.to_mut().make_ascii_lowercase();
        }
        let domain = intern(&mut self.domains, domain);
        let label = Label {
            tenant: row.texts[TENANT],
            class: row.texts[CLASS],
            hour: row.time_ms() / HOUR_MS,
        };
        let label = intern(&mut self.labels, label);
        if let Some(counter) = row.counter() {
            self.add(domain, label, counter, 1);
        }
        if row.corrects() {
            self.add(domain, label, Counter::CORRECTED, 1);
        }
    }

    pub fn add_rollup(&mut self, bytes: &'a [u8]) -> Option<()> {
        let rollup = Rollup::decode(bytes)?;
        let labels: Vec<u32> = rollup
            .labels
            .iter()
            .map(|label| intern(&mut self.labels, *label))
            .collect();
        rollup.domains(|domain, cells| {
            let domain = intern(&mut self.domains, domain.into());
            cells.for_each_cell(|label, counter, count| {
                self.add(domain, *labels.get(label)?, counter, count);
                Some(())
            })
        })
    }

    fn add(&mut self, domain: u32, label: u32, counter: Counter, count: u64) {
        self.cells.push((
            (u64::from(domain) << 40) | (u64::from(label) << 16) | u64::from(counter.0),
            count,
        ));
    }

    pub fn encode(mut self) -> Vec<u8> {
        let (mut out, mut encoded) = (Vec::new(), Vec::new());
        put_varint(&mut out, self.labels.len() as u64);
        for label in keys_by_index(self.labels) {
            put_bytes(&mut out, label.tenant);
            put_bytes(&mut out, label.class);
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
            put_bytes(&mut out, &domains[(cells[0].0 >> 40) as usize]);
            put_bytes(&mut out, &encoded);
        }
        out
    }
}
