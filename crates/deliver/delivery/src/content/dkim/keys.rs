//! DKIM signing keys by tenant and domain. Loading them is up to the caller.

use std::collections::HashMap;
use std::sync::Arc;

use auth::dkim::sign::SigningKey;

/// Maximum DKIM keys per domain. A RelayDomain can name four. Generated keys also need four: one
/// per algorithm, doubled during rotation.
const KEYS_PER_DOMAIN_MAX: usize = 4;

/// What to do with mail that should be signed when no key is usable (`outbound.dkim.onMissingKey`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingKeyPolicy {
    /// Send the message unsigned.
    #[default]
    SendUnsigned,
    /// Defer the message.
    Defer,
}

/// The DKIM keys and signing settings of one domain.
#[derive(Debug, Default)]
pub(super) struct DomainKeys {
    pub(super) signing: Vec<SigningKey>,
    pub(super) on_missing_key: MissingKeyPolicy,
    pub(super) sign_headers: Arc<[Arc<str>]>,
}

/// The signing keys of all tenants' domains. On each change, the provider sends a new set over the
/// channel passed to [`crate::run`].
#[derive(Debug, Default)]
pub struct SigningKeys {
    domains: HashMap<String, HashMap<String, DomainKeys>>,
}

impl SigningKeys {
    /// Enables signing for a tenant's domain (lower-case A-labels). Add keys with
    /// [`SigningKeys::add_key`].
    pub fn add_domain(&mut self, tenant: &str, domain: &str, missing: MissingKeyPolicy) {
        let domains = self.domains.entry(tenant.into()).or_default();
        domains.entry(domain.into()).or_default().on_missing_key = missing;
    }

    /// Sets additional header fields to sign for a domain.
    pub fn sign_headers(&mut self, tenant: &str, domain: &str, names: Arc<[Arc<str>]>) {
        let domains = self.domains.entry(tenant.into()).or_default();
        domains.entry(domain.into()).or_default().sign_headers = names;
    }

    /// Adds a key. Returns `false` if the domain already has the maximum.
    pub fn add_key(&mut self, tenant: &str, domain: &str, key: SigningKey) -> bool {
        let domains = self.domains.entry(tenant.into()).or_default();
        let keys = &mut domains.entry(domain.into()).or_default().signing;
        let room = keys.len() < KEYS_PER_DOMAIN_MAX;
        if room {
            keys.push(key);
            // Put the more widely supported algorithm first, because some verifiers check only one
            // signature.
            keys.sort_by_key(|key| (key.algorithm(), key.selector.clone()));
        }
        room
    }

    /// Returns whether no domain has signing enabled.
    pub fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// Returns the tenant, domain and key selectors of each domain, for logs and status.
    pub fn selectors_by_domain(&self) -> impl Iterator<Item = (&str, &str, Vec<&str>)> {
        self.domains.iter().flat_map(|(tenant, domains)| {
            domains.iter().map(|(domain, keys)| {
                let selectors = keys.signing.iter().map(|key| key.selector.as_str());
                (tenant.as_str(), domain.as_str(), selectors.collect())
            })
        })
    }

    pub(super) fn for_domain(&self, tenant: &str, domain: &str) -> Option<&DomainKeys> {
        self.domains.get(tenant)?.get(domain)
    }

    /// Returns each tenant's keys for a domain.
    pub(super) fn for_domain_all_tenants(
        &self,
        domain: &str,
    ) -> impl Iterator<Item = (&str, &DomainKeys)> {
        let all = self.domains.iter();
        all.filter_map(move |(tenant, domains)| Some((tenant.as_str(), domains.get(domain)?)))
    }
}
