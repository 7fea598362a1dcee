//! Reads and writes suppression entries in the queue's shards.

use std::collections::BTreeMap;

use bytes::Bytes;
use events::Event;
use futures::future::try_join_all;
use prost::Message;
use proto::v1;
use proto::version::SEND_OPTIONS;
use resource::SuppressionSettings;
use rpc::client::{RECORD_WRITE_BYTES_MAX, RECORD_WRITES_MAX, RecordWriteOutcome, RecordsClient};
use rpc::{CallError, QueueClient};

use crate::entry::{
    CLASS_SEPARATOR, RECORD_KEY_PREFIX, SuppressionEntry, class_record_key, record_key,
    whole_domain_pattern,
};
use crate::rule::{self, FirstRejection, REJECTION_TTL_MS, SuppressionDecision};

/// Maximum attempts of a conditional write. Each conflict means another writer succeeded, so few
/// are needed.
const CONDITIONAL_WRITE_ATTEMPTS_MAX: usize = 8;
/// Number of suppression records fetched per list call, a few hundred KiB in total.
const RECORDS_PER_PAGE: u32 = 2_000;
/// Number of shards an import writes to concurrently. Mail waits behind the batches in flight.
const CONCURRENT_SHARD_WRITES_MAX: usize = 4;

/// The suppression lists of all tenants. Tenants and addresses must be normalized.
pub struct SuppressionTable {
    records: RecordsClient,
    shards: Vec<u32>,
    supports_classes: bool,
}

impl SuppressionTable {
    /// Opens the table, waiting until the queue's shards are known.
    pub async fn open(queue: &QueueClient) -> Result<SuppressionTable, CallError> {
        let records = queue.records_client();
        let shards = records.shard_numbers().await?;
        let supports_classes = queue.current_topology().state_machine() >= SEND_OPTIONS;
        Ok(SuppressionTable {
            records,
            shards,
            supports_classes,
        })
    }

    /// Returns all entries that suppress an address in any class: its own, then its domain's.
    pub async fn entries_covering_address(
        &self,
        tenant: &str,
        address: &str,
    ) -> Result<Vec<SuppressionEntry>, CallError> {
        let mut entries = self.entries_of_address(tenant, address).await?;
        if let Some(domain) = whole_domain_pattern(address) {
            let found = self.entries_of_address(tenant, &domain).await?;
            entries.extend(
                found
                    .into_iter()
                    .filter(SuppressionEntry::covers_whole_domain),
            );
        }
        Ok(entries)
    }

    /// Returns the address's entry for all classes, and then those for single classes.
    async fn entries_of_address(
        &self,
        tenant: &str,
        address: &str,
    ) -> Result<Vec<SuppressionEntry>, CallError> {
        let mut entries = Vec::from_iter(self.get_exact(tenant, address, "").await?);
        let prefix = record_key(tenant, &[address, CLASS_SEPARATOR].concat());
        let shard = self.shard_of_address(tenant, address);
        let records = self
            .records
            .list_by_prefix(shard, prefix, Bytes::new(), RECORDS_PER_PAGE);
        entries.extend(records.await?.iter().map(SuppressionEntry::from_record));
        Ok(entries)
    }

    /// Returns the entry for exactly this address and class. An empty class means the entry for all
    /// classes.
    pub async fn get_exact(
        &self,
        tenant: &str,
        address: &str,
        class: &str,
    ) -> Result<Option<SuppressionEntry>, CallError> {
        let keys = vec![class_record_key(tenant, address, class)];
        let found = self
            .records
            .get(self.shard_of_address(tenant, address), keys)
            .await?;
        Ok(found
            .iter()
            .flatten()
            .next()
            .map(SuppressionEntry::from_record))
    }

    /// Adds an entry, replacing any existing entry for the address and class.
    pub async fn put(&self, entry: &SuppressionEntry) -> Result<(), CallError> {
        self.check_storable(std::slice::from_ref(entry))?;
        self.write_one(entry, entry.to_record_write(None)).await
    }

    /// Removes the entry that [`SuppressionTable::get_exact`] finds, and returns it.
    pub async fn remove(
        &self,
        tenant: &str,
        address: &str,
        class: &str,
    ) -> Result<Option<SuppressionEntry>, CallError> {
        let found = self.get_exact(tenant, address, class).await?;
        if let Some(entry) = &found {
            let delete = v1::RecordWrite {
                key: class_record_key(tenant, address, class),
                ..Default::default()
            };
            self.write_one(entry, delete).await?;
        }
        Ok(found)
    }

    /// Fails if an entry is for one class while delivery nodes may run that would ignore it.
    pub fn check_storable(&self, entries: &[SuppressionEntry]) -> Result<(), CallError> {
        if self.supports_classes || entries.iter().all(|entry| entry.class.is_empty()) {
            return Ok(());
        }
        Err(CallError::Declined {
            text: format!(
                "suppressions for one traffic class need storage version {SEND_OPTIONS}; upgrade \
                 all nodes and run `postroad upgrade finish`"
            ),
        })
    }

