//! Return path domains: where late bounces and complaints about a tenant's mail arrive.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::kind::RelayDomainSpec;
use crate::validate::parse_domain;
use crate::wildcard::owning_declarations;

/// The field that names a return path domain.
pub(crate) const FIELD: &str = "spec.outbound.returnPath.domain";

/// The return path domains in use.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReturnPaths {
    /// Return path domains, keyed by the `domain` of the RelayDomain that sets them.
    by_sender: BTreeMap<Arc<str>, Arc<str>>,
    /// The tenant of each return path domain.
    tenants: HashMap<Arc<str>, Arc<str>>,
}

/// Refuses a return path outside the domains that its tenant `holds`. What other tenants declare is
/// ignored here, so that they cannot get a RelayDomain refused.
pub(crate) fn check(spec: &RelayDomainSpec, holds: impl Fn(&str) -> bool) -> Result<(), String> {
    let path = spec
        .outbound
        .as_ref()
        .and_then(|outbound| outbound.return_path.as_ref());
    match path.and_then(|path| parse_domain(&path.domain).ok()) {
        Some(domain) if !owning_declarations(&domain).any(|declared| holds(&declared)) => {
            Err(format!(
                "{domain} does not belong to this namespace; use the domain of one of its RelayDomains, or a subdomain of one"
            ))
        }
        _ => Ok(()),
    }
}

impl Catalog {
    /// Adds a return path, unless the nearest declaration of its domain is another tenant's.
    pub(crate) fn add_return_path(
        &mut self,
        tenant: &Arc<str>,
        sender: &Arc<str>,
        domain: &Arc<str>,
    ) {
        if self.owner_of(domain) == Some(tenant) {
            self.return_paths
                .by_sender
                .insert(sender.clone(), domain.clone());
            self.return_paths
                .tenants
                .insert(domain.clone(), tenant.clone());
        }
    }

    /// The return path domain for a tenant's mail from a domain (lower-case A-label), if it has
    /// one.
    pub fn return_path_domain(&self, tenant: &str, sender_domain: &str) -> Option<&str> {
        let declared = self.declared.sender(sender_domain)?;
        let domain = self.return_paths.by_sender.get(&declared.domain)?;
        (*declared.tenant == *tenant).then_some(&**domain)
    }

    /// The declared sender domains that have a return path domain, in order, each with that domain.
    pub fn return_paths(&self) -> impl Iterator<Item = (&str, &str)> {
        self.return_paths
            .by_sender
            .iter()
            .map(|(sender, domain)| (&**sender, &**domain))
    }

    /// The tenant that uses a domain (lower-case A-label) for return paths.
    pub fn return_path_tenant(&self, domain: &str) -> Option<&str> {
        self.return_paths
            .tenants
            .get(domain)
            .map(|tenant| &**tenant)
    }
}
