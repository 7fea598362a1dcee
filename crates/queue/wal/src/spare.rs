//! Spare segment files. Recycled files are preferred, new ones are created when space allows, and
//! two are reserved for tasks that free space.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::DiskFile;
use super::disk::write_zeros;
use super::place::WritePriority;
use super::segments::{SegmentTable, Shared};

/// Spares reserved for the garbage collector and for STATE records, which release segments. Each
/// collection takes at most one and frees one, so a full disk cannot block collection.
const RESERVED_FOR_GC: usize = 1;
/// Spares that new mail must not take: two are for urgent tasks, because settling and granting is
/// what frees space.
pub(super) const RESERVED: usize = 2 + RESERVED_FOR_GC;
/// Spares that are kept ready: the reserved ones and the next.
const READY: usize = RESERVED + 1;
/// Maximum number of spares. Further recycled segments are deleted, returning space to the file
/// system after a burst.
const MAX_SPARES: u64 = 16;
/// Spares are zero-filled only while the flush rate is below this many bytes per second. Filling
/// doubles the writes: at 27 MB/s it cost 13% of a node's CPU time, and recycled segments made it
/// unnecessary seconds later. Below this rate a segment lasts long enough for the cost not to
/// matter.
const QUIET_BYTES_PER_SECOND: u64 = 5_000_000;
/// Bytes zero-filled between checks for a waiting writer.
const FILL_CHUNK_BYTES: u64 = 1 << 20;
/// Maximum sleep of the background thread that prepares spares.
const IDLE: Duration = Duration::from_secs(1);
/// How long the writer waits for a spare that is being filled: some pieces of [`FILL_CHUNK_BYTES`]
/// on a slow disk.
const RETURN_WAIT: Duration = Duration::from_secs(2);

/// A file that may become a segment.
#[derive(Debug)]
pub(super) struct Spare {
    pub name: String,
    pub file: Arc<dyn DiskFile>,
    /// All its blocks were written once, so that a flush costs no journal commit.
    pub filled: bool,
}

/// The pool of spare segment files.
#[derive(Debug, Default)]
pub(super) struct Spares {
    pub ready: Vec<Spare>,
    pub filling: bool,
    /// Whether the writer is waiting for the spare being zero-filled.
    pub writer_waiting: bool,
    pub next_name: u64,
}

impl Spares {
    /// Spare files, the one that is being filled included.
    pub fn count(&self) -> usize {
        self.ready.len() + usize::from(self.filling)
    }

    /// Returns a unique spare file name, ending in `.r` if the file's blocks are already written.
    pub fn name(&mut self, filled: bool) -> String {
        self.next_name += 1;
        format!(
            "spare-{:016}.{}",
            self.next_name,
            if filled { 'r' } else { 'n' }
        )
    }

    fn take(&mut self) -> Option<Spare> {
        let at = self
            .ready
            .iter()
            .position(|spare| spare.filled)
            .unwrap_or(0);
        (at < self.ready.len()).then(|| self.ready.remove(at))
    }
}

/// Parses a spare's file name into its number and whether it is filled.
pub(super) fn parse_name(name: &str) -> Option<(u64, bool)> {
    let (digits, kind) = name.strip_prefix("spare-")?.split_once('.')?;
    Some((digits.parse().ok()?, kind == "r"))
}

impl Shared {
    /// Takes a spare, and returns whether it was a reserved one. Only writes that free space may
    /// take those.
    pub fn take_spare(&self, rank: WritePriority) -> io::Result<Option<(Spare, bool)>> {
        let mut table = self.lock();
        if table.spares.count() <= RESERVED {
            drop(table);
            self.recycle()?;
            self.grow(READY)?;
            table = self.lock();
        }
        let min_remaining = match rank {
            WritePriority::Normal => RESERVED,
            WritePriority::Urgent => RESERVED_FOR_GC,
            WritePriority::State | WritePriority::Collection => 0,
        };
        let enough = table.spares.count() > RESERVED;
        if table.spares.count() <= min_remaining {
            return Ok(None);
        }
        if table.spares.ready.is_empty() && table.spares.filling {
            table.spares.writer_waiting = true;
            self.spare_returned.wait_while_for(
                &mut table,
                |table| table.spares.filling,
                RETURN_WAIT,
            );
        }
        let spare = table.spares.take();
        drop(table);
        self.wake();
        Ok(spare.map(|spare| (spare, !enough)))
    }

