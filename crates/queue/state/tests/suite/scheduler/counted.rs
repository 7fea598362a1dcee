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
    fn shard(&self) -> ShardState {
        self.rows.shard()
    }
    fn set_shard(&mut self, state: ShardState) {
        self.rows.set_shard(state);
    }
    fn messages(&mut self) -> &mut dyn Table<Ulid, Message> {
        self.rows.messages()
    }
    fn recipients(&mut self) -> &mut dyn Table<RecipientId, Recipient> {
        self.rows.recipients()
    }
    fn due(&mut self) -> &mut dyn Table<DueKey, ()> {
        self.rows.due()
    }
    fn inflight(&mut self) -> &mut dyn Table<(LeaseSessionId, ItemId), InFlight> {
        self.rows.inflight()
    }
    fn held(&mut self) -> &mut dyn Table<ItemId, ()> {
        self.rows.held()
    }
    fn destinations(&mut self) -> &mut dyn Table<Destination, DestinationCounts> {
        self.rows.destinations()
    }
    fn finished(&mut self) -> &mut dyn Table<Ulid, DedupeRecord> {
        self.rows.finished()
    }
    fn dedupe_expiries(&mut self) -> &mut dyn Table<DedupeExpiryKey, ()> {
        self.rows.dedupe_expiries()
    }
    fn uploads(&mut self) -> &mut dyn Table<Ulid, Upload> {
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
}
