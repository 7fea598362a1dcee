//! A file of the simulated disk.

use std::io;
use std::ops::Range;

use parking_lot::MutexGuard;

use super::super::DiskFile;
use super::{SimDisk, SimDiskState};

#[derive(Debug)]
pub(super) struct SimFile {
    pub(super) disk: SimDisk,
    pub(super) inode: usize,
    pub(super) epoch: u64,
}

impl SimFile {
    fn begin_operation(&self) -> io::Result<(MutexGuard<'_, SimDiskState>, bool)> {
        let (state, fails) = self.disk.begin_operation()?;
        if state.epoch != self.epoch {
            return Err(io::Error::other(
                "simulated disk: this file handle is invalid because it \
             was opened before the simulated crash",
            ));
        }
        Ok((state, fails))
    }
}

impl DiskFile for SimFile {
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let (mut state, fails) = self.begin_operation()?;
        let grows =
            (at + bytes.len() as u64).saturating_sub(state.files[self.inode].cached.len() as u64);
        if grows > state.free_bytes() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if let Some(kind) = state.fail_write.take() {
            state.files[self.inode].write(&bytes[..bytes.len() / 2], at as usize);
            return Err(kind.into());
        }
        state.files[self.inode].write(bytes, at as usize);
        let written = at..at + bytes.len() as u64;
        let again = |(inode, range): &(usize, Range<u64>)| {
            *inode == self.inode && written.start <= range.start && range.end <= written.end
        };
        state.unreadable.retain(|it| !again(it));
        if fails { state.cut_power() } else { Ok(()) }
    }

    fn write_parts_at(&self, parts: &[&[u8]], at: u64) -> io::Result<()> {
        self.write_at(&parts.concat(), at)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<usize> {
        let (state, _) = self.begin_operation()?;
        let requested = at..at + into.len() as u64;
        let hit = |(inode, range): &(usize, Range<u64>)| {
            *inode == self.inode && range.start < requested.end && requested.start < range.end
        };
        if state.unreadable.iter().any(hit) {
            return Err(rustix::io::Errno::IO.into());
        }
        let file = &state.files[self.inode].cached;
        let from = (at as usize).min(file.len());
        let len = into.len().min(file.len() - from);
        into[..len].copy_from_slice(&file[from..from + len]);
        Ok(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let (mut state, fails) = self.begin_operation()?;
        if fails {
            return state.cut_power();
        }
        if state.fails_this_sync() {
            state.files[self.inode].discard_dirty();
            return Err(io::Error::other("input/output error"));
        }
        state.files[self.inode].sync();
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let (mut state, fails) = self.begin_operation()?;
        let grows = len.saturating_sub(state.files[self.inode].cached.len() as u64);
        if grows > state.free_bytes() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = &mut state.files[self.inode];
        let len = file.cached.len().max(len as usize);
        file.cached.resize(len, 0);
        if fails { state.cut_power() } else { Ok(()) }
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.begin_operation()?.0.files[self.inode].cached.len() as u64)
    }

    fn drop_cache(&self) -> io::Result<()> {
        // This does not count as an operation that a simulated power failure can interrupt, because
        // the device is not modified.
        self.disk.lock().files[self.inode].drop_cache();
        Ok(())
    }
}
