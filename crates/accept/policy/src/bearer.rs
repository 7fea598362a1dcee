//! Passwordless login for pods with ServiceAccount tokens.

use std::sync::Arc;

use message::Reply;
use resource::{Account, Catalog};
use sasl::token::{Requirements, ServiceAccount};

use crate::{Refusal, Verdict};

/// The required token audience. Accepting a pod's API server token would let us impersonate the
/// pod.
const AUDIENCE: &str = "postroad";

/// Returns true if `password` looks like a JWT. Clients without OAuth support send their token as
/// the password.
pub fn is_token(password: &str) -> bool {
    // `eyJ` is the base64 start of the JWT's JSON header.
    password.starts_with("eyJ") && password.matches('.').count() == 2
}

/// Returns the account that a bearer token authenticates at `now`, in Unix seconds. The username
/// may be anything except another account's.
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
    let subject = sasl::token::verify(token, &issuer.keys, wanted);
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
