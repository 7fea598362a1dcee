//! One table of one Raft group. Reads go through three layers: the in-memory changes (overlay), the
//! changes being flushed (frozen overlay) and fjall on disk.

use std::cell::{Cell, RefCell};
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

use fjall::{Keyspace, OwnedWriteBatch};
use queue::Table;

use super::StoreError;
use super::codec::{self, Row};
use super::key::{self, Key};
use super::shared::SharedTableState;
use super::stored::{KeyBounds, StoredKeyRange};

/// How a table can tell without a lookup that a key is not stored in fjall.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kinship {
    /// The table of messages. A lookup that finds nothing on disk marks the message as new, so that
    /// tables of its dependent rows can skip their lookups.
    Message,
    /// Each row belongs to a message and exists only while that message does, so the rows of a new
    /// message cannot be on disk.
    OwnedByMessage,
    /// Rows are keyed by the Raft index of the entry that created them, so indexes after the last
    /// flush cannot be on disk.
    Indexed,
    /// No shortcut; fjall must be queried.
    None,
}

/// The in-memory layer's entry for one key.
#[derive(Clone)]
pub(super) struct OverlayEntry<V> {
    /// The row, or `None` if it is deleted or known not to exist.
    pub(super) row: Option<Arc<V>>,
    /// Whether an older layer (being flushed, or on disk) may hold the key, so that a deletion must
    /// be written.
    in_lower_layer: bool,
    /// Whether the entry was modified, rather than only cached from a lower layer.
    dirty: bool,
}

pub(super) type OverlayLayer<K, V> = BTreeMap<K, OverlayEntry<V>>;

/// A table's in-memory changes, frozen for a flush.
pub(super) trait FrozenLayer: Send + Sync {
    /// Adds the changed rows to `batch` and returns their count.
    fn encode(&self, group: u32, keyspace: &Keyspace, batch: &mut OwnedWriteBatch) -> usize;
}

impl<K: Key, V: Row> FrozenLayer for OverlayLayer<K, V> {
    fn encode(&self, group: u32, keyspace: &Keyspace, batch: &mut OwnedWriteBatch) -> usize {
        let mut rows = 0;
        for (key, slot) in self.iter().filter(|(_, slot)| slot.dirty) {
            let key = key::encode_with_prefix(group, key);
            match &slot.row {
                Some(row) => batch.insert(keyspace, key, codec::encode(&**row)),
                None => batch.remove(keyspace, key),
            }
            rows += 1;
        }
        rows
    }
}

/// Approximate memory overhead of one in-memory entry in bytes, excluding key and row: part of a
/// tree node and the `Arc` reference counts.
const ENTRY_OVERHEAD_BYTES: usize = 48;

pub(super) struct OverlayTable<K, V> {
    pub(super) overlay: RefCell<OverlayLayer<K, V>>,
    pub(super) frozen: Option<Arc<OverlayLayer<K, V>>>,
    pub(super) keyspace: Keyspace,
    pub(super) group: u32,
    shortcut: Kinship,
    /// For [`Kinship::Indexed`] tables, the highest index that can be in a lower layer.
    max_flushed_index: u64,
    /// Whether the table has no rows on disk or in a running flush, so that lookups can be skipped.
    /// Usually true for uploads and held items.
    empty_below: bool,
    /// The key range fjall may hold. It stays accurate because only this table's flushes add rows.
    pub(super) stored: RefCell<StoredKeyRange>,
    shared: Arc<SharedTableState>,
    /// Estimated memory use of the overlay in bytes.
    memory_bytes: Cell<usize>,
}

impl<K: Key + 'static, V: Row + 'static> OverlayTable<K, V> {
    pub(super) fn new(
        group: u32,
        keyspace: Keyspace,
        shortcut: Kinship,
        floor: u64,
        shared: Arc<SharedTableState>,
    ) -> Self {
        let mut table = OverlayTable {
            overlay: RefCell::default(),
            frozen: None,
            stored: RefCell::new(StoredKeyRange::from_keyspace(&keyspace, group)),
            keyspace,
            group,
            shortcut,
            max_flushed_index: floor,
            empty_below: false,
            shared,
            memory_bytes: Cell::new(0),
        };
        table.empty_below = LowerLayerScan::new(&table, None).next.is_none();
        table
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes.get()
    }

