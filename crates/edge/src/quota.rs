//! What a message takes of the limits of an hour, until it is known whether the queue has it.

use std::sync::Arc;
use std::time::Instant;

use policy::{Quota, Verdict};

use crate::lock;
use crate::node::Node;

/// A message that was counted. Dropped it is given back: the client left, or the queue did not take it.
pub(crate) struct QuotaReservation {
    node: Arc<Node>,
    quota: Quota,
    recipients: usize,
}

impl QuotaReservation {
    /// Counts a message to so many recipients.
    ///
    /// # Errors
    /// Its sender may send no more in this hour.
    pub fn new(node: Arc<Node>, quota: Quota, recipients: usize) -> Verdict<QuotaReservation> {
        lock(&node.hourly).take(&quota, recipients, Instant::now())?;
        Ok(QuotaReservation {
            node,
            quota,
            recipients,
        })
    }

    /// It was sent, or may have been.
    pub fn commit(mut self) {
        self.recipients = 0;
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        // A message has a recipient.
        if self.recipients > 0 {
            lock(&self.node.hourly).refund(&self.quota, self.recipients);
        }
    }
}
