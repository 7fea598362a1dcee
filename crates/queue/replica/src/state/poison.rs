//! Why fjall poisoned a database.
//!
//! After a failed write, flush or compaction, fjall answers every write with `Poisoned`, which
//! carries no cause. It reports the cause only to the `log` facade, before it sets that flag, so
//! the program passes those records to [`note_fjall_error`]. Free space is no substitute: it may
//! have returned by the next write, and a full disk can be broken too.
//!
//! A record names no database, so the cause is kept for the process; a fatal failure of any store
//! ends the process anyway.

use parking_lot::Mutex;

use super::StoreError;

/// Prefixes of the log messages that fjall 3.1 emits when it poisons a database. Unrecognized
/// causes are treated as fatal.
const POISON_MESSAGE_PREFIXES: [&str; 4] = [
    "Worker #",
    "persist failed",
    "flush failed",
    "Poisoning database",
];

/// ENOSPC and EDQUOT in the `Debug` form of an I/O error.
const NO_SPACE_ERROR_PATTERNS: [&str; 2] = ["kind: StorageFull", "kind: QuotaExceeded"];

static DATABASE_POISON_CAUSE: DatabasePoisonCause = DatabasePoisonCause(Mutex::new(None));

/// Why fjall poisoned a database: the first fatal error, or else the latest out-of-space error.
#[derive(Default)]
struct DatabasePoisonCause(Mutex<Option<StoreError>>);

impl DatabasePoisonCause {
    fn record_log_message(&self, message: &str) {
        let mut cause = self.0.lock();
        let poisons = POISON_MESSAGE_PREFIXES
            .iter()
            .any(|start| message.starts_with(start));
        if poisons && !matches!(*cause, Some(StoreError::Fatal(_))) {
            *cause = Some(
                if NO_SPACE_ERROR_PATTERNS
                    .iter()
                    .any(|kind| message.contains(kind))
                {
                    StoreError::NoSpace(message.to_owned())
                } else {
                    StoreError::Fatal(message.to_owned())
                },
            );
        }
    }

    fn get(&self) -> Option<StoreError> {
        self.0.lock().clone()
    }
}

/// Records a message that fjall logged at level `error`. Call this on the logging thread.
pub fn note_fjall_error(message: &str) {
    DATABASE_POISON_CAUSE.record_log_message(message);
}

/// Why fjall poisoned a database of this process, if it did: [`StoreError::NoSpace`] when every
/// failure was a full disk, otherwise [`StoreError::Fatal`].
pub fn database_poison_cause() -> Option<StoreError> {
    DATABASE_POISON_CAUSE.get()
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    fn worker_crash_message(errno: Errno) -> String {
        let error = fjall::Error::Storage(fjall::LsmError::Io(errno.into()));
        format!("Worker #1 crashed: {error:?}")
    }

    #[test]
    fn enospc_and_edquot_are_reported_as_no_space() {
        for errno in [Errno::NOSPC, Errno::DQUOT] {
            let cause = DatabasePoisonCause::default();
            cause.record_log_message("Invalid batch: insufficient length");
            assert!(cause.get().is_none(), "a torn batch poisons nothing");
            cause.record_log_message(&worker_crash_message(errno));
            assert!(matches!(cause.get(), Some(StoreError::NoSpace(_))));
        }
    }

    #[test]
    fn a_full_disk_hides_no_other_failure() {
        let cause = DatabasePoisonCause::default();
        for errno in [Errno::NOSPC, Errno::IO, Errno::NOSPC] {
            cause.record_log_message(&worker_crash_message(errno));
        }
        assert!(
            matches!(cause.get(), Some(StoreError::Fatal(text)) if text == worker_crash_message(Errno::IO))
        );
    }
}
