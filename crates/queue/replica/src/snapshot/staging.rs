//! Staging area for incoming snapshots: `<data directory>/snap-in/<group>/<id>`. It is cleared at
//! startup, since uninstalled snapshots are resent and installed ones are in the log and metadata.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::record::RECORD_HEADER_BYTES;
use super::{SnapshotCorruption, SnapshotDecoder, SnapshotRecord};

/// Bytes written to a snapshot staging file between fsyncs. One large fsync at the end would stall
/// all mail on the disk.
const BYTES_BETWEEN_FSYNCS: u64 = 16 << 20;

/// A node's snapshot staging directory.
#[derive(Clone, Debug)]
pub struct SnapshotStagingDir {
    dir: PathBuf,
}

/// A staging file that an incoming snapshot is being written to.
#[derive(Debug)]
pub struct StagedSnapshot {
    /// Path of the staging file.
    pub path: PathBuf,
    file: File,
    unsynced: u64,
    /// Bytes written so far.
    pub bytes_written: u64,
}

impl SnapshotStagingDir {
    /// Returns the staging area of a data directory.
    pub fn new(data: &Path) -> SnapshotStagingDir {
        SnapshotStagingDir {
            dir: data.join("snap-in"),
        }
    }

    /// Removes all staged snapshots. Called at startup.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn clear(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Creates a staging file, removing the group's previous one.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn create_file(&self, group: u32, id: u64) -> io::Result<StagedSnapshot> {
        let dir = self.dir.join(group.to_string());
        self.remove_group_snapshot(group)?;
        fs::create_dir_all(&dir)?;
        let path = dir.join(format!("{id:016x}"));
        let file = File::options().write(true).create_new(true).open(&path)?;
        Ok(StagedSnapshot {
            path,
            file,
            unsynced: 0,
            bytes_written: 0,
        })
    }

    /// Removes a group's staged snapshot.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn remove_group_snapshot(&self, group: u32) -> io::Result<()> {
        match fs::remove_dir_all(self.dir.join(group.to_string())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Passes each record of a staged snapshot to `take`, verifying it again in case of disk
    /// corruption.
    ///
    /// # Errors
    /// Returns an I/O error, [`io::ErrorKind::InvalidData`] with a [`SnapshotCorruption`], or the
    /// error from `take`.
    pub fn read<E: From<io::Error>>(
        &self,
        group: u32,
        id: u64,
        mut take: impl FnMut(SnapshotRecord) -> Result<(), E>,
    ) -> Result<(), E> {
        let damaged =
            |damage: SnapshotCorruption| io::Error::new(io::ErrorKind::InvalidData, damage);
        let path = self.dir.join(group.to_string()).join(format!("{id:016x}"));
        let mut file = BufReader::with_capacity(1 << 20, File::open(path)?);
        let mut checker = SnapshotDecoder::new(id);
        loop {
            let mut header = [0; RECORD_HEADER_BYTES];
            match file.read_exact(&mut header) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                other => other?,
            }
            let mut payload = vec![0; checker.payload_len(&header).map_err(damaged)?];
            file.read_exact(&mut payload)?;
            let record = checker.decode_record(&header, Bytes::from(payload));
            take(record.map_err(damaged)?)?;
        }
        Ok(checker.finish().map_err(damaged)?)
    }
}

impl StagedSnapshot {
    /// Appends bytes to the file.
    ///
    /// # Errors
    /// Returns any I/O error. The caller must then remove the snapshot.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.bytes_written += bytes.len() as u64;
        self.unsynced += bytes.len() as u64;
        if self.unsynced >= BYTES_BETWEEN_FSYNCS {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Syncs the file and its directories, and drops it from the page cache so that installation
    /// reads from disk.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn finish(self) -> io::Result<()> {
        self.file.sync_all()?;
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed)?;
        for dir in self.path.ancestors().skip(1).take(3) {
            File::open(dir)?.sync_all()?;
        }
        Ok(())
    }
}
