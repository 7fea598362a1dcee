//! Spare segment files. Recycled files are preferred, new ones are created when space allows, and
//! two are reserved for tasks that free space.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::DiskFile;
use super::disk::write_zeros;
use super::placement::WritePriority;
use super::segments::{SegmentTable, SharedSegments};

/// Number of spare segment files reserved for the garbage collector and for the STATE records that
/// allow segments to be recycled. Each collection takes at most one and frees one, so a full disk
/// cannot block collection.
const RESERVED_FOR_GC: usize = 1;
/// Number of spare segment files that new mail must not use. Two are for urgent writes, because
/// granting leases and settling items is what frees space.
pub(super) const RESERVED_SPARES: usize = 2 + RESERVED_FOR_GC;
/// Number of spare segment files kept ready: the reserved ones plus one for the next segment.
const READY_SPARES: usize = RESERVED_SPARES + 1;
/// Maximum number of spare segment files. Further recycled segments are deleted, returning space to
/// the file system after a burst.
const MAX_SPARES: u64 = 16;
/// Spares are zero-filled only while the flush rate is below this many bytes per second. Filling
/// doubles the writes: at 27 MB/s it cost 13% of a node's CPU time, and recycled segments made it
/// unnecessary seconds later. Below this rate a segment lasts long enough for the cost not to
/// matter.
const QUIET_BYTES_PER_SECOND: u64 = 5_000_000;
/// Bytes zero-filled between checks for a waiting writer.
const FILL_CHUNK_BYTES: u64 = 1 << 20;
/// Maximum sleep time of the background thread that prepares spare segment files.
const MAX_IDLE_SLEEP: Duration = Duration::from_secs(1);
/// How long the log writer waits for a spare segment file that is being zero-filled. Enough for a
/// few writes of [`FILL_CHUNK_BYTES`] on a slow disk.
const FILL_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A preallocated file that can become a log segment.
#[derive(Debug)]
pub(super) struct SpareSegment {
    pub name: String,
    pub file: Arc<dyn DiskFile>,
    /// Whether every block of the file has been written once, so that a flush needs no file system
    /// journal commit.
    pub filled: bool,
}

/// The pool of spare segment files.
#[derive(Debug, Default)]
pub(super) struct SparePool {
    pub ready: Vec<SpareSegment>,
    pub filling: bool,
    /// Whether the writer is waiting for the spare being zero-filled.
    pub writer_waiting: bool,
    pub next_name: u64,
}

impl SparePool {
    /// Returns the number of spare segment files, including one that is being zero-filled.
    pub fn count(&self) -> usize {
        self.ready.len() + usize::from(self.filling)
    }

    /// Returns a unique spare file name, ending in `.r` if the file's blocks are already written.
    pub fn next_file_name(&mut self, filled: bool) -> String {
        self.next_name += 1;
        format!(
            "spare-{:016}.{}",
            self.next_name,
            if filled { 'r' } else { 'n' }
        )
    }

    fn take(&mut self) -> Option<SpareSegment> {
        let at = self
            .ready
            .iter()
            .position(|spare| spare.filled)
            .unwrap_or(0);
        (at < self.ready.len()).then(|| self.ready.remove(at))
    }
}

/// Parses the name of a spare segment file into its number and whether its blocks are already
/// written.
pub(super) fn parse_name(name: &str) -> Option<(u64, bool)> {
    let (digits, kind) = name.strip_prefix("spare-")?.split_once('.')?;
    Some((digits.parse().ok()?, kind == "r"))
}

impl SharedSegments {
    /// Takes a spare segment file and returns it with a flag that is `true` if it was a reserved
    /// one. Only writes that free space may take reserved files.
    pub fn take_spare(&self, priority: WritePriority) -> io::Result<Option<(SpareSegment, bool)>> {
        let mut table = self.lock();
        if table.spares.count() <= RESERVED_SPARES {
            drop(table);
            self.recycle()?;
            self.create_spares(READY_SPARES)?;
            table = self.lock();
        }
        let min_remaining = match priority {
            WritePriority::Normal => RESERVED_SPARES,
            WritePriority::Urgent => RESERVED_FOR_GC,
            WritePriority::State | WritePriority::Collection => 0,
        };
        let enough = table.spares.count() > RESERVED_SPARES;
        if table.spares.count() <= min_remaining {
            return Ok(None);
        }
        if table.spares.ready.is_empty() && table.spares.filling {
            table.spares.writer_waiting = true;
            self.spare_returned.wait_while_for(
                &mut table,
                |table| table.spares.filling,
                FILL_WAIT_TIMEOUT,
            );
        }
        let spare = table.spares.take();
        drop(table);
        self.wake();
        Ok(spare.map(|spare| (spare, !enough)))
    }

    /// Returns whether all spare segment files reserved for a full disk are available.
    pub fn has_full_reserve(&self) -> bool {
        self.lock().spares.count() >= RESERVED_SPARES
    }

    /// Recycles released segments and creates spare segment files. A disk error is stored and
    /// returned by the next write.
    pub fn maintain(&self) {
        let done = self
            .recycle()
            .and_then(|()| self.create_spares(READY_SPARES));
        if let Err(error) = done {
            self.lock().failed.get_or_insert(error);
        }
    }

