//! What is declared to the documents that the nodes get. Pure: the same compiler as `postroad apply` has, and on top of it who
//! may declare what, and which signing keys are used.

use std::collections::{BTreeMap, BTreeSet};

use resource::encode::{self, DkimKeyInfo, ResourceId, ResourceSource};
use resource::seal::Sealed;
use resource::{
    Cluster, DeliveryPool, DkimKey, DkimMode, Document, DocumentKey, DocumentKind, DomainClaim,
    KeyPhase, OutboundSpec, Refusal, RelayCluster, RelayDomain, SenderDomains,
    resolve_domain_claims,
};

use super::accounts::{self, AccountLogin, Verdict};
use super::issuer::Issuer;
use super::logins::{self, Credentials, SecretName};
use super::secrets::SecretValue;
use crate::conditions::is_true;

/// Labels of namespaces, by name.
pub type Labels = BTreeMap<String, BTreeMap<String, String>>;

/// All that is declared of a cluster.
#[derive(Clone, Copy)]
pub struct CompileInput<'a> {
    /// The cluster itself.
    pub cluster: &'a RelayCluster,
    /// Domains that name it.
    pub domains: &'a [&'a RelayDomain],
    /// What becomes of each, in their order ([`judge_domains`]).
    pub judged: &'a [Result<Document, Refusal>],
    /// Labels of their namespaces, and of the accounts'.
    pub labels: &'a Labels,
    /// Signing keys of the domains.
    pub keys: &'a [SealedKey<'a>],
    /// Accounts that name the cluster.
    pub accounts: &'a [AccountLogin<'a>],
    /// Its delivery pools.
    pub pools: &'a [&'a DeliveryPool],
    /// What the smart hosts of pools and domains are logged in to with.
    pub credentials: &'a Credentials,
    /// Who issues the tokens of ServiceAccounts, while accounts name some.
    pub issuer: Option<&'a SecretValue<Issuer>>,
    /// There is a key to seal with.
    pub has_sealing_key: bool,
}

/// What nodes get, and what becomes of each domain.
pub struct Compiled {
    /// By key.
    pub documents: Vec<Document>,
    /// Keys of documents that nodes keep as they have them: they could not be made now, and are not to go.
    pub kept: BTreeSet<String>,
    /// Of each domain, in their order: the key of its document, or why there is none.
    pub verdicts: Vec<Result<String, Refusal>>,
    /// Of each signing key, in their order: the key of its document; `None`: nodes do not have it.
    pub keys: Vec<Option<String>>,
    /// What becomes of each account, in their order.
    pub accounts: Vec<Verdict>,
    /// Something could not be sealed, because there is no key for it.
    pub lacks_sealing_key: bool,
}

/// A signing key, and what it is sent as.
pub struct SealedKey<'a> {
    /// Its object.
    pub object: &'a DkimKey,
    /// Its private half.
    pub sealed: SealOutcome,
}

/// A private key on its way.
pub enum SealOutcome {
    /// It is ready to go.
    Sealed(Sealed),
    /// There is nothing to seal with now: nodes keep what they have, or all mail would go unsigned.
    KeepExisting,
    /// Its Secret does not hold it, or nobody is to have it.
    Nothing,
}

/// The key's phase is one in which delivery nodes have it.
pub fn is_distributed(key: &DkimKey) -> bool {
    let phase = key.status.as_ref().and_then(|status| status.phase);
    let used = matches!(phase, Some(KeyPhase::Published | KeyPhase::Active));
    used && key.spec.revoked != Some(true) && key.metadata.deletion_timestamp.is_none()
}

/// The cluster as claims see it.
pub fn home(cluster: &RelayCluster) -> Cluster<'_> {
    Cluster {
        namespace: cluster.metadata.namespace.as_deref().unwrap_or_default(),
        access: &cluster.spec.access,
    }
}

/// Whose RelayDomains and accounts the cluster takes.
pub fn admits(home: Cluster<'_>, labels: &Labels, namespace: &str) -> bool {
    let none = BTreeMap::new();
    resource::admits(home, namespace, labels.get(namespace).unwrap_or(&none))
}

