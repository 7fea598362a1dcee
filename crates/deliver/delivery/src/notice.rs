//! Commands from the other parts of a delivery node to the task that leases items from the queue.

use lease::{ItemId, Lane, LeasePause};
use tokio::sync::mpsc;

/// A command for the task that leases items from the queue.
#[derive(Debug)]
pub(crate) enum LeaseTaskCommand {
    /// Sets the maximum number of unsettled items that this node wants from each shard for a
    /// destination.
    SetItemWindow(String, u32),
    /// Starts a backoff from a destination.
    Busy(String, LeasePause),
    /// Ends a destination's backoff.
    Free(String),
    /// Asks the queue to stop leasing a lane's items to this node, or to resume if the pause is
    /// `None`.
    SetLanePause(Lane, Option<LeasePause>),
    /// Retries these deferred items now.
    Retry(Vec<(u32, ItemId)>),
    /// A delivery result recovered from the crash journal was acknowledged by the queue. Holds the
    /// shard, whose lease session was waiting for that.
    RecoveredResultSettled(u32),
}

/// Sends commands to the task that manages this node's leases.
#[derive(Clone)]
pub(crate) struct LeaseCommandSender(pub(crate) mpsc::UnboundedSender<LeaseTaskCommand>);

impl LeaseCommandSender {
    pub(crate) fn send(&self, notice: LeaseTaskCommand) {
        // Ignore the send error. It can only occur when the node is shutting down.
        let _ = self.0.send(notice);
    }

    /// Ends a destination's backoff.
    pub(crate) fn end_backoff(&self, destination: &str) {
        self.send(LeaseTaskCommand::Free(destination.to_owned()));
    }

    /// Requests an immediate retry of these items.
    pub(crate) fn retry_items_now(&self, items: Vec<(u32, ItemId)>) {
        if !items.is_empty() {
            self.send(LeaseTaskCommand::Retry(items));
        }
    }
}
