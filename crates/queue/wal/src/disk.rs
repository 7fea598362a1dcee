//! The log's disk abstraction, so that the same code runs on a real disk and on a crash-simulating
//! one.

use std::fmt::Debug;
use std::fs;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// A file that is read and written at offsets.
pub trait DiskFile: Debug + Send + Sync {
    /// Writes all of `bytes` at offset `at`. Durable only after [`DiskFile::sync_data`].
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Like [`DiskFile::write_at`] for the concatenation of `parts`.
    fn write_parts_at(&self, parts: &[&[u8]], at: u64) -> io::Result<()>;
    /// Reads at offset `at` until `into` is full or the file ends; returns how many bytes.
    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<usize>;
    /// Calls `fdatasync`. After an error the file's content is unknown, so never retry.
    fn sync_data(&self) -> io::Result<()>;
    /// Reserves space up to `len` bytes and makes the file that long.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Returns the file's length in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Drops cached pages, so that the next read comes from the device.
    fn drop_cache(&self) -> io::Result<()>;
}

/// Files and directories. Changes of a directory are durable only after [`Disk::sync_dir`].
pub trait Disk: Debug + Send + Sync {
    /// Creates an empty file. Fails if the file exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file read-only. A file system may become read-only after an error.
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path)
    }
    /// Renames a file, replacing any existing file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn unlink(&self, path: &Path) -> io::Result<()>;
    /// Makes a directory and its parents, durably.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Calls `fsync` on a directory.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Names of the files in a directory.
    fn list_dir(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Returns the free and total bytes of the file system that holds `path`.
    fn free_and_total_bytes(&self, path: &Path) -> io::Result<(u64, u64)>;
}

/// The operating system's disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

#[derive(Debug)]
struct RealFile(fs::File);

impl DiskFile for RealFile {
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, at)
    }

    fn write_parts_at(&self, parts: &[&[u8]], mut at: u64) -> io::Result<()> {
        let parts = parts.iter().filter(|part| !part.is_empty());
        let mut slices: Vec<IoSlice<'_>> = parts.map(|part| IoSlice::new(part)).collect();
        let mut rest = &mut slices[..];
        // One call may write less, and takes at most `IOV_MAX` (1,024) parts.
        while !rest.is_empty() {
            match rustix::io::pwritev(&self.0, rest, at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    IoSlice::advance_slices(&mut rest, written);
                    at += written as u64;
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < into.len() {
            match self.0.read_at(&mut into[done..], at + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.0, rustix::fs::FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            // A file system without fallocate: writing zeros reserves the space as well.
            Err(rustix::io::Errno::OPNOTSUPP) => write_zeros(self, 0, len),
            Err(error) => Err(error.into()),
        }
    }

    fn size(&self) -> io::Result<u64> {
        self.0.metadata().map(|meta| meta.len())
    }

    fn drop_cache(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&self.0, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(())
    }
}

/// Writes zeros to `file` from byte offset `from` up to `to`.
pub(super) fn write_zeros(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut at = from;
    while at < to {
        let len = (to - at).min(ZERO_FILL_CHUNK_BYTES as u64) as usize;
        file.write_at(&ZERO_BUFFER[..len], at)?;
        at += len as u64;
    }
    Ok(())
}

/// Bytes per write when zero-filling a file. Linux caches the file in folios as large as the write,
/// and ext4 visits every block of a folio to flush any part of it. After filling with writes of
/// 1 MiB, flushing a 12 KiB batch took a quarter more CPU time.
const ZERO_FILL_CHUNK_BYTES: usize = 64 << 10;

/// Static zero buffer. Allocating one per write would make the kernel clear the memory each time.
static ZERO_BUFFER: [u8; ZERO_FILL_CHUNK_BYTES] = [0; ZERO_FILL_CHUNK_BYTES];

impl Disk for RealDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = fs::OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(RealFile(fs::File::open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            return Ok(());
        }
        let parent = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        self.create_dir(parent)?;
        match fs::create_dir(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        self.sync_dir(parent)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn list_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn free_and_total_bytes(&self, path: &Path) -> io::Result<(u64, u64)> {
        let stat = rustix::fs::statvfs(path)?;
        Ok((stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize))
    }
}
