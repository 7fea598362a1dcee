//! Notices from the other parts of a node to the task that drives its leases.

use lease::{ItemId, Lane, Pause};
use tokio::sync::mpsc;

/// What the lease side is told.
#[derive(Debug)]
pub(crate) enum LeaseNotice {
    /// So many unsettled items of a destination are wanted from each shard.
    Window(String, u32),
    /// A destination backs off.
    Busy(String, Pause),
    /// A destination backs off no more.
    Free(String),
    /// A lane is parked, or without a pause is woken.
    Park(Lane, Option<Pause>),
    /// These items wait for what is there now: they are due at once.
    Retry(Vec<(u32, ItemId)>),
    /// One of the results that must go first, of this shard, is settled.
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

    /// A destination backs off no more.
    pub(crate) fn end_backoff(&self, destination: &str) {
        self.send(LeaseNotice::Free(destination.to_owned()));
    }

    /// These items are due at once.
    pub(crate) fn retry(&self, items: Vec<(u32, ItemId)>) {
        if !items.is_empty() {
            self.send(LeaseNotice::Retry(items));
        }
    }
}
