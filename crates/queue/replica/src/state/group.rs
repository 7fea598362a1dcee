//! The state rows of one Raft group, as used by the state machine and the state thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use message::{Destination, Ulid};
use queue::{
    AnnotationPart, BodyExtent, ChunkedUpload, DedupeExpiryKey, DedupeRecord,
    DestinationItemCounts, DueIndexKey, IdempotencyKey, IdempotencyRecord, Item, ItemId,
    LeaseSession, LeaseSessionId, LeasedItemRow, Message, Recipient, RecipientId, Record,
    RecordExpiry, Rows, ShardState, Table, TimerKey, Timestamp,
};
use wal::RecordLocation;

use super::StoreError;
use super::bodies::{BodyLocationTracker, SegmentLiveData};
use super::config::{ConfigKey, ConfigRowPart};
use super::flush::FrozenGroupChanges;
use super::keyspaces::Keyspaces;
use super::shared::SharedTableState;
use super::table::{Kinship, OverlayTable};

/// A Raft group's single-value state, such as its applied index and membership. Always held in
/// memory.
#[derive(Clone, Default, Debug)]
pub(super) struct GroupScalarValues {
    pub(super) applied: (u64, u64),
    pub(super) conf_state: Bytes,
    pub(super) blob: Bytes,
    /// Whether `blob`, the control group's encoded state, changed since the last flush started. It
    /// can be large, so it is written only if it changed.
    pub(super) blob_changed: bool,
    pub(super) shard: ShardState,
}

/// The rows of one replica. Owned by the one thread that applies the group's entries; `Send`, not
/// `Sync`.
pub struct GroupState {
    group_id: u32,
    /// Key prefix of the group's rows: the group number, until a snapshot replaces them.
    slot: u32,
    shared: Arc<SharedTableState>,
    fixed: GroupScalarValues,
    /// Whether `fixed` changed since the last flush started.
    changed: bool,
    /// Whether a flush of this Raft group's state is in progress.
    flushing: bool,
    messages: OverlayTable<Ulid, Message>,
    items: OverlayTable<ItemId, Item>,
    recipients: OverlayTable<RecipientId, Recipient>,
    due: OverlayTable<DueIndexKey, ()>,
    inflight: OverlayTable<(LeaseSessionId, ItemId), LeasedItemRow>,
    held: OverlayTable<ItemId, ()>,
    destinations: OverlayTable<Destination, DestinationItemCounts>,
    finished: OverlayTable<Ulid, DedupeRecord>,
    forgets: OverlayTable<DedupeExpiryKey, ()>,
    uploads: OverlayTable<Ulid, ChunkedUpload>,
    sessions: OverlayTable<LeaseSessionId, LeaseSession>,
    timers: OverlayTable<TimerKey, ()>,
    pub(super) records: OverlayTable<Bytes, Record>,
    record_expiries: OverlayTable<(RecordExpiry, Bytes), ()>,
    annotations: OverlayTable<(Ulid, u32), AnnotationPart>,
    idempotency_keys: OverlayTable<IdempotencyKey, IdempotencyRecord>,
    idempotency_expiries: OverlayTable<(Timestamp, IdempotencyKey), ()>,
    /// Config documents and their writers. Used only by the control group.
    pub(super) config: OverlayTable<ConfigKey, ConfigRowPart>,
    bodies: BodyLocationTracker,
}

impl GroupState {
    pub(super) fn new(
        (group, slot): (u32, u32),
        keyspaces: &Keyspaces,
        fixed: GroupScalarValues,
        segments: BTreeMap<u64, SegmentLiveData>,
    ) -> GroupState {
        let shared = Arc::new(SharedTableState::default());
        /// Creates one table. This is a macro because each table has different types.
        macro_rules! table {
            ($keyspace:ident, $kinship:ident) => {
                OverlayTable::new(
                    slot,
                    keyspaces.$keyspace.clone(),
                    Kinship::$kinship,
                    fixed.applied.0,
                    shared.clone(),
                )
            };
        }
        GroupState {
            messages: table!(messages, Message),
            items: table!(items, OwnedByMessage),
            recipients: table!(recipients, OwnedByMessage),
            due: table!(due, OwnedByMessage),
            inflight: table!(inflight, OwnedByMessage),
            held: table!(held, OwnedByMessage),
            destinations: table!(destinations, None),
            finished: table!(finished, None),
            forgets: table!(forgets, None),
            uploads: table!(uploads, None),
            sessions: table!(sessions, None),
            timers: table!(timers, OwnedByMessage),
            records: table!(records, None),
            record_expiries: table!(record_expiries, None),
            annotations: table!(annotations, OwnedByMessage),
            idempotency_keys: table!(idempotency_keys, None),
            idempotency_expiries: table!(idempotency_expiries, None),
            config: table!(config, None),
            bodies: BodyLocationTracker::new(table!(body_locations, Indexed), segments),
            group_id: group,
            slot,
            shared,
            fixed,
            changed: false,
            flushing: false,
        }
    }

