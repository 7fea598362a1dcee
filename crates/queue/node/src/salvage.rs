//! Extracts queued mail from a data directory that no longer opens. This is the last resort when no
//! other replica exists. The directory is not modified: the metadata is copied before it is opened.
//!
//! The metadata lists the messages as of its last flush, and readable later log entries are applied
//! on top. Without metadata only the log is used. The result may then include delivered messages,
//! because their settle entries may be gone.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use message::Ulid;
use queue::control::raft_group_of_replica;
use queue::{Annotations, Item, ItemId, Message, Recipient, Rows};
use replica::state::{FLUSH_THRESHOLD_BYTES, GroupState, MetadataStore, StoreConfig};
use replica::wire::log::{STATE_MACHINE_VERSION, decode};
use wal::{EntryKind, RealDisk, SalvageScan};

use crate::identity::{DataDirError, DataDirLock};
use crate::runtime::track_body_locations;

/// Number of messages read from the metadata store at a time.
const MESSAGES_PER_PAGE: usize = 256;

/// Why a message's body cannot be recovered.
#[derive(Debug, thiserror::Error)]
pub enum BodyRecoveryError {
    /// Neither the metadata nor the log has the location of a log entry that holds part of the
    /// body.
    #[error("cannot locate log entry {index} of Raft group {group} on disk")]
    NoLocation {
        /// The Raft group.
        group: u32,
        /// The index of the entry.
        index: u64,
    },
    /// A log entry that holds part of the body is unreadable.
    #[error(transparent)]
    Read(#[from] wal::SalvageReadError),
    /// A log entry is shorter than the byte range that the stored message refers to.
    #[error("the message body's byte range extends past the end of its Raft log entry")]
    OutOfRange,
    /// The assembled body does not match its digest.
    #[error("the message body is corrupt (digest mismatch)")]
    DigestMismatch,
}

/// A message that was in the queue.
#[derive(Debug)]
pub struct SalvagedMessage {
    /// The message ID.
    pub id: Ulid,
    /// The message envelope.
    pub message: Arc<Message>,
    /// The labels and the original sender, if there are any.
    pub annotations: Option<Annotations>,
    /// The remaining queue items and their recipients.
    pub items: Vec<(ItemId, Arc<Item>, Vec<Arc<Recipient>>)>,
    /// The message content, or a description of the part that is unreadable.
    pub body: Result<Bytes, BodyRecoveryError>,
}

/// An error that prevents salvage from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// The directory is in use, or cannot be locked.
    #[error(transparent)]
    Dir(#[from] DataDirError),
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// An empty store cannot be created in the working directory.
    #[error(transparent)]
    Store(#[from] replica::state::StoreError),
}

/// Calls `on_message` for each message recoverable from the directory `data`. Returns descriptions
/// of anything unreadable other than bodies.
///
/// `work` is an empty directory for metadata copies,
/// which the caller removes.
///
/// # Errors
/// [`SalvageError`], including any error from `on_message`.
pub fn salvage(
    data: &Path,
    work: &Path,
    mut on_message: impl FnMut(SalvagedMessage) -> Result<(), SalvageError>,
) -> Result<Vec<String>, SalvageError> {
    let _lock = DataDirLock::acquire_read_only(data)?;
    let log = data.join("log");
    let log_scan = SalvageScan::scan(&RealDisk, &log).map_err(io_error_at(&log))?;
    let mut problems = log_scan.gaps.clone();
    let store = open_metadata_copy(data, work, &mut problems)?;
    let mut groups: BTreeSet<u32> = store.group_ids();
    groups.extend(log_scan.groups.keys());
    // Skip leftovers of replicas that were removed from this node.
    let here = store.replica_placement_versions()?;
    groups.retain(|replica| {
        raft_group_of_replica(*replica) != queue::control::CONTROL_GROUP
            && here.get(replica) != Some(&None)
    });
    for replica in groups {
        let group = raft_group_of_replica(replica);
        let mut rows = store.load_group_state(replica)?;
        replay_unapplied_entries(&store, &mut rows, &log_scan, &mut problems)?;
        salvage_messages(&mut rows, &log_scan, &mut on_message)?;
        if let Some(error) = rows.read_error() {
            problems.push(format!(
                "Raft group {group}: {error}; messages may be missing"
            ));
        }
    }
    Ok(problems)
}

/// Opens a copy of the metadata, or an empty store if it is unusable.
fn open_metadata_copy(
    data: &Path,
    work: &Path,
    problems: &mut Vec<String>,
) -> Result<MetadataStore, SalvageError> {
    let (from, copy) = (data.join("meta"), work.join("copy"));
    fs::create_dir_all(&copy).map_err(io_error_at(&copy))?;
    let copied = copy_dir_recursive(&from, &copy.join("meta"));
    // Use a separate thread because fjall may panic on corrupt files.
    let open =
        || MetadataStore::open(&copy, StoreConfig::default()).map_err(|error| error.to_string());
    let opened = copied.map_err(|error| error.to_string()).and_then(|()| {
        let opened = std::thread::scope(|scope| scope.spawn(open).join());
        opened.unwrap_or_else(|_| {
            Err("reading the metadata store caused a panic; see the panic \
         message earlier in the output"
                .into())
        })
    });
    match opened {
        Ok(store) => Ok(store),
        Err(reason) => {
            problems.push(format!(
                "the metadata store is unusable ({reason}); messages are recovered from the Raft \
                 log only and may already have been delivered"
            ));
            Ok(MetadataStore::open(
                &work.join("empty"),
                StoreConfig::default(),
            )?)
        }
    }
}

fn copy_dir_recursive(from: &Path, to: &Path) -> Result<(), SalvageError> {
    fs::create_dir_all(to).map_err(io_error_at(to))?;
    for entry in fs::read_dir(from).map_err(io_error_at(from))? {
        let entry = entry.map_err(io_error_at(from))?;
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type().map_err(io_error_at(&path))?.is_dir() {
            copy_dir_recursive(&path, &target)?
        } else {
            // Journals are preallocated and nearly empty, so each copy may take about 64 MiB.
            fs::copy(&path, &target).map_err(io_error_at(&path))?;
        }
    }
    Ok(())
}

/// Applies log entries that are newer than the metadata.
fn replay_unapplied_entries(
    store: &MetadataStore,
    rows: &mut GroupState,
    log_scan: &SalvageScan,
    problems: &mut Vec<String>,
) -> Result<(), SalvageError> {
    let (replica, group) = (rows.group_id(), raft_group_of_replica(rows.group_id()));
    let Some(entries) = log_scan.groups.get(&replica) else {
        return Ok(());
    };
    let applied = rows.applied().0;
    let mut expected = applied + 1;
    for (&index, entry) in entries.range(applied + 1..) {
        if index > expected {
            problems.push(format!(
                "log entries {expected} to {} of Raft group {group} are missing, so their changes \
                 to the queue cannot be recovered",
                index - 1
            ));
        }
        expected = index + 1;
        let command = match log_scan.read(entry.location, replica, index) {
            Ok((context, _)) if entry.kind == EntryKind::Normal && !context.is_empty() => {
                decode(&context, STATE_MACHINE_VERSION).map_err(|error| error.to_string())
            }
            Ok(_) => continue,
            Err(error) => Err(error.to_string()),
        };
        match command {
            Ok(facts) => {
                let effects = queue::apply(rows, index, &facts);
                track_body_locations(rows, index, Some(entry.location), &effects);
            }
            Err(reason) => problems.push(format!(
                "cannot use log entry {index} of Raft group {group}: {reason}; its changes to the \
                 queue cannot be recovered"
            )),
        }
        rows.set_applied(index, entry.term);
        if rows.overlay_bytes() > FLUSH_THRESHOLD_BYTES
            && let Some(flush) = store.prepare_flush([&mut *rows])
        {
            store.finish_flush(flush.run()?, [&mut *rows]);
        }
    }
    Ok(())
}

fn salvage_messages(
    rows: &mut GroupState,
    log_scan: &SalvageScan,
    on_message: &mut impl FnMut(SalvagedMessage) -> Result<(), SalvageError>,
) -> Result<(), SalvageError> {
    let mut from: Option<Ulid> = None;
    loop {
        let page = rows.messages().range(from.as_ref(), MESSAGES_PER_PAGE);
        let Some(last) = page.last().map(|(id, _)| *id) else {
            return Ok(());
        };
        let whole = page.len() < MESSAGES_PER_PAGE;
        for (id, message) in page {
            if from == Some(id) {
                continue;
            }
            let read_body = read_message_body(rows, log_scan, &message);
            let read_items = read_message_items(rows, id, &message);
            on_message(SalvagedMessage {
                id,
                annotations: Annotations::load(id, &message, rows),
                message,
                items: read_items,
                body: read_body,
            })?;
        }
        if whole || from == Some(last) {
            return Ok(());
        }
        from = Some(last);
    }
}

fn read_message_items(
    rows: &mut GroupState,
    message: Ulid,
    row: &Message,
) -> Vec<(ItemId, Arc<Item>, Vec<Arc<Recipient>>)> {
    let first = ItemId { message, number: 0 };
    let read_items = rows.items().range(Some(&first), row.items_left as usize);
    let own = read_items
        .into_iter()
        .filter(|(id, _)| id.message == message);
    own.collect::<Vec<_>>()
        .into_iter()
        .map(|(item, row)| {
            let first = queue::RecipientId { item, number: 0 };
            let count = row.recipients as usize;
            let recipients = rows.recipients().range(Some(&first), count).into_iter();
            let recipients = recipients.filter(|(id, _)| id.item == item);
            (item, row, recipients.map(|(_, row)| row).collect())
        })
        .collect()
}

fn read_message_body(
    rows: &GroupState,
    log_scan: &SalvageScan,
    message: &Message,
) -> Result<Bytes, BodyRecoveryError> {
    let (replica, group) = (rows.group_id(), raft_group_of_replica(rows.group_id()));
    let mut whole = BytesMut::new();
    for extent in &message.body {
        let Some(location) = rows.locate_body(extent.index) else {
            return Err(BodyRecoveryError::NoLocation {
                group,
                index: extent.index,
            });
        };
        let (_, data) = log_scan.read(location, replica, extent.index)?;
        let from = extent.offset as usize;
        let piece = data
            .get(from..)
            .and_then(|d| d.get(..extent.length as usize));
        whole.extend_from_slice(piece.ok_or(BodyRecoveryError::OutOfRange)?);
    }
    if message.body_digest().matches(&whole) {
        Ok(whole.freeze())
    } else {
        Err(BodyRecoveryError::DigestMismatch)
    }
}

fn io_error_at(path: &Path) -> impl FnOnce(io::Error) -> SalvageError {
    let path = path.to_owned();
    move |source| SalvageError::Io { path, source }
}
