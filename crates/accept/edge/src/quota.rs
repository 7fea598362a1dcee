//! Reserves hourly quota for a message until the append outcome is known.

use std::sync::Arc;
use std::time::Instant;

use policy::{HourlyQuota, PolicyResult};

use crate::node::EdgeNodeState;

/// A message's hourly quota reservation. Refunded on drop, when the client left or the queue
/// rejected the message.
pub(crate) struct QuotaReservation {
    node: Arc<EdgeNodeState>,
    quota: HourlyQuota,
    recipients: usize,
}

impl QuotaReservation {
    /// Reserves quota for a message with this many recipients.
    ///
    /// # Errors
    /// Fails if the sender has reached its hourly limit.
    pub fn new(
        node: Arc<EdgeNodeState>,
        quota: HourlyQuota,
        recipients: usize,
    ) -> PolicyResult<QuotaReservation> {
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
        // A count of zero means that `commit` was called and there is nothing to refund: a message
        // always has a recipient.
        if self.recipients > 0 {
            self.node
                .hourly_limits
                .lock()
                .refund(&self.quota, self.recipients);
        }
    }
}
