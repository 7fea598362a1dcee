//! Validates accounts' sender domains and resolves conflicts over usernames and ServiceAccounts.

use std::collections::HashMap;

use crate::account::normalize_username;
use crate::addresses::AddressPattern;
use crate::encode::ResourceSource;
use crate::kind::{RelayDomainSpec, SubmissionAccountSpec};
use crate::wildcard::{DomainDeclaration, DomainDeclarationIndex, parse_domain_or_wildcard};

/// Maps sender domains to the namespaces that own them.
#[derive(Clone, Debug, Default)]
pub struct SenderDomainOwners(DomainDeclarationIndex);

impl SenderDomainOwners {
    /// Builds the map from the accepted RelayDomains and their namespaces.
    pub fn new<'a>(
        domains: impl IntoIterator<Item = (&'a str, &'a RelayDomainSpec)>,
    ) -> SenderDomainOwners {
        let mut all = DomainDeclarationIndex::default();
        for (namespace, spec) in domains {
            if let Ok(domain) = parse_domain_or_wildcard(&spec.domain) {
                all.add(DomainDeclaration {
                    domain: domain.into(),
                    tenant: namespace.into(),
                    inbound: spec.inbound.is_some(),
                    outbound: spec.outbound.is_some(),
                });
            }
        }
        SenderDomainOwners(all)
    }

    /// Returns true if `namespace` owns outbound mail for `domain`. A wildcard is looked up as
    /// written.
    fn is_owned_by(&self, namespace: &str, domain: &str) -> bool {
        let declared = self.0.outbound_declaration_for(domain);
        declared.is_some_and(|declared| *declared.tenant == *namespace)
    }

    /// Returns a rejection for each sender whose domain the namespace does not own. Nodes also
    /// check each address, so the account can still use its other senders.
    fn refusals_for_unowned_senders(
        &self,
        namespace: &str,
        spec: &SubmissionAccountSpec,
    ) -> Vec<AccountRefusal> {
        let numbered = spec.senders.iter().enumerate();
        let foreign = numbered.filter_map(|(position, text)| {
            // Invalid senders are reported during compilation.
            let sender = AddressPattern::parse(text).ok()?;
            let domain = sender.domain();
            (!self.is_owned_by(namespace, domain)).then(|| AccountRefusal::SenderNotAllowed {
                domain: domain.into(),
                namespace: namespace.into(),
                position,
            })
        });
        foreign.collect()
    }
}

/// A SubmissionAccount resource that references this cluster, as input to conflict resolution.
#[derive(Clone, Copy, Debug)]
pub struct AccountCandidate<'a> {
    /// The account's namespace.
    pub namespace: &'a str,
    /// The account's resource name.
    pub name: &'a str,
    /// `metadata.creationTimestamp`, seconds since 1970. In a directory, the resource's position.
    pub created: i64,
    /// The account's login name ([`crate::encode::account_username`]).
    pub username: &'a str,
    /// The username that the account's status shows as accepted. The account keeps it even against
    /// older accounts.
    pub accepted_as: Option<&'a str>,
    /// The account's spec.
    pub spec: &'a SubmissionAccountSpec,
}

/// Why an account is rejected, wholly or in part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccountRefusal {
    /// Another account has the same username.
    UsernameConflict {
        /// The conflicting username.
        username: String,
        /// `namespace/name` of the account that holds the username.
        holder: String,
    },
    /// Another account uses the same ServiceAccount.
    ServiceAccountConflict {
        /// The ServiceAccount.
        qualified_service_account_name: String,
        /// `namespace/name` of the account that holds the ServiceAccount.
        holder: String,
    },
    /// The part of the username after `@` is neither the namespace nor one of its domains.
    UsernameNotAllowed {
        /// The rejected username.
        username: String,
        /// The account's namespace.
        namespace: String,
    },
    /// The account may not send from a domain.
    SenderNotAllowed {
        /// The domain.
        domain: String,
        /// The account's namespace.
        namespace: String,
        /// Position in `spec.senders`.
        position: usize,
    },
}

impl AccountRefusal {
    /// Returns true if the account must not be published to nodes. Otherwise it is published and
    /// the rejected part has no effect.
    pub fn blocks_publishing(&self) -> bool {
        !matches!(self, AccountRefusal::SenderNotAllowed { .. })
    }

    /// Returns the path of the offending field.
    pub fn field_path(&self) -> String {
        match self {
            AccountRefusal::UsernameConflict { .. } | AccountRefusal::UsernameNotAllowed { .. } => {
                "spec.username".into()
            }
            AccountRefusal::ServiceAccountConflict { .. } => "spec.serviceAccountName".into(),
            AccountRefusal::SenderNotAllowed { position, .. } => {
                format!("spec.senders[{position}]")
            }
        }
    }
}

