//! Reads a page of records, as of one applied entry, off the apply thread. Skipping the tombstones
//! of a large deleted list is slow and must not delay mail.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fjall::Readable;
use proto::limits::RECORD_KEY_MAX;
use queue::Record;

use super::{GroupState, MetadataStore, StoreError, codec, key};

/// Maximum rows per page. Keeps a page of the largest records below the gRPC message size limit.
const PAGE_ROWS_MAX: usize = 1_000;

const _: () = assert!(PAGE_ROWS_MAX * super::ROW_BYTES_MAX < proto::limits::MESSAGE_BYTES_MAX);

/// A prepared read of one page of records. It sees a consistent view that later log entries and
/// flushes do not change.
pub struct RecordScan {
    group: u32,
    limit: usize,
    /// Rows copied from the unflushed in-memory changes. `None` marks a deletion, which hides the
    /// stored row.
    unflushed: BTreeMap<Bytes, Option<Arc<Record>>>,
    /// Last key of the page, set if the in-memory changes hold more rows than were copied.
    upper_bound: Option<Bytes>,
    /// Iterator over the rows on disk. `None` if the key range is empty.
    stored: Option<fjall::Iter>,
}

/// Records in key order, including expired ones that are not removed yet.
#[derive(PartialEq, Debug)]
pub struct RecordPage {
    /// The page's keys and records. May be empty even if more pages follow.
    pub rows: Vec<(Bytes, Arc<Record>)>,
    /// The last key that this page covers, after which the next page starts. `None` if this is the
    /// last page.
    pub next: Option<Bytes>,
}

impl MetadataStore {
    /// Prepares to read at most `limit` records (0: a full page) with `prefix` whose keys sort
    /// after `after`.
    pub fn scan_records(
        &self,
        group: &GroupState,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> RecordScan {
        let mut scan = RecordScan {
            group: group.group_id(),
            limit: match limit {
                0 => PAGE_ROWS_MAX,
                limit => limit.min(PAGE_ROWS_MAX),
            },
            unflushed: BTreeMap::new(),
            upper_bound: None,
            stored: None,
        };
        let first = Bytes::from([after, &[0]].concat().max(prefix.to_vec()));
        let mut last = Bytes::from([prefix, &[0xff; RECORD_KEY_MAX]].concat());
        if first > last {
            return scan;
        }
        let table = &group.records;
        let overlay = table.overlay.borrow();
        for layer in table.frozen.as_deref().into_iter().chain([&*overlay]) {
            let slots = layer.range::<Bytes, _>(first.clone()..=last.clone());
            for (count, (key, slot)) in (1..=PAGE_ROWS_MAX).zip(slots) {
                scan.unflushed.insert(key.clone(), slot.row.clone());
                if count == PAGE_ROWS_MAX {
                    (last, scan.upper_bound) = (key.clone(), Some(key.clone()));
                }
            }
        }
        scan.unflushed.retain(|key, _| *key <= last);
        let range = key::encode_with_prefix(table.group, &first)
            ..=key::encode_with_prefix(table.group, &last);
        scan.stored = Some(self.database.snapshot().range(&table.keyspace, range));
        scan
    }
}

impl RecordScan {
    /// Reads the page; this blocks on the disk.
    ///
    /// # Errors
    /// [`StoreError`] when a row cannot be read.
    pub fn read(mut self) -> Result<RecordPage, StoreError> {
        let mut rows = Vec::new();
        for guard in self.stored.take().into_iter().flatten() {
            let (bytes, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            let row = key::parse::<Bytes>(&bytes).zip(codec::decode::<Record>(&value));
            let (key, record) =
                row.ok_or_else(|| StoreError::unreadable_row("records", self.group, &bytes))?;
            if !self.unflushed.contains_key(&key) {
                rows.push((key, Arc::new(record)));
            }
            if rows.len() == self.limit {
                break;
            }
        }
        let newer = self.unflushed.into_iter();
        rows.extend(newer.filter_map(|(key, row)| Some((key, row?))));
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        rows.truncate(self.limit);
        let next = rows
            .get(self.limit - 1)
            .map(|(key, _)| key.clone())
            .or(self.upper_bound);
        Ok(RecordPage { rows, next })
    }
}
