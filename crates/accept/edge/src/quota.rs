//! Reserves hourly quota for a message until the append outcome is known.

use std::sync::Arc;
use std::time::Instant;

use policy::{Quota, Verdict};

use crate::node::Node;

/// A message's hourly quota reservation. Refunded on drop, when the client left or the queue
/// rejected the message.
pub(crate) struct QuotaReservation {
    node: Arc<Node>,
    quota: Quota,
    recipients: usize,
}

impl QuotaReservation {
    /// Reserves quota for a message with this many recipients.
    ///
    /// # Errors
    /// Fails if the sender has reached its hourly limit.
    pub fn new(node: Arc<Node>, quota: Quota, recipients: usize) -> Verdict<QuotaReservation> {
        node.hourly_limits
            .lock()
            .charge(&quota, recipients, Instant::now())?;
        Ok(QuotaReservation {
            node,
            quota,
            recipients,
        })
    }

    /// Keeps the quota charged, because the message was or may have been queued.
    pub fn commit(mut self) {
        self.recipients = 0;
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        // Zero means the charge was kept: a message always has a recipient.
        if self.recipients > 0 {
            self.node
                .hourly_limits
                .lock()
                .refund(&self.quota, self.recipients);
        }
    }
}
