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
const SPARES_RESERVED_FOR_GC: usize = 1;
/// Number of spare segment files that new mail must not use. Two are for urgent writes, because
/// granting leases and settling items is what frees space.
pub(super) const RESERVED_SPARE_SEGMENTS: usize = 2 + SPARES_RESERVED_FOR_GC;
/// Number of spare segment files kept ready: the reserved ones plus one for the next segment.
const TARGET_SPARE_SEGMENTS: usize = RESERVED_SPARE_SEGMENTS + 1;
/// Maximum number of spare segment files. Further recycled segments are deleted, returning space to
/// the file system after a burst.
const MAX_SPARE_SEGMENTS: u64 = 16;
/// Spares are zero-filled only while the flush rate is below this many bytes per second. Filling
/// doubles the writes: at 27 MB/s it cost 13% of a node's CPU time, and recycled segments made it
/// unnecessary seconds later. Below this rate a segment lasts long enough for the cost not to
/// matter.
const ZERO_FILL_MAX_FLUSH_BYTES_PER_SEC: u64 = 5_000_000;
/// Number of bytes of a spare segment file that are zero-filled between two checks of whether the
/// log writer is waiting for that file.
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
pub(super) fn parse_spare_file_name(name: &str) -> Option<(u64, bool)> {
    let (digits, kind) = name.strip_prefix("spare-")?.split_once('.')?;
    Some((digits.parse().ok()?, kind == "r"))
}

impl SharedSegments {
    /// Takes a spare segment file and returns it with a flag that is `true` if it was a reserved
    /// one. Only writes that free space may take reserved files.
    pub fn take_spare(&self, priority: WritePriority) -> io::Result<Option<(SpareSegment, bool)>> {
        let mut table = self.lock();
        if table.spares.count() <= RESERVED_SPARE_SEGMENTS {
            drop(table);
            self.recycle_released_segments()?;
            self.create_spares(TARGET_SPARE_SEGMENTS)?;
            table = self.lock();
        }
        let min_remaining = match priority {
            WritePriority::Normal => RESERVED_SPARE_SEGMENTS,
            WritePriority::Urgent => SPARES_RESERVED_FOR_GC,
            WritePriority::State | WritePriority::Collection => 0,
        };
        let enough = table.spares.count() > RESERVED_SPARE_SEGMENTS;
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
        self.wake_spare_thread();
        Ok(spare.map(|spare| (spare, !enough)))
    }

    /// Returns whether all spare segment files reserved for a full disk are available.
    pub fn has_full_reserve(&self) -> bool {
        self.lock().spares.count() >= RESERVED_SPARE_SEGMENTS
    }

    /// Recycles released segments and creates spare segment files. A disk error is stored and
    /// returned by the next write.
    pub fn recycle_and_create_spares(&self) {
        let done = self
            .recycle_released_segments()
            .and_then(|()| self.create_spares(TARGET_SPARE_SEGMENTS));
        if let Err(error) = done {
            self.lock().failed.get_or_insert(error);
        }
    }

    /// Turns released log segments into spare files for reuse, and deletes those that exceed the
    /// limit on spare files.
    fn recycle_released_segments(&self) -> io::Result<()> {
        let mut table = self.lock();
        let gone = table.take_recyclable();
        let most = (self.compute_disk_usage(&table).limit / 20 / self.capacity)
            .clamp(TARGET_SPARE_SEGMENTS as u64, MAX_SPARE_SEGMENTS) as usize;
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
            let path = self.file_path(old);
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
                    self.disk.rename(&path, &self.file_path(name))?;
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
            self.disk.unlink(&self.file_path(&spare.name))?;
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
            if table.spares.count() >= target || !self.has_space_for_new_segment(&table) {
                return Ok(());
            }
            let name = table.spares.next_file_name(false);
            drop(table);
            let path = self.file_path(&name);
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
    fn zero_fill_one_spare(&self) -> io::Result<()> {
        let mut table = self.lock();
        let Some(at) = table.spares.ready.iter().position(|spare| !spare.filled) else {
            return Ok(());
        };
        let mut spare = table.spares.ready.remove(at);
        table.spares.filling = true;
        let name = table.spares.next_file_name(true);
        drop(table);
        let filled = self.zero_fill_spare(&spare, &name);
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
    fn zero_fill_spare(&self, spare: &SpareSegment, name: &str) -> io::Result<bool> {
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
            let busy = flushed as f64
                > ZERO_FILL_MAX_FLUSH_BYTES_PER_SEC as f64 * began.elapsed().as_secs_f64();
            if busy || self.lock().spares.writer_waiting {
                return Ok(false);
            }
        }
        self.disk
            .rename(&self.file_path(&spare.name), &self.file_path(name))?;
        Ok(true)
    }

    fn has_spare_to_zero_fill(table: &SegmentTable) -> bool {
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
        log.recycle_and_create_spares();
        let mut quiet = false;
        if log.lock().failed.is_none() && SharedSegments::has_spare_to_zero_fill(&log.lock()) {
            let before = log.flushed.load(Ordering::Relaxed);
            std::thread::sleep(FLUSH_RATE_SAMPLE_PERIOD);
            let flushed = log.flushed.load(Ordering::Relaxed) - before;
            quiet = flushed as f64
                <= ZERO_FILL_MAX_FLUSH_BYTES_PER_SEC as f64
                    * FLUSH_RATE_SAMPLE_PERIOD.as_secs_f64();
            if quiet && let Err(error) = log.zero_fill_one_spare() {
                log.lock().failed.get_or_insert(error);
            }
        }
        let more = quiet && SharedSegments::has_spare_to_zero_fill(&log.lock());
        drop(log);
        if !more && woken.recv_timeout(MAX_IDLE_SLEEP) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

/// How long the log's flush rate is measured to decide whether the disk is idle enough to zero-fill
/// a spare segment file.
const FLUSH_RATE_SAMPLE_PERIOD: Duration = Duration::from_millis(100);