    /// Returns the group number: 0 is the control group, and shard s is s + 1.
    pub fn group_id(&self) -> u32 {
        self.group_id
    }

    /// Index and term of the last entry that these rows contain.
    pub fn applied(&self) -> (u64, u64) {
        self.fixed.applied
    }

    /// Records the last applied entry. Call this after every entry, including empty ones, and
    /// before the next [`super::MetadataStore::prepare_flush`].
    pub fn set_applied(&mut self, index: u64, term: u64) {
        debug_assert!(
            index >= self.fixed.applied.0,
            "entries are applied in order"
        );
        self.fixed.applied = (index, term);
        self.changed = true;
    }

    /// Returns the Raft `ConfState` as encoded by the driver, or empty if none is set.
    pub fn conf_state(&self) -> Bytes {
        self.fixed.conf_state.clone()
    }

    /// Sets the encoded `ConfState`. Call [`GroupState::set_applied`] for the entry that changed it
    /// before the next freeze.
    pub fn set_conf_state(&mut self, conf_state: Bytes) {
        self.fixed.conf_state = conf_state;
        self.changed = true;
    }

    /// Returns the control group's encoded state, or empty if none is set.
    pub fn control_state(&self) -> Bytes {
        self.fixed.blob.clone()
    }

    /// Sets the control group's encoded state. Every flush after a change rewrites it in full, so
    /// keep it to a few hundred KiB.
    pub fn set_control_state(&mut self, blob: Bytes) {
        self.fixed.blob = blob;
        self.fixed.blob_changed = true;
        self.changed = true;
    }

    /// Returns the location of the entry at `index`, if any of its data is live.
    pub fn locate_body(&self, index: u64) -> Option<RecordLocation> {
        self.bodies
            .live_bodies
            .get(&index)
            .map(|kept| kept.location)
    }

    /// Records that a byte range of the log entry at `extent.index`, stored at `location`, holds a
    /// live message body. Called for `Effect::BodyKept`.
    pub fn add_body_extent(&mut self, extent: BodyExtent, location: RecordLocation) {
        self.bodies.add_extent(extent, location);
    }

    /// Records that a byte range of a log entry no longer holds a live message body. Called for
    /// `Effect::BodyDropped`.
    pub fn remove_body_extent(&mut self, extent: BodyExtent) {
        self.bodies.remove_extent(extent);
    }

    /// Updates a body's location after a garbage collection copy. Returns `false` if the body was
    /// dropped or moved meanwhile, making the copy garbage.
    pub fn relocate_body(&mut self, index: u64, from: RecordLocation, to: RecordLocation) -> bool {
        self.changed = true;
        self.bodies.relocate(index, from, to)
    }

    /// Returns up to `limit` entries with live bodies, starting at `index`, for garbage collection.
    pub fn live_bodies_from(&self, index: u64, limit: usize) -> Vec<(u64, RecordLocation)> {
        let rows = self.bodies.live_bodies.range(Some(&index), limit);
        rows.into_iter()
            .map(|(index, kept)| (index, kept.location))
            .collect()
    }

    /// Returns this group's live data per segment as of the last applied entry. For the durable
    /// values, see [`super::MetadataStore::live_data_by_segment`].
    pub fn live_data_by_segment(&self) -> &BTreeMap<u64, SegmentLiveData> {
        &self.bodies.segments
    }

    /// Returns the first error from reading this group's stored rows, if any. Later reads are
    /// unreliable, so the caller must stop the node without responding to any request. Flushes skip
    /// the group.
    pub fn read_error(&self) -> Option<StoreError> {
        self.shared.first_read_error()
    }

    /// Returns the estimated memory use in bytes of this group's unflushed changes and cached
    /// reads. Compare the sum over all groups with [`super::FLUSH_THRESHOLD_BYTES`].
    pub fn overlay_bytes(&self) -> usize {
        self.messages.memory_bytes()
            + self.items.memory_bytes()
            + self.recipients.memory_bytes()
            + self.due.memory_bytes()
            + self.inflight.memory_bytes()
            + self.held.memory_bytes()
            + self.destinations.memory_bytes()
            + self.finished.memory_bytes()
            + self.forgets.memory_bytes()
            + self.uploads.memory_bytes()
            + self.sessions.memory_bytes()
            + self.timers.memory_bytes()
            + self.records.memory_bytes()
            + self.record_expiries.memory_bytes()
            + self.annotations.memory_bytes()
            + self.idempotency_keys.memory_bytes()
            + self.idempotency_expiries.memory_bytes()
            + self.config.memory_bytes()
            + self.bodies.live_bodies.memory_bytes()
    }

