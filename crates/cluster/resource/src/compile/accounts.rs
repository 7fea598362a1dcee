//! Accounts of a directory.

use std::collections::HashMap;

use sasl::Verifier;

use super::{AccountFile, Compiler};
use crate::account::normalize_username;
use crate::account_claims::SenderDomains;
use crate::addresses::AddressPattern;
use crate::encode::{self, AccountSecret};
use crate::parse::{Document, Resource, SourceLocation};
use crate::wildcard::{EVERY_DOMAIN, wildcards_of};

impl<'a> Compiler<'a> {
    pub(super) fn find_senders(&mut self, documents: &'a [Document]) {
        for document in documents {
            if let Resource::SubmissionAccount(spec) = &document.resource {
                let senders = spec
                    .senders
                    .iter()
                    .filter_map(|text| AddressPattern::parse(text).ok());
                let tenant = document.tenant.as_str();
                for sender in senders {
                    for wildcard in covering_wildcards(sender.domain()) {
                        self.senders.entry((tenant, wildcard)).or_insert(false);
                    }
                    self.senders.insert((tenant, sender.domain().into()), true);
                }
            }
        }
    }

    /// Returns true if one of the tenant's accounts sends from the declared domain, or from one
    /// that it covers.
    pub(super) fn has_account(&self, tenant: &str, declared: &str) -> bool {
        let find = |domain: String| self.senders.get(&(tenant, domain)).copied();
        find(declared.into()).is_some()
            || covering_wildcards(declared).any(|it| find(it) == Some(true))
    }

    /// Compiles accounts. Runs after the domains, because it checks domain ownership.
    pub(super) fn accounts(&mut self, documents: &'a [Document]) {
        let domains = documents
            .iter()
            .filter_map(|document| match &document.resource {
                Resource::RelayDomain(spec) => Some((document.tenant.as_str(), spec)),
                _ => None,
            });
        let domains = SenderDomains::new(domains);
        let mut names: HashMap<String, &SourceLocation> = HashMap::new();
        for document in documents {
            let Resource::SubmissionAccount(spec) = &document.resource else {
                continue;
            };
            let (place, named) = (&document.place, document.named());
            let secret = AccountSecret::default();
            let username = encode::account_username(named, spec, &secret);
            if let Some(first) = names.get(&normalize_username(&username)) {
                let resource = first.resource.as_deref().unwrap_or_default();
                let text = format!(
                    "`{username}` is the name of {resource} in {} too; write another username here or there",
                    first.at()
                );
                self.problems.push(place.problem("spec.username", text));
            } else {
                names.insert(normalize_username(&username), place);
            }
            let compiled = encode::submission_account(named, spec, &secret);
            let compiled = self.faults(place, compiled);
            self.compiled.documents.extend(compiled);
            if !verifiers_share_salt(&spec.verifiers) {
                let text = "it is hashed with another salt or other iterations than the first, so clients that log in by SCRAM are refused \
                            with this password; `postroad account password` makes two that go together";
                let problem = place.problem("spec.verifiers[1]", text);
                self.compiled.warnings.push(problem);
            }
            if spec.service_account_name.is_some() {
                let text = "there are ServiceAccounts on Kubernetes only; write verifiers, as `postroad account` makes them";
                self.problems
                    .push(place.problem("spec.serviceAccountName", text));
            }
            if let Some(secret_name) = &spec.secret_name {
                self.compiled.accounts.push(AccountFile {
                    namespace: document.tenant.clone(),
                    name: document.name.clone(),
                    secret_name: secret_name.clone(),
                    spec: spec.clone(),
                });
            }
            for refusal in domains.foreign_senders(&document.tenant, spec) {
                self.problems
                    .push(place.problem(refusal.field(), refusal.to_string()));
            }
        }
    }
}

/// The wildcards that cover a domain.
fn covering_wildcards(domain: &str) -> impl Iterator<Item = String> {
    wildcards_of(domain).chain([EVERY_DOMAIN.to_owned()])
}

/// Returns true if all verifiers share a salt. SCRAM sends the salt before it is known which
/// password the client has.
fn verifiers_share_salt(verifiers: &[String]) -> bool {
    let verifiers = verifiers.iter().map(|text| text.parse::<Verifier>());
    let verifiers: Vec<Verifier> = verifiers.flatten().collect();
    verifiers.windows(2).all(|two| two[0].shares_salt(&two[1]))
}
