//! Checks, repairs and measures fjall's journal files.
//!
//! fjall silently drops a truncated or unparsable batch and everything after it, in any journal. It
//! refuses to open if a batch parses but has the wrong content (a lost page inside a value).
//! [`check_all_journals`] therefore reads the journals first.
//!
//! An inactive journal was fully synced when the next one began. In the active journal, a flush is
//! one batch that starts with its applied index and is synced before anything else is written.
//! Snapshot and sweep batches are not synced, so a power failure can lose any of their pages, or
//! those of the last flush. A corrupt batch was durable, and means data loss, if it is a flush
//! followed by a valid batch, or if a valid flush and then another valid batch follow it. Otherwise
//! it may be torn: it is truncated and Raft replays it.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use wal::{Disk as _, RealDisk};
use xxhash_rust::xxh3::xxh3_64;

use super::StoreError;
use super::store::KEY_TAG_APPLIED_INDEX;

/// Ends each batch in fjall's journal format 3.
const BATCH_TRAILER: &[u8] = b"FJL\x03";

const TAG_BATCH_START: u8 = 1;
const TAG_ITEM: u8 = 2;
const TAG_BATCH_END: u8 = 3;
const TAG_CLEAR_KEYSPACE: u8 = 4;

/// Unit of the `stat` block count in bytes. POSIX leaves it unspecified; Linux uses 512 on every
/// file system.
const STAT_BLOCK_BYTES: u64 = 512;

/// Why the journals cannot be used or repaired.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum JournalError {
    #[error(
        "the write at byte {at} of the metadata store's journal was synced to disk but is now corrupt"
    )]
    DurableBatchDamaged { at: usize },
    #[error(
        "the metadata store's journal is out of order: the write at byte {at} has sequence number {found}, expected at least {least}"
    )]
    SequenceOutOfOrder { at: usize, found: u64, least: u64 },
    #[error("no journal file found")]
    NoJournal,
    #[error(
        "cannot repair the metadata store automatically: its journal does not end with an \
     interrupted write, so the failure has another cause"
    )]
    NothingTorn,
    #[error("{}: {error}", path.display())]
    InFile {
        path: PathBuf,
        error: Box<JournalError>,
    },
}

/// Checks the journals for corruption of durable data, without modifying them. The inner error
/// locates the corruption.
///
/// # Errors
/// The outer error means a file could not be read.
pub(super) fn check_all_journals(dir: &Path) -> Result<Result<(), JournalError>, StoreError> {
    let mut next = 0;
    let journals = list_journal_files(dir)?;
    for (number, path) in &journals {
        let bytes = fs::read(path).map_err(|error| StoreError::from_io("reading", path, &error))?;
        let active = journals.last_key_value().map(|(last, _)| last) == Some(number);
        if let Err(reason) = check_journal(&bytes, active, &mut next) {
            return Ok(Err(JournalError::InFile {
                path: path.clone(),
                error: Box::new(reason),
            }));
        }
    }
    Ok(Ok(()))
}

/// Checks one journal. `next` is the lowest sequence number allowed for its first batch.
pub(super) fn check_journal(
    bytes: &[u8],
    active: bool,
    next: &mut u64,
) -> Result<(), JournalError> {
    let mut at = 0;
    while let Some(tag) = bytes.get(at) {
        let rest = &bytes[at..];
        let length = match classify_batch(rest) {
            BatchStatus::Whole(length) if *tag == TAG_BATCH_START => length,
            _ if is_all_zero(rest) => return Ok(()),
            _ if active && may_be_torn(rest) => return Ok(()),
            _ => return Err(JournalError::DurableBatchDamaged { at }),
        };
        // The checksum does not cover the sequence number. With a repeated number, fjall could skip
        // the batch as already written to its tables.
        let own = rest.get(5..).and_then(<[u8]>::first_chunk);
        let own = own.map_or(0, |own| u64::from_le_bytes(*own));
        if own < *next {
            return Err(JournalError::SequenceOutOfOrder {
                at,
                found: own,
                least: *next,
            });
        }
        *next = own.saturating_add(1);
        at += length;
    }
    Ok(())
}

/// Compares whole blocks, which is fast without optimisation too. A journal is preallocated, so this
/// reads up to 64 MiB at every start.
fn is_all_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes
        .chunks(ZEROS.len())
        .all(|block| ZEROS.starts_with(block))
}