    /// Sets the in-memory changes, which reflect log index `applied`, aside for a flush and starts
    /// an empty set. Returns `None` if there are none.
    pub(super) fn freeze_for_flush(
        &mut self,
        applied: u64,
    ) -> Option<(Keyspace, Arc<dyn FrozenLayer>)> {
        debug_assert!(self.frozen.is_none(), "one flush at a time");
        self.max_flushed_index = applied;
        let layer = Arc::new(self.overlay.take());
        self.memory_bytes.set(0);
        if layer.is_empty() {
            return None;
        }
        self.empty_below &= layer.values().all(|slot| slot.row.is_none());
        self.frozen = Some(layer.clone());
        Some((self.keyspace.clone(), layer))
    }

    /// Drops the in-memory changes that were set aside for a flush, once they are written to disk.
    pub(super) fn drop_flushed_changes(&mut self) {
        let Some(frozen) = self.frozen.take() else {
            return;
        };
        let mut rows = frozen.iter().filter(|(_, slot)| slot.row.is_some());
        for (key, _) in [rows.next(), rows.next_back()].into_iter().flatten() {
            self.stored
                .get_mut()
                .extend_to_include(key::encode_with_prefix(self.group, key));
        }
    }

    /// Drops rows that were only read, not changed, from memory. An idle Raft group is never
    /// flushed, so its cache would otherwise grow.
    pub(super) fn drop_read_cache(&mut self) {
        self.overlay.get_mut().retain(|_, slot| slot.dirty);
        if self.overlay.get_mut().is_empty() {
            self.memory_bytes.set(0);
        }
    }

    /// Returns whether the key is known, without a lookup, to be neither on disk nor in a running
    /// flush.
    fn is_known_absent_from_lower_layers(&self, key: &K) -> bool {
        if self.empty_below {
            if self.shortcut == Kinship::Message {
                self.mark_owning_message_new(key);
            }
            return true;
        }
        match self.shortcut {
            Kinship::Message | Kinship::OwnedByMessage => key
                .owning_message()
                .is_some_and(|owner| self.shared.is_new_message(&owner)),
            Kinship::Indexed => key
                .log_index()
                .is_some_and(|index| index > self.max_flushed_index),
            Kinship::None => false,
        }
    }

    /// Returns whether `key`, which is not among the in-memory changes, may be on disk or in a
    /// running flush.
    fn may_exist_in_lower_layer(&self, key: &K) -> bool {
        if self.is_known_absent_from_lower_layers(key) {
            return false;
        }
        if let Some(slot) = self.frozen.as_ref().and_then(|frozen| frozen.get(key)) {
            // The entry in the running flush decides, because it reaches disk before the current
            // changes do.
            return slot.row.is_some();
        }
        match self.shortcut {
            Kinship::Message => self.read_from_store(key).is_some(),
            _ => true,
        }
    }

    fn mark_owning_message_new(&self, key: &K) {
        key.owning_message()
            .into_iter()
            .for_each(|message| self.shared.mark_new_message(message));
    }

    fn add_row_memory_usage(&self, row: &V) {
        let row = size_of::<K>() + size_of::<V>() + ENTRY_OVERHEAD_BYTES + row.heap_bytes();
        self.memory_bytes.set(self.memory_bytes.get() + row);
    }

    fn subtract_row_memory_usage(&self, row: Option<&Arc<V>>) {
        let row = row.map_or(0, |row| {
            size_of::<K>() + size_of::<V>() + ENTRY_OVERHEAD_BYTES + row.heap_bytes()
        });
        self.memory_bytes
            .set(self.memory_bytes.get().saturating_sub(row));
    }

