//! Compiles resources into config documents for the nodes. Pure. Uses the same compiler as
//! `postroad apply`, plus admission rules and the selection of signing keys.

use std::collections::{BTreeMap, BTreeSet};

use resource::encode::{self, DkimKeyInfo, FieldErrors, ResourceId, ResourceSource};
use resource::seal::SealedSecret;
use resource::{
    Cluster, DeliveryPool, DkimKey, DkimMode, Document, DocumentKey, DocumentKind, DomainClaim,
    DomainClaimRejection, KeyPhase, OutboundSpec, RelayCluster, RelayDomain, SenderDomainOwners,
    resolve_domain_claims,
};

use super::accounts::{self, AccountCompileResult, AccountWithSecret};
use super::issuer::ServiceAccountTokenIssuer;
use super::logins::{self, NamespacedSecretName, SmartHostCredentialsBySecret};
use super::secrets::SecretValue;
use crate::conditions::is_true;

/// Labels of namespaces, by name.
pub type NamespaceLabels = BTreeMap<String, BTreeMap<String, String>>;

/// All resources of a cluster, as input to the compiler.
#[derive(Clone, Copy)]
pub struct CompileInput<'a> {
    /// The RelayCluster.
    pub cluster: &'a RelayCluster,
    /// The domains that reference the cluster.
    pub domains: &'a [&'a RelayDomain],
    /// The config document or rejection reason for each entry of `domains`, in the same order, as
    /// returned by [`validate_domains`].
    pub domain_results: &'a [Result<Document, DomainClaimRejection>],
    /// Labels of the domains' and accounts' namespaces.
    pub labels: &'a NamespaceLabels,
    /// Signing keys of the domains.
    pub keys: &'a [EncryptedDkimKey<'a>],
    /// The accounts that reference the cluster.
    pub accounts: &'a [AccountWithSecret<'a>],
    /// The cluster's delivery pools.
    pub pools: &'a [&'a DeliveryPool],
    /// The postmaster address of the oldest EdgePool that has one.
    pub postmaster: Option<&'a str>,
    /// Credentials for the smart hosts of pools and domains.
    pub credentials: &'a SmartHostCredentialsBySecret,
    /// The issuer of ServiceAccount tokens, if any account uses a ServiceAccount.
    pub issuer: Option<&'a SecretValue<ServiceAccountTokenIssuer>>,
    /// Whether the sealing key, which encrypts secrets sent to the nodes, is available.
    pub has_sealing_key: bool,
}

/// The compiled config documents and the outcome for each resource.
pub struct CompiledConfig {
    /// The documents, sorted by key.
    pub documents: Vec<Document>,
    /// Keys of documents that could not be built now. Nodes must keep their current copies.
    pub kept_keys: BTreeSet<String>,
    /// For each domain, in input order: its document key, or why it was rejected.
    pub domain_outcomes: Vec<Result<String, DomainClaimRejection>>,
    /// For each signing key, in input order: its document key, or `None` if nodes do not get it.
    pub keys: Vec<Option<String>>,
    /// The outcome for each account, in input order.
    pub accounts: Vec<AccountCompileResult>,
    /// Whether a secret must be encrypted for the nodes but the cluster's sealing key is
    /// unavailable.
    pub lacks_sealing_key: bool,
}

/// A DKIM key and its encrypted private key.
pub struct EncryptedDkimKey<'a> {
    /// The DkimKey resource.
    pub object: &'a DkimKey,
    /// The result of encrypting the private key.
    pub sealed: KeyEncryptionOutcome,
}

/// The result of encrypting a private key for the nodes.
pub enum KeyEncryptionOutcome {
    /// The encrypted key, ready to send.
    Sealed(SealedSecret),
    /// The cluster's encryption (sealing) key is unavailable. Nodes keep their current copy of the
    /// DKIM key, because otherwise all mail would go unsigned.
    KeepExisting,
    /// The DKIM key is not sent: its Secret lacks the key, or no node should have it.
    Nothing,
}

/// Returns whether delivery nodes should have the key in its current phase.
pub fn should_distribute_key(key: &DkimKey) -> bool {
    let phase = key.status.as_ref().and_then(|status| status.phase);
    let used = matches!(phase, Some(KeyPhase::Published | KeyPhase::Active));
    used && key.spec.revoked != Some(true) && key.metadata.deletion_timestamp.is_none()
}

