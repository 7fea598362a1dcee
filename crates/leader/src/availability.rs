//! Since when a shard's mail can be delivered at all, in cluster time.
//!
//! Mail that expired before was never refused: the cluster was off, or had no delivery nodes. Only the leader knows, and the next
//! one begins anew: late is safe, early is not.

use queue::{Message, Timestamp};

/// Without a delivery node for longer than this, the mail could not be delivered, ms. A node that restarts, or whose stream breaks,
/// is back sooner; so is a lease session that lives on.
const OUTAGE_THRESHOLD_MS: u64 = 60 * 1000;

/// The delivery nodes of a shard, as far as it matters to what expires.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeliveryAvailability {
    since: Option<Timestamp>,
    last_seen: Timestamp,
}

impl DeliveryAvailability {
    /// At least one is there.
    pub(super) fn record_available(&mut self, now: Timestamp) {
        if self.since(now).is_none() {
            self.since = Some(now);
        }
        self.last_seen = now;
    }

    /// Since when some are there; `None`: there are none.
    pub(super) fn since(&self, now: Timestamp) -> Option<Timestamp> {
        let absent = now.0.saturating_sub(self.last_seen.0) > OUTAGE_THRESHOLD_MS;
        self.since.filter(|_| !absent)
    }

    /// Since when a message can be delivered, where that leaves it less than `least_ms` until it expires.
    pub(super) fn overdue(
        &self,
        message: &Message,
        least_ms: u64,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let since = self.since(now).unwrap_or(now);
        let overdue = message.appended < since && message.expires < since.plus(least_ms);
        overdue.then_some(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_gap_is_ignored_and_clock_jump_is_an_outage() {
        let mut availability = DeliveryAvailability::default();
        assert_eq!(availability.since(Timestamp(5)), None);
        availability.record_available(Timestamp(1_000));
        availability.record_available(Timestamp(61_000));
        assert_eq!(
            availability.since(Timestamp(121_000)),
            Some(Timestamp(1_000))
        );
        assert_eq!(availability.since(Timestamp(121_001)), None);
        availability.record_available(Timestamp(500_000_000));
        let since = Some(Timestamp(500_000_000));
        assert_eq!(availability.since(Timestamp(500_000_001)), since);
    }
}
