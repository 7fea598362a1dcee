//! A node's metadata database: opening, flushing and tracking the durable state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use fjall::{CompressionType, Database, Keyspace, OwnedWriteBatch};
use parking_lot::{Mutex, MutexGuard};

use super::bodies::SegmentLiveData;
use super::codec::{self, put_varint};
use super::durable::DurableStateSummary;
use super::flush::{CompletedFlush, PendingFlush};
use super::group::{GroupScalarValues, GroupState};
use super::index::StoredBodyLocations;
use super::keyspaces::Keyspaces;
use super::replica_removal::ReplicaRowDeletion;
use super::{BLOCK_CACHE_BYTES, JOURNAL_BYTES_MAX, MEMTABLE_BYTES, StoreError, journal, key};

/// Size in bytes of each part that the control group's state is split into, chosen to keep values
/// below [`super::ROW_BYTES_MAX`].
const CONTROL_STATE_PART_BYTES: usize = 2048;

/// Number of fjall background threads: one that only flushes memtables, and one for each of the
/// seven tables that every queued message writes to. In fjall 3.1, the first thread spins for as
/// long as a compaction request finds all others busy (`worker_tick`), so with fewer threads a
/// compaction occupies a second core. Idle threads sleep.
const FJALL_WORKER_THREADS: usize = 8;

/// Settings of the metadata store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Size of fjall's block cache in bytes.
    pub block_cache_bytes: u64,
    /// Size of each table's memtable in bytes.
    pub memtable_bytes: u64,
}

impl Default for StoreConfig {
    fn default() -> StoreConfig {
        StoreConfig {
            block_cache_bytes: BLOCK_CACHE_BYTES,
            memtable_bytes: MEMTABLE_BYTES,
        }
    }
}

/// The metadata of all replicas on this node.
pub struct MetadataStore {
    dir: PathBuf,
    pub(super) database: Database,
    pub(super) keyspaces: Keyspaces,
    lock_durable_summary: Arc<Mutex<DurableStateSummary>>,
}

impl MetadataStore {
    /// Opens or creates `<dir>/meta`, recovering exactly the last complete flush. The caller must
    /// compare each group's applied index with the first index of its log. A gap means durable
    /// metadata was lost and must be treated as [`StoreError::Lost`].
    ///
    /// # Errors
    /// [`StoreError::InUse`]; [`StoreError::NoSpace`] (retry later); [`StoreError::Lost`] if
    /// durable data is unreadable (a torn last batch is instead truncated and replayed by Raft);
    /// otherwise [`StoreError::Fatal`].
    pub fn open(dir: &Path, config: StoreConfig) -> Result<MetadataStore, StoreError> {
        let dir = dir.join("meta");
        let lost = |reason| StoreError::Lost {
            dir: dir.clone(),
            reason,
        };
        if dir.is_dir() {
            journal::sync_and_drop_caches(&dir)?;
            // Check before opening, because fjall silently discards what it cannot read.
            journal::check_all_journals(&dir)?.map_err(|error| lost(error.to_string()))?;
        }
        let open_database = match open_fjall_database(&dir, &config) {
            Err(fjall::Error::JournalRecovery(problem)) => {
                let cut = journal::truncate_torn_batch(&dir)?
                    .map_err(|reason| lost(format!("{problem}; {reason}")))?;
                tracing::warn!(journal = %cut.path.display(), octets = cut.bytes,
                    "truncated an incomplete write at the end of the metadata journal; its \
                     changes are replayed from the Raft log");
                open_fjall_database(&dir, &config)
            }
            other => other,
        };
        let open_database =
            open_database.map_err(|error| StoreError::from_open_error(&dir, error))?;
        let keyspaces = Keyspaces::open(&open_database, config.memtable_bytes)
            .map_err(|error| StoreError::from_open_error(&dir, error))?;
        let store = MetadataStore {
            dir,
            database: open_database,
            keyspaces,
            lock_durable_summary: Arc::default(),
        };
        store.load_durable_summary()?;
        Ok(store)
    }

    /// Returns a task, for a helper thread, that deletes a removed replica's rows. The replica's
    /// data immediately stops keeping log segments alive. Do not call this while the replica's rows
    /// are being flushed.
    pub fn delete_replica_rows(&self, replica: u32) -> ReplicaRowDeletion {
        let mut durable = self.lock_durable_summary();
        durable.applied.remove(&replica);
        durable.segments.remove(&replica);
        let slot = durable.key_prefixes.remove(&replica).unwrap_or(replica);
        ReplicaRowDeletion {
            database: self.database.clone(),
            keyspaces: self.keyspaces.clone(),
            replica,
            key_prefix: slot,
        }
    }

