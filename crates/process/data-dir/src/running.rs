//! Detects whether `postroad up` is running, by its exclusive lock on the file `LOCK` in its data
//! directory.

use std::fs::File;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

/// Number of attempts to take or test the data directory lock, a quarter of a second in total.
const LOCK_ATTEMPTS: u32 = 10;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(25);

/// Takes the data directory lock for `postroad up`. Retries, because [`is_up_stopped`] holds the
/// lock for a moment.
pub(super) fn lock(file: &File) -> rustix::io::Result<()> {
    let try_lock = || flock(file, FlockOperation::NonBlockingLockExclusive);
    for _ in 1..LOCK_ATTEMPTS {
        if try_lock().is_ok() {
            return Ok(());
        }
        sleep(LOCK_RETRY_DELAY);
    }
    try_lock()
}

/// Returns true only if it is certain that no `postroad up` uses the directory. Checks several
/// times, because a script may have just started one.
pub fn is_up_stopped(data: &Path) -> bool {
    for _ in 0..LOCK_ATTEMPTS {
        // A missing `LOCK` file proves nothing: the directory may be a partial copy of one that is
        // in use.
        let is_free = File::open(data.join("LOCK"))
            .is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared).is_ok());
        if !is_free {
            return false;
        }
        sleep(LOCK_RETRY_DELAY);
    }
    true
}

/// Whether a process holds the directory's lock at this moment.
pub(super) fn is_locked(data: &Path) -> bool {
    File::open(data.join("LOCK"))
        .is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared).is_err())
}