/// Returns the cluster's namespace and access rules, for admission checks.
pub fn cluster_access(cluster: &RelayCluster) -> Cluster<'_> {
    Cluster {
        namespace: cluster.metadata.namespace.as_deref().unwrap_or_default(),
        access: &cluster.spec.access,
    }
}

/// Returns whether the cluster accepts RelayDomains and accounts from `namespace`.
pub fn admits_namespace(home: Cluster<'_>, labels: &NamespaceLabels, namespace: &str) -> bool {
    let none = BTreeMap::new();
    resource::is_namespace_allowed(home, namespace, labels.get(namespace).unwrap_or(&none))
}

/// Returns each domain's config document, or why it was rejected, in input order.
pub fn validate_domains(
    home: Cluster<'_>,
    domains: &[&RelayDomain],
    labels: &NamespaceLabels,
) -> Vec<Result<Document, DomainClaimRejection>> {
    let none = BTreeMap::new();
    let claims: Vec<DomainClaim<'_>> = domains
        .iter()
        .map(|domain| build_domain_claim(domain, labels, &none))
        .collect();
    let document = |domain: &RelayDomain| {
        encode::encode_relay_domain(
            resource_id_of(domain),
            &domain.spec,
            ResourceSource::Kubernetes,
        )
        .map_err(|faults| DomainClaimRejection::Invalid {
            text: join_field_errors(&faults),
        })
    };
    let judged = domains.iter().zip(resolve_domain_claims(home, &claims));
    judged
        .map(|(domain, verdict)| verdict.and_then(|()| document(domain)))
        .collect()
}

/// Accepted domains, by namespace and name.
pub type AcceptedDomains<'a> = BTreeMap<(&'a str, &'a str), &'a RelayDomain>;

/// Returns the accepted domains. `judged` holds the outcome for each domain, in the same order.
pub fn accepted_domains<'a>(
    domains: &[&'a RelayDomain],
    judged: &[Result<Document, DomainClaimRejection>],
) -> AcceptedDomains<'a> {
    let judged = domains.iter().zip(judged);
    let counts = judged.filter(|(_, verdict)| verdict.is_ok());
    counts
        .map(|(domain, _)| {
            let id = resource_id_of(domain);
            ((id.namespace, id.name), *domain)
        })
        .collect()
}