/// What nodes get of each domain, in their order, or why it does not count.
pub fn judge_domains(
    home: Cluster<'_>,
    domains: &[&RelayDomain],
    labels: &Labels,
) -> Vec<Result<Document, Refusal>> {
    let none = BTreeMap::new();
    let claims: Vec<DomainClaim<'_>> = domains
        .iter()
        .map(|domain| claim(domain, labels, &none))
        .collect();
    let document = |domain: &RelayDomain| {
        encode::relay_domain(name_of(domain), &domain.spec, ResourceSource::Kubernetes).map_err(
            |faults| Refusal::Invalid {
                text: join_faults(&faults),
            },
        )
    };
    let judged = domains.iter().zip(resolve_domain_claims(home, &claims));
    judged
        .map(|(domain, verdict)| verdict.and_then(|()| document(domain)))
        .collect()
}

/// Domains that count, by namespace and name.
pub type AcceptedDomains<'a> = BTreeMap<(&'a str, &'a str), &'a RelayDomain>;

/// Those of the domains that count; `judged`: what becomes of each, in their order.
pub fn accepted<'a>(
    domains: &[&'a RelayDomain],
    judged: &[Result<Document, Refusal>],
) -> AcceptedDomains<'a> {
    let judged = domains.iter().zip(judged);
    let counts = judged.filter(|(_, verdict)| verdict.is_ok());
    counts
        .map(|(domain, _)| {
            let of = name_of(domain);
            ((of.namespace, of.name), *domain)
        })
        .collect()
}

/// Compiles the whole of a cluster.
///
/// # Errors
/// What is wrong with the RelayCluster itself; then nothing is sent.
pub fn compile(declared: CompileInput<'_>) -> Result<Compiled, String> {
    let CompileInput {
        cluster,
        domains,
        labels,
        keys,
        ..
    } = declared;
    let own = named(
        cluster.metadata.namespace.as_deref(),
        cluster.metadata.name.as_deref(),
        cluster.metadata.generation,
    );
    let document =
        encode::relay_cluster(own, &cluster.spec).map_err(|faults| join_faults(&faults))?;
    let mut documents = vec![document];
    let mut verdicts = Vec::new();
    // A name that is held without being relayed for matters only to them.
    let wildcards = domains
        .iter()
        .any(|domain| domain.spec.domain.starts_with('*'));
    for (domain, verdict) in domains.iter().zip(declared.judged) {
        if let Err(refusal) = verdict
            && refusal.reserves_domain()
        {
            let held =
                encode::placeholder_domain(name_of(domain), &domain.spec).filter(|_| wildcards);
            documents.extend(held.map(into_reservation));
        }
        verdicts.push(verdict.clone().map(|document| {
            let key = document.key.to_string();
            documents.push(document);
            key
        }));
    }
    let accepted = accepted(domains, declared.judged);
    let mut kept = BTreeSet::new();
    let used = keys.iter().map(|key| {
        let outbound = signing_outbound(key.object, &accepted)?;
        let of = named(
            key.object.metadata.namespace.as_deref(),
            key.object.metadata.name.as_deref(),
            key.object.metadata.generation,
        );
        let name = DocumentKey::new(DocumentKind::DkimKey, of.namespace, of.name).to_string();
        match &key.sealed {
            SealOutcome::Sealed(sealed) => {
                documents.push(signing_key(of, key.object, outbound, sealed.clone()));
            }
            SealOutcome::KeepExisting => {
                kept.insert(name.clone());
            }
            SealOutcome::Nothing => return None,
        }
        Some(name)
    });
    let used: Vec<Option<String>> = used.collect();
    let owners = accepted.iter();
    let owners = SenderDomains::new(owners.map(|((of, _), domain)| (*of, &domain.spec)));
    let issuer = declared.issuer.map(|found| token_issuer(own, found));
    let fault = issuer.as_ref().and_then(|issuer| issuer.as_ref().err());
    let accounts = accounts::compile(home(cluster), labels, &owners, declared.accounts, fault);
    documents.extend(accounts.documents);
    kept.extend(accounts.kept);
    match issuer {
        Some(Ok(issuer)) => documents.push(issuer),
        Some(Err(_)) => {
            let key = DocumentKey::new(DocumentKind::TokenIssuer, own.namespace, own.name);
            kept.insert(key.to_string());
        }
        None => {}
    }
    let needed = secrets_of(&accepted, declared.pools);
    let mut named = declared.accounts.iter();
    let named = named.any(|(account, _)| account.spec.secret_name.is_some());
    let needs_seal = !kept.is_empty() || !needed.is_empty() || named;
    for name in needed {
        add_credential(
            &name,
            declared.credentials.get(&name),
            &mut documents,
            &mut kept,
        );
    }
    documents.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(Compiled {
        documents,
        kept,
        verdicts,
        keys: used,
        accounts: accounts.verdicts,
        lacks_sealing_key: needs_seal && !declared.has_sealing_key,
    })
}

