//! Compiles accounts into config documents for edge nodes. Pure. Applies the rules of `postroad
//! apply`, plus namespace admission and the contents of the accounts' Secrets.

use std::collections::BTreeSet;

use resource::encode::{self, AccountSecret, ResourceId};
use resource::{
    AccountClaim, AccountRefusal, AccountState, Cluster, Document, Refusal, SenderDomains,
    SubmissionAccount, validate_accounts,
};

use super::compile::{Labels, admits, join_faults, named};
use super::secrets::SecretValue;
use crate::conditions::{Reason, is_true};

/// An account and the result of reading its Secret, or `None` if it names no Secret.
pub type AccountLogin<'a> = (&'a SubmissionAccount, Option<SecretValue<AccountSecret>>);

/// A condition reason with a human-readable message.
pub type Problem = (Reason, String);

/// The outcome of compiling one account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The name that clients log in with.
    pub username: String,
    /// Why the account was rejected, in which case edge nodes do not get it.
    pub refusal: Option<Problem>,
    /// A problem that limits an accepted account.
    pub fault: Option<Problem>,
    /// The key of the account's config document. Nodes may lack the document if the Secret has
    /// never been read.
    pub document: Option<String>,
}

/// The compiled accounts of a cluster.
#[derive(Default)]
pub struct Accounts {
    /// The account documents, whether changed or not.
    pub documents: Vec<Document>,
    /// Keys of documents that nodes keep unchanged.
    pub kept: BTreeSet<String>,
    /// The outcome for each account, in input order.
    pub verdicts: Vec<Verdict>,
}

/// Compiles all accounts of a cluster. `domains` holds the owners of the accepted domains.
/// `issuer_error` is the reason why ServiceAccount tokens cannot be verified, if any.
pub fn compile(
    home: Cluster<'_>,
    labels: &Labels,
    domains: &SenderDomains,
    accounts: &[AccountLogin<'_>],
    issuer_error: Option<&String>,
) -> Accounts {
    let none = AccountSecret::default();
    let secrets: Vec<&AccountSecret> = accounts
        .iter()
        .map(|(_, found)| found.as_ref().and_then(SecretValue::value).unwrap_or(&none))
        .collect();
    let usernames: Vec<String> = accounts
        .iter()
        .zip(&secrets)
        .map(|((account, found), secret)| username(account, found.as_ref(), secret))
        .collect();
    // An account that is not admitted does not reserve its username.
    let is_admitted = |account: &SubmissionAccount| admits(home, labels, namespace(account));
    let admitted = accounts.iter().zip(&usernames);
    let admitted = admitted.filter(|((account, _), _)| is_admitted(account));
    let claims: Vec<AccountClaim<'_>> = admitted
        .map(|((account, _), username)| claim(account, username))
        .collect();
    let mut judged = validate_accounts(domains, &claims).into_iter();
    let mut all = Accounts::default();
    for (((account, found), secret), username) in accounts.iter().zip(secrets).zip(usernames) {
        let refusals = if is_admitted(account) {
            judged.next().unwrap_or_default()
        } else {
            let namespace = namespace(account).to_owned();
            let refusal = Refusal::NamespaceNotAllowed { namespace };
            let trouble = (Reason::NamespaceNotAllowed, refusal.to_string());
            all.verdicts.push(Verdict::refused(username, trouble));
            continue;
        };
        let mut verdict = all.compile_account(account, found.as_ref(), secret, username, &refusals);
        if let Some(text) = issuer_error.filter(|_| account.spec.service_account_name.is_some()) {
            verdict.fault = Some((Reason::TokenIssuerUnknown, text.clone()));
        }
        all.verdicts.push(verdict);
    }
    all
}

impl Accounts {
    fn compile_account(
        &mut self,
        account: &SubmissionAccount,
        found: Option<&SecretValue<AccountSecret>>,
        secret: &AccountSecret,
        username: String,
        refusals: &[AccountRefusal],
    ) -> Verdict {
        let of = name_of(account);
        let document = match encode::submission_account(of, &account.spec, secret) {
            Ok(document) => document,
            Err(faults) => {
                return Verdict::refused(username, (Reason::Invalid, join_faults(&faults)));
            }
        };
        let name_refusal = refusals.iter().find(|one| one.blocks_publishing());
        // Reject an account if all its senders were rejected, since it could send nothing.
        let sender_refusal = refusals.first();
        let sender_refusal =
            sender_refusal.filter(|_| refusals.len() >= account.spec.senders.len());
        if let Some(refusal) = name_refusal.or(sender_refusal) {
            return Verdict::refused(username, trouble(refusal));
        }
        let unread = found.and_then(SecretValue::fault);
        let unread = unread.map(|text| (Reason::SecretUnreadable, text.to_owned()));
        let key = document.key.to_string();
        let is_active = account.spec.state == AccountState::Active;
        match found {
            // The passwords are unknown here, so nodes keep their copy. A suspension is still sent.
            Some(SecretValue::Unreadable(_, None)) if is_active => {
                self.kept.insert(key.clone());
            }
            _ => self.documents.push(document),
        }
        Verdict {
            username,
            refusal: None,
            fault: unread.or_else(|| refusals.first().map(trouble)),
            document: Some(key),
        }
    }
}

impl Verdict {
    fn refused(username: String, refusal: Problem) -> Verdict {
        Verdict {
            username,
            refusal: Some(refusal),
            fault: None,
            document: None,
        }
    }
}

fn trouble(refusal: &AccountRefusal) -> Problem {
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
    found: Option<&SecretValue<AccountSecret>>,
    secret: &AccountSecret,
) -> String {
    let status = account.status.as_ref();
    let known = status.and_then(|status| status.username.clone());
    match (found, known) {
        (Some(SecretValue::Unreadable(_, None)), Some(known))
            if account.spec.username.is_none() =>
        {
            known
        }
        _ => encode::account_username(name_of(account), &account.spec, secret),
    }
}

fn namespace(account: &SubmissionAccount) -> &str {
    account.metadata.namespace.as_deref().unwrap_or_default()
}

fn name_of(account: &SubmissionAccount) -> ResourceId<'_> {
    let meta = &account.metadata;
    named(
        meta.namespace.as_deref(),
        meta.name.as_deref(),
        meta.generation,
    )
}

fn claim<'a>(account: &'a SubmissionAccount, username: &'a str) -> AccountClaim<'a> {
    let created = account.metadata.creation_timestamp.as_ref();
    let status = account.status.as_ref();
    let accepted = status.filter(|status| is_true(&status.conditions, "Accepted"));
    AccountClaim {
        namespace: namespace(account),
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
