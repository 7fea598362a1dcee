//! Who owns a name: which claims to domains count, and why the others do not.
//!
//! Without this a tenant that declares `gmail.com` inbound would take every other tenant's mail to it. A claim counts when
//! its namespace is admitted, when the domain's owner agreed where that is asked for, when no other claim that passed these
//! two is older, and when its networks lie inside the cluster's. A claim that fails by what it says of itself still holds
//! its name: a mistake of its owner's must not hand the domain to somebody else.

use std::collections::{BTreeMap, HashMap};

use ipnet::IpNet;
use mail::Mailbox;

use crate::document::sha256;
use crate::kind::{Access, DomainOwnership, NamespacesFrom, RelayDomainSpec};
use crate::return_path;
use crate::validate::{parse_address, parse_network};
use crate::wildcard::{EVERY_DOMAIN, apex, owning_declarations, parse_declared};

/// The label in front of a domain where its owner agrees to a claim.
pub const CHALLENGE_LABEL: &str = "_postroad-challenge";
/// The label that every namespace of Kubernetes has: its name.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// A cluster as claims see it.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// Its namespace.
    pub namespace: &'a str,
    /// Who may declare what.
    pub access: &'a Access,
}

/// A RelayDomain that refers to the cluster.
#[derive(Clone, Copy, Debug)]
pub struct DomainClaim<'a> {
    /// Its namespace.
    pub namespace: &'a str,
    /// Its name.
    pub name: &'a str,
    /// `metadata.creationTimestamp`, seconds since 1970.
    pub created: i64,
    /// Labels of its namespace.
    pub labels: &'a BTreeMap<String, String>,
    /// What it says.
    pub spec: &'a RelayDomainSpec,
    /// The TXT record of [`challenge`] was seen. Time-outs do not change what was seen before.
    pub proven: bool,
}

/// Why a claim does not count: reason and text of the condition `AcceptanceInfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Its namespace is not admitted.
    NamespaceNotAllowed {
        /// Which.
        namespace: String,
    },
    /// The domain's owner did not agree.
    OwnershipNotVerified {
        /// The domain.
        domain: String,
    },
    /// Every domain is for the cluster's own namespace to declare.
    EveryDomain {
        /// Which asks.
        namespace: String,
    },
    /// Another claim is older.
    DomainConflict {
        /// The domain.
        domain: String,
        /// `namespace/name` of the one that counts; a tenant may not be allowed to know more.
        holder: String,
    },
    /// A network lies outside the cluster's.
    NetworkNotAllowed {
        /// Which.
        network: String,
        /// Its position in `spec.outbound.networks`.
        position: usize,
    },
    /// The domain is none.
    Invalid {
        /// What is wrong.
        text: String,
    },
}

