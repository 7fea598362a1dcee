//! Reads a page of records, as of one applied entry, off the apply thread. Skipping the tombstones
//! of a large deleted list is slow and must not delay mail.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fjall::Readable;
use proto::limits::RECORD_KEY_MAX;
use queue::Record;

use super::{GroupState, Store, StoreError, codec, key};

/// Rows of one page. The largest records then stay below the size of a gRPC message.
const PAGE_ROWS_MAX: usize = 1_000;

const _: () = assert!(PAGE_ROWS_MAX * super::ROW_MAX < proto::limits::MESSAGE_BYTES_MAX);

/// A page that is not read yet. Later entries and flushes do not change it.
pub struct RecordScan {
    group: u32,
    limit: usize,
    /// Rows from the overlays. `None` hides a stored row.
    newer: BTreeMap<Bytes, Option<Arc<Record>>>,
    /// Upper bound of the page, set if the overlays hold more rows than were copied.
    cut: Option<Bytes>,
    /// `None` if the range is empty.
    stored: Option<fjall::Iter>,
}

/// Records in key order, including expired ones that are not removed yet.
#[derive(PartialEq, Debug)]
pub struct RecordPage {
    /// May be empty before the end.
    pub rows: Vec<(Bytes, Arc<Record>)>,
    /// The page covers the keys up to and including this one; `None`: all remaining keys.
    pub next: Option<Bytes>,
}

impl Store {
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
            group: group.group(),
            limit: match limit {
                0 => PAGE_ROWS_MAX,
                limit => limit.min(PAGE_ROWS_MAX),
            },
            newer: BTreeMap::new(),
            cut: None,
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
                scan.newer.insert(key.clone(), slot.row.clone());
                if count == PAGE_ROWS_MAX {
                    (last, scan.cut) = (key.clone(), Some(key.clone()));
                }
            }
        }
        scan.newer.retain(|key, _| *key <= last);
        let range = key::prefixed(table.group, &first)..=key::prefixed(table.group, &last);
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
                row.ok_or_else(|| StoreError::unreadable("records", self.group, &bytes))?;
            if !self.newer.contains_key(&key) {
                rows.push((key, Arc::new(record)));
            }
            if rows.len() == self.limit {
                break;
            }
        }
        let newer = self.newer.into_iter();
        rows.extend(newer.filter_map(|(key, row)| Some((key, row?))));
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        rows.truncate(self.limit);
        let next = rows
            .get(self.limit - 1)
            .map(|(key, _)| key.clone())
            .or(self.cut);
        Ok(RecordPage { rows, next })
    }
}
