//! The size of each tenant's suppression list, so that one tenant cannot fill the table of records
//! for all.
//!
//! `apply` only counts, in a row `usage/suppression/TENANT/` among the records. The limit is
//! checked before a batch is proposed, so it can change without a new version of the state machine.
//! Batches in flight can exceed it by their own size.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{Record, RecordBatch, Rows};

/// Maximum bytes of one tenant's suppression list, divided evenly among the shards. A million
/// entries with long notes fit, and the shortest entries fill less than half of
/// [`crate::RECORDS_PER_SHARD_MAX`].
pub const SUPPRESSION_LIST_BYTES_MAX: u64 = 1 << 30;

/// Key prefix of the per-tenant usage counters. Only `apply` writes these rows. They do not count
/// as records, and their changes are not sent to watchers.
pub const USAGE_COUNTER_KEY_PREFIX: &[u8] = b"usage/";

/// Bytes charged per record in addition to its key and value. Changing this requires a new state
/// machine version.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// Key prefix of suppression lists, the only records that tenants write themselves.
const SUPPRESSION_KEY_PREFIX: &[u8] = b"suppression/";

pub(super) fn tenant_of_suppression_key(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(SUPPRESSION_KEY_PREFIX)?
        .split(|byte| *byte == b'/')
        .next()
}

pub(super) fn usage_counter_key(tenant: &[u8]) -> Bytes {
    [
        USAGE_COUNTER_KEY_PREFIX,
        SUPPRESSION_KEY_PREFIX,
        tenant,
        &b"/"[..],
    ]
    .concat()
    .into()
}

pub(super) fn decode_usage_counter(row: Option<&Record>) -> u64 {
    row.and_then(|row| row.value.first_chunk::<8>())
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

pub(super) fn record_size_delta(key: &[u8], old: Option<&Record>, new: Option<&Bytes>) -> i64 {
    let size = |value: &Bytes| (RECORD_OVERHEAD_BYTES + key.len() + value.len()) as i64;
    new.map_or(0, size) - old.map_or(0, |old| size(&old.value))
}

impl RecordBatch {
    /// Returns a tenant whose suppression list this batch would grow beyond `quota` bytes in this
    /// shard, if any.
    pub fn tenant_over_quota(&self, rows: &mut impl Rows, quota: u64) -> Option<String> {
        let last_writes: BTreeMap<&[u8], _> = self
            .writes
            .iter()
            .map(|write| (&write.key[..], write))
            .collect();
        let mut growths: BTreeMap<&[u8], i64> = BTreeMap::new();
        for (key, write) in last_writes {
            if let Some(tenant) = tenant_of_suppression_key(key) {
                let old = rows.records().get(&write.key);
                *growths.entry(tenant).or_default() +=
                    record_size_delta(key, old.as_deref(), write.value.as_ref());
            }
        }
        for (tenant, more) in growths {
            let used =
                decode_usage_counter(rows.records().get(&usage_counter_key(tenant)).as_deref());
            if more > 0 && used.saturating_add_signed(more) > quota {
                return Some(String::from_utf8_lossy(tenant).into_owned());
            }
        }
        None
    }
}