    /// Reads a row from fjall and caches it, since most reads precede a write of the same key.
    fn read_from_store(&self, key: &K) -> Option<Arc<V>> {
        let bytes = key::encode_with_prefix(self.group, key);
        let may_hold = self.stored.borrow().may_contain(&bytes);
        let found = if may_hold {
            self.keyspace.get(&bytes)
        } else {
            Ok(None)
        };
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                self.shared.record_error(StoreError::from_fjall(error));
                return None;
            }
        };
        let row = match found.map(|value| codec::decode::<V>(&value)) {
            None => None,
            Some(Some(row)) => Some(Arc::new(row)),
            Some(None) => {
                self.shared.record_error(StoreError::unreadable_row(
                    self.keyspace.name(),
                    self.group,
                    &bytes,
                ));
                return None;
            }
        };
        match (&row, self.shortcut) {
            (None, Kinship::Message) => self.mark_owning_message_new(key),
            (None, Kinship::OwnedByMessage | Kinship::Indexed) => {}
            _ => self.cache_read_result(key, row.clone()),
        }
        row
    }

    fn cache_read_result(&self, key: &K, row: Option<Arc<V>>) {
        match &row {
            Some(row) => self.add_row_memory_usage(row),
            None => self
                .memory_bytes
                .set(self.memory_bytes.get() + size_of::<K>() + ENTRY_OVERHEAD_BYTES),
        }
        let slot = OverlayEntry {
            in_lower_layer: row.is_some(),
            row,
            dirty: false,
        };
        self.overlay.borrow_mut().insert(key.clone(), slot);
    }

    fn record_unreadable_row(&self, bytes: &[u8]) {
        self.shared.record_error(StoreError::unreadable_row(
            self.keyspace.name(),
            self.group,
            bytes,
        ));
    }
}

impl<K: Key + 'static, V: Row + 'static> Table<K, V> for OverlayTable<K, V> {
    fn get(&self, key: &K) -> Option<Arc<V>> {
        if let Some(slot) = self.overlay.borrow().get(key) {
            return slot.row.clone();
        }
        if self.is_known_absent_from_lower_layers(key) {
            return None;
        }
        if let Some(slot) = self.frozen.as_ref().and_then(|frozen| frozen.get(key)) {
            return slot.row.clone();
        }
        self.read_from_store(key)
    }

    fn put(&mut self, key: K, row: V) {
        self.add_row_memory_usage(&row);
        let row = Some(Arc::new(row));
        if let Some(slot) = self.overlay.get_mut().get_mut(&key) {
            let before = std::mem::replace(&mut slot.row, row);
            slot.dirty = true;
            self.subtract_row_memory_usage(before.as_ref());
            return;
        }
        let below = self.may_exist_in_lower_layer(&key);
        self.overlay.get_mut().insert(
            key,
            OverlayEntry {
                row,
                in_lower_layer: below,
                dirty: true,
            },
        );
    }

    fn delete(&mut self, key: &K) {
        match self.overlay.get_mut().entry(key.clone()) {
            Entry::Occupied(mut slot) => {
                let before = if slot.get().in_lower_layer {
                    slot.get_mut().dirty = true;
                    slot.get_mut().row.take()
                } else {
                    slot.remove().row
                };
                self.subtract_row_memory_usage(before.as_ref());
            }
            Entry::Vacant(_) => {
                if self.may_exist_in_lower_layer(key) {
                    self.memory_bytes
                        .set(self.memory_bytes.get() + size_of::<K>() + ENTRY_OVERHEAD_BYTES);
                    let gone = OverlayEntry {
                        row: None,
                        in_lower_layer: true,
                        dirty: true,
                    };
                    self.overlay.get_mut().insert(key.clone(), gone);
                }
            }
        }
    }

    fn range(&self, from: Option<&K>, limit: usize) -> Vec<(K, Arc<V>)> {
        let mut merged = LowerLayerScan::new(self, from);
        let overlay = self.overlay.borrow();
        let mut upper = match from {
            Some(from) => overlay.range(from..),
            None => overlay.range::<K, _>(..),
        }
        .peekable();
        let mut out = Vec::new();
        while out.len() < limit {
            // Take the lowest key of all layers. If several layers hold it, use the newest and
            // advance the rest.
            let newest = upper.peek().map(|(key, _)| *key);
            let Some(key) = merged.lowest_key(newest) else {
                break;
            };
            let row = match upper.next_if(|(k, _)| **k == key) {
                Some((_, slot)) => {
                    merged.skip(&key);
                    slot.row.clone()
                }
                None => merged.take(&key),
            };
            out.extend(row.map(|row| (key, row)));
        }
        out
    }
}

