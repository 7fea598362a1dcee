//! A DKIM key on its way to the delivery nodes.

use crate::document::{Audience, Document, DocumentKey, DocumentKind, KeyBody};
use crate::encode::ResourceId;
use crate::kind::DkimAlgorithm;
use crate::seal::Sealed;

/// A DKIM key that nodes get.
#[derive(Clone, Debug)]
pub struct DkimKeyInfo<'a> {
    /// Lower-case A-label.
    pub domain: &'a str,
    /// The record is at `<selector>._domainkey.<domain>`.
    pub selector: &'a str,
    /// How it signs.
    pub algorithm: DkimAlgorithm,
    /// It signs; else it is only sent ahead.
    pub active: bool,
    /// The domain's RelayDomain names smart hosts. Delivery nodes that do not know them then find no key, and let its mail wait.
    pub has_smart_hosts: bool,
}

/// Stands in the place of a domain whose mail older programs must not send. The name `invalid` is reserved, and no domain can be there.
const PLACEHOLDER_DOMAIN: &str = "smart-hosts.invalid";

/// A DKIM key's document: only delivery nodes get it, and only they can open it.
pub fn dkim_key(of: ResourceId<'_>, key: &DkimKeyInfo<'_>, sealed: Sealed) -> Document {
    let (domain, domain_with_smart_hosts) = match key.has_smart_hosts {
        true => (PLACEHOLDER_DOMAIN, key.domain),
        false => (key.domain, ""),
    };
    let body = KeyBody {
        domain: domain.into(),
        domain_with_smart_hosts: domain_with_smart_hosts.into(),
        selector: key.selector.into(),
        algorithm: match key.algorithm {
            DkimAlgorithm::RSA2048 => 1,
            DkimAlgorithm::Ed25519 => 2,
        },
        active: key.active,
        seal: sealed.key_id,
        nonce: sealed.nonce,
        sealed: sealed.sealed,
    };
    let name = DocumentKey::new(DocumentKind::DkimKey, of.namespace, of.name);
    Document::encode(name, of.generation, Audience::Delivery, &body)
}