/// Returns whether the invalid batch at the start of `bytes`, in the active journal, may be a torn
/// write. It cannot be one if later valid batches prove that it was synced.
fn may_be_torn(bytes: &[u8]) -> bool {
    let mut synced = is_state_flush_batch(bytes);
    let mut at = 1;
    // Most of a journal is preallocated space, so search for the tag first.
    while let Some(skipped) = memchr::memchr(TAG_BATCH_START, &bytes[at..]) {
        at += skipped;
        match classify_batch(&bytes[at..]) {
            BatchStatus::Whole(_) if synced => return false,
            BatchStatus::Whole(length) => {
                synced = is_state_flush_batch(&bytes[at..at + length]);
                at += length;
            }
            _ => at += 1,
        }
    }
    true
}

/// Returns whether a journal batch starts with an applied index. State flushes do, and so do the
/// batches that activate an imported snapshot.
fn is_state_flush_batch(batch: &[u8]) -> bool {
    let item = batch.get(BATCH_HEADER_BYTES..).unwrap_or_default();
    let key = item.get(ITEM_HEADER_BYTES..ITEM_HEADER_BYTES + FIXED_KEY_LENGTH);
    let length = item.get(11..).and_then(<[u8]>::first_chunk);
    let fits =
        length.is_some_and(|length| usize::from(u16::from_le_bytes(*length)) == FIXED_KEY_LENGTH);
    item.first() == Some(&TAG_ITEM)
        && fits
        && key.is_some_and(|key| key[4] == KEY_TAG_APPLIED_INDEX)
}

/// The journal file that was truncated and the number of bytes removed.
#[derive(Debug)]
pub(super) struct JournalTruncation {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// Truncates the active journal after its last valid batch. The inner error explains why that would
/// not help.
///
/// # Errors
/// The outer error means the file could not be read or written.
pub(super) fn truncate_torn_batch(
    dir: &Path,
) -> Result<Result<JournalTruncation, JournalError>, StoreError> {
    let Some((_, path)) = list_journal_files(dir)?.pop_last() else {
        return Ok(Err(JournalError::NoJournal));
    };
    let bytes = fs::read(&path).map_err(|error| StoreError::from_io("reading", &path, &error))?;
    let whole = match valid_prefix_len(&bytes) {
        Ok(whole) => whole,
        Err(reason) => {
            return Ok(Err(JournalError::InFile {
                path,
                error: Box::new(reason),
            }));
        }
    };
    let file = OpenOptions::new().write(true).open(&path);
    let cut = file.and_then(|file| {
        file.set_len(whole as u64)?;
        file.sync_all()
    });
    cut.map_err(|error| StoreError::from_io("cutting", &path, &error))?;
    Ok(Ok(JournalTruncation {
        path,
        bytes: (bytes.len() - whole) as u64,
    }))
}

/// Returns the bytes allocated to the journals. They are sparse files, so [`fs::Metadata::len`]
/// overstates this.
///
/// # Errors
/// Fails if the directory cannot be read.
pub(super) fn allocated_bytes(dir: &Path) -> Result<u64, StoreError> {
    let failed = |error| StoreError::from_io("listing", dir, &error);
    let mut blocks = 0;
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.path().extension().is_some_and(|e| e == "jnl") {
            // A journal that was deleted in the meantime uses no space.
            blocks += entry.metadata().map_or(0, |m| m.blocks());
        }
    }
    Ok(blocks * STAT_BLOCK_BYTES)
}

/// Syncs all files under `dir` and drops their cached pages. After a failed sync, pages are marked
/// clean, so startup could otherwise read data that never reached the disk.
///
/// # Errors
/// Fails if a file cannot be opened or synced.
pub(super) fn sync_and_drop_caches(dir: &Path) -> Result<(), StoreError> {
    let failed = |path: &Path, error| {
        StoreError::from_io(
            "flushing to disk and clearing the page cache for",
            path,
            &error,
        )
    };
    for entry in fs::read_dir(dir).map_err(|error| failed(dir, error))? {
        let entry = entry.map_err(|error| failed(dir, error))?;
        let path = entry.path();
        let kind = entry.file_type().map_err(|error| failed(&path, error))?;
        if kind.is_dir() {
            sync_and_drop_caches(&path)?;
        } else if kind.is_file() {
            let file = RealDisk.open(&path);
            let dropped = file.and_then(|file| {
                file.sync_data()?;
                file.drop_cache()
            });
            dropped.map_err(|error| failed(&path, error))?;
        }
    }
    Ok(())
}