    /// Returns the groups that have rows in this store.
    pub fn group_ids(&self) -> BTreeSet<u32> {
        self.lock_durable_summary()
            .applied
            .keys()
            .copied()
            .collect()
    }

    /// Returns a group's rows as of its last flush; an unknown group is empty. Call this once per
    /// group, since two states would overwrite each other.
    ///
    /// # Errors
    /// [`StoreError`] if the group's fixed values cannot be read.
    pub fn load_group_state(&self, group: u32) -> Result<GroupState, StoreError> {
        let fixed = read_group_scalars(group, &self.keyspaces.fixed)?;
        let segments = self
            .lock_durable_summary()
            .segments
            .get(&group)
            .cloned()
            .unwrap_or_default();
        let slot = self.key_prefix(group);
        Ok(GroupState::new(
            (group, slot),
            &self.keyspaces,
            fixed,
            segments,
        ))
    }

    /// Returns the key prefix of a group's rows.
    pub(super) fn key_prefix(&self, group: u32) -> u32 {
        self.lock_durable_summary().key_prefix(group)
    }

    pub(super) fn is_flushing(&self, group: u32) -> bool {
        self.lock_durable_summary().flushing.contains(&group)
    }

    /// Returns a group's live data per segment, as of its last flush.
    pub(super) fn live_data_of_group(&self, group: u32) -> BTreeMap<u64, SegmentLiveData> {
        let durable = self.lock_durable_summary();
        durable.segments.get(&group).cloned().unwrap_or_default()
    }

    /// Records that a snapshot durably replaced a group's rows. The caller must drop the old state
    /// and call [`MetadataStore::load_group_state`] again.
    pub fn finish_import(&self, switched: super::CompletedImport) {
        let mut durable = self.lock_durable_summary();
        durable
            .key_prefixes
            .insert(switched.group, switched.key_prefix);
        durable.applied.insert(switched.group, switched.index);
        durable.segments.insert(switched.group, switched.segments);
    }

