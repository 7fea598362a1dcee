//! The tenants, classes and hosts in a configuration, used to warn about commands and settings that
//! match nothing.

use std::collections::BTreeSet;

use crate::catalog::Catalog;
use crate::route::SmartHost;
use crate::target::Target;

/// The tenants, mail classes and next hops that a configuration declares. Returned by
/// [`Catalog::declared_names`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredNames {
    /// Tenants that have a RelayDomain.
    pub tenants: BTreeSet<String>,
    /// Mail classes used by the declared domains, networks and accounts.
    pub classes: BTreeSet<String>,
    /// Smart hosts and targets that can be the first choice for some mail.
    pub primary_hosts: BTreeSet<String>,
    /// Smart hosts and targets that are fallbacks for an earlier entry in their list.
    pub standby_hosts: BTreeSet<String>,
}

impl DeclaredNames {
    fn add_host(&mut self, target: &Target, is_first: bool) {
        let name = target.host.to_string().to_ascii_lowercase();
        let name = name.trim_end_matches('.').to_owned();
        if is_first {
            self.primary_hosts.insert(name);
        } else {
            self.standby_hosts.insert(name);
        }
    }
}

fn takes_any_domain(host: &SmartHost) -> bool {
    host.recipient_domains.is_empty()
}

impl Catalog {
    /// The tenants, classes and next hops that are declared.
    pub fn declared_names(&self) -> DeclaredNames {
        let inbound = self.inbound_by_domain.values().map(|one| &one.class);
        let networks = self.allowed_senders.iter().map(|one| &one.principal.class);
        let accounts = self.accounts().map(|one| &one.class);
        let classes = inbound.chain(networks).chain(accounts);
        let tenants = self.declarations.iter().map(|one| one.tenant.to_string());
        let mut names = DeclaredNames {
            tenants: tenants.collect(),
            classes: classes.map(ToString::to_string).collect(),
            ..DeclaredNames::default()
        };
        for inbound in self.inbound_by_domain.values() {
            for (n, target) in inbound.targets.iter().enumerate() {
                names.add_host(target, n == 0);
            }
        }
        for hosts in self
            .smart_hosts_by_domain
            .values()
            .chain([&self.smart_hosts])
        {
            let first = hosts.iter().position(takes_any_domain);
            for (n, host) in hosts.iter().enumerate() {
                names.add_host(&host.target, first == Some(n) || !takes_any_domain(host));
            }
        }
        names
    }

    /// Returns true if some outbound mail of `tenant` (or of any tenant, for `None`) is routed by
    /// MX records instead of through a smart host.
    pub fn outbound_uses_mx(&self, tenant: Option<&str>) -> bool {
        if self.smart_hosts.iter().any(takes_any_domain) {
            return false;
        }
        let senders = self.declarations.iter().filter(|one| one.outbound);
        let mut senders = senders
            .filter(|one| tenant.is_none_or(|tenant| *one.tenant == *tenant))
            .peekable();
        senders.peek().is_none()
            || senders.any(|one| {
                let own = self.smart_hosts_by_domain.get(&one.domain);
                own.is_none_or(|hosts| !hosts.iter().any(takes_any_domain))
            })
    }
}
