//! Tells how soon a next hop could send more mail, so that source addresses can be compared.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use proto::v1;

use super::NextHopQueue;
use crate::attempt::DeliveryItem;

/// If no SMTP session is established within this time, the host may be dropping packets from the
/// source address, so the waiting mail tries another one. A host that delays its greeting on
/// purpose gets needless connections from that other address.
const STALLED_AFTER: Duration = Duration::from_secs(3);

/// How soon a next hop could send one more message. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    Ready,
    /// This many items wait for a configured rate limit.
    Limited(usize),
    /// The provider has asked this address to slow down.
    Throttled,
    /// No host answers, or a short pause is running.
    Stalled,
    /// The tenant already has as many items waiting here as it may, so another one would go back to
    /// the queue. Among full next hops, one that is not stalled and has a high rate is best.
    Full {
        is_stalled: bool,
        per_hour: Reverse<u32>,
    },
}

impl Readiness {
    /// Returns whether no host answers or a short pause is running.
    pub(crate) fn is_stalled(self) -> bool {
        match self {
            Readiness::Full { is_stalled, .. } => is_stalled,
            other => other == Readiness::Stalled,
        }
    }
}

impl NextHopQueue {
    /// Returns how soon this next hop could send one more message of a tenant and traffic class.
    pub(crate) fn readiness(&self, tenant: &str, class: &str, now: Instant) -> Readiness {
        let has_room = self.provider.get_or_create_flow(tenant, class).has_room();
        let state = self.state();
        let limits = &state.effective_limits;
        let is_dialing = state.dialing > 0 && state.dialing >= state.connections;
        let is_overdue = (state.unanswered_since).is_some_and(|since| now >= since + STALLED_AFTER);
        let is_stalled = is_dialing && is_overdue || limits.is_paused(now);
        if !has_room {
            Readiness::Full {
                is_stalled,
                per_hour: Reverse(limits.per_hour.unwrap_or(u32::MAX)),
            }
        } else if is_stalled {
            Readiness::Stalled
        } else if limits.throttled_until.is_some() {
            Readiness::Throttled
        } else if limits.per_hour.is_some() && !state.queue.is_empty() {
            Readiness::Limited(state.queue.len())
        } else {
            Readiness::Ready
        }
    }

    /// Returns whether a provider's replies or silent hosts hold up the mail that waits here.
    pub(crate) fn is_throttled_or_stalled(&self, now: Instant) -> bool {
        let state = self.state();
        state.effective_limits.throttled_until.is_some()
            || (state.unanswered_since).is_some_and(|since| now >= since + STALLED_AFTER)
    }

    /// Returns the pause or backoff that stops mail with this destination, tenant and class.
    pub(crate) fn pause_or_backoff(
        &self,
        mail: (&str, &str, &str),
        now: Instant,
    ) -> Option<v1::Constraint> {
        let state = self.state();
        let rules = Some(&state.effective_limits.rules).filter(|rules| rules.has_pauses());
        let pause = rules.and_then(|rules| rules.blocking_pause(&self.provider, mail, now));
        pause.or_else(|| state.backoff_constraint(now))
    }

    /// Returns the tenants of the waiting items.
    pub(crate) fn waiting_tenants(&self) -> Vec<String> {
        let state = self.state();
        let backlogs = state.queue.tenant_backlogs();
        backlogs.map(|(tenant, ..)| tenant.to_owned()).collect()
    }

    /// Returns each combination of destination, tenant and class among the waiting items.
    pub(crate) fn waiting_mail(&self) -> Vec<[String; 3]> {
        let state = self.state();
        let all: BTreeSet<_> = state
            .queue
            .iter()
            .map(|one| one.work.lane_names())
            .collect();
        let owned =
            |(to, tenant, class): (&str, &str, &str)| [to, tenant, class].map(str::to_owned);
        all.into_iter().map(owned).collect()
    }

    /// Removes and returns the waiting items that match. `matches` must not use this next hop.
    pub(crate) fn drain_matching(
        &self,
        matches: impl Fn(&DeliveryItem) -> bool,
    ) -> Vec<DeliveryItem> {
        let taken = self.state().queue.remove_matching(|one| matches(&one.work));
        taken.into_iter().map(|waiting| waiting.work).collect()
    }
}