    /// Starts a flush of `groups`, which must be all of the node's groups. Returns `None` if
    /// nothing changed or a flush is in progress. Call this only between entries, so that the rows
    /// match the applied index.
    pub fn prepare_flush<'a>(
        &self,
        groups: impl IntoIterator<Item = &'a mut GroupState>,
    ) -> Option<PendingFlush> {
        let mut groups: Vec<_> = groups.into_iter().collect();
        if groups.iter().any(|group| group.is_flushing()) {
            return None;
        }
        let groups: Vec<_> = groups
            .iter_mut()
            .filter_map(|group| group.freeze_for_flush())
            .collect();
        let frozen = groups.iter().map(|group| group.group);
        self.lock_durable_summary().flushing.extend(frozen);
        let (open_database, keyspaces) = (self.database.clone(), self.keyspaces.clone());
        (!groups.is_empty()).then_some(PendingFlush {
            database: open_database,
            keyspaces,
            groups,
        })
    }

    /// Completes a flush: drops the flushed rows from memory and advances the durable state.
    pub fn finish_flush<'a>(
        &self,
        flushed: CompletedFlush,
        groups: impl IntoIterator<Item = &'a mut GroupState>,
    ) {
        let mut done = BTreeSet::new();
        let mut durable = self.lock_durable_summary();
        for (group, applied, segments) in flushed.groups {
            done.insert(group);
            durable.flushing.remove(&group);
            durable.applied.insert(group, applied);
            durable.segments.insert(group, segments);
        }
        groups
            .into_iter()
            .filter(|group| done.contains(&group.group_id()))
            .for_each(GroupState::drop_flushed_changes);
    }

    /// Returns the last applied index that would survive a crash, or 0 if there is none. The
    /// group's log may be truncated up to this index.
    pub fn durable_applied_index(&self, group: u32) -> u64 {
        self.lock_durable_summary()
            .applied
            .get(&group)
            .copied()
            .unwrap_or(0)
    }

    /// Returns the last applied index that would survive a crash
    /// ([`MetadataStore::durable_applied_index`]) for every replica that has rows.
    pub fn durable_applied_indexes(&self) -> BTreeMap<u32, u64> {
        self.lock_durable_summary().applied.clone()
    }

    /// Returns the live data per segment across all groups, as of each group's last flush. A
    /// segment not listed has no live data up to [`MetadataStore::durable_applied_index`], but may
    /// hold later entries.
    pub fn live_data_by_segment(&self) -> BTreeMap<u64, SegmentLiveData> {
        let mut sum: BTreeMap<u64, SegmentLiveData> = BTreeMap::new();
        for (segment, live) in self.lock_durable_summary().segments.values().flatten() {
            let total = sum.entry(*segment).or_default();
            total.bytes += live.bytes;
            total.count += live.count;
        }
        sum
    }

    /// Returns a body location index for use by other threads.
    pub fn body_location_index(&self) -> StoredBodyLocations {
        StoredBodyLocations {
            locations: self.keyspaces.body_locations.clone(),
            messages: self.keyspaces.messages.clone(),
            durable: self.lock_durable_summary.clone(),
        }
    }

    /// Returns the metadata's disk usage in bytes. fjall's journals are large sparse files, so they
    /// are counted by allocated blocks; their length alone would make a small disk look full.
    ///
    /// # Errors
    /// [`StoreError::Fatal`] if the file system cannot be queried.
    pub fn disk_bytes(&self) -> Result<u64, StoreError> {
        let tables: u64 = self.keyspaces.all_tables().map(Keyspace::disk_space).sum();
        Ok(tables + journal::allocated_bytes(&self.dir)?)
    }

    /// Returns the store's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn lock_durable_summary(&self) -> MutexGuard<'_, DurableStateSummary> {
        DurableStateSummary::lock(&self.lock_durable_summary)
    }

    fn load_durable_summary(&self) -> Result<(), StoreError> {
        let replicas = self.replica_placement_versions()?;
        let gone = |replica: u32| replicas.get(&replica) == Some(&None);
        let mut durable = self.lock_durable_summary();
        for guard in self.keyspaces.fixed.iter() {
            let (key, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            match parse_group_scalar_key(&key) {
                Some((replica, KEY_TAG_APPLIED_INDEX)) if !gone(replica) => {
                    let (index, _) = decode_index_and_term(&value)
                        .ok_or_else(|| StoreError::unreadable_row("fixed", replica, &key))?;
                    durable.applied.insert(replica, index);
                }
                // Include removed replicas, because their key prefix is needed to delete their
                // rows.
                Some((replica, KEY_TAG_ROW_PREFIX)) => {
                    let slot = value.first_chunk().map(|slot| u32::from_be_bytes(*slot));
                    let slot =
                        slot.ok_or_else(|| StoreError::unreadable_row("fixed", replica, &key))?;
                    durable.key_prefixes.insert(replica, slot);
                }
                _ => {}
            }
        }
        let slot_of = |replica: &u32| {
            durable
                .key_prefixes
                .get(replica)
                .copied()
                .unwrap_or(*replica)
        };
        let replicas = durable.applied.keys();
        let of: BTreeMap<u32, u32> = replicas
            .map(|replica| (slot_of(replica), *replica))
            .collect();
        for guard in self.keyspaces.segments.iter() {
            let (bytes, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            let parsed = bytes
                .first_chunk()
                .map(|slot| u32::from_be_bytes(*slot))
                .zip(key::parse::<u64>(&bytes));
            let row = parsed.zip(codec::decode::<SegmentLiveData>(&value));
            let ((slot, segment), live) =
                row.ok_or_else(|| StoreError::unreadable_row("segments", 0, &bytes))?;
            let Some(replica) = of.get(&slot) else {
                // Skip obsolete rows: those of a removed replica, of a snapshot that was never
                // installed, or replaced by a snapshot.
                continue;
            };
            let segments = durable.segments.entry(*replica).or_default();
            segments.insert(segment, live);
        }
        Ok(())
    }
}

/// Opens the fjall database. Journal compression is off so that [`journal`] can check the journals,
/// and because rows are small.
fn open_fjall_database(dir: &Path, config: &StoreConfig) -> fjall::Result<Database> {
    Database::builder(dir)
        .cache_size(config.block_cache_bytes)
        .max_journaling_size(JOURNAL_BYTES_MAX)
        .journal_compression(CompressionType::None)
        .worker_threads(FJALL_WORKER_THREADS)
        .open()
}

pub(super) const KEY_TAG_APPLIED_INDEX: u8 = b'a';
const KEY_TAG_CONTROL_STATE: u8 = b'b';
pub(super) const KEY_TAG_CONF_STATE: u8 = b'c';
/// Key tag of the marker for a replica that this node has or once had. Not replicated.
pub(super) const KEY_TAG_REPLICA_MARKER: u8 = b'r';
const KEY_TAG_SHARD_STATE: u8 = b's';
/// Key tag of the value that holds the key prefix of the group's rows. Not replicated.
pub(super) const KEY_TAG_ROW_PREFIX: u8 = b'e';
/// Key tag of the marker for a key prefix whose rows are garbage. Not replicated.
pub(super) const KEY_TAG_GARBAGE_MARKER: u8 = b'g';
/// Key tag of the index and term of the last installed snapshot. Not replicated.
pub(super) const KEY_TAG_INSTALLED_SNAPSHOT: u8 = b'i';

pub(super) fn group_scalar_key(group: u32, tag: u8) -> Vec<u8> {
    [&group.to_be_bytes()[..], &[tag]].concat()
}

/// Returns whether a key in the table of per-group single values is kept when its replica's rows
/// are deleted. The replica marker is kept, as are the garbage markers that a
/// [`super::StaleRowCleaner`] needs.
pub(super) fn is_kept_after_replica_deletion(key: &[u8]) -> bool {
    parse_group_scalar_key(key)
        .is_some_and(|(_, tag)| [KEY_TAG_REPLICA_MARKER, KEY_TAG_GARBAGE_MARKER].contains(&tag))
}

pub(super) fn parse_group_scalar_key(key: &[u8]) -> Option<(u32, u8)> {
    let (group, rest) = key.split_first_chunk()?;
    Some((u32::from_be_bytes(*group), *rest.first()?))
}

/// Returns the key of one part of the control group's encoded state. Part 0 starts with the part
/// count, so leftover parts of a longer previous value are ignored.
fn control_state_part_key(group: u32, part: u16) -> Vec<u8> {
    [
        &group.to_be_bytes()[..],
        &[KEY_TAG_CONTROL_STATE],
        &part.to_be_bytes(),
    ]
    .concat()
}

pub(super) fn write_group_scalars(
    group: u32,
    fixed: &GroupScalarValues,
    table: &Keyspace,
    batch: &mut OwnedWriteBatch,
) -> usize {
    let key = |tag: u8| [&group.to_be_bytes()[..], &[tag]].concat();
    let mut applied = Vec::with_capacity(20);
    put_varint(&mut applied, fixed.applied.0);
    put_varint(&mut applied, fixed.applied.1);
    batch.insert(table, key(KEY_TAG_APPLIED_INDEX), applied);
    batch.insert(table, key(KEY_TAG_SHARD_STATE), codec::encode(&fixed.shard));
    batch.insert(table, key(KEY_TAG_CONF_STATE), &fixed.conf_state[..]);
    if fixed.blob_changed {
        3 + write_control_state(group, &fixed.blob, table, batch)
    } else {
        3
    }
}

fn write_control_state(
    group: u32,
    blob: &[u8],
    table: &Keyspace,
    batch: &mut OwnedWriteBatch,
) -> usize {
    let parts = blob.chunks(CONTROL_STATE_PART_BYTES);
    if parts.len() == 0 {
        batch.remove(table, control_state_part_key(group, 0));
        return 1;
    }
    let (total, count) = (parts.len(), (parts.len() as u16).to_be_bytes());
    for (number, part) in (0_u16..).zip(parts) {
        let head: &[u8] = if number == 0 { &count } else { &[] };
        batch.insert(
            table,
            control_state_part_key(group, number),
            [head, part].concat(),
        );
    }
    total
}

pub(super) fn decode_index_and_term(value: &[u8]) -> Option<(u64, u64)> {
    let mut from = codec::ByteReader(value);
    Some((from.read_varint()?, from.read_varint()?))
}

fn read_group_scalars(group: u32, table: &Keyspace) -> Result<GroupScalarValues, StoreError> {
    let get = |key: Vec<u8>| {
        table
            .get(&key)
            .map(|value| (key, value))
            .map_err(StoreError::from_fjall)
    };
    let key = |tag: u8| [&group.to_be_bytes()[..], &[tag]].concat();
    let mut fixed = GroupScalarValues::default();
    if let (key, Some(value)) = get(key(KEY_TAG_APPLIED_INDEX))? {
        fixed.applied = decode_index_and_term(&value)
            .ok_or_else(|| StoreError::unreadable_row("fixed", group, &key))?;
    }
    if let (key, Some(value)) = get(key(KEY_TAG_SHARD_STATE))? {
        fixed.shard = codec::decode(&value)
            .ok_or_else(|| StoreError::unreadable_row("fixed", group, &key))?;
    }
    if let (_, Some(value)) = get(key(KEY_TAG_CONF_STATE))? {
        fixed.conf_state = Bytes::copy_from_slice(&value);
    }
    let mut blob = Vec::new();
    if let (key, Some(first)) = get(control_state_part_key(group, 0))? {
        let unreadable = |key: &[u8]| StoreError::unreadable_row("fixed", group, key);
        let (count, part) = first.split_first_chunk().ok_or_else(|| unreadable(&key))?;
        blob.extend_from_slice(part);
        for number in 1..u16::from_be_bytes(*count) {
            let (key, part) = get(control_state_part_key(group, number))?;
            blob.extend_from_slice(&part.ok_or_else(|| unreadable(&key))?);
        }
    }
    fixed.blob = blob.into();
    Ok(fixed)
}