    fn shard_of_address(&self, tenant: &str, address: &str) -> u32 {
        self.records.known_shard_for(&record_key(tenant, address))
    }

    async fn write_one(
        &self,
        entry: &SuppressionEntry,
        write: v1::RecordWrite,
    ) -> Result<(), CallError> {
        let shard = self.shard_of_address(&entry.tenant, &entry.address);
        self.records.write(shard, vec![write], Vec::new()).await?;
        Ok(())
    }

    /// Returns the first `limit` entries that match `wanted`, for one tenant or all, in key order.
    pub async fn list(
        &self,
        tenant: Option<&str>,
        wanted: impl Fn(&SuppressionEntry) -> bool,
        limit: usize,
    ) -> Result<Vec<SuppressionEntry>, CallError> {
        let prefix = tenant.map_or(Bytes::from(RECORD_KEY_PREFIX), |tenant| {
            record_key(tenant, "")
        });
        let mut entries = Vec::new();
        for &shard in &self.shards {
            let (start, mut after) = (entries.len(), Bytes::new());
            while entries.len() - start < limit {
                let page = self
                    .records
                    .list_by_prefix(shard, prefix.clone(), after, RECORDS_PER_PAGE)
                    .await?;
                entries.extend(
                    page.iter()
                        .map(SuppressionEntry::from_record)
                        .filter(&wanted),
                );
                match page.get(RECORDS_PER_PAGE as usize - 1) {
                    Some(last) => after = last.key.clone(),
                    None => break,
                }
            }
        }
        entries.sort_by_cached_key(SuppressionEntry::record_key);
        entries.truncate(limit);
        Ok(entries)
    }

    /// Returns the entries following a [`SuppressionEntry::cursor`], in key order, and whether
    /// more may follow. Reads at most `per_shard` records from each shard.
    pub async fn list_page(
        &self,
        tenant: Option<&str>,
        after: Option<&str>,
        per_shard: u32,
    ) -> Result<(Vec<SuppressionEntry>, bool), CallError> {
        let prefix = tenant.map_or(Bytes::from(RECORD_KEY_PREFIX), |tenant| {
            record_key(tenant, "")
        });
        let after = after.map_or(Bytes::new(), |cursor| {
            [RECORD_KEY_PREFIX, cursor].concat().into()
        });
        let mut reads = Vec::new();
        for &shard in &self.shards {
            reads.push(self.records.list_by_prefix(
                shard,
                prefix.clone(),
                after.clone(),
                per_shard,
            ));
        }
        Ok(merge_pages(try_join_all(reads).await?, per_shard as usize))
    }

    /// Writes the entries that are new or expire later than the existing ones, and returns their
    /// count. Keys must be unique. After an error some entries may have been written; the call is
    /// safe to retry.
    pub async fn merge_entries(&self, entries: &[SuppressionEntry]) -> Result<usize, CallError> {
        self.check_storable(entries)?;
        let mut by_shard: BTreeMap<u32, Vec<&SuppressionEntry>> = BTreeMap::new();
        for entry in entries {
            by_shard
                .entry(self.shard_of_address(&entry.tenant, &entry.address))
                .or_default()
                .push(entry);
        }
        let by_shard: Vec<_> = by_shard.into_iter().collect();
        let mut written = 0;
        for shards in by_shard.chunks(CONCURRENT_SHARD_WRITES_MAX) {
            let each = shards
                .iter()
                .map(|(shard, entries)| self.merge_entries_into_shard(*shard, entries));
            written += try_join_all(each).await?.iter().sum::<usize>();
        }
        Ok(written)
    }

    async fn merge_entries_into_shard(
        &self,
        shard: u32,
        mut entries: &[&SuppressionEntry],
    ) -> Result<usize, CallError> {
        let mut written = 0;
        while !entries.is_empty() {
            let (batch, rest) = entries.split_at(count_fitting_one_write(entries));
            written += self.merge_batch(shard, batch).await?;
            entries = rest;
        }
        Ok(written)
    }

    async fn merge_batch(
        &self,
        shard: u32,
        batch: &[&SuppressionEntry],
    ) -> Result<usize, CallError> {
        for _ in 0..CONDITIONAL_WRITE_ATTEMPTS_MAX {
            let keys = batch.iter().map(|entry| entry.record_key()).collect();
            let found = self.records.get(shard, keys).await?;
            let mut writes = Vec::new();
            for (entry, old) in batch.iter().zip(&found) {
                if old
                    .as_ref()
                    .is_none_or(|old| entry.expires_later_than(&SuppressionEntry::from_record(old)))
                {
                    writes.push(entry.to_record_write(Some(revision_or_zero(old.as_ref()))));
                }
            }
            let count = writes.len();
            if count == 0
                || self.records.write(shard, writes, Vec::new()).await?
                    != RecordWriteOutcome::Conflict
            {
                return Ok(count);
            }
        }
        Err(contention_error())
    }
}

