//! The typed rows that `apply` reads and writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use message::{Destination, Ulid};

use crate::{
    AnnotationPart, ChunkedUpload, DedupeExpiryKey, DedupeRecord, DestinationItemCounts,
    DueIndexKey, IdempotencyKey, IdempotencyRecord, Item, ItemId, LeaseSession, LeaseSessionId,
    LeasedItemRow, Message, Recipient, RecipientId, Record, RecordExpiry, ShardState, TimerKey,
    Timestamp,
};

/// An ordered table. Rows are shared, never changed in place.
pub trait Table<K, V> {
    /// Returns the row at `key`, if any.
    fn get(&self, key: &K) -> Option<Arc<V>>;
    /// Inserts or replaces the row at `key`.
    fn put(&mut self, key: K, row: V);
    /// Removes the row at `key`, if any.
    fn delete(&mut self, key: &K);
    /// Returns at most `limit` rows in key order, starting at `from` or else at the first row.
    fn range(&self, from: Option<&K>, limit: usize) -> Vec<(K, Arc<V>)>;
}

/// All tables of one shard. Implementations: [`MemoryRows`] here, the durable one in
/// `queue_node::state`.
pub trait Rows {
    /// Returns the shard's state row.
    fn shard_state(&self) -> ShardState;
    /// Writes the shard's state row.
    fn set_shard_state(&mut self, state: ShardState);
    /// Returns the table of messages that are in the queue.
    fn messages(&mut self) -> &mut dyn Table<Ulid, Message>;
    /// Returns the table of queue items (one message to one destination).
    fn items(&mut self) -> &mut dyn Table<ItemId, Item>;
    /// Returns the table of the queue items' recipients.
    fn recipients(&mut self) -> &mut dyn Table<RecipientId, Recipient>;
    /// Index of all waiting items, ordered by due minute.
    fn due_index(&mut self) -> &mut dyn Table<DueIndexKey, ()>;
    /// Index of all leased items, by lease session.
    fn leased_index(&mut self) -> &mut dyn Table<(LeaseSessionId, ItemId), LeasedItemRow>;
    /// Index of all held items.
    fn held_index(&mut self) -> &mut dyn Table<ItemId, ()>;
    /// Item counts by destination.
    fn destination_counts(&mut self) -> &mut dyn Table<Destination, DestinationItemCounts>;
    /// Dedupe records of finished messages.
    fn dedupe_records(&mut self) -> &mut dyn Table<Ulid, DedupeRecord>;
    /// Expiry index for the dedupe records that cannot be cleaned up in ULID order. See
    /// [`DedupeExpiryKey`].
    fn dedupe_expiries(&mut self) -> &mut dyn Table<DedupeExpiryKey, ()>;
    /// Large messages that are being uploaded.
    fn uploads(&mut self) -> &mut dyn Table<Ulid, ChunkedUpload>;
    /// Open lease sessions.
    fn sessions(&mut self) -> &mut dyn Table<LeaseSessionId, LeaseSession>;
    /// The time of each waiting item's next delay notification or expiry, and of each pending DSN.
    fn timers(&mut self) -> &mut dyn Table<TimerKey, ()>;
    /// Returns the table of key-value records, including expired ones that are not removed yet.
    fn records(&mut self) -> &mut dyn Table<Bytes, Record>;
    /// Returns the expiry index of the key-value records, ordered by expiry time.
    fn record_expiries(&mut self) -> &mut dyn Table<(RecordExpiry, Bytes), ()>;
    /// The parts of each message's [`crate::Annotations`], by message and part number.
    fn annotations(&mut self) -> &mut dyn Table<(Ulid, u32), AnnotationPart>;
    /// Idempotency keys, including expired ones that are not removed yet.
    fn idempotency_keys(&mut self) -> &mut dyn Table<IdempotencyKey, IdempotencyRecord>;
    /// The expiry index of the idempotency keys, ordered by expiry time.
    fn idempotency_expiries(&mut self) -> &mut dyn Table<(Timestamp, IdempotencyKey), ()>;
}

impl<K: Ord + Clone, V> Table<K, V> for BTreeMap<K, Arc<V>> {
    fn get(&self, key: &K) -> Option<Arc<V>> {
        BTreeMap::get(self, key).cloned()
    }

    fn put(&mut self, key: K, row: V) {
        self.insert(key, Arc::new(row));
    }

    fn delete(&mut self, key: &K) {
        self.remove(key);
    }

