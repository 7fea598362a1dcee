//! Tokens of ServiceAccounts, with which pods log in without a password.

use std::sync::Arc;

use mail::Reply;
use resource::{Account, Catalog};
use token::{Requirements, ServiceAccount};

use crate::{Refusal, Verdict};

/// Whom a token must be for: one that a pod has for the API server would let us act as the pod there.
const AUDIENCE: &str = "postroad";

/// Whether this is a token, and no password that somebody thought of. Clients that know no other way send it as one.
pub fn is_token(password: &str) -> bool {
    // How the JSON of its first part begins, in base64.
    password.starts_with("eyJ") && password.matches('.').count() == 2
}

/// AUTH with a token: whose it is, at `now` in seconds since 1970. The username may be any that is no other account's.
///
/// # Errors
/// 535 5.7.8.
pub fn bearer(catalog: &Catalog, username: &str, token: &str, now: u64) -> Verdict<Arc<Account>> {
    let found = account_of(catalog, username, token, now);
    found.map_err(|reason| Refusal::new(Reply::auth_failed(), reason))
}

fn account_of(
    catalog: &Catalog,
    username: &str,
    token: &str,
    now: u64,
) -> Result<Arc<Account>, String> {
    let issuer = catalog.token_issuer();
    let issuer = issuer.ok_or("this cluster does not take tokens")?;
    let wanted = Requirements {
        issuer: &issuer.issuer,
        audience: AUDIENCE,
        now,
        lifetime_max: catalog.token_lifetime_max().as_secs(),
    };
    let subject = token::verify(token, &issuer.keys, wanted);
    let subject = subject.map_err(|fault| format!("the token cannot be used: {fault}"))?;
    let found = ServiceAccount::from_subject(&subject);
    let found = found.ok_or("the token is that of no ServiceAccount")?;
    let account = catalog.account_by_service_account(found.namespace, found.name);
    let account = account.ok_or_else(|| {
        let ServiceAccount { namespace, name } = found;
        format!("no account is for the ServiceAccount {name} of {namespace}")
    })?;
    match catalog.account(username) {
        Some(named) if named.name != account.name => Err(format!(
            "the token is that of {}, and the username another account's",
            account.name
        )),
        _ => Ok(account.clone()),
    }
}