impl Refusal {
    /// The condition's reason.
    pub fn reason(&self) -> &'static str {
        match self {
            Refusal::NamespaceNotAllowed { .. } | Refusal::EveryDomain { .. } => {
                "NamespaceNotAllowed"
            }
            Refusal::OwnershipNotVerified { .. } => "OwnershipNotVerified",
            Refusal::DomainConflict { .. } => "DomainConflict",
            Refusal::NetworkNotAllowed { .. } => "NetworkNotAllowed",
            Refusal::Invalid { .. } => "Invalid",
        }
    }

    /// The claim still holds its name: what is to be mended is the owner's, and no wildcard may reach there meanwhile.
    pub fn reserves_domain(&self) -> bool {
        matches!(
            self,
            Refusal::NetworkNotAllowed { .. } | Refusal::Invalid { .. }
        )
    }

    /// The field that it is about.
    pub fn field(&self) -> String {
        match self {
            Refusal::NamespaceNotAllowed { .. } => "metadata.namespace".into(),
            Refusal::OwnershipNotVerified { .. }
            | Refusal::DomainConflict { .. }
            | Refusal::EveryDomain { .. }
            | Refusal::Invalid { .. } => "spec.domain".into(),
            Refusal::NetworkNotAllowed { position, .. } => {
                format!("spec.outbound.networks[{position}]")
            }
        }
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Refusal::NamespaceNotAllowed { namespace } => write!(
                f,
                "namespace {namespace} may not declare domains of this RelayCluster; ask who runs the cluster to admit it in access.allowedNamespaces"
            ),
            Refusal::OwnershipNotVerified { domain } => write!(
                f,
                "the TXT record at {CHALLENGE_LABEL}.{} was not seen; publish the one in status.ownershipRecord",
                apex(domain)
            ),
            Refusal::EveryDomain { namespace } => write!(
                f,
                "`*` counts only in the RelayCluster's own namespace, not in {namespace}; name your domains"
            ),
            Refusal::DomainConflict { domain, holder } if domain.starts_with("*.") => write!(
                f,
                "{domain} is {holder}'s, which declares it or {} and is older; declare single domains below it",
                apex(domain)
            ),
            Refusal::DomainConflict { domain, holder } => write!(
                f,
                "{domain} is declared by {holder} already, which is older; a domain has one RelayDomain in a cluster"
            ),
            Refusal::NetworkNotAllowed { network, .. } => write!(
                f,
                "`{network}` is not inside the RelayCluster's access.networks; add it there, or ask who runs the cluster"
            ),
            Refusal::Invalid { text } => f.write_str(text),
        }
    }
}

/// The TXT record at `_postroad-challenge.<domain>` by which a domain's owner agrees to the claim of a namespace. It agrees to
/// the domain and to all below it alike.
pub fn challenge(cluster_id: &[u8; 16], namespace: &str, domain: &str) -> String {
    let mut bytes = cluster_id.to_vec();
    // Neither names nor domains have a NUL.
    bytes.extend_from_slice(format!("{namespace}\0{}", apex(domain)).as_bytes());
    let hash = sha256(&bytes);
    // 128 bits are enough for what nobody gains by guessing.
    let hex: String = hash[..16]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("postroad-challenge={hex}")
}

/// The namespace's RelayDomains count.
pub fn admits(cluster: Cluster<'_>, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
    let allowed = &cluster.access.allowed_namespaces;
    namespace == cluster.namespace
        || match allowed.from {
            NamespacesFrom::Same => false,
            NamespacesFrom::All => true,
            NamespacesFrom::Selector => allowed
                .selector
                .as_ref()
                .is_some_and(|selector| selector.matches(labels)),
        }
}

