//! Locking without poisoning.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Guarded data is only changed by calls that cannot panic halfway.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
