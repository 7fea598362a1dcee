//! Notices from the other parts of a node to the task that drives its leases.

use lease::{ItemId, Lane, Pause};
use tokio::sync::mpsc;

/// A message to the lease driver.
#[derive(Debug)]
pub(crate) enum LeaseNotice {
    /// Sets a destination's window: the unsettled items wanted from each shard.
    Window(String, u32),
    /// Starts a backoff from a destination.
    Busy(String, Pause),
    /// Ends a destination's backoff.
    Free(String),
    /// Parks a lane, or wakes it if the pause is `None`.
    Park(Lane, Option<Pause>),
    /// Retries these deferred items now.
    Retry(Vec<(u32, ItemId)>),
    /// A journal result that blocked this shard's lease session has been settled.
    RecoveredResultSettled(u32),
}

/// Sends notices.
#[derive(Clone)]
pub(crate) struct Notices(pub(crate) mpsc::UnboundedSender<LeaseNotice>);

impl Notices {
    pub(crate) fn send(&self, notice: LeaseNotice) {
        // The receiver lives as long as the node.
        let _ = self.0.send(notice);
    }

    /// Ends a destination's backoff.
    pub(crate) fn end_backoff(&self, destination: &str) {
        self.send(LeaseNotice::Free(destination.to_owned()));
    }

    /// Requests an immediate retry of these items.
    pub(crate) fn retry(&self, items: Vec<(u32, ItemId)>) {
        if !items.is_empty() {
            self.send(LeaseNotice::Retry(items));
        }
    }
}
