//! Whose mail a next hop refuses because of how this relay is set up. One tenant's mistake is no reason to leave the next hop alone, unless
//! nobody else has mail for it: then that harms nobody.

use std::collections::HashSet;
use std::time::{Duration, Instant};

/// Tenants that meet the refusal, with no mail in between that the next hop judged: the mistake is not one tenant's.
const REJECTED_TENANTS_THRESHOLD: usize = 3;
/// Items refused in a row before the next hop is left alone for all who have mail for it: one recipient's address is no pattern.
const CONSECUTIVE_REJECTIONS_THRESHOLD: u32 = 5;
/// A tenant whose mail came so lately may have more.
const TENANT_ACTIVE_WINDOW: Duration = Duration::from_secs(3600);

/// The tenants of one next hop.
#[derive(Debug, Default)]
pub(super) struct TenantRejections {
    /// The last ones whose mail came, and when; the latest at the end. No more than decide.
    recent_mail: Vec<(String, Instant)>,
    refused: HashSet<String>,
    consecutive_rejections: u32,
}

impl TenantRejections {
    /// Mail of it came.
    pub(super) fn came(&mut self, tenant: &str, now: Instant) {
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

    /// The next hop said something of mail itself: what was refused before is no pattern.
    pub(super) fn reset(&mut self) {
        self.refused.clear();
        self.consecutive_rejections = 0;
    }

    /// Its mail was refused. `true`: the next hop is to be left alone.
    pub(super) fn refused(&mut self, tenant: &str, now: Instant) -> bool {
        self.consecutive_rejections = self.consecutive_rejections.saturating_add(1);
        if !self.refused.contains(tenant) {
            self.refused.insert(tenant.to_owned());
        }
        let is_spared = |(known, at): &(String, Instant)| {
            !self.refused.contains(known) && now < *at + TENANT_ACTIVE_WINDOW
        };
        let harms_nobody = self.consecutive_rejections >= CONSECUTIVE_REJECTIONS_THRESHOLD
            && !self.recent_mail.iter().any(is_spared);
        let alone = harms_nobody || self.refused.len() >= REJECTED_TENANTS_THRESHOLD;
        if alone {
            // Other mail may do better, as that for domains for which a smart host does relay: after the pause it has its turn.
            self.reset();
        }
        alone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many items of these tenants, in turns, are refused until the next hop is left alone; `None`: more than a hundred.
    fn rejections_until_backoff(
        next_hop: &mut TenantRejections,
        tenants: &[&str],
        now: Instant,
    ) -> Option<usize> {
        let mut turns = tenants.iter().cycle().take(100);
        let alone = turns.position(|tenant| {
            next_hop.came(tenant, now);
            next_hop.refused(tenant, now)
        });
        alone.map(|before| before + 1)
    }

    #[test]
    fn backs_off_when_all_or_three_tenants_are_rejected() {
        let now = Instant::now();
        for (tenants, items) in [
            (&["one"][..], 5),
            (&["one", "two"], 5),
            (&["one", "two", "three"], 3),
        ] {
            let mut next_hop = TenantRejections::default();
            assert_eq!(
                rejections_until_backoff(&mut next_hop, tenants, now),
                Some(items)
            );
        }
        let mut next_hop = TenantRejections::default();
        assert_eq!(
            rejections_until_backoff(&mut next_hop, &["one"], now),
            Some(5)
        );
        // After the pause as many are tried: one of them may be welcome.
        assert_eq!(
            rejections_until_backoff(&mut next_hop, &["one"], now),
            Some(5)
        );
        // Another tenant has mail for it, and what is refused of the first one is no reason to keep that waiting.
        next_hop.came("two", now);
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