/// By what edge nodes check the tokens of ServiceAccounts.
///
/// # Errors
/// Why it is not known, for people; then nodes keep what they have.
fn token_issuer(of: ResourceId<'_>, found: &SecretValue<Issuer>) -> Result<Document, String> {
    let unread = || found.fault().unwrap_or_default().to_owned();
    let issuer = found.value().ok_or_else(unread)?;
    let document = encode::token_issuer(of, &issuer.name, &issuer.jwks);
    document.map_err(|faults| join_faults(&faults))
}

/// The Secrets that smart hosts of accepted domains and of pools are logged in to with.
fn secrets_of(domains: &AcceptedDomains<'_>, pools: &[&DeliveryPool]) -> BTreeSet<SecretName> {
    let of_domains = domains.values();
    let of_domains = of_domains.flat_map(|domain| logins::of_domain(domain));
    let of_pools = pools.iter().flat_map(|pool| logins::of_pool(pool));
    let all = of_domains.chain(of_pools);
    all.map(|(namespace, auth)| (namespace.to_owned(), auth.secret().to_owned()))
        .collect()
}

/// What delivery nodes get of a smart host's Secret.
fn add_credential(
    (namespace, secret): &SecretName,
    found: Option<&SecretValue<Sealed>>,
    documents: &mut Vec<Document>,
    kept: &mut BTreeSet<String>,
) {
    match found {
        Some(SecretValue::Gone(_)) => {}
        Some(SecretValue::Good(sealed) | SecretValue::Unreadable(_, Some(sealed))) => {
            let of = named(Some(namespace), Some(secret), None);
            documents.push(encode::credential(of, sealed.clone()));
        }
        Some(SecretValue::Unreadable(_, None)) | None => {
            let key = DocumentKey::new(DocumentKind::Credential, namespace, secret);
            kept.insert(key.to_string());
        }
    }
}

/// At the end of the name of a document that only holds a domain's name. No resource's name has such a sign.
const RESERVATION_SUFFIX: &str = "~held";

/// A document that holds a name lies beside the domain's own: that one is declared no more, and is retired while mail waits for it.
fn into_reservation(mut held: Document) -> Document {
    held.key.name += RESERVATION_SUFFIX;
    held
}

/// The document of this key only holds a name, and no mail needs it.
pub fn is_reservation(key: &DocumentKey) -> bool {
    key.name.ends_with(RESERVATION_SUFFIX)
}

/// Names a resource of the API server.
pub fn named<'a>(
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

/// Faults as one text.
pub fn join_faults(faults: &[encode::FieldError]) -> String {
    let texts: Vec<String> = faults.iter().map(ToString::to_string).collect();
    texts.join("; ")
}

fn name_of(domain: &RelayDomain) -> ResourceId<'_> {
    let meta = &domain.metadata;
    named(
        meta.namespace.as_deref(),
        meta.name.as_deref(),
        meta.generation,
    )
}

fn claim<'a>(
    domain: &'a RelayDomain,
    labels: &'a Labels,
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
        // A domain cannot be changed, so what was seen once was seen of it.
        proven: seen.is_some_and(|status| is_true(&status.conditions, "OwnershipVerified")),
    }
}

/// What an accepted domain says of its mail, if this is a key of it that nodes are to have: the domain signs, and the key is in a phase
/// for that.
pub fn signing_outbound<'a>(
    object: &DkimKey,
    accepted: &AcceptedDomains<'a>,
) -> Option<&'a OutboundSpec> {
    if !is_distributed(object) {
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

/// The document of a key that nodes are to have: in use only as its phase says.
fn signing_key(
    of: ResourceId<'_>,
    object: &DkimKey,
    outbound: &OutboundSpec,
    sealed: Sealed,
) -> Document {
    let phase = object.status.as_ref().and_then(|status| status.phase);
    let used = DkimKeyInfo {
        domain: &object.spec.domain,
        selector: &object.spec.selector,
        algorithm: object.spec.algorithm,
        active: phase == Some(KeyPhase::Active),
        has_smart_hosts: !outbound.smart_hosts.is_empty(),
    };
    encode::dkim_key(of, &used, sealed)
}

#[cfg(test)]
#[path = "compile_tests.rs"]
mod tests;
