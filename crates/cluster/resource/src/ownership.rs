//! Decides which RelayDomains' claims to domains are accepted, on Kubernetes and in a directory.
//!
//! Without this, a tenant that declares `gmail.com` inbound would receive every other tenant's mail
//! to it. A claim is accepted if its namespace is allowed, ownership is proven where required, no
//! older claim passes those two checks, and its networks lie inside the cluster's. A claim rejected
//! for its own invalid settings still reserves the domain, so that a mistake cannot hand it to
//! another tenant.

use std::collections::{BTreeMap, HashMap};

use ipnet::IpNet;
use message::Mailbox;

use crate::document::sha256;
use crate::encode::{FieldError, ResourceSource};
use crate::kind::relay_domain::encode_rewriting::written_sender_domains;
use crate::kind::{Access, DomainOwnership, NamespacesFrom, RelayDomainSpec};
use crate::return_path;
use crate::validate::{parse_mail_address, parse_trusted_network};
use crate::wildcard::{
    MATCH_ALL_WILDCARD, owner_candidate_names, parse_domain_or_wildcard, strip_wildcard_prefix,
};

/// The DNS label of the TXT record that proves domain ownership.
pub const OWNERSHIP_CHALLENGE_DNS_LABEL: &str = "_postroad-challenge";
/// The label that Kubernetes sets to each namespace's name.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// The RelayCluster settings that domain claims are checked against.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// The RelayCluster's namespace.
    pub namespace: &'a str,
    /// The RelayCluster's access rules.
    pub access: &'a Access,
}

/// A RelayDomain that refers to the cluster.
#[derive(Clone, Copy, Debug)]
pub struct DomainClaim<'a> {
    /// The RelayDomain's namespace.
    pub namespace: &'a str,
    /// The RelayDomain's name.
    pub name: &'a str,
    /// `metadata.creationTimestamp`, seconds since 1970. In a directory, the resource's position.
    pub created: i64,
    /// Labels of the RelayDomain's namespace.
    pub labels: &'a BTreeMap<String, String>,
    /// The RelayDomain's spec.
    pub spec: &'a RelayDomainSpec,
    /// The TXT record from [`challenge_txt_value`] was found. A DNS timeout keeps the previous
    /// value.
    pub ownership_verified: bool,
}

/// Why a claim is rejected. Provides the reason and message of the `Accepted` condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DomainClaimRejection {
    /// The claim's namespace is not allowed.
    NamespaceNotAllowed {
        /// The claim's namespace.
        namespace: String,
    },
    /// Ownership of the domain is not proven.
    OwnershipNotVerified {
        /// The domain.
        domain: String,
    },
    /// Only the cluster's own namespace may declare `*`.
    EveryDomain {
        /// The claim's namespace.
        namespace: String,
    },
    /// Another claim is older.
    DomainConflict {
        /// The domain.
        domain: String,
        /// `namespace/name` of the winning claim. A tenant may not be allowed to know more.
        holder: String,
    },
    /// A network lies outside the cluster's.
    NetworkNotAllowed {
        /// The rejected network.
        network: String,
        /// Index of the rejected network in `spec.outbound.networks`.
        position: usize,
    },
    /// A field names a sender or a return path in a domain that is not the namespace's.
    ForeignDomain(FieldError),
    /// The domain name or a related field is invalid.
    Invalid {
        /// What is wrong.
        text: String,
    },
}

