//! Installs a staged (fully received) snapshot on a dedicated thread. Message bodies are written to
//! the log and state rows to an inactive slot of the metadata store. One atomic batch then
//! activates both. Only then is Raft notified and the log reset to the snapshot.
//!
//! A crash before the batch leaves the old state. After a later crash, the install is completed at
//! the next start (see `recover`).

use std::sync::mpsc::{self, Sender};

use bytes::Bytes;
use queue::control::group_of;
use replica::node::SnapshotMeta;
use replica::snapshot::{Record, Staging};
use replica::state::{CompletedImport, SnapshotImport, SnapshotImporter};
use wal::{Location, WriteError};

use crate::event::{InstallError, LogEvent};
use crate::runtime::Helper;

/// Number of message body bytes to buffer before each write to the log.
const WRITE_BATCH_BYTES: usize = 2 << 20;

/// Installs a staged snapshot into `replica` (a log group ID). Blocks until it is written.
///
/// # Errors
/// [`InstallError`]: nothing has changed.
pub fn install(
    staging: &Staging,
    helper: &Helper,
    replica: u32,
    snapshot: &SnapshotMeta,
    importer: &SnapshotImporter,
    log: &Sender<LogEvent>,
) -> Result<CompletedImport, InstallError> {
    let mut bodies = BodyWriter {
        helper,
        log,
        replica,
        snapshot_id: snapshot.id,
        pending: Vec::new(),
        pending_bytes: 0,
    };
    let mut import = importer.begin(replica)?;
    staging.read(group_of(replica), snapshot.id, |record| {
        match record {
            Record::Row { table, key, value } => import.row(table, &key, &value)?,
            Record::Body {
                index,
                extents,
                live_bytes: bytes,
                data,
            } => bodies.add(index, extents, bytes, data, &mut import)?,
            Record::End => {}
        }
        if bodies.helper.should_stop() {
            Err(InstallError::ShuttingDown)
        } else {
            Ok(())
        }
    })?;
    bodies.write(&mut import)?;
    Ok(import.switch((snapshot.index, snapshot.term))?)
}

/// Batches snapshot bodies and writes them to the log.
struct BodyWriter<'a> {
    helper: &'a Helper,
    log: &'a Sender<LogEvent>,
    replica: u32,
    snapshot_id: u64,
    pending: Vec<(u64, u32, u64, Bytes)>,
    pending_bytes: usize,
}

impl BodyWriter<'_> {
    fn add(
        &mut self,
        index: u64,
        extents: u32,
        bytes: u64,
        data: Bytes,
        import: &mut SnapshotImport,
    ) -> Result<(), InstallError> {
        self.pending_bytes += data.len();
        self.pending.push((index, extents, bytes, data));
        if self.pending_bytes >= WRITE_BATCH_BYTES {
            self.write(import)
        } else {
            Ok(())
        }
    }

    fn write(&mut self, import: &mut SnapshotImport) -> Result<(), InstallError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        self.pending_bytes = 0;
        let waiting = std::mem::take(&mut self.pending);
        let (reply, answer) = mpsc::channel();
        let bodies = waiting.iter().map(|it| (it.0, it.3.clone())).collect();
        let _ = self.log.send(LogEvent::Bodies {
            pin_owner: self.snapshot_id,
            replica: self.replica,
            bodies,
            reply,
        });
        let locations: Result<Vec<Location>, WriteError> =
            answer.recv().map_err(|_| InstallError::ShuttingDown)?;
        let locations = locations.map_err(|error| InstallError::Log(error.to_string()))?;
        for ((index, extents, bytes, _), location) in waiting.into_iter().zip(locations) {
            import.body(index, extents, bytes, location)?;
        }
        Ok(())
    }
}
