//! Which accounts count: whose domains they send from, and who has a name to log in with.

use std::collections::HashMap;

use crate::account::normalize_username;
use crate::addresses::AddressPattern;
use crate::kind::{RelayDomainSpec, SubmissionAccountSpec};
use crate::wildcard::{Declarations, DomainDeclaration, parse_declared};

/// Whose the domains are that mail is sent from.
#[derive(Clone, Debug, Default)]
pub struct SenderDomains(Declarations);

impl SenderDomains {
    /// Of RelayDomains that count, each with its namespace.
    pub fn new<'a>(
        domains: impl IntoIterator<Item = (&'a str, &'a RelayDomainSpec)>,
    ) -> SenderDomains {
        let mut all = Declarations::default();
        for (namespace, spec) in domains {
            if let Ok(domain) = parse_declared(&spec.domain) {
                all.add(DomainDeclaration {
                    domain: domain.into(),
                    tenant: namespace.into(),
                    inbound: spec.inbound.is_some(),
                    outbound: spec.outbound.is_some(),
                });
            }
        }
        SenderDomains(all)
    }

    /// Mail from the domain is the namespace's. A wildcard is asked for as it is written.
    fn is_owned_by(&self, namespace: &str, domain: &str) -> bool {
        let declared = self.0.sender(domain);
        declared.is_some_and(|declared| *declared.tenant == *namespace)
    }

    /// The senders of an account whose domains are not its namespace's. Nodes hold each address against the domains too, so one such
    /// sender does not keep the account from sending as the others.
    pub fn foreign_senders(
        &self,
        namespace: &str,
        spec: &SubmissionAccountSpec,
    ) -> Vec<AccountRefusal> {
        let numbered = spec.senders.iter().enumerate();
        let foreign = numbered.filter_map(|(position, text)| {
            // What is no sender at all is refused where it is compiled.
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

/// A SubmissionAccount that refers to the cluster.
#[derive(Clone, Copy, Debug)]
pub struct AccountClaim<'a> {
    /// Its namespace.
    pub namespace: &'a str,
    /// Its name.
    pub name: &'a str,
    /// `metadata.creationTimestamp`, seconds since 1970.
    pub created: i64,
    /// Name that it logs in with ([`crate::encode::account_username`]).
    pub username: &'a str,
    /// The name with which its status says that it is accepted. It keeps that name against older accounts.
    pub accepted_as: Option<&'a str>,
    /// What it says.
    pub spec: &'a SubmissionAccountSpec,
}

/// Why an account does not count, or not as it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccountRefusal {
    /// Another account has its name.
    UsernameConflict {
        /// The name.
        username: String,
        /// `namespace/name` of the one that counts.
        holder: String,
    },
    /// Another account has its ServiceAccount.
    ServiceAccountConflict {
        /// The ServiceAccount.
        service_account: String,
        /// `namespace/name` of the one that counts.
        holder: String,
    },
    /// What stands behind the `@` of its name is somebody else's.
    UsernameNotAllowed {
        /// The name.
        username: String,
        /// Whose the account is.
        namespace: String,
    },
    /// It may not send from a domain.
    SenderNotAllowed {
        /// The domain.
        domain: String,
        /// Whose the account is.
        namespace: String,
        /// Position in `spec.senders`.
        position: usize,
    },
}

impl AccountRefusal {
    /// Nodes do not get the account. Else they do, and what was refused is of no effect there.
    pub fn blocks_publishing(&self) -> bool {
        !matches!(self, AccountRefusal::SenderNotAllowed { .. })
    }

    /// The field that it is about.
    pub fn field(&self) -> String {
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
                "`{username}` is the name of {holder} already; choose another username"
            ),
            AccountRefusal::ServiceAccountConflict {
                service_account,
                holder,
            } => write!(
                f,
                "ServiceAccount {service_account} logs in as {holder} already, which is older; a ServiceAccount has one account"
            ),
            AccountRefusal::UsernameNotAllowed {
                username,
                namespace,
            } => write!(
                f,
                "behind the `@` of `{username}` stands neither {namespace} nor a domain that {namespace} sends from; choose another username"
            ),
            AccountRefusal::SenderNotAllowed {
                domain, namespace, ..
            } => write!(
                f,
                "namespace {namespace} does not send from {domain}: write a RelayDomain there with `domain: {domain}` and `outbound: {{}}`"
            ),
        }
    }
}

/// Judges all accounts of one cluster; the answers are in their order, each empty where nothing is wrong. Whatever order they come in,
/// the same accounts count.
pub fn validate_accounts(
    domains: &SenderDomains,
    claims: &[AccountClaim<'_>],
) -> Vec<Vec<AccountRefusal>> {
    // Who writes somebody else's name first must not keep it from him.
    let is_own = |claim: &AccountClaim<'_>| match claim.username.rsplit_once('@') {
        None => true,
        Some((_, suffix)) => {
            let domain = parse_declared(suffix);
            let is_domain =
                domain.is_ok_and(|domain| domains.is_owned_by(claim.namespace, &domain));
            suffix.eq_ignore_ascii_case(claim.namespace) || is_domain
        }
    };
    // An older account that changes its name must not displace the account that uses the name.
    let has_name = |claim: &AccountClaim<'_>| {
        claim
            .accepted_as
            .is_some_and(|name| normalize_username(name) == normalize_username(claim.username))
    };
    let names = holders(claims, has_name, |claim| {
        is_own(claim).then(|| normalize_username(claim.username))
    });
    let service_accounts = holders(claims, |_| false, service_account);
    let judge = |claim: &AccountClaim<'_>| {
        let is_other = |holder: &&AccountClaim<'_>| age(holder) != age(claim);
        let place = |holder: &AccountClaim<'_>| format!("{}/{}", holder.namespace, holder.name);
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
            let service_account = claim.spec.service_account_name.clone();
            AccountRefusal::ServiceAccountConflict {
                service_account: service_account.unwrap_or_default(),
                holder: place(holder),
            }
        });
        let senders = domains.foreign_senders(claim.namespace, claim.spec);
        let refusals = of_name.into_iter().chain(of_service_account);
        refusals.chain(senders).collect()
    };
    claims.iter().map(judge).collect()
}

fn age<'a>(claim: &AccountClaim<'a>) -> (i64, &'a str, &'a str) {
    (claim.created, claim.namespace, claim.name)
}

fn service_account(claim: &AccountClaim<'_>) -> Option<String> {
    let name = claim.spec.service_account_name.as_ref()?;
    Some(format!("{}/{name}", claim.namespace))
}

/// The claim that gets each name: one that has it already, else the oldest.
fn holders<'c, 'a>(
    claims: &'c [AccountClaim<'a>],
    has_name: impl Fn(&AccountClaim<'_>) -> bool,
    name_of: impl Fn(&AccountClaim<'_>) -> Option<String>,
) -> HashMap<String, &'c AccountClaim<'a>> {
    let mut holders: HashMap<String, &AccountClaim<'a>> = HashMap::new();
    for claim in claims {
        if let Some(name) = name_of(claim) {
            let holder = holders.entry(name).or_insert(claim);
            if (!has_name(claim), age(claim)) < (!has_name(holder), age(holder)) {
                *holder = claim;
            }
        }
    }
    holders
}