/// Compiles all resources of a cluster.
///
/// # Errors
/// Fails if the RelayCluster itself is invalid. Nothing is sent in that case.
pub fn compile(declared: CompileInput<'_>) -> Result<CompiledConfig, FieldErrors> {
    let CompileInput {
        cluster,
        domains,
        labels,
        keys,
        ..
    } = declared;
    let own = resource_id(
        cluster.metadata.namespace.as_deref(),
        cluster.metadata.name.as_deref(),
        cluster.metadata.generation,
    );
    let mut document = encode::encode_relay_cluster(own, &cluster.spec).map_err(FieldErrors)?;
    super::sending::pool_assignments(declared.pools)
        .add_to_cluster_document(&mut document)
        .map_err(|error| FieldErrors(vec![error]))?;
    if let Some(address) = declared.postmaster {
        (document.add_postmaster(address)).map_err(|error| FieldErrors(vec![error]))?;
    }
    let mut documents = vec![document];
    let mut verdicts = Vec::new();
    // A rejected domain gets a placeholder document, so that no wildcard domain matches its name.
    // Without wildcard domains this is unnecessary.
    let wildcards = domains
        .iter()
        .any(|domain| domain.spec.domain.starts_with('*'));
    for (domain, verdict) in domains.iter().zip(declared.domain_results) {
        if let Err(refusal) = verdict
            && refusal.reserves_domain()
        {
            let held = encode::encode_placeholder_domain(resource_id_of(domain), &domain.spec)
                .filter(|_| wildcards);
            documents.extend(held.map(into_domain_reservation));
        }
        verdicts.push(verdict.clone().map(|document| {
            let key = document.key.to_string();
            documents.push(document);
            key
        }));
    }
    let accepted = accepted_domains(domains, declared.domain_results);
    let mut kept = BTreeSet::new();
    let used = keys.iter().map(|key| {
        let outbound = outbound_spec_for_signing_key(key.object, &accepted)?;
        let id = resource_id(
            key.object.metadata.namespace.as_deref(),
            key.object.metadata.name.as_deref(),
            key.object.metadata.generation,
        );
        let name = DocumentKey::new(DocumentKind::DkimKey, id.namespace, id.name).to_string();
        match &key.sealed {
            KeyEncryptionOutcome::Sealed(sealed) => {
                documents.push(dkim_key_document(id, key.object, outbound, sealed.clone()));
            }
            KeyEncryptionOutcome::KeepExisting => {
                kept.insert(name.clone());
            }
            KeyEncryptionOutcome::Nothing => return None,
        }
        Some(name)
    });
    let used: Vec<Option<String>> = used.collect();
    let owners = accepted.iter();
    let owners = SenderDomainOwners::new(owners.map(|((id, _), domain)| (*id, &domain.spec)));
    let issuer = declared
        .issuer
        .map(|found| token_issuer_document(own, found));
    let fault = issuer.as_ref().and_then(|issuer| issuer.as_ref().err());
    let fault = fault.map(ToString::to_string);
    let accounts = accounts::compile(
        cluster_access(cluster),
        labels,
        &owners,
        declared.accounts,
        fault.as_ref(),
    );
    documents.extend(accounts.documents);
    kept.extend(accounts.kept_keys);
    match issuer {
        Some(Ok(issuer)) => documents.push(issuer),
        Some(Err(_)) => {
            let key = DocumentKey::new(DocumentKind::TokenIssuer, own.namespace, own.name);
            kept.insert(key.to_string());
        }
        None => {}
    }
    let needed = smart_host_secret_names(&accepted, declared.pools);
    let mut named = declared.accounts.iter();
    let named = named.any(|(account, _)| account.spec.secret_name.is_some());
    let needs_seal = !kept.is_empty() || !needed.is_empty() || named;
    for name in needed {
        add_credential_document(
            &name,
            declared.credentials.get(&name),
            &mut documents,
            &mut kept,
        );
    }
    documents.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(CompiledConfig {
        documents,
        kept_keys: kept,
        domain_outcomes: verdicts,
        keys: used,
        accounts: accounts.outcomes,
        lacks_sealing_key: needs_seal && !declared.has_sealing_key,
    })
}

/// The reason why the config document that describes the issuer of ServiceAccount tokens cannot be
/// built.
#[derive(Debug, thiserror::Error)]
enum TokenIssuerError<'a> {
    /// The token issuer could not be read from the API server. Holds the cached error message.
    #[error("{0}")]
    Unreadable(&'a str),
    /// The issuer's name or keys are invalid.
    #[error(transparent)]
    Invalid(FieldErrors),
}

/// Builds the document with which edge nodes verify ServiceAccount tokens.
///
/// # Errors
/// Returns why the issuer is unknown. Nodes then keep their current copy.
fn token_issuer_document<'a>(
    id: ResourceId<'_>,
    found: &'a SecretValue<ServiceAccountTokenIssuer>,
) -> Result<Document, TokenIssuerError<'a>> {
    let unread = || TokenIssuerError::Unreadable(found.error_message().unwrap_or_default());
    let issuer = found.current_or_previous().ok_or_else(unread)?;
    let document = encode::encode_token_issuer_document(id, &issuer.name, &issuer.jwks);
    document.map_err(|faults| TokenIssuerError::Invalid(FieldErrors(faults)))
}

/// Returns the Secrets with smart host credentials for the accepted domains and the pools.
fn smart_host_secret_names(
    domains: &AcceptedDomains<'_>,
    pools: &[&DeliveryPool],
) -> BTreeSet<NamespacedSecretName> {
    let of_domains = domains.values();
    let of_domains = of_domains.flat_map(|domain| logins::domain_smart_host_logins(domain));
    let of_pools = pools
        .iter()
        .flat_map(|pool| logins::pool_smart_host_logins(pool));
    let all = of_domains.chain(of_pools);
    all.map(|(namespace, secret)| (namespace.to_owned(), secret.to_owned()))
        .collect()
}

