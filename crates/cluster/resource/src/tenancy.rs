//! Which tenant owns a domain, now and at the time a message was accepted.

use std::collections::HashMap;
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::retired::RETIREMENT_GRACE_MS;
use crate::wildcard::{covers, owning_declarations};

/// Details of a message's acceptance that decide which keys may sign it.
#[derive(Clone, Copy, Debug)]
pub struct AcceptanceInfo<'a> {
    /// The tenant responsible for the message.
    pub tenant: &'a str,
    /// Acceptance time in Unix milliseconds.
    pub at_ms: u64,
    /// The return path's domain in lowercase A-labels, or empty for the null sender.
    pub sender_domain: &'a str,
}

/// Removal times of declarations in Unix milliseconds, by domain and then tenant.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovedDeclarations(HashMap<Arc<str>, HashMap<Arc<str>, u64>>);

impl RemovedDeclarations {
    /// Records a removal, keeping the latest time.
    pub fn add(&mut self, domain: &Arc<str>, tenant: &Arc<str>, at_ms: u64) {
        let of_domain = self.0.entry(domain.clone()).or_default();
        let known = of_domain.entry(tenant.clone()).or_default();
        *known = at_ms.max(*known);
    }

    fn removals(&self, domain: &str) -> impl Iterator<Item = (&str, u64)> {
        let all = self.0.get(domain).into_iter().flatten();
        all.map(|(tenant, at_ms)| (&**tenant, *at_ms))
    }
}

impl Catalog {
    /// The tenant with the nearest declaration of a domain or of one above it. `*` owns nothing.
    pub fn owner_of(&self, domain: &str) -> Option<&str> {
        self.declared.owner(domain).map(|owner| &*owner.tenant)
    }

    /// Whether the keys of the tenant's declaration `declared` may sign a message whose author is
    /// in the domain `author`: it was in force at the acceptance, and no other tenant's was nearer.
    pub fn may_sign(&self, declared: &str, author: &str, accepted: AcceptanceInfo<'_>) -> bool {
        let is_other = |tenant: &str| tenant != accepted.tenant;
        let is_taken = |nearer: String| {
            let live = self.declared.named(&nearer);
            let mut removed = self.removed.removals(&nearer);
            live.is_some_and(|live| is_other(&live.tenant))
                || removed.any(|(tenant, at_ms)| is_other(tenant) && accepted.at_ms <= at_ms)
        };
        let mut nearer = owning_declarations(author).take_while(|nearer| nearer != declared);
        self.was_in_force(declared, accepted) && !nearer.any(is_taken)
    }

    fn was_in_force(&self, declared: &str, accepted: AcceptanceInfo<'_>) -> bool {
        let live = self.declared.named(declared);
        if live.is_some_and(|live| live.outbound && *live.tenant == *accepted.tenant) {
            return true;
        }
        // Edges learn of a removal with a delay. If only this declaration permitted the sender, the
        // accepting edge had stale config.
        let sender = accepted.sender_domain;
        let edge_was_behind =
            covers(declared, sender) && self.outbound_declaration(sender).is_none();
        let grace_ms = if edge_was_behind {
            RETIREMENT_GRACE_MS
        } else {
            0
        };
        let mut removed = self.removed.removals(declared);
        !removed.any(|(tenant, at_ms)| {
            tenant == accepted.tenant && accepted.at_ms > at_ms.saturating_add(grace_ms)
        })
    }
}