    /// Turns released segments into spares and deletes the surplus.
    fn recycle(&self) -> io::Result<()> {
        let mut table = self.lock();
        let gone = table.take_recyclable();
        let most = (self.disk_use(&table).limit / 20 / self.capacity)
            .clamp(READY_SPARES as u64, MAX_SPARES) as usize;
        let mut surplus = Vec::new();
        while table.spares.ready.len() > most {
            surplus.extend(table.spares.ready.pop());
        }
        let room = most.saturating_sub(table.spares.count());
        let names: Vec<String> = gone
            .iter()
            .take(room)
            .map(|_| table.spares.next_file_name(true))
            .collect();
        drop(table);
        if gone.is_empty() && surplus.is_empty() {
            return Ok(());
        }
        let mut recycled = Vec::new();
        for (at, old) in gone.iter().enumerate() {
            let path = self.path(old);
            let file = match self.disk.open(&path) {
                // The segment file was already deleted by something else, so there is nothing to
                // recycle.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            // Reuse only files of the current segment size. Others were created under an earlier
            // config.
            let name = names
                .get(at)
                .filter(|_| file.size().is_ok_and(|size| size == self.capacity));
            match name {
                Some(name) => {
                    self.disk.rename(&path, &self.path(name))?;
                    recycled.push(SpareSegment {
                        name: name.clone(),
                        file,
                        filled: true,
                    });
                }
                None => self.disk.unlink(&path)?,
            }
        }
        for spare in surplus {
            self.disk.unlink(&self.path(&spare.name))?;
        }
        // The rename must be durable before the file is reused, or a crash could restore the old
        // segment name with new contents.
        self.disk.sync_dir(&self.dir)?;
        self.lock().spares.ready.extend(recycled);
        Ok(())
    }

    /// Creates spare segment files until there are `target`. Running out of space is not an error.
    pub fn create_spares(&self, target: usize) -> io::Result<()> {
        loop {
            let mut table = self.lock();
            if table.spares.count() >= target || !self.may_grow(&table) {
                return Ok(());
            }
            let name = table.spares.next_file_name(false);
            drop(table);
            let path = self.path(&name);
            let made = self.disk.create(&path).and_then(|file| {
                file.allocate(self.capacity)?;
                file.sync_data()?;
                self.disk.sync_dir(&self.dir)?;
                Ok(file)
            });
            match made {
                Ok(file) => self.lock().spares.ready.push(SpareSegment {
                    name,
                    file,
                    filled: false,
                }),
                Err(error) if is_no_space(&error) => {
                    // Free the allocated space. If this fails, the file is removed at the next
                    // startup.
                    let _ = self.disk.unlink(&path);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Fills one spare segment file with zeros, stopping early if the disk becomes busy.
    fn fill_one(&self) -> io::Result<()> {
        let mut table = self.lock();
        let Some(at) = table.spares.ready.iter().position(|spare| !spare.filled) else {
            return Ok(());
        };
        let mut spare = table.spares.ready.remove(at);
        table.spares.filling = true;
        let name = table.spares.next_file_name(true);
        drop(table);
        let filled = self.fill(&spare, &name);
        if let Ok(true) = filled {
            spare.filled = true;
            spare.name = name;
        }
        let mut table = self.lock();
        table.spares.ready.push(spare);
        table.spares.filling = false;
        table.spares.writer_waiting = false;
        self.spare_returned.notify_all();
        filled.map(|_| ())
    }

    /// Zero-fills a spare. Returns `false` if interrupted because the disk is busy or the writer
    /// needs the spare.
    fn fill(&self, spare: &SpareSegment, name: &str) -> io::Result<bool> {
        let mut at = 0;
        while at < self.capacity {
            let (began, before) = (Instant::now(), self.flushed.load(Ordering::Relaxed));
            write_zeros(
                spare.file.as_ref(),
                at,
                (at + FILL_CHUNK_BYTES).min(self.capacity),
            )?;
            spare.file.sync_data()?;
            at += FILL_CHUNK_BYTES;
            let flushed = self.flushed.load(Ordering::Relaxed) - before;
            let busy =
                flushed as f64 > QUIET_BYTES_PER_SECOND as f64 * began.elapsed().as_secs_f64();
            if busy || self.lock().spares.writer_waiting {
                return Ok(false);
            }
        }
        self.disk
            .rename(&self.path(&spare.name), &self.path(name))?;
        Ok(true)
    }

    fn needs_filling(table: &SegmentTable) -> bool {
        table.spares.ready.iter().any(|spare| !spare.filled)
    }
}

/// Returns whether the file system is full or the quota is exceeded.
pub(super) fn is_no_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Runs the background thread that prepares spare segment files, until the last log handle is
/// dropped.
pub(super) fn run_spare_thread(shared: Weak<SharedSegments>, woken: Receiver<()>) {
    loop {
        let Some(log) = shared.upgrade() else { return };
        log.maintain();
        let mut quiet = false;
        if log.lock().failed.is_none() && SharedSegments::needs_filling(&log.lock()) {
            let before = log.flushed.load(Ordering::Relaxed);
            std::thread::sleep(QUIET_WINDOW);
            let flushed = log.flushed.load(Ordering::Relaxed) - before;
            quiet = flushed as f64 <= QUIET_BYTES_PER_SECOND as f64 * QUIET_WINDOW.as_secs_f64();
            if quiet && let Err(error) = log.fill_one() {
                log.lock().failed.get_or_insert(error);
            }
        }
        let more = quiet && SharedSegments::needs_filling(&log.lock());
        drop(log);
        if !more && woken.recv_timeout(MAX_IDLE_SLEEP) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

/// How long the flush rate is measured before zero-filling starts.
const QUIET_WINDOW: Duration = Duration::from_millis(100);
