//! Retires the document of a removed domain while its mail is still queued. A retired domain
//! accepts no mail, but queued mail keeps its route and signing. Without a route, that mail would
//! follow the domain's MX records, which may loop back to the relay.
//!
//! The config writer replaces the document with the retired one, keeps its keys' documents
//! ([`domain_of_key`]), and deletes them all once no mail is left.

use prost::Message;

use crate::document::{
    Document, DocumentAudience, DocumentKey, DocumentKind, DomainBody, InboundBody,
    RemovedDomainBody, sha256,
};

/// Milliseconds after retirement during which an edge with stale config may still accept mail for
/// the domain. Includes an allowance for clock skew.
pub const RETIREMENT_GRACE_MS: u64 = 120_000;

/// Parent of the placeholder domains in retired documents. The `invalid` TLD is reserved, so they
/// match no real domain.
const RETIRED_DOMAIN_SUFFIX: &str = "retired.invalid";

/// A retired domain's document, with the details needed to tell when it can be deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetiredDomain {
    /// The retired document, sent to all nodes.
    pub document: Document,
    /// The removed domain, as lower-case A-labels.
    pub domain: String,
    /// The tenant that owned the domain.
    pub tenant: String,
    /// The domain's mail is signed.
    pub signs: bool,
    /// Credential and CA bundle documents that must be kept as long as this one.
    pub credentials: Vec<DocumentKey>,
    /// Retirement time in Unix milliseconds.
    pub since_ms: u64,
    /// The domain was live until this call, rather than already retired.
    pub was_live: bool,
}

/// The document of a domain to retire cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {error}")]
pub struct RetireDomainError {
    key: DocumentKey,
    error: prost::DecodeError,
}

/// Retires a RelayDomain's document. An already retired document stays unchanged.
///
/// # Errors
/// Fails if the body cannot be decoded.
pub fn retire_domain_document(
    key: DocumentKey,
    generation: u64,
    body: &[u8],
    now_ms: u64,
) -> Result<RetiredDomain, RetireDomainError> {
    let body = DomainBody::decode(body).map_err(|error| RetireDomainError {
        key: key.clone(),
        error,
    })?;
    let was_live = body.retired.is_none();
    let retired = body.retired.unwrap_or(RemovedDomainBody {
        domain: body.domain,
        // Recipient and verification settings matter only while mail is accepted.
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
        domain: placeholder_domain_name(&key),
        tenant: body.tenant.clone(),
        inbound: None,
        outbound: None,
        retired: Some(retired),
        aliases: None,
        alias_table: None,
        sender_table: None,
        additions: body.additions,
    };
    Ok(RetiredDomain {
        tenant: body.tenant.clone(),
        document: Document::encode(key, generation, DocumentAudience::All, &body),
        domain,
        signs,
        credentials,
        since_ms,
        was_live,
    })
}

/// Returns a unique placeholder domain. The real domain may be declared again elsewhere, and nodes
/// use only one document per domain.
fn placeholder_domain_name(key: &DocumentKey) -> String {
    let hash = sha256(key.to_string().as_bytes());
    let hex = data_encoding::HEXLOWER.encode(&hash[..8]);
    format!("{hex}.{RETIRED_DOMAIN_SUFFIX}")
}

/// Returns the RelayDomain that a signing key belongs to. Keys are named `<domain
/// resource>-<selector>`, and the longest matching name wins.
pub fn domain_of_key<'a>(
    key: &DocumentKey,
    domains: impl IntoIterator<Item = &'a DocumentKey>,
) -> Option<&'a DocumentKey> {
    let owns_key = |domain: &&DocumentKey| {
        let rest = key.name.strip_prefix(&domain.name);
        key.kind == DocumentKind::DkimKey
            && domain.kind == DocumentKind::RelayDomain
            && domain.namespace == key.namespace
            && rest.is_some_and(|rest| rest.starts_with('-'))
    };
    let domains = domains.into_iter().filter(owns_key);
    domains.max_by_key(|domain| domain.name.len())
}