    /// Whether a flush of this group is under way.
    pub(super) fn is_flushing(&self) -> bool {
        self.flushing
    }

    /// Freezes the in-memory changes (the overlay) for a flush. Returns `None` if nothing changed
    /// or the group has a read error.
    pub(super) fn freeze_for_flush(&mut self) -> Option<FrozenGroupChanges> {
        if self.shared.first_read_error().is_some() {
            return None;
        }
        if !self.changed {
            self.drop_read_cache();
            return None;
        }
        let applied = self.fixed.applied.0;
        let layers = [
            self.messages.freeze_for_flush(applied),
            self.items.freeze_for_flush(applied),
            self.recipients.freeze_for_flush(applied),
            self.due.freeze_for_flush(applied),
            self.inflight.freeze_for_flush(applied),
            self.held.freeze_for_flush(applied),
            self.destinations.freeze_for_flush(applied),
            self.finished.freeze_for_flush(applied),
            self.forgets.freeze_for_flush(applied),
            self.uploads.freeze_for_flush(applied),
            self.sessions.freeze_for_flush(applied),
            self.timers.freeze_for_flush(applied),
            self.records.freeze_for_flush(applied),
            self.record_expiries.freeze_for_flush(applied),
            self.annotations.freeze_for_flush(applied),
            self.idempotency_keys.freeze_for_flush(applied),
            self.idempotency_expiries.freeze_for_flush(applied),
            self.config.freeze_for_flush(applied),
            self.bodies.live_bodies.freeze_for_flush(applied),
        ];
        self.shared.clear_new_messages();
        (self.changed, self.flushing) = (false, true);
        let fixed = self.fixed.clone();
        self.fixed.blob_changed = false;
        Some(FrozenGroupChanges {
            group: self.group_id,
            slot: self.slot,
            fixed,
            layers: layers.into_iter().flatten().collect(),
            changed_segments: self.bodies.take_changed_segments(),
            segments: self.bodies.segments.clone(),
        })
    }

    fn drop_read_cache(&mut self) {
        self.shared.clear_new_messages();
        self.messages.drop_read_cache();
        self.items.drop_read_cache();
        self.recipients.drop_read_cache();
        self.due.drop_read_cache();
        self.inflight.drop_read_cache();
        self.held.drop_read_cache();
        self.destinations.drop_read_cache();
        self.finished.drop_read_cache();
        self.forgets.drop_read_cache();
        self.uploads.drop_read_cache();
        self.sessions.drop_read_cache();
        self.timers.drop_read_cache();
        self.records.drop_read_cache();
        self.record_expiries.drop_read_cache();
        self.annotations.drop_read_cache();
        self.idempotency_keys.drop_read_cache();
        self.idempotency_expiries.drop_read_cache();
        self.config.drop_read_cache();
        self.bodies.live_bodies.drop_read_cache();
    }

    /// Drops the in-memory changes that were frozen for a flush, once the flush is durable.
    pub(super) fn drop_flushed_changes(&mut self) {
        self.flushing = false;
        self.messages.drop_flushed_changes();
        self.items.drop_flushed_changes();
        self.recipients.drop_flushed_changes();
        self.due.drop_flushed_changes();
        self.inflight.drop_flushed_changes();
        self.held.drop_flushed_changes();
        self.destinations.drop_flushed_changes();
        self.finished.drop_flushed_changes();
        self.forgets.drop_flushed_changes();
        self.uploads.drop_flushed_changes();
        self.sessions.drop_flushed_changes();
        self.timers.drop_flushed_changes();
        self.records.drop_flushed_changes();
        self.record_expiries.drop_flushed_changes();
        self.annotations.drop_flushed_changes();
        self.idempotency_keys.drop_flushed_changes();
        self.idempotency_expiries.drop_flushed_changes();
        self.config.drop_flushed_changes();
        self.bodies.live_bodies.drop_flushed_changes();
    }
}

impl Rows for GroupState {
    fn shard_state(&self) -> ShardState {
        self.fixed.shard
    }
    fn set_shard_state(&mut self, state: ShardState) {
        self.fixed.shard = state;
        self.changed = true;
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
        &mut self.due
    }
    fn leased_index(&mut self) -> &mut dyn Table<(LeaseSessionId, ItemId), LeasedItemRow> {
        &mut self.inflight
    }
    fn held_index(&mut self) -> &mut dyn Table<ItemId, ()> {
        &mut self.held
    }
    fn destination_counts(&mut self) -> &mut dyn Table<Destination, DestinationItemCounts> {
        &mut self.destinations
    }
    fn dedupe_records(&mut self) -> &mut dyn Table<Ulid, DedupeRecord> {
        &mut self.finished
    }
    fn dedupe_expiries(&mut self) -> &mut dyn Table<DedupeExpiryKey, ()> {
        &mut self.forgets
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
