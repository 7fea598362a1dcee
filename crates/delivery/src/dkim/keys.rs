//! Whose mail is signed with what. Where the keys come from is another's business.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use keys::{KeyAlgorithm, KeyError, PrivateKey};
use mail_auth::common::crypto::{DkimKey, Ed25519Key, RsaKey, Sha256};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// Keys of one domain: what a RelayDomain may name (4), or the made ones of both algorithms, twice while they change.
const KEYS_MAX: usize = 4;

/// A way of signing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Algorithm {
    /// rsa-sha256 (RFC 6376, RFC 8301), 2048 to 8192 bits.
    Rsa,
    /// ed25519-sha256 (RFC 8463).
    Ed25519,
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Algorithm::Rsa => "rsa",
            Algorithm::Ed25519 => "ed25519",
        })
    }
}

/// A private key with the name under which its public one is found.
pub struct SigningKey {
    /// The record is at `<selector>._domainkey.<domain>`.
    pub selector: String,
    key: DkimKey,
}

impl SigningKey {
    /// Of what a file or a Secret holds.
    ///
    /// # Errors
    /// It holds no private key, or one with which DKIM cannot sign.
    pub fn from_pem(selector: impl Into<String>, pem: &[u8]) -> Result<SigningKey, KeyError> {
        SigningKey::new(selector, &keys::private_key(pem)?)
    }

    /// Of a private key.
    ///
    /// # Errors
    /// DKIM cannot sign with it.
    pub fn new(selector: impl Into<String>, private: &PrivateKey) -> Result<SigningKey, KeyError> {
        private.check_for_dkim()?;
        let der = private.pkcs8();
        // What the library says of a key is not passed on.
        let key = match private.kind() {
            KeyAlgorithm::Ed25519 => {
                Ed25519Key::from_pkcs8_maybe_unchecked_der(der).map(DkimKey::Ed25519)
            }
            _ => {
                let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(der));
                RsaKey::<Sha256>::from_key_der(der).map(DkimKey::Rsa)
            }
        };
        Ok(SigningKey {
            selector: selector.into(),
            key: key.map_err(|_| KeyError::Inconsistent)?,
        })
    }

    /// How it signs.
    pub fn algorithm(&self) -> Algorithm {
        match self.key {
            DkimKey::Rsa(_) => Algorithm::Rsa,
            DkimKey::Ed25519(_) => Algorithm::Ed25519,
        }
    }

    pub(super) fn key(&self) -> &DkimKey {
        &self.key
    }
}

/// Without the key.
impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.selector, self.algorithm())
    }
}

/// What happens to mail that should be signed while no key can (`outbound.dkim.onMissingKey`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingKey {
    /// It goes unsigned.
    #[default]
    SendUnsigned,
    /// It waits.
    Defer,
}

/// Keys of one domain.
#[derive(Debug, Default)]
pub(super) struct DomainKeys {
    pub(super) signing: Vec<SigningKey>,
    pub(super) missing: MissingKey,
    pub(super) sign_headers: Arc<[Arc<str>]>,
}

/// The domains whose mail is signed, each of one tenant, with their keys. One who feeds it makes a new one for each change
/// and sends it over the channel that [`crate::run`] was given.
#[derive(Debug, Default)]
pub struct SigningKeys {
    domains: HashMap<String, HashMap<String, DomainKeys>>,
}

impl SigningKeys {
    /// Mail of this tenant from this domain (lower-case A-labels) is to be signed; with which keys is said by
    /// [`SigningKeys::add`].
    pub fn add_domain(&mut self, tenant: &str, domain: &str, missing: MissingKey) {
        let domains = self.domains.entry(tenant.into()).or_default();
        domains.entry(domain.into()).or_default().missing = missing;
    }

    /// The domain's signatures cover these header fields beside the usual ones.
    pub fn sign_headers(&mut self, tenant: &str, domain: &str, names: Arc<[Arc<str>]>) {
        let domains = self.domains.entry(tenant.into()).or_default();
        domains.entry(domain.into()).or_default().sign_headers = names;
    }

    /// This key signs; false: the domain has as many as it may.
    pub fn add(&mut self, tenant: &str, domain: &str, key: SigningKey) -> bool {
        let domains = self.domains.entry(tenant.into()).or_default();
        let keys = &mut domains.entry(domain.into()).or_default().signing;
        let room = keys.len() < KEYS_MAX;
        if room {
            keys.push(key);
            // The more widely known algorithm first: some verifiers look at one signature only.
            keys.sort_by_key(|key| (key.algorithm(), key.selector.clone()));
        }
        room
    }

    /// No mail is to be signed.
    pub fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// Tenant, domain and selectors, for logs and status.
    pub fn selectors(&self) -> impl Iterator<Item = (&str, &str, Vec<&str>)> {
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

    /// The keys that any tenant has for a domain, with that tenant.
    pub(super) fn for_domain_all_tenants(
        &self,
        domain: &str,
    ) -> impl Iterator<Item = (&str, &DomainKeys)> {
        let all = self.domains.iter();
        all.filter_map(move |(tenant, of)| Some((tenant.as_str(), of.get(domain)?)))
    }
}
