//! A node's metadata database: opening, flushing and tracking the durable state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use fjall::{CompressionType, Database, Keyspace, OwnedWriteBatch};
use parking_lot::{Mutex, MutexGuard};

use super::bodies::SegmentLiveData;
use super::codec::{self, put_number};
use super::durable::DurableSummary;
use super::flush::{CompletedFlush, Flush};
use super::group::{FixedValues, GroupState};
use super::index::StoredBodies;
use super::keyspaces::Keyspaces;
use super::replica_removal::ReplicaRowDeletion;
use super::{BLOCK_CACHE_BYTES, JOURNAL_BYTES, MEMTABLE_BYTES, StoreError, journal, key};

/// Size in bytes of each part that the control group's state is split into, chosen to keep values
/// below [`super::ROW_BYTES_MAX`].
const BLOB_PART_BYTES: usize = 2048;

/// Number of fjall background threads for memtable flushes and compaction.
const WORKERS: usize = 2;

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
    pub(super) open_database: Database,
    pub(super) keyspaces: Keyspaces,
    durable: Arc<Mutex<DurableSummary>>,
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
            journal::check(&dir)?.map_err(|error| lost(error.to_string()))?;
        }
        let open_database = match database(&dir, &config) {
            Err(fjall::Error::JournalRecovery(problem)) => {
                let cut = journal::truncate_torn_batch(&dir)?
                    .map_err(|reason| lost(format!("{problem}; {reason}")))?;
                tracing::warn!(journal = %cut.path.display(), octets = cut.bytes,
                    "cut a torn batch off the metadata journal; Raft replays what it held");
                database(&dir, &config)
            }
            other => other,
        };
        let open_database =
            open_database.map_err(|error| StoreError::from_open_error(&dir, error))?;
        let keyspaces = Keyspaces::open(&open_database, config.memtable_bytes)
            .map_err(|error| StoreError::from_open_error(&dir, error))?;
        let store = MetadataStore {
            dir,
            open_database,
            keyspaces,
            durable: Arc::default(),
        };
        store.load()?;
        Ok(store)
    }

    /// Returns a task, for a helper thread, that deletes a removed replica's rows. The replica
    /// stops holding segments immediately. Do not call this while its rows are being flushed.
    pub fn delete_replica_rows(&self, replica: u32) -> ReplicaRowDeletion {
        let mut durable = self.durable();
        durable.applied.remove(&replica);
        durable.segments.remove(&replica);
        let slot = durable.key_prefixes.remove(&replica).unwrap_or(replica);
        ReplicaRowDeletion {
            database: self.open_database.clone(),
            keyspaces: self.keyspaces.clone(),
            replica,
            key_prefix: slot,
        }
    }

    /// Returns the groups that have rows in this store.
    pub fn groups(&self) -> BTreeSet<u32> {
        self.durable().applied.keys().copied().collect()
    }

    /// Returns a group's rows as of its last flush; an unknown group is empty. Call this once per
    /// group, since two states would overwrite each other.
    ///
    /// # Errors
    /// [`StoreError`] if the group's fixed values cannot be read.
    pub fn group(&self, group: u32) -> Result<GroupState, StoreError> {
        let fixed = read_fixed(group, &self.keyspaces.fixed)?;
        let segments = self
            .durable()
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
        self.durable().key_prefix(group)
    }

    pub(super) fn is_flushing(&self, group: u32) -> bool {
        self.durable().flushing.contains(&group)
    }

    /// Returns a group's live data per segment, as of its last flush.
    pub(super) fn segments_of(&self, group: u32) -> BTreeMap<u64, SegmentLiveData> {
        let durable = self.durable();
        durable.segments.get(&group).cloned().unwrap_or_default()
    }

    /// Records that a snapshot durably replaced a group's rows. The caller must drop the old state
    /// and call [`MetadataStore::group`] again.
    pub fn finish_import(&self, switched: super::CompletedImport) {
        let mut durable = self.durable();
        durable
            .key_prefixes
            .insert(switched.group, switched.key_prefix);
        durable.applied.insert(switched.group, switched.index);
        durable.segments.insert(switched.group, switched.segments);
    }

    /// Starts a flush of `groups`, which must be all of the node's groups. Returns `None` if
    /// nothing changed or a flush is in progress. Call this only between entries, so that the rows
    /// match the applied index.
    pub fn freeze<'a>(
        &self,
        groups: impl IntoIterator<Item = &'a mut GroupState>,
    ) -> Option<Flush> {
        let mut groups: Vec<_> = groups.into_iter().collect();
        if groups.iter().any(|group| group.is_flushing()) {
            return None;
        }
        let groups: Vec<_> = groups
            .iter_mut()
            .filter_map(|group| group.freeze())
            .collect();
        let frozen = groups.iter().map(|group| group.group);
        self.durable().flushing.extend(frozen);
        let (open_database, keyspaces) = (self.open_database.clone(), self.keyspaces.clone());
        (!groups.is_empty()).then_some(Flush {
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
        let mut durable = self.durable();
        for (group, applied, segments) in flushed.groups {
            done.insert(group);
            durable.flushing.remove(&group);
            durable.applied.insert(group, applied);
            durable.segments.insert(group, segments);
        }
        groups
            .into_iter()
            .filter(|group| done.contains(&group.group()))
            .for_each(GroupState::drop_frozen);
    }

    /// Returns the last applied index that would survive a crash, or 0 if there is none. The
    /// group's log may be truncated up to this index.
    pub fn durable_applied(&self, group: u32) -> u64 {
        self.durable().applied.get(&group).copied().unwrap_or(0)
    }

    /// [`MetadataStore::durable_applied`] of every replica that has rows.
    pub fn all_applied(&self) -> BTreeMap<u32, u64> {
        self.durable().applied.clone()
    }

    /// Returns the live data per segment across all groups, as of each group's last flush. A
    /// segment not listed has no live data up to [`MetadataStore::durable_applied`], but may hold
    /// later entries.
    pub fn segments_live(&self) -> BTreeMap<u64, SegmentLiveData> {
        let mut sum: BTreeMap<u64, SegmentLiveData> = BTreeMap::new();
        for (segment, live) in self.durable().segments.values().flatten() {
            let total = sum.entry(*segment).or_default();
            total.bytes += live.bytes;
            total.count += live.count;
        }
        sum
    }

    /// Returns a body location index for use by other threads.
    pub fn bodies(&self) -> StoredBodies {
        StoredBodies {
            locations: self.keyspaces.body_locations.clone(),
            messages: self.keyspaces.messages.clone(),
            durable: self.durable.clone(),
        }
    }

    /// Returns the metadata's disk usage in bytes. fjall's journals are large sparse files, so they
    /// are counted by allocated blocks; their length alone would make a small disk look full.
    ///
    /// # Errors
    /// [`StoreError::Fatal`] if the file system cannot be queried.
    pub fn disk_bytes(&self) -> Result<u64, StoreError> {
        let tables: u64 = self.keyspaces.all().map(Keyspace::disk_space).sum();
        Ok(tables + journal::allocated_bytes(&self.dir)?)
    }

    /// Returns the store's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn durable(&self) -> MutexGuard<'_, DurableSummary> {
        DurableSummary::lock(&self.durable)
    }

    fn load(&self) -> Result<(), StoreError> {
        let replicas = self.replicas()?;
        let gone = |replica: u32| replicas.get(&replica) == Some(&None);
        let mut durable = self.durable();
        for guard in self.keyspaces.fixed.iter() {
            let (key, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
            match fixed_key(&key) {
                Some((replica, FIXED_APPLIED)) if !gone(replica) => {
                    let (index, _) = read_applied(&value)
                        .ok_or_else(|| StoreError::unreadable("fixed", replica, &key))?;
                    durable.applied.insert(replica, index);
                }
                // Include removed replicas, because their key prefix is needed to delete their
                // rows.
                Some((replica, FIXED_SLOT)) => {
                    let slot = value.first_chunk().map(|slot| u32::from_be_bytes(*slot));
                    let slot =
                        slot.ok_or_else(|| StoreError::unreadable("fixed", replica, &key))?;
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
                row.ok_or_else(|| StoreError::unreadable("segments", 0, &bytes))?;
            let Some(replica) = of.get(&slot) else {
                // Garbage from a removed replica, an uninstalled snapshot or the rows a snapshot
                // replaced.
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
fn database(dir: &Path, config: &StoreConfig) -> fjall::Result<Database> {
    Database::builder(dir)
        .cache_size(config.block_cache_bytes)
        .max_journaling_size(JOURNAL_BYTES)
        .journal_compression(CompressionType::None)
        .worker_threads(WORKERS)
        .open()
}

pub(super) const FIXED_APPLIED: u8 = b'a';
const FIXED_BLOB: u8 = b'b';
pub(super) const FIXED_CONF_STATE: u8 = b'c';
/// Key tag of the marker for a replica that this node has or once had. Not replicated.
pub(super) const FIXED_REPLICA: u8 = b'r';
const FIXED_SHARD: u8 = b's';
/// Key tag of the value that holds the key prefix of the group's rows. Not replicated.
pub(super) const FIXED_SLOT: u8 = b'e';
/// Key tag of the marker for a key prefix whose rows are garbage. Not replicated.
pub(super) const FIXED_GARBAGE: u8 = b'g';
/// Key tag of the index and term of the last installed snapshot. Not replicated.
pub(super) const FIXED_INSTALLED: u8 = b'i';

pub(super) fn fixed_tag(group: u32, tag: u8) -> Vec<u8> {
    [&group.to_be_bytes()[..], &[tag]].concat()
}

/// Returns whether a fixed-value key is kept when its replica's rows are deleted: the replica
/// marker, and garbage markers for a [`super::StaleRowCleaner`].
pub(super) fn outlives_rows(key: &[u8]) -> bool {
    fixed_key(key).is_some_and(|(_, tag)| [FIXED_REPLICA, FIXED_GARBAGE].contains(&tag))
}

pub(super) fn fixed_key(key: &[u8]) -> Option<(u32, u8)> {
    let (group, rest) = key.split_first_chunk()?;
    Some((u32::from_be_bytes(*group), *rest.first()?))
}

/// Returns the key of a blob part. Part 0 starts with the part count, so leftover parts of a longer
/// blob are ignored.
fn blob_key(group: u32, part: u16) -> Vec<u8> {
    [&group.to_be_bytes()[..], &[FIXED_BLOB], &part.to_be_bytes()].concat()
}

pub(super) fn encode_fixed(
    group: u32,
    fixed: &FixedValues,
    table: &Keyspace,
    batch: &mut OwnedWriteBatch,
) -> usize {
    let key = |tag: u8| [&group.to_be_bytes()[..], &[tag]].concat();
    let mut applied = Vec::with_capacity(20);
    put_number(&mut applied, fixed.applied.0);
    put_number(&mut applied, fixed.applied.1);
    batch.insert(table, key(FIXED_APPLIED), applied);
    batch.insert(table, key(FIXED_SHARD), codec::encode(&fixed.shard));
    batch.insert(table, key(FIXED_CONF_STATE), &fixed.conf_state[..]);
    if fixed.blob_changed {
        3 + encode_blob(group, &fixed.blob, table, batch)
    } else {
        3
    }
}

fn encode_blob(group: u32, blob: &[u8], table: &Keyspace, batch: &mut OwnedWriteBatch) -> usize {
    let parts = blob.chunks(BLOB_PART_BYTES);
    if parts.len() == 0 {
        batch.remove(table, blob_key(group, 0));
        return 1;
    }
    let (total, count) = (parts.len(), (parts.len() as u16).to_be_bytes());
    for (number, part) in (0_u16..).zip(parts) {
        let head: &[u8] = if number == 0 { &count } else { &[] };
        batch.insert(table, blob_key(group, number), [head, part].concat());
    }
    total
}

pub(super) fn read_applied(value: &[u8]) -> Option<(u64, u64)> {
    let mut from = codec::Reader(value);
    Some((from.number()?, from.number()?))
}

fn read_fixed(group: u32, table: &Keyspace) -> Result<FixedValues, StoreError> {
    let get = |key: Vec<u8>| {
        table
            .get(&key)
            .map(|value| (key, value))
            .map_err(StoreError::from_fjall)
    };
    let key = |tag: u8| [&group.to_be_bytes()[..], &[tag]].concat();
    let mut fixed = FixedValues::default();
    if let (key, Some(value)) = get(key(FIXED_APPLIED))? {
        fixed.applied =
            read_applied(&value).ok_or_else(|| StoreError::unreadable("fixed", group, &key))?;
    }
    if let (key, Some(value)) = get(key(FIXED_SHARD))? {
        fixed.shard =
            codec::decode(&value).ok_or_else(|| StoreError::unreadable("fixed", group, &key))?;
    }
    if let (_, Some(value)) = get(key(FIXED_CONF_STATE))? {
        fixed.conf_state = Bytes::copy_from_slice(&value);
    }
    let mut blob = Vec::new();
    if let (key, Some(first)) = get(blob_key(group, 0))? {
        let unreadable = |key: &[u8]| StoreError::unreadable("fixed", group, key);
        let (count, part) = first.split_first_chunk().ok_or_else(|| unreadable(&key))?;
        blob.extend_from_slice(part);
        for number in 1..u16::from_be_bytes(*count) {
            let (key, part) = get(blob_key(group, number))?;
            blob.extend_from_slice(&part.ok_or_else(|| unreadable(&key))?);
        }
    }
    fixed.blob = blob.into();
    Ok(fixed)
}