impl std::fmt::Display for AccountRefusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            AccountRefusal::UsernameConflict { username, holder } => write!(
                f,
                "username `{username}` is already used by account {holder}; choose a different \
                 username"
            ),
            AccountRefusal::ServiceAccountConflict {
                qualified_service_account_name,
                holder,
            } => write!(
                f,
                "ServiceAccount {qualified_service_account_name} is already used by account \
                 {holder}; a ServiceAccount can be used by only one account"
            ),
            AccountRefusal::UsernameNotAllowed {
                username,
                namespace,
            } => write!(
                f,
                "username `{username}` is not allowed: the part after `@` must be the namespace ({namespace}) or a domain that this namespace may send from"
            ),
            AccountRefusal::SenderNotAllowed {
                domain, namespace, ..
            } => write!(
                f,
                "namespace {namespace} may not send mail from {domain}; create a RelayDomain in that namespace with `domain: {domain}` and `outbound: {{}}`"
            ),
        }
    }
}

/// Validates all accounts of a cluster and returns each one's rejections, in input order. The
/// outcome does not depend on that order.
pub fn validate_accounts(
    domains: &SenderDomainOwners,
    claims: &[AccountCandidate<'_>],
    source: ResourceSource,
) -> Vec<Vec<AccountRefusal>> {
    // Prevent squatting on usernames in another tenant's namespace or domain. A directory has one
    // author, who may choose any name.
    let is_own = |claim: &AccountCandidate<'_>| match claim.username.rsplit_once('@') {
        None => true,
        Some(_) if source == ResourceSource::Files => true,
        Some((_, suffix)) => {
            let domain = parse_domain_or_wildcard(suffix);
            let is_domain =
                domain.is_ok_and(|domain| domains.is_owned_by(claim.namespace, &domain));
            suffix.eq_ignore_ascii_case(claim.namespace) || is_domain
        }
    };
    // An older account that changes its name must not displace the account that uses the name.
    let has_name = |claim: &AccountCandidate<'_>| {
        claim
            .accepted_as
            .is_some_and(|name| normalize_username(name) == normalize_username(claim.username))
    };
    let names = resolve_name_conflicts(claims, has_name, |claim| {
        is_own(claim).then(|| normalize_username(claim.username))
    });
    let service_accounts = resolve_name_conflicts(claims, |_| false, service_account);
    let refusals_for = |claim: &AccountCandidate<'_>| {
        let is_other = |holder: &&AccountCandidate<'_>| {
            oldest_first_sort_key(holder) != oldest_first_sort_key(claim)
        };
        let place = |holder: &AccountCandidate<'_>| format!("{}/{}", holder.namespace, holder.name);
        let username = claim.username.to_owned();
        let of_name = match names.get(&normalize_username(claim.username)).copied() {
            _ if !is_own(claim) => Some(AccountRefusal::UsernameNotAllowed {
                username,
                namespace: claim.namespace.into(),
            }),
            holder => holder
                .filter(is_other)
                .map(|holder| AccountRefusal::UsernameConflict {
                    username,
                    holder: place(holder),
                }),
        };
        let holder = service_account(claim).and_then(|name| service_accounts.get(&name).copied());
        let of_service_account = holder.filter(is_other).map(|holder| {
            let qualified_service_account_name = claim.spec.service_account_name.clone();
            AccountRefusal::ServiceAccountConflict {
                qualified_service_account_name: qualified_service_account_name.unwrap_or_default(),
                holder: place(holder),
            }
        });
        let senders = domains.refusals_for_unowned_senders(claim.namespace, claim.spec);
        let refusals = of_name.into_iter().chain(of_service_account);
        refusals.chain(senders).collect()
    };
    claims.iter().map(refusals_for).collect()
}

fn oldest_first_sort_key<'a>(claim: &AccountCandidate<'a>) -> (i64, &'a str, &'a str) {
    (claim.created, claim.namespace, claim.name)
}

fn service_account(claim: &AccountCandidate<'_>) -> Option<String> {
    let name = claim.spec.service_account_name.as_ref()?;
    Some(format!("{}/{name}", claim.namespace))
}

/// Maps each claimed name to the account that wins it: the one that already holds the name, or else
/// the oldest.
fn resolve_name_conflicts<'c, 'a>(
    claims: &'c [AccountCandidate<'a>],
    has_name: impl Fn(&AccountCandidate<'_>) -> bool,
    name_of: impl Fn(&AccountCandidate<'_>) -> Option<String>,
) -> HashMap<String, &'c AccountCandidate<'a>> {
    let mut holders: HashMap<String, &AccountCandidate<'a>> = HashMap::new();
    for claim in claims {
        if let Some(name) = name_of(claim) {
            let holder = holders.entry(name).or_insert(claim);
            if (!has_name(claim), oldest_first_sort_key(claim))
                < (!has_name(holder), oldest_first_sort_key(holder))
            {
                *holder = claim;
            }
        }
    }
    holders
}
