//! Installs a staged snapshot on a dedicated thread. Bodies are written to the log and rows to a
//! store slot, then one batch activates both. Only then is Raft notified and the log reset to the
//! snapshot.
//!
//! A crash before the batch leaves the old state. A crash after it is completed at the next start
//! (see `recover`).

use std::sync::mpsc::{self, Sender};

use bytes::Bytes;
use queue::control::group_of;
use replica::node::SnapshotMeta;
use replica::snapshot::{Record, Staging};
use replica::state::{CompletedImport, Import, Importer};
use wal::{Location, WriteError};

use crate::event::{InstallError, LogEvent};
use crate::runtime::Helper;

/// Body bytes per log write.
const WRITE_BYTES: usize = 2 << 20;

/// Installs a staged snapshot into `replica` (a log group ID). Blocks until it is written.
///
/// # Errors
/// [`InstallError`]: nothing has changed.
pub fn install(
    staging: &Staging,
    helper: &Helper,
    replica: u32,
    made: &SnapshotMeta,
    importer: &Importer,
    log: &Sender<LogEvent>,
) -> Result<CompletedImport, InstallError> {
    let mut bodies = BodyWriter {
        helper,
        log,
        replica,
        id: made.id,
        waiting: Vec::new(),
        bytes: 0,
    };
    let mut import = importer.begin(replica)?;
    staging.read(group_of(replica), made.id, |record| {
        match record {
            Record::Row { table, key, value } => import.row(table, &key, &value)?,
            Record::Body {
                index,
                extents,
                octets: bytes,
                data,
            } => bodies.add(index, extents, bytes, data, &mut import)?,
            Record::End => {}
        }
        match bodies.helper.should_stop() {
            true => Err(InstallError::Ends),
            false => Ok(()),
        }
    })?;
    bodies.write(&mut import)?;
    Ok(import.switch((made.index, made.term))?)
}

/// Batches snapshot bodies and writes them to the log.
struct BodyWriter<'a> {
    helper: &'a Helper,
    log: &'a Sender<LogEvent>,
    replica: u32,
    id: u64,
    waiting: Vec<(u64, u32, u64, Bytes)>,
    bytes: usize,
}

impl BodyWriter<'_> {
    fn add(
        &mut self,
        index: u64,
        extents: u32,
        bytes: u64,
        data: Bytes,
        import: &mut Import,
    ) -> Result<(), InstallError> {
        self.bytes += data.len();
        self.waiting.push((index, extents, bytes, data));
        match self.bytes >= WRITE_BYTES {
            true => self.write(import),
            false => Ok(()),
        }
    }

    fn write(&mut self, import: &mut Import) -> Result<(), InstallError> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        self.bytes = 0;
        let waiting = std::mem::take(&mut self.waiting);
        let (reply, answer) = mpsc::channel();
        let bodies = waiting.iter().map(|it| (it.0, it.3.clone())).collect();
        let _ = self.log.send(LogEvent::Bodies {
            pin_owner: self.id,
            replica: self.replica,
            bodies,
            reply,
        });
        let locations: Result<Vec<Location>, WriteError> =
            answer.recv().map_err(|_| InstallError::Ends)?;
        let locations = locations.map_err(|error| InstallError::Log(error.to_string()))?;
        for ((index, extents, bytes, _), location) in waiting.into_iter().zip(locations) {
            import.body(index, extents, bytes, location)?;
        }
        Ok(())
    }
}
