//! A domain that is declared no more while mail waits: its document is not deleted but retired. It accepts nothing, and what waits
//! keeps its route and its signature. Without a route that mail would follow the domain's MX records, which may lead straight back.
//!
//! Who declares writes the retired document in the place of the former one, keeps the documents of its keys ([`domain_of_key`]),
//! and deletes them all when nothing waits any more.

use prost::Message;

use crate::document::{
    Audience, Document, DocumentKey, DocumentKind, DomainBody, InboundBody, RetiredBody, sha256,
};

/// For so long after a domain was retired a node at the edge that had not heard of it may have accepted mail on its terms, ms; the clocks
/// of nodes and of who retires may differ by some of it.
pub const RETIREMENT_GRACE_MS: u64 = 120_000;

/// Where the names of retired documents are: the name `invalid` is reserved, and no domain can be there.
const PLACEHOLDER_SUFFIX: &str = "retired.invalid";

/// A retired document, and what has to wait in the queue for it to be needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetiredDomain {
    /// For all nodes.
    pub document: Document,
    /// Lower-case A-label.
    pub domain: String,
    /// Who answered for its mail.
    pub tenant: String,
    /// Its mail is signed.
    pub signs: bool,
    /// Documents of its logins and CA bundles: they are needed as long as this one is.
    pub credentials: Vec<DocumentKey>,
    /// Since when, ms since 1970.
    pub since_ms: u64,
    /// It was declared until then, and not retired before.
    pub was_live: bool,
}

/// Retires the document of a RelayDomain, as a node or the queue has it. One that is retired already stays as it is.
///
/// # Errors
/// It is none that this program can read.
pub fn retire(
    key: DocumentKey,
    generation: u64,
    body: &[u8],
    now_ms: u64,
) -> Result<RetiredDomain, String> {
    let body = DomainBody::decode(body).map_err(|error| format!("{key}: {error}"))?;
    let was_live = body.retired.is_none();
    let retired = body.retired.unwrap_or(RetiredBody {
        domain: body.domain,
        // Who exists, and what is verified, counts only while mail is accepted.
        inbound: body.inbound.map(|inbound| InboundBody {
            recipients: None,
            verification: 0,
            ..inbound
        }),
        outbound: body.outbound,
        since_ms: now_ms,
    });
    let (domain, since_ms) = (retired.domain.clone(), retired.since_ms);
    let signs = retired
        .outbound
        .as_ref()
        .is_some_and(|from| from.signing().sign);
    let hosts = retired.outbound.iter().flat_map(|from| &from.smart_hosts);
    let secrets = hosts.clone().filter(|host| !host.secret.is_empty());
    let credential =
        |secret: &str| DocumentKey::new(DocumentKind::Credential, &body.tenant, secret);
    let servers = hosts.filter_map(|host| host.target.as_ref());
    let servers = servers.chain(retired.inbound.iter().flat_map(|to| &to.targets));
    let bundles = servers
        .filter(|server| !server.ca_secret.is_empty())
        .map(|server| DocumentKey::new(DocumentKind::CaBundle, &body.tenant, &server.ca_secret));
    let logins = secrets.map(|host| credential(&host.secret));
    let credentials = logins.chain(bundles).collect();
    let body = DomainBody {
        domain: placeholder_name(&key),
        tenant: body.tenant.clone(),
        inbound: None,
        outbound: None,
        retired: Some(retired),
        requirement: None,
    };
    Ok(RetiredDomain {
        tenant: body.tenant.clone(),
        document: Document::encode(key, generation, Audience::All, &body),
        domain,
        signs,
        credentials,
        since_ms,
        was_live,
    })
}

/// Each has its own: the domain itself may be declared again elsewhere, and of two documents with one domain a node uses one.
fn placeholder_name(key: &DocumentKey) -> String {
    let hash = sha256(key.to_string().as_bytes());
    let hex: String = hash[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{hex}.{PLACEHOLDER_SUFFIX}")
}

/// The RelayDomain of these that a signing key belongs to: keys are called `<name of the domain>-<selector>`. Of several whose names
/// fit it is the longest.
pub fn domain_of_key<'a>(
    key: &DocumentKey,
    domains: impl IntoIterator<Item = &'a DocumentKey>,
) -> Option<&'a DocumentKey> {
    let of = |domain: &&DocumentKey| {
        let rest = key.name.strip_prefix(&domain.name);
        key.kind == DocumentKind::DkimKey
            && domain.kind == DocumentKind::RelayDomain
            && domain.namespace == key.namespace
            && rest.is_some_and(|rest| rest.starts_with('-'))
    };
    let domains = domains.into_iter().filter(of);
    domains.max_by_key(|domain| domain.name.len())
}