/// Judges all claims to domains of one cluster; the answers are in their order. Whatever order they come in, the same
/// claims count.
pub fn resolve_domain_claims(
    cluster: Cluster<'_>,
    claims: &[DomainClaim<'_>],
) -> Vec<Result<(), Refusal>> {
    let proof_required = cluster.access.ownership() == DomainOwnership::DNS;
    let eligible: Vec<Result<String, Refusal>> = claims
        .iter()
        .map(|claim| check_eligibility(cluster, claim, proof_required))
        .collect();
    let age = |n: usize| (claims[n].created, claims[n].namespace, claims[n].name);
    let mut holders: HashMap<&str, usize> = HashMap::new();
    let mut overruled: HashMap<usize, usize> = HashMap::new();
    // Wildcards after the domains that they are below.
    for wildcards in [false, true] {
        for (n, domain) in eligible.iter().enumerate() {
            let Some(domain) = domain.as_deref().ok() else {
                continue;
            };
            if domain.starts_with("*.") != wildcards {
                continue;
            }
            // What is below a domain is its holder's, unless another namespace was there first.
            let above = holders.get(apex(domain)).copied().filter(|&other| {
                wildcards && claims[other].namespace != claims[n].namespace && age(other) < age(n)
            });
            if let Some(other) = above {
                overruled.insert(n, other);
                continue;
            }
            let holder = holders.entry(domain).or_insert(n);
            if age(n) < age(*holder) {
                *holder = n;
            }
        }
    }
    let bound: Vec<IpNet> = cluster
        .access
        .networks
        .iter()
        .filter_map(|text| parse_network(text).ok())
        .collect();
    let answer = |(n, domain): (usize, &Result<String, Refusal>)| {
        let domain = domain.as_ref().map_err(Clone::clone)?;
        match overruled.get(&n).or_else(|| holders.get(domain.as_str())) {
            Some(&holder) if holder != n => Err(Refusal::DomainConflict {
                domain: domain.clone(),
                holder: format!("{}/{}", claims[holder].namespace, claims[holder].name),
            }),
            _ => disallowed_networks(claims[n].spec, &bound)
                .into_iter()
                .next()
                .map_or(Ok(()), Err),
        }?;
        // Only an older claim counts here, or any tenant could get this one refused. Delivery nodes check all.
        let is_foreign = |declared: &str| {
            let holder = *holders.get(declared)?;
            Some(claims[holder].namespace != claims[n].namespace && age(holder) < age(n))
        };
        if let Some((field, text)) = foreign_sender(claims[n].spec, is_foreign) {
            let text = format!("{field}: {text}");
            return Err(Refusal::Invalid { text });
        }
        let holds = |declared: &str| {
            holders
                .get(declared)
                .is_some_and(|&holder| claims[holder].namespace == claims[n].namespace)
        };
        return_path::check(claims[n].spec, holds).map_err(|text| Refusal::Invalid {
            text: format!("{}: {text}", return_path::FIELD),
        })
    };
    eligible.iter().enumerate().map(answer).collect()
}

/// The field and the error of a smart host whose `sender` is in another tenant's domain.
/// `is_foreign` says that of a declaration, or gives `None` if nobody has declared it.
pub(crate) fn foreign_sender(
    spec: &RelayDomainSpec,
    is_foreign: impl Fn(&str) -> Option<bool>,
) -> Option<(String, String)> {
    let mut hosts = spec.outbound.as_ref()?.smart_hosts.iter().enumerate();
    hosts.find_map(|(n, host)| {
        let sender = parse_address(host.sender.as_deref()?).ok()?;
        let domain = Mailbox::parse(&sender, true).ok()?.destination();
        let nearest = owning_declarations(domain.as_str()).find_map(|one| is_foreign(&one));
        nearest?.then(|| {
            let text =
                format!("{sender} is in a domain of another namespace; use an address of your own");
            (format!("spec.outbound.smartHosts[{n}].sender"), text)
        })
    })
}

/// The domain, when the claim may compete for it.
fn check_eligibility(
    cluster: Cluster<'_>,
    claim: &DomainClaim<'_>,
    proof_required: bool,
) -> Result<String, Refusal> {
    if !admits(cluster, claim.namespace, claim.labels) {
        let namespace = claim.namespace.into();
        return Err(Refusal::NamespaceNotAllowed { namespace });
    }
    let domain = parse_declared(&claim.spec.domain).map_err(|text| Refusal::Invalid { text })?;
    let every = domain == EVERY_DOMAIN;
    if every && claim.namespace != cluster.namespace {
        let namespace = claim.namespace.into();
        return Err(Refusal::EveryDomain { namespace });
    }
    // Nobody owns every domain, and who runs the cluster need not ask.
    match proof_required && !claim.proven && !every {
        true => Err(Refusal::OwnershipNotVerified { domain }),
        false => Ok(domain),
    }
}

/// The networks that do not lie inside the bound. What is no network at all is refused where it is compiled.
pub(crate) fn disallowed_networks(spec: &RelayDomainSpec, bound: &[IpNet]) -> Vec<Refusal> {
    let networks = spec.outbound.iter().flat_map(|outbound| &outbound.networks);
    let out = |text: &str| {
        parse_network(text).is_ok_and(|network| !bound.iter().any(|outer| outer.contains(&network)))
    };
    networks
        .enumerate()
        .filter(|(_, text)| out(text))
        .map(|(position, text)| Refusal::NetworkNotAllowed {
            network: text.clone(),
            position,
        })
        .collect()
}
