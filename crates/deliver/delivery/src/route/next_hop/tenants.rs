//! Tracks which tenants' mail a next hop rejects because of this relay's setup. One tenant's
//! mistake causes a backoff only if no other tenant has mail for the next hop.

use std::collections::HashSet;
use std::time::{Duration, Instant};

/// Distinct tenants that must be rejected, with no normal verdict in between, to show that the
/// problem is not tenant-specific.
const REJECTED_TENANTS_THRESHOLD: usize = 3;
/// Consecutive rejections required before backing off when all tenants with mail are affected. One
/// recipient is not a pattern.
const CONSECUTIVE_REJECTIONS_THRESHOLD: u32 = 5;
/// A tenant that had mail for the next hop within this time is assumed to have more.
const TENANT_ACTIVE_WINDOW: Duration = Duration::from_secs(3600);

/// Tracks which tenants have mail for one next hop, and whose mail it rejected because of this
/// relay's configuration.
#[derive(Debug, Default)]
pub(super) struct TenantRejectionTracker {
    /// The most recent tenants with mail, latest last. Only as many are kept as the decision needs.
    recent_mail: Vec<(String, Instant)>,
    rejected_tenants: HashSet<String>,
    consecutive_rejections: u32,
}

impl TenantRejectionTracker {
    /// Records that a tenant has mail.
    pub(super) fn record_tenant_activity(&mut self, tenant: &str, now: Instant) {
        let known = self
            .recent_mail
            .iter()
            .position(|(known, _)| known == tenant);
        if let Some(place) = known {
            self.recent_mail[place].1 = now;
            self.recent_mail[place..].rotate_left(1);
            return;
        }
        if self.recent_mail.len() == REJECTED_TENANTS_THRESHOLD {
            self.recent_mail.remove(0);
        }
        self.recent_mail.push((tenant.to_owned(), now));
    }

    /// Resets the rejection history after the next hop gave a verdict on a message itself.
    pub(super) fn reset(&mut self) {
        self.rejected_tenants.clear();
        self.consecutive_rejections = 0;
    }

    /// Records a setup rejection of a tenant's mail. Returns `true` if the next hop should back
    /// off.
    pub(super) fn record_rejection(&mut self, tenant: &str, now: Instant) -> bool {
        self.consecutive_rejections = self.consecutive_rejections.saturating_add(1);
        if !self.rejected_tenants.contains(tenant) {
            self.rejected_tenants.insert(tenant.to_owned());
        }
        let is_unaffected = |(known, at): &(String, Instant)| {
            !self.rejected_tenants.contains(known) && now < *at + TENANT_ACTIVE_WINDOW
        };
        let all_tenants_rejected = self.consecutive_rejections >= CONSECUTIVE_REJECTIONS_THRESHOLD
            && !self.recent_mail.iter().any(is_unaffected);
        let should_back_off =
            all_tenants_rejected || self.rejected_tenants.len() >= REJECTED_TENANTS_THRESHOLD;
        if should_back_off {
            // Reset the counts, so that other mail is tried after the backoff, such as mail for
            // domains that the smart host does relay.
            self.reset();
        }
        should_back_off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many round-robin rejections of these tenants trigger a backoff, or `None` if
    /// more than 100.
    fn rejections_until_backoff(
        next_hop: &mut TenantRejectionTracker,
        tenants: &[&str],
        now: Instant,
    ) -> Option<usize> {
        let mut turns = tenants.iter().cycle().take(100);
        let should_back_off = turns.position(|tenant| {
            next_hop.record_tenant_activity(tenant, now);
            next_hop.record_rejection(tenant, now)
        });
        should_back_off.map(|before| before + 1)
    }

    #[test]
    fn backs_off_when_all_or_three_tenants_are_rejected() {
        let now = Instant::now();
        for (tenants, items) in [
            (&["one"][..], 5),
            (&["one", "two"], 5),
            (&["one", "two", "three"], 3),
        ] {
            let mut next_hop = TenantRejectionTracker::default();
            assert_eq!(
                rejections_until_backoff(&mut next_hop, tenants, now),
                Some(items)
            );
        }
        let mut next_hop = TenantRejectionTracker::default();
        assert_eq!(
            rejections_until_backoff(&mut next_hop, &["one"], now),
            Some(5)
        );
        // After a backoff the count starts over, since a later message may be accepted.
        assert_eq!(
            rejections_until_backoff(&mut next_hop, &["one"], now),
            Some(5)
        );
        // Another tenant has mail, which must not be delayed by the first tenant's rejections.
        next_hop.record_tenant_activity("two", now);
        assert_eq!(rejections_until_backoff(&mut next_hop, &["one"], now), None);
        let later = now + TENANT_ACTIVE_WINDOW;
        assert_eq!(
            rejections_until_backoff(&mut next_hop, &["one"], later),
            Some(1)
        );
        next_hop.reset();
        assert_eq!(
            rejections_until_backoff(&mut next_hop, &["one"], later),
            Some(5)
        );
    }
}
