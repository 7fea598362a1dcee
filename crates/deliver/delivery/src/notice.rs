//! Notices from the other parts of a node to the task that drives its leases.

use lease::{ItemId, Lane, Pause};
use tokio::sync::mpsc;

/// A message to the lease driver.
#[derive(Debug)]
pub(crate) enum LeaseNotice {
    /// Sets the maximum number of unsettled items that this node wants from each shard for a
    /// destination.
    Window(String, u32),
    /// Starts a backoff from a destination.
    Busy(String, Pause),
    /// Ends a destination's backoff.
    Free(String),
    /// Asks the queue to stop leasing a lane's items to this node, or to resume if the pause is
    /// `None`.
    Park(Lane, Option<Pause>),
    /// Retries these deferred items now.
    Retry(Vec<(u32, ItemId)>),
    /// A result recovered from the journal has been settled. This shard's lease session was waiting
    /// for it.
    RecoveredResultSettled(u32),
}

/// Sends notices to the task that manages this node's leases.
#[derive(Clone)]
pub(crate) struct NoticeSender(pub(crate) mpsc::UnboundedSender<LeaseNotice>);

impl NoticeSender {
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
