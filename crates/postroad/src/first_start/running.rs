//! Whether an `up` runs: it holds an exclusive lock on the file `LOCK` of its data directory.

use std::fs::File;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

/// Number of lock attempts on each side, a quarter of a second in total.
const TRIES: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Takes the lock for `up`. It retries, because [`is_stopped`] holds the lock for a moment.
pub(super) fn lock(file: &File) -> rustix::io::Result<()> {
    let try_lock = || flock(file, FlockOperation::NonBlockingLockExclusive);
    for _ in 1..TRIES {
        if try_lock().is_ok() {
            return Ok(());
        }
        sleep(RETRY_PAUSE);
    }
    try_lock()
}

/// Whether it is certain that no `up` uses the directory. It retries, because a script may have
/// started one just before.
pub fn is_stopped(data: &Path) -> bool {
    for _ in 0..TRIES {
        // A missing file proves nothing: this may be a partial copy of a directory that is in use.
        let is_free = File::open(data.join("LOCK"))
            .is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared).is_ok());
        if !is_free {
            return false;
        }
        sleep(RETRY_PAUSE);
    }
    true
}

/// Whether a process holds the directory's lock at this moment.
pub(super) fn is_locked(data: &Path) -> bool {
    File::open(data.join("LOCK"))
        .is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared).is_err())
}