impl DomainClaimRejection {
    /// Returns the `condition_reason` for the RelayDomain's Accepted status condition.
    pub fn condition_reason(&self) -> &'static str {
        match self {
            DomainClaimRejection::NamespaceNotAllowed { .. }
            | DomainClaimRejection::EveryDomain { .. } => "NamespaceNotAllowed",
            DomainClaimRejection::OwnershipNotVerified { .. } => "OwnershipNotVerified",
            DomainClaimRejection::DomainConflict { .. } => "DomainConflict",
            DomainClaimRejection::NetworkNotAllowed { .. } => "NetworkNotAllowed",
            DomainClaimRejection::ForeignDomain(_) | DomainClaimRejection::Invalid { .. } => {
                "Invalid"
            }
        }
    }

    /// Returns true if the rejected claim still reserves its domain, so that no wildcard covers it
    /// while the owner fixes the error.
    pub fn reserves_domain(&self) -> bool {
        matches!(
            self,
            DomainClaimRejection::NetworkNotAllowed { .. }
                | DomainClaimRejection::ForeignDomain(_)
                | DomainClaimRejection::Invalid { .. }
        )
    }

    /// Returns the path of the offending field.
    pub fn field_path(&self) -> String {
        match self {
            DomainClaimRejection::NamespaceNotAllowed { .. } => "metadata.namespace".into(),
            DomainClaimRejection::OwnershipNotVerified { .. }
            | DomainClaimRejection::DomainConflict { .. }
            | DomainClaimRejection::EveryDomain { .. }
            | DomainClaimRejection::Invalid { .. } => "spec.domain".into(),
            DomainClaimRejection::ForeignDomain(error) => error.field.clone(),
            DomainClaimRejection::NetworkNotAllowed { position, .. } => {
                format!("spec.outbound.networks[{position}]")
            }
        }
    }
}

impl std::fmt::Display for DomainClaimRejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DomainClaimRejection::NamespaceNotAllowed { namespace } => write!(
                f,
                "namespace {namespace} is not allowed to add domains to this RelayCluster; ask the cluster administrator to add the namespace to access.allowedNamespaces"
            ),
            DomainClaimRejection::OwnershipNotVerified { domain } => write!(
                f,
                "domain ownership is not verified: the expected TXT record was not found at {OWNERSHIP_CHALLENGE_DNS_LABEL}.{}; publish the record shown in status.ownershipRecord",
                strip_wildcard_prefix(domain)
            ),
            DomainClaimRejection::EveryDomain { namespace } => write!(
                f,
                "the domain `*` is allowed only in the RelayCluster's own namespace, not in {namespace}; specify your domains by name"
            ),
            DomainClaimRejection::DomainConflict { domain, holder } if domain.starts_with("*.") => {
                write!(
                    f,
                    "{domain} conflicts with the older RelayDomain {holder}, which already has \
                     this wildcard or the domain {}; create a RelayDomain for each subdomain that \
                     you need instead",
                    strip_wildcard_prefix(domain)
                )
            }
            DomainClaimRejection::DomainConflict { domain, holder } => write!(
                f,
                "{domain} is already used by the older RelayDomain {holder}; a domain can have only one RelayDomain per cluster"
            ),
            DomainClaimRejection::NetworkNotAllowed { network, .. } => write!(
                f,
                "network `{network}` is not within the RelayCluster's access.networks; add it there, or ask the cluster administrator"
            ),
            DomainClaimRejection::ForeignDomain(error) => write!(f, "{error}"),
            DomainClaimRejection::Invalid { text } => f.write_str(text),
        }
    }
}

/// Returns the TXT value at `_postroad-challenge.<domain>` that proves a namespace's ownership. The
/// same value covers the domain and its wildcard.
pub fn challenge_txt_value(cluster_id: &[u8; 16], namespace: &str, domain: &str) -> String {
    let mut bytes = cluster_id.to_vec();
    // NUL is an unambiguous separator, because neither namespaces nor domains can contain it.
    bytes.extend_from_slice(format!("{namespace}\0{}", strip_wildcard_prefix(domain)).as_bytes());
    let hash = sha256(&bytes);
    // 128 bits suffice, since guessing the value gains nothing.
    let hex = data_encoding::HEXLOWER.encode(&hash[..16]);
    format!("postroad-challenge={hex}")
}

