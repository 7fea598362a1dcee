//! Reserves hourly quota for a message until the append outcome is known.

use std::sync::Arc;
use std::time::Instant;

use policy::{HourlyQuota, PolicyResult};

use crate::node::EdgeNodeState;

/// A message's hourly quota reservation. Refunded on drop, unless it is spent.
pub(crate) struct QuotaReservation {
    node: Arc<EdgeNodeState>,
    quota: HourlyQuota,
    recipients: usize,
    /// The message was or may have been queued.
    pub is_spent: bool,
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
            is_spent: false,
        })
    }

    /// Changes the number of recipients.
    ///
    /// # Errors
    /// Fails if more would exceed the limit. The reservation is then unchanged.
    pub fn resize(&mut self, recipients: usize) -> PolicyResult {
        if recipients != self.recipients {
            let mut limits = self.node.hourly_limits.lock();
            limits.recharge(&self.quota, self.recipients, recipients, Instant::now())?;
            self.recipients = recipients;
        }
        Ok(())
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        if !self.is_spent {
            self.node
                .hourly_limits
                .lock()
                .refund(&self.quota, self.recipients);
        }
    }
}