/// Returns the journal files by number. The highest is the active one.
fn list_journal_files(dir: &Path) -> Result<BTreeMap<u64, PathBuf>, StoreError> {
    let failed = |error| StoreError::from_io("listing", dir, &error);
    let mut journals = BTreeMap::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        if path.extension().is_some_and(|extension| extension == "jnl") {
            journals.extend(number.map(|number| (number, path)));
        }
    }
    Ok(journals)
}

/// Returns the length of the valid prefix of a journal that passed [`check_all_journals`]. Fails if
/// no batch is torn.
fn valid_prefix_len(bytes: &[u8]) -> Result<usize, JournalError> {
    let mut whole = 0;
    while bytes.get(whole) == Some(&TAG_BATCH_START) {
        match classify_batch(&bytes[whole..]) {
            BatchStatus::Whole(length) => whole += length,
            BatchStatus::Broken | BatchStatus::Torn => return Ok(whole),
        }
    }
    Err(JournalError::NothingTorn)
}

/// Returns the start offsets of the valid batches.
#[cfg(test)]
pub(super) fn batch_offsets(bytes: &[u8]) -> Vec<usize> {
    let (mut starts, mut at) = (Vec::new(), 0);
    while let Some(BatchStatus::Whole(length)) = bytes.get(at..).map(classify_batch) {
        starts.push(at);
        at += length;
    }
    starts
}

enum BatchStatus {
    /// A valid journal batch, with its length in bytes.
    Whole(usize),
    /// The batch has an end marker but its content is corrupt.
    Broken,
    /// The batch has no end marker.
    Torn,
}

/// Classifies the batch at the start of `bytes`.
fn classify_batch(bytes: &[u8]) -> BatchStatus {
    parse_batch(bytes).unwrap_or(BatchStatus::Torn)
}

/// Parses one batch. Returns `None` if it is incomplete.
fn parse_batch(bytes: &[u8]) -> Option<BatchStatus> {
    let count = u32::from_le_bytes(*bytes.get(1..)?.first_chunk()?);
    let (mut at, mut seen) = (BATCH_HEADER_BYTES, 0_u32);
    loop {
        let rest = bytes.get(at..)?;
        match *rest.first()? {
            TAG_ITEM => at += item_length(rest)?,
            TAG_CLEAR_KEYSPACE => at += CLEAR_ENTRY_BYTES,
            TAG_BATCH_END => {
                let checksum = u64::from_le_bytes(*rest.get(1..)?.first_chunk()?);
                let length = at + 1 + 8 + BATCH_TRAILER.len();
                let right = rest.get(9..)?.starts_with(BATCH_TRAILER) && seen == count;
                let items = &bytes[BATCH_HEADER_BYTES..at];
                let whole = right && xxh3_64(items) == checksum;
                return Some(if whole {
                    BatchStatus::Whole(length)
                } else {
                    BatchStatus::Broken
                });
            }
            _ => return None,
        }
        seen += 1;
    }
}

/// Length of a batch header: tag, entry count and sequence number.
const BATCH_HEADER_BYTES: usize = 1 + 4 + 8;

/// Length in bytes of a journal entry that clears a keyspace: tag and keyspace ID.
const CLEAR_ENTRY_BYTES: usize = 1 + 8;

/// Length in bytes of a key in the `fixed` table of per-group values: group number and tag.
const FIXED_KEY_LENGTH: usize = 4 + 1;

/// Length of an item header: tag, kind, compression, keyspace, key length, value length and stored
/// value length.
const ITEM_HEADER_BYTES: usize = 1 + 1 + 1 + 8 + 2 + 4 + 4;

/// Returns the total length in bytes of the journal item at the start of `bytes`, including its key
/// and value.
fn item_length(bytes: &[u8]) -> Option<usize> {
    let key = u16::from_le_bytes(*bytes.get(11..)?.first_chunk()?);
    let value = u32::from_le_bytes(*bytes.get(17..)?.first_chunk()?);
    Some(ITEM_HEADER_BYTES + usize::from(key) + usize::try_from(value).ok()?)
}
