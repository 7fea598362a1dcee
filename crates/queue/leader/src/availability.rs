//! Tracks since when a shard has had delivery nodes, in cluster time.
//!
//! Mail that expired before then was never rejected; the cluster was down or had no delivery nodes.
//! This state is leader-local and a new leader starts over. A later start time is safe, an earlier
//! one is not.

use queue::{Item, Message, Timestamp};

/// Having no delivery node for longer than this counts as an outage, in ms. A node restart, a
/// stream reconnect and the expiry of an abandoned lease session all take less time.
const OUTAGE_THRESHOLD_MS: u64 = 60 * 1000;

/// Tracks the availability of a shard's delivery nodes, for expiry decisions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeliveryAvailability {
    available_since: Option<Timestamp>,
    last_seen: Timestamp,
}

impl DeliveryAvailability {
    /// Records that at least one delivery node is connected.
    pub(super) fn record_node_connected(&mut self, now: Timestamp) {
        if self.since(now).is_none() {
            self.available_since = Some(now);
        }
        self.last_seen = now;
    }

    /// Returns since when delivery nodes have been available, or `None` if there are none.
    pub(super) fn since(&self, now: Timestamp) -> Option<Timestamp> {
        let absent = now.0.saturating_sub(self.last_seen.0) > OUTAGE_THRESHOLD_MS;
        self.available_since.filter(|_| !absent)
    }

    /// Returns the time at which delivery nodes became available, if the message was due before
    /// then and had less than `min_remaining_ms` left until its expiry.
    pub(super) fn recovery_time_if_overdue(
        &self,
        item: &Item,
        message: &Message,
        min_remaining_ms: u64,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let since = self.since(now).unwrap_or(now);
        let recovery_time_if_overdue =
            message.first_due() < since && item.expires(message) < since.plus_ms(min_remaining_ms);
        recovery_time_if_overdue.then_some(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_gap_is_ignored_and_clock_jump_is_an_outage() {
        let mut availability = DeliveryAvailability::default();
        assert_eq!(availability.since(Timestamp(5)), None);
        availability.record_node_connected(Timestamp(1_000));
        availability.record_node_connected(Timestamp(61_000));
        assert_eq!(
            availability.since(Timestamp(121_000)),
            Some(Timestamp(1_000))
        );
        assert_eq!(availability.since(Timestamp(121_001)), None);
        availability.record_node_connected(Timestamp(500_000_000));
        let since = Some(Timestamp(500_000_000));
        assert_eq!(availability.since(Timestamp(500_000_001)), since);
    }
}
