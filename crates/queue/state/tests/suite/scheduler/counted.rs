//! A `Rows` wrapper that counts accesses to the item table.

use bytes::Bytes;
use message::{Destination, Ulid};
use queue::*;

pub struct CountingRows<'a> {
    pub rows: &'a mut MemoryRows,
    pub item_lookups: &'a mut usize,
}

impl Rows for CountingRows<'_> {
    fn items(&mut self) -> &mut dyn Table<ItemId, Item> {
        *self.item_lookups += 1;
        self.rows.items()
    }
    fn shard_state(&self) -> ShardState {
        self.rows.shard_state()
    }
    fn set_shard_state(&mut self, state: ShardState) {
        self.rows.set_shard_state(state);
    }
    fn messages(&mut self) -> &mut dyn Table<Ulid, Message> {
        self.rows.messages()
    }
    fn recipients(&mut self) -> &mut dyn Table<RecipientId, Recipient> {
        self.rows.recipients()
    }
    fn due_index(&mut self) -> &mut dyn Table<DueIndexKey, ()> {
        self.rows.due_index()
    }
    fn leased_index(&mut self) -> &mut dyn Table<(LeaseSessionId, ItemId), LeasedItemRow> {
        self.rows.leased_index()
    }
    fn held_index(&mut self) -> &mut dyn Table<ItemId, ()> {
        self.rows.held_index()
    }
    fn destination_counts(&mut self) -> &mut dyn Table<Destination, DestinationItemCounts> {
        self.rows.destination_counts()
    }
    fn dedupe_records(&mut self) -> &mut dyn Table<Ulid, DedupeRecord> {
        self.rows.dedupe_records()
    }
    fn dedupe_expiries(&mut self) -> &mut dyn Table<DedupeExpiryKey, ()> {
        self.rows.dedupe_expiries()
    }
    fn uploads(&mut self) -> &mut dyn Table<Ulid, ChunkedUpload> {
        self.rows.uploads()
    }
    fn sessions(&mut self) -> &mut dyn Table<LeaseSessionId, LeaseSession> {
        self.rows.sessions()
    }
    fn timers(&mut self) -> &mut dyn Table<TimerKey, ()> {
        self.rows.timers()
    }
    fn records(&mut self) -> &mut dyn Table<Bytes, Record> {
        self.rows.records()
    }
    fn record_expiries(&mut self) -> &mut dyn Table<(RecordExpiry, Bytes), ()> {
        self.rows.record_expiries()
    }
    fn annotations(&mut self) -> &mut dyn Table<(Ulid, u32), AnnotationPart> {
        self.rows.annotations()
    }
    fn idempotency_keys(&mut self) -> &mut dyn Table<IdempotencyKey, IdempotencyRecord> {
        self.rows.idempotency_keys()
    }
    fn idempotency_expiries(&mut self) -> &mut dyn Table<(Timestamp, IdempotencyKey), ()> {
        self.rows.idempotency_expiries()
    }
}