    /// Returns whether all reserved spares are available.
    pub fn has_full_reserve(&self) -> bool {
        self.lock().spares.count() >= RESERVED
    }

    /// Recycles and keeps spares ready; a failing disk is remembered for the writer.
    pub fn maintain(&self) {
        let done = self.recycle().and_then(|()| self.grow(READY));
        if let Err(error) = done {
            self.lock().failed.get_or_insert(error);
        }
    }

    /// Turns released segments into spares and deletes the surplus.
    fn recycle(&self) -> io::Result<()> {
        let mut table = self.lock();
        let gone = table.take_recyclable();
        let most = (self.disk_use(&table).limit / 20 / self.capacity)
            .clamp(READY as u64, MAX_SPARES) as usize;
        let mut surplus = Vec::new();
        while table.spares.ready.len() > most {
            surplus.extend(table.spares.ready.pop());
        }
        let room = most.saturating_sub(table.spares.count());
        let names: Vec<String> = gone
            .iter()
            .take(room)
            .map(|_| table.spares.name(true))
            .collect();
        drop(table);
        if gone.is_empty() && surplus.is_empty() {
            return Ok(());
        }
        let mut recycled = Vec::new();
        for (at, old) in gone.iter().enumerate() {
            let path = self.path(old);
            let file = match self.disk.open(&path) {
                // Already deleted externally, which is fine.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            // A file of another size was made under another configuration.
            let name = names
                .get(at)
                .filter(|_| file.size().is_ok_and(|size| size == self.capacity));
            match name {
                Some(name) => {
                    self.disk.rename(&path, &self.path(name))?;
                    recycled.push(Spare {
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

    /// Creates spares until there are `target`. Running out of space is not an error.
    pub fn grow(&self, target: usize) -> io::Result<()> {
        loop {
            let mut table = self.lock();
            if table.spares.count() >= target || !self.may_grow(&table) {
                return Ok(());
            }
            let name = table.spares.name(false);
            drop(table);
            let path = self.path(&name);
            let made = self.disk.create(&path).and_then(|file| {
                file.allocate(self.capacity)?;
                file.sync_data()?;
                self.disk.sync_dir(&self.dir)?;
                Ok(file)
            });
            match made {
                Ok(file) => self.lock().spares.ready.push(Spare {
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

    /// Fills one spare with zeros while the disk is quiet.
    fn fill_one(&self) -> io::Result<()> {
        let mut table = self.lock();
        let Some(at) = table.spares.ready.iter().position(|spare| !spare.filled) else {
            return Ok(());
        };
        let mut spare = table.spares.ready.remove(at);
        table.spares.filling = true;
        let name = table.spares.name(true);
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
    fn fill(&self, spare: &Spare, name: &str) -> io::Result<bool> {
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

/// Runs the background thread that prepares spares, until the last log handle is dropped.
pub(super) fn prepare(shared: Weak<Shared>, woken: Receiver<()>) {
    loop {
        let Some(log) = shared.upgrade() else { return };
        log.maintain();
        let mut quiet = false;
        if log.lock().failed.is_none() && Shared::needs_filling(&log.lock()) {
            let before = log.flushed.load(Ordering::Relaxed);
            std::thread::sleep(QUIET_WINDOW);
            let flushed = log.flushed.load(Ordering::Relaxed) - before;
            quiet = flushed as f64 <= QUIET_BYTES_PER_SECOND as f64 * QUIET_WINDOW.as_secs_f64();
            if quiet && let Err(error) = log.fill_one() {
                log.lock().failed.get_or_insert(error);
            }
        }
        let more = quiet && Shared::needs_filling(&log.lock());
        drop(log);
        if !more && woken.recv_timeout(IDLE) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

/// How long the flush rate is measured before zero-filling starts.
const QUIET_WINDOW: Duration = Duration::from_millis(100);
