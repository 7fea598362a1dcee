//! Compiles accounts into config documents for edge nodes. Pure. Applies the rules of `postroad
//! apply`, plus namespace admission and the contents of the accounts' Secrets.

use std::collections::BTreeSet;

use resource::encode::{self, AccountSecret, ResourceId, ResourceSource};
use resource::{
    AccountCandidate, AccountRefusal, AccountState, Cluster, Document, DomainClaimRejection,
    SenderDomainOwners, SubmissionAccount, validate_accounts,
};

use super::compile::{NamespaceLabels, admits_namespace, join_field_errors, resource_id};
use super::secrets::SecretValue;
use crate::conditions::{Reason, is_true};

/// An account and the result of reading its Secret, or `None` if it names no Secret.
pub type AccountWithSecret<'a> = (&'a SubmissionAccount, Option<SecretValue<AccountSecret>>);

/// A condition reason with a human-readable message.
pub type ReasonAndMessage = (Reason, String);

/// The outcome of compiling one account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountCompileResult {
    /// The name that clients log in with.
    pub username: String,
    /// Why the account was rejected, in which case edge nodes do not get it.
    pub refusal: Option<ReasonAndMessage>,
    /// A problem that does not reject the account but keeps it from being ready, such as an
    /// unreadable Secret or one disallowed sender.
    pub fault: Option<ReasonAndMessage>,
    /// The key of the account's config document. Nodes may lack the document if the Secret has
    /// never been read.
    pub document: Option<String>,
}

/// The compiled accounts of a cluster.
#[derive(Default)]
pub struct CompiledAccounts {
    /// The account documents, whether changed or not.
    pub documents: Vec<Document>,
    /// Keys of account documents that could not be built now, for which nodes keep their current
    /// copy.
    pub kept_keys: BTreeSet<String>,
    /// The outcome for each account, in input order.
    pub outcomes: Vec<AccountCompileResult>,
}

