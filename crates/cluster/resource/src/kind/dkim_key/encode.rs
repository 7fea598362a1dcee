//! Encodes a DKIM key as a document for delivery nodes.

use crate::document::{DkimKeyBody, Document, DocumentAudience, DocumentKey, DocumentKind};
use crate::encode::ResourceId;
use crate::kind::DkimAlgorithm;
use crate::seal::SealedSecret;

/// Metadata of a DKIM key distributed to nodes.
#[derive(Clone, Debug)]
pub struct DkimKeyInfo<'a> {
    /// The signing domain, as lower-case A-labels.
    pub domain: &'a str,
    /// The DKIM selector. The DNS record is at `<selector>._domainkey.<domain>`.
    pub selector: &'a str,
    /// The signature algorithm.
    pub algorithm: DkimAlgorithm,
    /// The key is used for signing. Otherwise it is only distributed in advance.
    pub active: bool,
    /// The domain has smart hosts. Delivery nodes without smart host support then find no key and
    /// defer its mail.
    pub has_smart_hosts: bool,
}

/// Placeholder for a domain whose mail older nodes must not send. The `invalid` TLD is reserved, so
/// it matches no real domain.
const PLACEHOLDER_DOMAIN_FOR_OLD_NODES: &str = "smart-hosts.invalid";

/// Builds a DKIM key's config document. Only delivery nodes receive it and can decrypt it.
pub fn encode_dkim_key_document(
    resource_id: ResourceId<'_>,
    key: &DkimKeyInfo<'_>,
    sealed: SealedSecret,
) -> Document {
    let (domain, domain_with_smart_hosts) = if key.has_smart_hosts {
        (PLACEHOLDER_DOMAIN_FOR_OLD_NODES, key.domain)
    } else {
        (key.domain, "")
    };
    let body = DkimKeyBody {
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
    let name = DocumentKey::new(
        DocumentKind::DkimKey,
        resource_id.namespace,
        resource_id.name,
    );
    Document::encode(
        name,
        resource_id.generation,
        DocumentAudience::Delivery,
        &body,
    )
}
