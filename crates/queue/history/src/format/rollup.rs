//! Exact counts by domain, tenant, class and hour.
//!
//! A rollup is a list of labels, followed by each domain with its cells. A cell is a label's
//! position, a counter and a count.

use std::borrow::Cow;
use std::collections::HashMap;

use events::Counter;
use events::varint::{Reader, put, put_bytes};
use foldhash::fast::RandomState;

use super::row::{CLASS, DOMAIN, Row, TENANT};

pub const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// What events are grouped by besides the domain.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Label<'a> {
    pub tenant: &'a [u8],
    pub class: &'a [u8],
    /// Hours since the Unix epoch.
    pub hour: u64,
}

/// An encoded rollup.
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

    /// Calls `visit` with each domain and its cells.
    pub fn domains(&self, mut visit: impl FnMut(&'a [u8], Cells<'a>) -> Option<()>) -> Option<()> {
        let mut from = self.domains;
        while !from.0.is_empty() {
            visit(from.bytes()?, Cells(Reader(from.bytes()?)))?;
        }
        Some(())
    }
}

/// The cells of one domain.
pub struct Cells<'a>(Reader<'a>);

impl Cells<'_> {
    /// Calls `visit` with each cell.
    #[inline]
    pub fn each(mut self, mut visit: impl FnMut(usize, Counter, u64) -> Option<()>) -> Option<()> {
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

/// Sums up events, or other rollups.
#[derive(Default)]
pub struct Builder<'a> {
    labels: HashMap<Label<'a>, u32, RandomState>,
    domains: HashMap<Cow<'a, [u8]>, u32, RandomState>,
    /// Domain (24 bits), label (24) and counter (16) as one sort key, and the count. A segment has
    /// fewer than 2^24 events.
    cells: Vec<(u64, u64)>,
}

/// The position of `key` among the keys in their order of arrival.
pub fn intern<K: Eq + std::hash::Hash>(known: &mut HashMap<K, u32, RandomState>, key: K) -> u32 {
    let next = known.len() as u32;
    *known.entry(key).or_insert(next)
}

/// The keys that were interned, by position.
pub fn in_order<K>(known: HashMap<K, u32, RandomState>) -> Vec<K> {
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
            cells.each(|label, counter, count| {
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
        put(&mut out, self.labels.len() as u64);
        for label in in_order(self.labels) {
            put_bytes(&mut out, label.tenant);
            put_bytes(&mut out, label.class);
            put(&mut out, label.hour);
        }
        let domains = in_order(self.domains);
        self.cells.sort_unstable_by_key(|(key, _)| *key);
        for cells in self.cells.chunk_by(|a, b| a.0 >> 40 == b.0 >> 40) {
            encoded.clear();
            for equal in cells.chunk_by(|a, b| a.0 == b.0) {
                put(&mut encoded, (equal[0].0 >> 16) & 0xff_ffff);
                put(&mut encoded, equal[0].0 & 0xffff);
                put(&mut encoded, equal.iter().map(|(_, count)| count).sum());
            }
            put_bytes(&mut out, &domains[(cells[0].0 >> 40) as usize]);
            put_bytes(&mut out, &encoded);
        }
        out
    }
}
