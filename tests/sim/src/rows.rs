//! The leader's view of its replica's state, including body locations.

use std::collections::BTreeMap;

use bytes::Bytes;
use leader::ShardRows;
use message::{Destination, Ulid};
use queue::{
    DedupeExpiryKey, DedupeRecord, DestinationCounts, DueKey, InFlight, Item, ItemId, LeaseSession,
    LeaseSessionId, MemoryRows, Message, Recipient, RecipientId, Record, RecordExpiry, Rows,
    ShardState, Table, TimerKey, Upload,
};
use wal::Location;

use crate::replica::LiveEntry;

pub struct RowsWithLocations<'a> {
    pub rows: &'a mut MemoryRows,
    pub live: &'a BTreeMap<u64, LiveEntry>,
}

impl ShardRows for RowsWithLocations<'_> {
    fn locate(&self, index: u64) -> Option<Location> {
        self.live.get(&index).map(|place| place.at)
    }
}

impl Rows for RowsWithLocations<'_> {
    fn shard(&self) -> ShardState {
        self.rows.shard()
    }
    fn set_shard(&mut self, state: ShardState) {
        self.rows.set_shard(state);
    }
    fn messages(&mut self) -> &mut dyn Table<Ulid, Message> {
        self.rows.messages()
    }
    fn items(&mut self) -> &mut dyn Table<ItemId, Item> {
        self.rows.items()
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
