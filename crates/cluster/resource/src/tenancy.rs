//! Which tenant owns a domain, now and at the time a message was accepted.

use std::collections::HashMap;
use std::sync::Arc;

/// Details of a message's acceptance that decide which keys may sign it.
#[derive(Clone, Copy, Debug)]
pub struct MessageAcceptance<'a> {
    /// The tenant responsible for the message.
    pub tenant: &'a str,
    /// Acceptance time in Unix milliseconds.
    pub at_ms: u64,
    /// The return path's domain in lowercase A-labels, or empty for the null sender.
    pub sender_domain: &'a str,
}

/// When each tenant's declaration of a domain (its RelayDomain) was removed, in Unix milliseconds.
/// Keyed by domain, then by tenant.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovedDomainTimes(HashMap<Arc<str>, HashMap<Arc<str>, u64>>);

impl RemovedDomainTimes {
    /// Records that `tenant` stopped declaring `domain` at `at_ms` (Unix milliseconds). Keeps the
    /// latest time.
    pub fn record_removal(&mut self, domain: &Arc<str>, tenant: &Arc<str>, at_ms: u64) {
        let of_domain = self.0.entry(domain.clone()).or_default();
        let known = of_domain.entry(tenant.clone()).or_default();
        *known = at_ms.max(*known);
    }

    pub fn removal_times_by_tenant(&self, domain: &str) -> impl Iterator<Item = (&str, u64)> {
        let all = self.0.get(domain).into_iter().flatten();
        all.map(|(tenant, at_ms)| (&**tenant, *at_ms))
    }
}