/// A range scan that merges the rows in a running flush with the rows on disk (fjall).
struct LowerLayerScan<'a, K: Key, V> {
    table: &'a OverlayTable<K, V>,
    frozen: Option<std::iter::Peekable<std::collections::btree_map::Range<'a, K, OverlayEntry<V>>>>,
    /// `None` if fjall has no rows in this range.
    fjall: Option<fjall::Iter>,
    /// The next row from fjall. Its value is decoded only if no newer layer has the key.
    next: Option<(K, fjall::UserValue)>,
}

impl<'a, K: Key + 'static, V: Row + 'static> LowerLayerScan<'a, K, V> {
    fn new(table: &'a OverlayTable<K, V>, from: Option<&K>) -> Self {
        let frozen = table.frozen.as_deref().map(|frozen| match from {
            Some(from) => frozen.range(from..).peekable(),
            None => frozen.range::<K, _>(..).peekable(),
        });
        let start = match from {
            Some(from) => key::encode_with_prefix(table.group, from),
            None => table.group.to_be_bytes().to_vec(),
        };
        let rest = table.stored.borrow().range_from(start);
        let whole = rest.as_ref().is_some_and(|(_, whole)| *whole);
        let fjall = rest.map(|(span, _)| table.keyspace.range::<Vec<u8>, KeyBounds>(span));
        let mut merge = LowerLayerScan {
            table,
            frozen,
            fjall,
            next: None,
        };
        merge.advance();
        // Narrow the known key range only if no read failed, because after an error a missing key
        // may still exist.
        if whole && table.shared.first_read_error().is_none() {
            let first = merge.next.as_ref();
            let first = first.map(|(key, _)| key::encode_with_prefix(table.group, key));
            table.stored.borrow_mut().set_first_key(first);
        }
        merge
    }

    fn advance(&mut self) {
        let next = self.fjall.as_mut().and_then(Iterator::next);
        self.next = match next.map(|guard| guard.into_inner()) {
            None => None,
            Some(Err(error)) => {
                self.table
                    .shared
                    .record_error(StoreError::from_fjall(error));
                None
            }
            Some(Ok((bytes, value))) => match key::parse(&bytes) {
                Some(key) => Some((key, value)),
                None => {
                    self.table.record_unreadable_row(&bytes);
                    None
                }
            },
        };
    }

    fn lowest_key(&mut self, upper: Option<&K>) -> Option<K> {
        let frozen = self
            .frozen
            .as_mut()
            .and_then(|frozen| frozen.peek())
            .map(|(key, _)| *key);
        let below = self.next.as_ref().map(|(key, _)| key);
        [upper, frozen, below].into_iter().flatten().min().cloned()
    }

    /// Consumes and returns the row at `key`, which must be the scan's lowest remaining key.
    fn take(&mut self, key: &K) -> Option<Arc<V>> {
        let frozen = self
            .frozen
            .as_mut()
            .and_then(|frozen| frozen.next_if(|(k, _)| *k == key));
        let below = match &self.next {
            Some((k, _)) if k == key => self.next.take(),
            _ => None,
        };
        if below.is_some() {
            self.advance();
        }
        if let Some((_, slot)) = frozen {
            return slot.row.clone();
        }
        let row = codec::decode(&below?.1).map(Arc::new);
        if row.is_none() {
            self.table
                .record_unreadable_row(&key::encode_with_prefix(self.table.group, key));
        }
        row
    }

    /// Skips `key`, which a newer layer overrides.
    fn skip(&mut self, key: &K) {
        if let Some(frozen) = &mut self.frozen {
            frozen.next_if(|(k, _)| *k == key);
        }
        if self.next.as_ref().is_some_and(|(k, _)| k == key) {
            self.advance();
        }
    }
}