/// Returns true if the namespace may declare domains in this cluster.
pub fn is_namespace_allowed(
    cluster: Cluster<'_>,
    namespace: &str,
    labels: &BTreeMap<String, String>,
) -> bool {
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

/// Evaluates all domain claims of a cluster on Kubernetes and returns the results in input order.
/// The outcome does not depend on that order.
pub fn resolve_domain_claims(
    cluster: Cluster<'_>,
    claims: &[DomainClaim<'_>],
) -> Vec<Result<(), DomainClaimRejection>> {
    let rules = AdmissionRules {
        source: ResourceSource::Kubernetes,
        cluster: Some(cluster),
        limits_own_networks: true,
    };
    (rules.domain_rejections(claims).into_iter())
        .map(|rejections| rejections.into_iter().next().map_or(Ok(()), Err))
        .collect()
}

/// The rules by which domains are admitted.
#[derive(Clone, Copy)]
pub(crate) struct AdmissionRules<'a> {
    /// Tenants on Kubernetes act on their own, so a newer claim never harms an older one. A
    /// directory has one author, and its resources have no age.
    pub source: ResourceSource,
    /// A directory without a RelayCluster restricts no namespace and no network.
    pub cluster: Option<Cluster<'a>>,
    /// `access.networks` also applies to the cluster's own namespace. In a directory, it does only
    /// if the field is written.
    pub limits_own_networks: bool,
}

impl AdmissionRules<'_> {
    /// Returns true if the namespace, which has these labels, may declare resources.
    pub fn admits_namespace(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.cluster
            .is_none_or(|cluster| is_namespace_allowed(cluster, namespace, labels))
    }

    /// Returns all reasons to reject each claim, in input order.
    pub fn domain_rejections(&self, claims: &[DomainClaim<'_>]) -> Vec<Vec<DomainClaimRejection>> {
        let eligible = Vec::from_iter(claims.iter().map(|claim| self.eligible_domain(claim)));
        let has_ages = self.source == ResourceSource::Kubernetes;
        let age = |n: usize| (claims[n].created, claims[n].namespace, claims[n].name);
        let is_rival = |other: usize, n: usize| claims[other].namespace != claims[n].namespace;
        let mut holders: HashMap<&str, usize> = HashMap::new();
        let mut overruled: HashMap<usize, usize> = HashMap::new();
        // Process wildcards after their parent domains.
        for wildcards in [false, true] {
            for (n, domain) in eligible.iter().enumerate() {
                let Some(domain) = domain.as_deref().ok() else {
                    continue;
                };
                if domain.starts_with("*.") != wildcards {
                    continue;
                }
                // A wildcard belongs to its parent domain's holder, unless another namespace claimed
                // it first.
                if wildcards
                    && has_ages
                    && let Some(&other) = holders.get(strip_wildcard_prefix(domain))
                    && is_rival(other, n)
                    && age(other) < age(n)
                {
                    overruled.insert(n, other);
                    continue;
                }
                let holder = holders.entry(domain).or_insert(n);
                if age(n) < age(*holder) {
                    *holder = n;
                }
            }
        }
        let allowed_networks: Vec<IpNet> = (self.cluster.iter())
            .flat_map(|cluster| &cluster.access.networks)
            .filter_map(|text| parse_trusted_network(text).ok())
            .collect();
        let rejections = |(n, domain): (usize, &Result<String, DomainClaimRejection>)| {
            let (claim, mut found) = (&claims[n], Vec::new());
            let domain = match domain {
                Ok(domain) => domain,
                Err(rejection) => return vec![rejection.clone()],
            };
            let holder = overruled.get(&n).or_else(|| holders.get(domain.as_str()));
            if let Some(&holder) = holder.filter(|&&holder| holder != n) {
                return vec![DomainClaimRejection::DomainConflict {
                    domain: domain.clone(),
                    holder: format!("{}/{}", claims[holder].namespace, claims[holder].name),
                }];
            }
            if let Some(cluster) = self.cluster
                && (self.limits_own_networks || claim.namespace != cluster.namespace)
            {
                found.extend(disallowed_networks(claim.spec, &allowed_networks));
            }
            // A newer claim to a sender's domain does not count, or any tenant could get this
            // RelayDomain rejected by adding one. Delivery nodes check against all claims.
            let is_foreign = |declared: &str| {
                let holder = *holders.get(declared)?;
                Some(is_rival(holder, n) && (!has_ages || age(holder) < age(n)))
            };
            let holds = |declared: &str| holders.get(declared).is_some_and(|&it| !is_rival(it, n));
            let sender = find_other_tenants_sender(claim.spec, is_foreign);
            let path = return_path::check_return_path_ownership(claim.spec, holds)
                .err()
                .map(|error| (return_path::RETURN_PATH_FIELD.into(), error.to_string()));
            for (field, text) in sender.into_iter().chain(path) {
                found.push(DomainClaimRejection::ForeignDomain(FieldError {
                    field,
                    text,
                }));
            }
            found
        };
        eligible.iter().enumerate().map(rejections).collect()
    }

    /// Returns the claim's domain if the claim is eligible to compete for it.
    fn eligible_domain(&self, claim: &DomainClaim<'_>) -> Result<String, DomainClaimRejection> {
        if !self.admits_namespace(claim.namespace, claim.labels) {
            let namespace = claim.namespace.into();
            return Err(DomainClaimRejection::NamespaceNotAllowed { namespace });
        }
        let domain = parse_domain_or_wildcard(&claim.spec.domain).map_err(|error| {
            DomainClaimRejection::Invalid {
                text: error.to_string(),
            }
        })?;
        let Some(cluster) = self.cluster else {
            return Ok(domain);
        };
        let every = domain == MATCH_ALL_WILDCARD;
        if every && claim.namespace != cluster.namespace {
            let namespace = claim.namespace.into();
            return Err(DomainClaimRejection::EveryDomain { namespace });
        }
        // `*` has no owner, and only the cluster's administrator can declare it.
        let proof_required = cluster.access.effective_domain_ownership() == DomainOwnership::DNS;
        if proof_required && !claim.ownership_verified && !every {
            Err(DomainClaimRejection::OwnershipNotVerified { domain })
        } else {
            Ok(domain)
        }
    }
}

/// Returns the field and error for a smart host, sender map or header rule that writes a sender in
/// another tenant's domain. `is_foreign` tells whether a declared domain is another tenant's, or
/// returns `None` if it is undeclared.
fn find_other_tenants_sender(
    spec: &RelayDomainSpec,
    is_foreign: impl Fn(&str) -> Option<bool>,
) -> Option<(String, String)> {
    let outbound = spec.outbound.as_ref()?;
    let is_taken = |domain: &str| {
        let nearest = owner_candidate_names(domain).find_map(|one| is_foreign(&one));
        nearest == Some(true)
    };
    let mut written = written_sender_domains(outbound);
    if let Some((field, domain)) = written.find(|(_, domain)| is_taken(domain)) {
        let text = format!(
            "domain {domain} is owned by another namespace; use an address in one of your own \
             domains"
        );
        return Some((field, text));
    }
    let mut hosts = outbound.smart_hosts.iter().enumerate();
    hosts.find_map(|(n, host)| {
        let sender = parse_mail_address(host.sender.as_deref()?).ok()?;
        let domain = Mailbox::parse(&sender, true).ok()?.destination();
        is_taken(domain.as_str()).then(|| {
            let text = format!(
                "sender {sender} is in a domain owned by another namespace; use an address in \
                     one of your own domains"
            );
            (format!("spec.outbound.smartHosts[{n}].sender"), text)
        })
    })
}

/// Returns a rejection for each network outside `allowed_networks`. Invalid networks are reported
/// during compilation.
fn disallowed_networks(
    spec: &RelayDomainSpec,
    allowed_networks: &[IpNet],
) -> Vec<DomainClaimRejection> {
    let networks = spec.outbound.iter().flat_map(|outbound| &outbound.networks);
    let out = |text: &str| {
        parse_trusted_network(text).is_ok_and(|network| {
            !allowed_networks
                .iter()
                .any(|outer| outer.contains(&network))
        })
    };
    networks
        .enumerate()
        .filter(|(_, text)| out(text))
        .map(|(position, text)| DomainClaimRejection::NetworkNotAllowed {
            network: text.clone(),
            position,
        })
        .collect()
}
