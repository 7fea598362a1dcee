//! Lets the caller of a long query end it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::QueryError;
use crate::types::Error;

/// Tells whether a query is still wanted. The default is never cancelled.
#[derive(Clone, Default)]
pub struct Cancellation(Arc<AtomicBool>);

/// Cancels a query when it is dropped.
#[derive(Default)]
pub struct CancelOnDrop(Cancellation);

impl Cancellation {
    pub(crate) fn check(&self) -> Result<(), QueryError> {
        match self.0.load(Ordering::Relaxed) {
            true => Err(QueryError::Other(Error::Cancelled)),
            false => Ok(()),
        }
    }
}

impl CancelOnDrop {
    /// Returns the value to pass to [`crate::HistoryStore::until`].
    pub fn cancellation(&self) -> Cancellation {
        self.0.clone()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}