    fn range(&self, from: Option<&K>, limit: usize) -> Vec<(K, Arc<V>)> {
        let copy = |(k, v): (&K, &Arc<V>)| (k.clone(), v.clone());
        match from {
            Some(from) => BTreeMap::range(self, from..)
                .take(limit)
                .map(copy)
                .collect(),
            None => self.iter().take(limit).map(copy).collect(),
        }
    }
}

/// Rows in memory, for tests and simulation. `Clone` is a snapshot.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct MemoryRows {
    shard_state: ShardState,
    messages: BTreeMap<Ulid, Arc<Message>>,
    items: BTreeMap<ItemId, Arc<Item>>,
    recipients: BTreeMap<RecipientId, Arc<Recipient>>,
    due_index: BTreeMap<DueIndexKey, Arc<()>>,
    leased_index: BTreeMap<(LeaseSessionId, ItemId), Arc<LeasedItemRow>>,
    held_index: BTreeMap<ItemId, Arc<()>>,
    destination_counts: BTreeMap<Destination, Arc<DestinationItemCounts>>,
    dedupe_records: BTreeMap<Ulid, Arc<DedupeRecord>>,
    dedupe_expiries: BTreeMap<DedupeExpiryKey, Arc<()>>,
    uploads: BTreeMap<Ulid, Arc<ChunkedUpload>>,
    sessions: BTreeMap<LeaseSessionId, Arc<LeaseSession>>,
    timers: BTreeMap<TimerKey, Arc<()>>,
    records: BTreeMap<Bytes, Arc<Record>>,
    record_expiries: BTreeMap<(RecordExpiry, Bytes), Arc<()>>,
    annotations: BTreeMap<(Ulid, u32), Arc<AnnotationPart>>,
    idempotency_keys: BTreeMap<IdempotencyKey, Arc<IdempotencyRecord>>,
    idempotency_expiries: BTreeMap<(Timestamp, IdempotencyKey), Arc<()>>,
}

impl Rows for MemoryRows {
    fn shard_state(&self) -> ShardState {
        self.shard_state
    }
    fn set_shard_state(&mut self, state: ShardState) {
        self.shard_state = state;
    }
    fn messages(&mut self) -> &mut dyn Table<Ulid, Message> {
        &mut self.messages
    }
    fn items(&mut self) -> &mut dyn Table<ItemId, Item> {
        &mut self.items
    }
    fn recipients(&mut self) -> &mut dyn Table<RecipientId, Recipient> {
        &mut self.recipients
    }
    fn due_index(&mut self) -> &mut dyn Table<DueIndexKey, ()> {
        &mut self.due_index
    }
    fn leased_index(&mut self) -> &mut dyn Table<(LeaseSessionId, ItemId), LeasedItemRow> {
        &mut self.leased_index
    }
    fn held_index(&mut self) -> &mut dyn Table<ItemId, ()> {
        &mut self.held_index
    }
    fn destination_counts(&mut self) -> &mut dyn Table<Destination, DestinationItemCounts> {
        &mut self.destination_counts
    }
    fn dedupe_records(&mut self) -> &mut dyn Table<Ulid, DedupeRecord> {
        &mut self.dedupe_records
    }
    fn dedupe_expiries(&mut self) -> &mut dyn Table<DedupeExpiryKey, ()> {
        &mut self.dedupe_expiries
    }
    fn uploads(&mut self) -> &mut dyn Table<Ulid, ChunkedUpload> {
        &mut self.uploads
    }
    fn sessions(&mut self) -> &mut dyn Table<LeaseSessionId, LeaseSession> {
        &mut self.sessions
    }
    fn timers(&mut self) -> &mut dyn Table<TimerKey, ()> {
        &mut self.timers
    }
    fn records(&mut self) -> &mut dyn Table<Bytes, Record> {
        &mut self.records
    }
    fn record_expiries(&mut self) -> &mut dyn Table<(RecordExpiry, Bytes), ()> {
        &mut self.record_expiries
    }
    fn annotations(&mut self) -> &mut dyn Table<(Ulid, u32), AnnotationPart> {
        &mut self.annotations
    }
    fn idempotency_keys(&mut self) -> &mut dyn Table<IdempotencyKey, IdempotencyRecord> {
        &mut self.idempotency_keys
    }
    fn idempotency_expiries(&mut self) -> &mut dyn Table<(Timestamp, IdempotencyKey), ()> {
        &mut self.idempotency_expiries
    }
}
