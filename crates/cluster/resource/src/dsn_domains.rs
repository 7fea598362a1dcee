//! Chooses the sender domain of a DSN: the relay's hostname, or a domain of the message's tenant if
//! that name is not qualified.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::hostname::EffectiveHostname;

/// Marks a DSN that comes from a domain of its tenant rather than from the relay's hostname. Only
/// that tenant's keys may sign it, also after the domain has passed to another tenant.
pub const FALLBACK_SENDER_FIELD: &str = "X-Postroad-Fallback-Sender";

/// The candidate sender domains for DSNs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DsnSenderDomains {
    /// The queue node's hostname.
    name: Arc<str>,
    /// The hostname is fully qualified.
    qualified: bool,
    /// Each tenant's domains and whether their mail is signed. Empty if the hostname is qualified.
    tenants: BTreeMap<Arc<str>, BTreeMap<Arc<str>, bool>>,
}

/// The sender domain chosen for one DSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DsnSenderDomain<'a> {
    /// The sender domain, as lower-case A-labels.
    pub domain: &'a str,
    /// The domain is a fallback, because the relay has no qualified hostname.
    pub is_fallback: bool,
}

impl DsnSenderDomains {
    /// Builds the candidates for a queue node with this hostname.
    pub fn new(hostname: EffectiveHostname<'_>, catalog: &Catalog) -> DsnSenderDomains {
        let mut tenants: BTreeMap<Arc<str>, BTreeMap<Arc<str>, bool>> = BTreeMap::new();
        if !hostname.qualified {
            let declared = catalog.declarations.non_wildcard();
            let declared = declared.filter(|one| one.inbound || one.outbound);
            let declared = declared.map(|one| (&one.tenant, &one.domain, false));
            let signed = catalog
                .dkim_settings
                .iter()
                .map(|of| (&of.tenant, &of.domain, true));
            for (tenant, domain, signed) in declared.chain(signed) {
                // A wildcard cannot be a sender domain.
                if !domain.contains('*') {
                    let domains = tenants.entry(tenant.clone()).or_default();
                    *domains.entry(domain.clone()).or_default() |= signed;
                }
            }
        }
        DsnSenderDomains {
            name: hostname.name.into(),
            qualified: hostname.qualified,
            tenants,
        }
    }

    /// Creates a value that always uses `name`.
    pub fn with_fixed_domain(name: &str) -> DsnSenderDomains {
        DsnSenderDomains {
            name: name.into(),
            qualified: true,
            tenants: BTreeMap::new(),
        }
    }

    /// Chooses the sender domain for a DSN about a message of `tenant`. Signed domains are
    /// preferred, since receivers reject unsigned mail from many domains, then the earliest in
    /// `message_domains`, the message's own domains. `accepted_domain` is the domain that the
    /// message was accepted for. It is the fallback if the queue node lacks the config, as when
    /// other nodes read their own directories.
    pub fn choose_sender_domain<'a>(
        &'a self,
        tenant: &str,
        message_domains: &[&str],
        accepted_domain: &'a str,
    ) -> DsnSenderDomain<'a> {
        let domains = self.tenants.get(tenant).into_iter().flatten();
        let distance = |domain: &str| {
            message_domains
                .iter()
                .position(|message_domains| *message_domains == domain)
        };
        let best = domains
            .min_by_key(|(domain, signed)| (!**signed, distance(domain).unwrap_or(usize::MAX)));
        let best = best.map(|(domain, _)| &**domain);
        let is_domain = !accepted_domain.is_empty() && !accepted_domain.starts_with('[');
        let fallback = best.or((!self.qualified && is_domain).then_some(accepted_domain));
        DsnSenderDomain {
            domain: fallback.unwrap_or(&self.name),
            is_fallback: fallback.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compile_files_to_catalog;

    fn domain(namespace: &str, domain: &str, spec: &str) -> String {
        let name = domain.replace('.', "-");
        format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: {namespace}}}\n\
             spec: {{domain: {domain}, {spec}}}\n---\n"
        )
    }

    #[test]
    fn dsn_domain_is_hostname_or_else_tenant_domain() {
        let unsigned = "outbound: {networks: [10.0.0.0/8], dkim: {mode: 'Off'}}";
        let signed = "outbound: {networks: [10.0.0.0/8]}";
        let text = [
            domain("a", "a1.example", "inbound: {}"),
            domain("a", "a2.example", unsigned),
            domain("b", "b1.example", "inbound: {}"),
            domain("b", "b2.example", signed),
            domain("b", "b3.example", signed),
            domain("d", "d1.example", "inbound: {}"),
            // A domain without networks is still a candidate, because accounts may send from it.
            domain("d", "d2.example", "outbound: {dkim: {mode: 'Off'}}"),
        ];
        let catalog = compile_files_to_catalog(vec![("a.yaml".into(), text.concat())]).unwrap();
        let choose_domain = |name, qualified, tenant: &str, near: &[&str]| {
            let domains = DsnSenderDomains::new(EffectiveHostname { name, qualified }, &catalog);
            let found = domains.choose_sender_domain(tenant, near, near[0]);
            (found.domain.to_owned(), found.is_fallback)
        };
        let fallback_to = |domain: &str| (domain.to_owned(), true);
        assert_eq!(
            choose_domain("pod-1", false, "a", &["a2.example"]),
            fallback_to("a2.example")
        );
        assert_eq!(
            choose_domain("pod-1", false, "a", &["a2.example", "a1.example"]),
            fallback_to("a2.example")
        );
        assert_eq!(
            choose_domain("pod-1", false, "a", &["x.example"]),
            fallback_to("a1.example")
        );
        assert_eq!(
            choose_domain("pod-1", false, "b", &["b1.example"]),
            fallback_to("b2.example")
        );
        assert_eq!(
            choose_domain("pod-1", false, "b", &["b3.example"]),
            fallback_to("b3.example")
        );
        assert_eq!(
            choose_domain("pod-1", false, "d", &["d2.example"]),
            fallback_to("d2.example")
        );
        assert_eq!(
            choose_domain("pod-1", false, "c", &["c1.example"]),
            fallback_to("c1.example")
        );
        assert_eq!(
            choose_domain("pod-1", false, "c", &["[192.0.2.1]"]),
            ("pod-1".into(), false)
        );
        let own = ("mx.example".to_owned(), false);
        assert_eq!(choose_domain("mx.example", true, "a", &["a2.example"]), own);
    }
}