/// Adds the config document for a smart host's credential Secret. If the Secret cannot be read,
/// adds its key to `kept`, so nodes keep their current copy.
fn add_credential_document(
    (namespace, secret): &NamespacedSecretName,
    found: Option<&SecretValue<SealedSecret>>,
    documents: &mut Vec<Document>,
    kept: &mut BTreeSet<String>,
) {
    match found {
        Some(SecretValue::Missing(_)) => {}
        Some(SecretValue::Valid(sealed) | SecretValue::Unreadable(_, Some(sealed))) => {
            let id = resource_id(Some(namespace), Some(secret), None);
            documents.push(encode::encode_credential_document(id, sealed.clone()));
        }
        Some(SecretValue::Unreadable(_, None)) | None => {
            let key = DocumentKey::new(DocumentKind::Credential, namespace, secret);
            kept.insert(key.to_string());
        }
    }
}

/// Name suffix of a document that only reserves a domain name. No resource name can contain `~`.
const DOMAIN_RESERVATION_SUFFIX: &str = "~held";

/// Appends the reservation suffix to the key of a document that only reserves a rejected domain's
/// name. This keeps it from replacing the domain's previous document, which nodes retain while
/// queued mail needs it.
fn into_domain_reservation(mut held: Document) -> Document {
    held.key.name += DOMAIN_RESERVATION_SUFFIX;
    held
}

/// Returns whether the document only reserves a domain name, so that no mail needs it.
pub fn is_domain_reservation(key: &DocumentKey) -> bool {
    key.name.ends_with(DOMAIN_RESERVATION_SUFFIX)
}

/// Builds a `ResourceId` from an object's metadata.
pub fn resource_id<'a>(
    namespace: Option<&'a str>,
    name: Option<&'a str>,
    generation: Option<i64>,
) -> ResourceId<'a> {
    ResourceId {
        namespace: namespace.unwrap_or_default(),
        name: name.unwrap_or_default(),
        generation: generation
            .and_then(|number| u64::try_from(number).ok())
            .unwrap_or_default(),
    }
}

/// Joins field validation errors into one message.
pub fn join_field_errors(faults: &[encode::FieldError]) -> String {
    let texts: Vec<String> = faults.iter().map(ToString::to_string).collect();
    texts.join("; ")
}

fn resource_id_of(domain: &RelayDomain) -> ResourceId<'_> {
    let meta = &domain.metadata;
    resource_id(
        meta.namespace.as_deref(),
        meta.name.as_deref(),
        meta.generation,
    )
}

fn build_domain_claim<'a>(
    domain: &'a RelayDomain,
    labels: &'a NamespaceLabels,
    none: &'a BTreeMap<String, String>,
) -> DomainClaim<'a> {
    let namespace = domain.metadata.namespace.as_deref().unwrap_or_default();
    let created = domain.metadata.creation_timestamp.as_ref();
    let seen = domain.status.as_ref();
    DomainClaim {
        namespace,
        name: domain.metadata.name.as_deref().unwrap_or_default(),
        created: created.map_or(0, |time| time.0.as_second()),
        labels: labels.get(namespace).unwrap_or(none),
        spec: &domain.spec,
        // The domain name is immutable, so an earlier verification still applies.
        ownership_verified: seen
            .is_some_and(|status| is_true(&status.conditions, "OwnershipVerified")),
    }
}

/// Returns the domain's outbound spec if nodes should have this key: the domain is accepted and
/// signs, and the key is in a suitable phase.
pub fn outbound_spec_for_signing_key<'a>(
    object: &DkimKey,
    accepted: &AcceptedDomains<'a>,
) -> Option<&'a OutboundSpec> {
    if !should_distribute_key(object) {
        return None;
    }
    let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
    let domain = accepted.get(&(namespace, object.spec.domain_ref.name.as_str()))?;
    let outbound = domain.spec.outbound.as_ref()?;
    if domain.spec.domain != object.spec.domain {
        return None;
    }
    (outbound.dkim.mode != DkimMode::Off).then_some(outbound)
}

/// Builds the config document of a DKIM key. The key signs only in the `Active` phase.
fn dkim_key_document(
    id: ResourceId<'_>,
    object: &DkimKey,
    outbound: &OutboundSpec,
    sealed: SealedSecret,
) -> Document {
    let phase = object.status.as_ref().and_then(|status| status.phase);
    let used = DkimKeyInfo {
        domain: &object.spec.domain,
        selector: &object.spec.selector,
        algorithm: object.spec.algorithm,
        active: phase == Some(KeyPhase::Active),
        has_smart_hosts: !outbound.smart_hosts.is_empty(),
    };
    encode::encode_dkim_key_document(id, &used, sealed)
}

#[cfg(test)]
#[path = "compile_tests.rs"]
mod tests;
