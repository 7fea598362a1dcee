//! Installs a staged (fully received) snapshot on a dedicated thread. Message bodies are written to
//! the log and state rows to an inactive slot of the metadata store. One atomic batch then
//! activates both. Only then is Raft notified and the log reset to the snapshot.
//!
//! A crash before the batch leaves the old state. After a later crash, the install is completed at
//! the next start (see `recover`).

use std::sync::mpsc::{self, Sender};

use bytes::Bytes;
use queue::control::raft_group_of_replica;
use replica::node::SnapshotMeta;
use replica::snapshot::{SnapshotRecord, SnapshotStagingDir};
use replica::state::{CompletedImport, SnapshotImport, SnapshotImporter};
use wal::{RecordLocation, WriteError};

use crate::event::{LogThreadEvent, SnapshotInstallError};
use crate::runtime::HelperGuard;

/// Number of message body bytes to buffer before each write to the log.
const WRITE_BATCH_BYTES: usize = 2 << 20;

/// Installs a staged (fully received) snapshot into `replica` (a log group ID). Blocks until the
/// snapshot is written.
///
/// # Errors
/// [`SnapshotInstallError`]: the replica's state is unchanged.
pub fn install(
    staging: &SnapshotStagingDir,
    helper: &HelperGuard,
    replica: u32,
    snapshot: &SnapshotMeta,
    importer: &SnapshotImporter,
    log: &Sender<LogThreadEvent>,
) -> Result<CompletedImport, SnapshotInstallError> {
    let mut bodies = SnapshotBodyWriter {
        helper,
        log,
        replica,
        snapshot_id: snapshot.id,
        pending: Vec::new(),
        pending_bytes: 0,
    };
    let mut import = importer.begin(replica)?;
    staging.read(raft_group_of_replica(replica), snapshot.id, |record| {
        match record {
            SnapshotRecord::Row { table, key, value } => import.add_row(table, &key, &value)?,
            SnapshotRecord::Body {
                index,
                extents,
                live_bytes: bytes,
                data,
            } => bodies.add(index, extents, bytes, data, &mut import)?,
            SnapshotRecord::End => {}
        }
        if bodies.helper.should_stop() {
            Err(SnapshotInstallError::ShuttingDown)
        } else {
            Ok(())
        }
    })?;
    bodies.write(&mut import)?;
    Ok(import.replace_group_rows((snapshot.index, snapshot.term))?)
}

/// Batches snapshot bodies and writes them to the log.
struct SnapshotBodyWriter<'a> {
    helper: &'a HelperGuard,
    log: &'a Sender<LogThreadEvent>,
    replica: u32,
    snapshot_id: u64,
    pending: Vec<(u64, u32, u64, Bytes)>,
    pending_bytes: usize,
}

impl SnapshotBodyWriter<'_> {
    fn add(
        &mut self,
        index: u64,
        extents: u32,
        bytes: u64,
        data: Bytes,
        import: &mut SnapshotImport,
    ) -> Result<(), SnapshotInstallError> {
        self.pending_bytes += data.len();
        self.pending.push((index, extents, bytes, data));
        if self.pending_bytes >= WRITE_BATCH_BYTES {
            self.write(import)
        } else {
            Ok(())
        }
    }

    fn write(&mut self, import: &mut SnapshotImport) -> Result<(), SnapshotInstallError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        self.pending_bytes = 0;
        let waiting = std::mem::take(&mut self.pending);
        let (reply, answer) = mpsc::channel();
        let bodies = waiting.iter().map(|it| (it.0, it.3.clone())).collect();
        let _ = self.log.send(LogThreadEvent::Bodies {
            pin_owner: self.snapshot_id,
            replica: self.replica,
            bodies,
            reply,
        });
        let locations: Result<Vec<RecordLocation>, WriteError> = answer
            .recv()
            .map_err(|_| SnapshotInstallError::ShuttingDown)?;
        let locations = locations.map_err(|error| SnapshotInstallError::Log(error.to_string()))?;
        for ((index, extents, bytes, _), location) in waiting.into_iter().zip(locations) {
            import.add_body(index, extents, bytes, location)?;
        }
        Ok(())
    }
}