/// Compiles all accounts of a cluster. `domains` holds the owners of the accepted domains.
/// `issuer_error` is the reason why ServiceAccount tokens cannot be verified, if any.
pub fn compile(
    cluster: Cluster<'_>,
    labels: &NamespaceLabels,
    domains: &SenderDomainOwners,
    accounts: &[AccountWithSecret<'_>],
    issuer_error: Option<&String>,
) -> CompiledAccounts {
    let none = AccountSecret::default();
    let secrets: Vec<&AccountSecret> = accounts
        .iter()
        .map(|(_, secret_value)| {
            secret_value
                .as_ref()
                .and_then(SecretValue::current_or_previous)
                .unwrap_or(&none)
        })
        .collect();
    let usernames: Vec<String> = accounts
        .iter()
        .zip(&secrets)
        .map(|((account, secret_value), secret)| username(account, secret_value.as_ref(), secret))
        .collect();
    // An account from a namespace that the cluster does not allow does not reserve its username.
    let is_admitted =
        |account: &SubmissionAccount| admits_namespace(cluster, labels, account_namespace(account));
    let admitted = accounts.iter().zip(&usernames);
    let admitted = admitted.filter(|((account, _), _)| is_admitted(account));
    let claims: Vec<AccountCandidate<'_>> = admitted
        .map(|((account, _), username)| username_claim(account, username))
        .collect();
    let mut judged = validate_accounts(domains, &claims, ResourceSource::Kubernetes).into_iter();
    let mut all = CompiledAccounts::default();
    for (((account, secret_value), secret), username) in accounts.iter().zip(secrets).zip(usernames)
    {
        let refusals = if is_admitted(account) {
            judged.next().unwrap_or_default()
        } else {
            let namespace = account_namespace(account).to_owned();
            let refusal = DomainClaimRejection::NamespaceNotAllowed { namespace };
            let trouble = (Reason::NamespaceNotAllowed, refusal.to_string());
            all.outcomes
                .push(AccountCompileResult::rejected(username, trouble));
            continue;
        };
        let mut verdict =
            all.compile_account(account, secret_value.as_ref(), secret, username, &refusals);
        if let Some(text) = issuer_error.filter(|_| account.spec.service_account_name.is_some()) {
            verdict.fault = Some((Reason::TokenIssuerUnknown, text.clone()));
        }
        all.outcomes.push(verdict);
    }
    all
}

impl CompiledAccounts {
    fn compile_account(
        &mut self,
        account: &SubmissionAccount,
        secret_value: Option<&SecretValue<AccountSecret>>,
        secret: &AccountSecret,
        username: String,
        refusals: &[AccountRefusal],
    ) -> AccountCompileResult {
        let of = resource_id_of(account);
        let document = match encode::encode_submission_account(of, &account.spec, secret) {
            Ok(document) => document,
            Err(faults) => {
                return AccountCompileResult::rejected(
                    username,
                    (Reason::Invalid, join_field_errors(&faults)),
                );
            }
        };
        let name_refusal = refusals.iter().find(|one| one.blocks_publishing());
        // Reject an account if all its senders were rejected, since it could send nothing.
        let sender_refusal = refusals.first();
        let sender_refusal =
            sender_refusal.filter(|_| refusals.len() >= account.spec.senders.len());
        if let Some(refusal) = name_refusal.or(sender_refusal) {
            return AccountCompileResult::rejected(username, refusal_reason_and_message(refusal));
        }
        let unread = secret_value.and_then(SecretValue::error_message);
        let unread = unread.map(|text| (Reason::SecretUnreadable, text.to_owned()));
        let key = document.key.to_string();
        let is_active = account.spec.state == AccountState::Active;
        match secret_value {
            // The Secret has never been read, so nodes keep their current copy of the account. A
            // suspended account is still sent.
            Some(SecretValue::Unreadable(_, None)) if is_active => {
                self.kept_keys.insert(key.clone());
            }
            _ => self.documents.push(document),
        }
        AccountCompileResult {
            username,
            refusal: None,
            fault: unread.or_else(|| refusals.first().map(refusal_reason_and_message)),
            document: Some(key),
        }
    }
}

impl AccountCompileResult {
    fn rejected(username: String, refusal: ReasonAndMessage) -> AccountCompileResult {
        AccountCompileResult {
            username,
            refusal: Some(refusal),
            fault: None,
            document: None,
        }
    }
}

fn refusal_reason_and_message(refusal: &AccountRefusal) -> ReasonAndMessage {
    let reason = match refusal {
        AccountRefusal::UsernameConflict { .. } => Reason::UsernameConflict,
        AccountRefusal::UsernameNotAllowed { .. } => Reason::UsernameNotAllowed,
        AccountRefusal::ServiceAccountConflict { .. } => Reason::ServiceAccountConflict,
        AccountRefusal::SenderNotAllowed { .. } => Reason::SenderNotAllowed,
    };
    (reason, refusal.to_string())
}

/// Returns the account's login name. Falls back to the status if the name may come from a Secret
/// that has never been read.
fn username(
    account: &SubmissionAccount,
    secret_value: Option<&SecretValue<AccountSecret>>,
    secret: &AccountSecret,
) -> String {
    let status = account.status.as_ref();
    let known = status.and_then(|status| status.username.clone());
    match (secret_value, known) {
        (Some(SecretValue::Unreadable(_, None)), Some(known))
            if account.spec.username.is_none() =>
        {
            known
        }
        _ => encode::account_username(resource_id_of(account), &account.spec, secret),
    }
}

fn account_namespace(account: &SubmissionAccount) -> &str {
    account.metadata.namespace.as_deref().unwrap_or_default()
}

fn resource_id_of(account: &SubmissionAccount) -> ResourceId<'_> {
    let meta = &account.metadata;
    resource_id(
        meta.namespace.as_deref(),
        meta.name.as_deref(),
        meta.generation,
    )
}

fn username_claim<'a>(account: &'a SubmissionAccount, username: &'a str) -> AccountCandidate<'a> {
    let created = account.metadata.creation_timestamp.as_ref();
    let status = account.status.as_ref();
    let accepted = status.filter(|status| is_true(&status.conditions, "Accepted"));
    AccountCandidate {
        namespace: account_namespace(account),
        name: account.metadata.name.as_deref().unwrap_or_default(),
        created: created.map_or(0, |time| time.0.as_second()),
        username,
        accepted_as: accepted.and_then(|status| status.username.as_deref()),
        spec: &account.spec,
    }
}

#[cfg(test)]
#[path = "accounts_tests.rs"]
mod tests;
