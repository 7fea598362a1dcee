//! Estimates how much of a segment file each tenant's events take.

use std::collections::{BTreeMap, HashSet};

use events::varint::{VarintReader, put_varint};
use foldhash::fast::RandomState;
use xxhash_rust::xxh3::xxh3_64;

use super::row::{EventRow, TENANT_FIELD};

/// Bytes that an ordinary event takes after compression.
const EVENT_BYTES: usize = 50;
/// Bytes of text in an ordinary event. Further text and labels are assumed not to compress.
const EVENT_TEXT_BYTES: usize = 300;

/// A hash of a tenant's name, short enough for a file name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TenantKey(pub u64);

impl TenantKey {
    pub fn new(name: &[u8]) -> Self {
        Self(xxh3_64(name))
    }
}

/// Estimated bytes by tenant. Empty for events from before storage version 7.
#[derive(Clone, Default, Debug)]
pub struct TenantUsage(pub BTreeMap<TenantKey, u64>);

impl TenantUsage {
    /// Adds the events of one block.
    pub fn add_block(&mut self, rows: &[EventRow<'_>]) {
        // Only events of version 7 have a principal. Until then, a node must write files that
        // earlier releases understand completely.
        if rows.iter().all(|row| row.extras.principal.is_none()) {
            return;
        }
        let mut labeled = HashSet::with_hasher(RandomState::default());
        let length = |texts: &[&[u8]]| texts.iter().map(|text| text.len()).sum::<usize>();
        for row in rows {
            let labels = row.extras.packed_labels();
            let labels = labels.filter(|_| labeled.insert(row.message));
            let bytes = EVENT_BYTES
                + length(&row.texts).saturating_sub(EVENT_TEXT_BYTES)
                + labels.map_or(0, |texts| length(&texts));
            let tenant = TenantKey::new(row.texts[TENANT_FIELD]);
            *self.0.entry(tenant).or_default() += bytes as u64;
        }
    }

    pub fn add(&mut self, other: &Self) {
        for (tenant, bytes) in &other.0 {
            *self.0.entry(*tenant).or_default() += bytes;
        }
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        for (tenant, bytes) in &self.0 {
            put_varint(out, tenant.0);
            put_varint(out, *bytes);
        }
    }

    /// Reads the output of [`TenantUsage::write`], up to the end of the input.
    pub fn read(from: &mut VarintReader<'_>) -> Self {
        let next = || Some((TenantKey(from.read_varint()?), from.read_varint()?));
        Self(std::iter::from_fn(next).collect())
    }
}