/// Merges one page of each shard. The result ends where the first full page ends, because that
/// shard may have unread keys from there on.
fn merge_pages(pages: Vec<Vec<v1::Record>>, per_shard: usize) -> (Vec<SuppressionEntry>, bool) {
    let full = pages.iter().filter(|page| page.len() >= per_shard);
    let end = full.filter_map(|page| Some(page.last()?.key.clone())).min();
    let mut records: Vec<v1::Record> = pages.into_iter().flatten().collect();
    records.retain(|record| end.as_ref().is_none_or(|end| record.key <= *end));
    records.sort_by(|a, b| a.key.cmp(&b.key));
    let entries = records.iter().map(SuppressionEntry::from_record).collect();
    (entries, end.is_some())
}

/// Returns how many leading entries fit in one write, at least one.
fn count_fitting_one_write(entries: &[&SuppressionEntry]) -> usize {
    let mut bytes = 0;
    let fitting = entries.iter().take(RECORD_WRITES_MAX).take_while(|entry| {
        bytes += entry.to_record_write(None).encoded_len();
        bytes <= RECORD_WRITE_BYTES_MAX
    });
    fitting.count().max(1)
}

/// Applies the automatic suppression rule to a bounce, late bounce or complaint. The event must
/// have its ID and time set. Idempotent. For a bounce, check
/// [`may_auto_suppress`](crate::may_auto_suppress) first.
pub async fn apply_bounce_or_complaint(
    queue: &QueueClient,
    event: &Event,
    settings: SuppressionSettings,
) -> Result<(), CallError> {
    let Some(entry) = rule::candidate_entry_for_event(event, settings) else {
        return Ok(());
    };
    let records = queue.records_client();
    let shard = records.shard_for_key(&entry.record_key()).await?;
    if !records.is_supported() {
        return Ok(());
    }
    // The key of the record of the address's first rejection. It is stored in the same shard as the
    // suppression entry, so both change in one write, but outside the key prefix that delivery
    // nodes watch.
    let refusal_key = Bytes::from(format!("refusal/{}/{}", entry.tenant, entry.address));
    for _ in 0..CONDITIONAL_WRITE_ATTEMPTS_MAX {
        let found = records
            .get(shard, vec![entry.record_key(), refusal_key.clone()])
            .await?;
        let (old_entry, old_refusal) = (found[0].as_ref(), found[1].as_ref());
        let existing = old_entry.map(SuppressionEntry::from_record);
        let first = old_refusal.and_then(|record| FirstRejection::decode(&record.value[..]).ok());
        let delete_refusal = v1::RecordWrite {
            key: refusal_key.clone(),
            expected: Some(revision_or_zero(old_refusal)),
            ..Default::default()
        };
        let writes =
            match rule::decide_suppression(event, &entry, existing.as_ref(), first.as_ref()) {
                SuppressionDecision::Ignore => return Ok(()),
                SuppressionDecision::RecordRejection => vec![v1::RecordWrite {
                    value: Some(Bytes::from(
                        FirstRejection::from_event(event).encode_to_vec(),
                    )),
                    expires_ms: event.time_ms + REJECTION_TTL_MS,
                    ..delete_refusal
                }],
                SuppressionDecision::Suppress => vec![
                    entry.to_record_write(Some(revision_or_zero(old_entry))),
                    delete_refusal,
                ],
            };
        if records.write(shard, writes, Vec::new()).await? != RecordWriteOutcome::Conflict {
            return Ok(());
        }
    }
    Err(contention_error())
}

fn revision_or_zero(record: Option<&v1::Record>) -> u64 {
    record.map_or(0, |record| record.revision)
}

fn contention_error() -> CallError {
    CallError::Declined {
        text: "failed to update the suppression list: another client keeps changing the same \
             entries; try again"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_skips_no_entry_of_any_shard() {
        let page = |addresses: &str| -> Vec<v1::Record> {
            let record = |address| v1::Record {
                key: record_key("shop", address),
                ..Default::default()
            };
            addresses.split(' ').map(record).collect()
        };
        let merged = |per_shard| {
            let (entries, more) = merge_pages(vec![page("b e"), page("a c"), page("f")], per_shard);
            let addresses: String = entries.into_iter().map(|entry| entry.address).collect();
            (addresses, more)
        };
        // The second shard's page is full and that shard may also have `d`, so the merged page must
        // end at `c`.
        assert_eq!(merged(2), ("abc".to_owned(), true));
        assert_eq!(merged(3), ("abcef".to_owned(), false));
    }

    #[test]
    fn batch_respects_count_and_size_limits() {
        let mut entry = SuppressionEntry::default();
        assert_eq!(count_fitting_one_write(&[&entry; 1500]), RECORD_WRITES_MAX);
        entry.note = "x".repeat(512);
        assert!(
            (300..RECORD_WRITE_BYTES_MAX / 512).contains(&count_fitting_one_write(&[&entry; 1500]))
        );
    }
}
