//! Authenticates HTTP requests by API key, access key ID or ServiceAccount token.
//!
//! Each function returns the account with only the credential that was used, so the later checks of
//! a request fail once that credential is removed. Call [`crate::check_login`] next.

use std::net::IpAddr;
use std::sync::Arc;

use message::Reply;
use resource::{Account, Catalog};
use sasl::Secret;
use sasl::api_key::AccountTag;

use crate::account::is_in_cleartext_login_network;
use crate::{ClientContext, PolicyResult, Refusal, authenticate_bearer, looks_like_jwt};

/// SendGrid's SDK for Node.js prints a warning unless a key starts with this, so a key may.
const SENDGRID_KEY_PREFIX: &str = "SG.";

/// Returns true if the connection is private enough for a key or token.
pub fn may_send_key(client: &ClientContext) -> bool {
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    client.tls || client.address.is_some_and(is_loopback) || is_in_cleartext_login_network(client)
}

/// Returns the account of an API key or ServiceAccount token at `now`, in Unix seconds.
///
/// # Errors
/// 535 5.7.8.
pub fn authenticate_http_bearer(
    catalog: &Catalog,
    token: &str,
    now: u64,
) -> PolicyResult<Arc<Account>> {
    if looks_like_jwt(token) {
        Ok(authenticate_bearer(catalog, "", token, now)?.logged_in_with(None))
    } else {
        authenticate_api_key(catalog, token)
    }
}

/// Returns the account of an API key.
///
/// # Errors
/// 535 5.7.8.
pub fn authenticate_api_key(catalog: &Catalog, key: &str) -> PolicyResult<Arc<Account>> {
    let key = key.strip_prefix(SENDGRID_KEY_PREFIX).unwrap_or(key);
    let tag = AccountTag::of_key(key).ok_or_else(|| refusal("not a Postroad API key"))?;
    let mut logins = catalog.api_key_logins(tag).iter();
    let found = logins.find(|login| login.api_keys.iter().any(|hash| hash.matches_key(key)));
    found
        .cloned()
        .ok_or_else(|| refusal("unknown or revoked API key"))
}

/// Returns the account of an access key ID, and the secret access key. The ID alone proves nothing:
/// the caller must verify the request's signature with the secret.
///
/// # Errors
/// 535 5.7.8.
pub fn authenticate_access_key(
    catalog: &Catalog,
    id: &str,
) -> PolicyResult<(Arc<Account>, Secret)> {
    let tag = AccountTag::of_access_key_id(id);
    let tag = tag.ok_or_else(|| refusal("not a Postroad access key ID"))?;
    let found = catalog.api_key_logins(tag).iter().find_map(|login| {
        let secret = login.api_keys.first()?.secret_access_key(id)?;
        Some((login.clone(), secret))
    });
    found.ok_or_else(|| refusal("unknown or revoked access key ID"))
}

fn refusal(reason: &str) -> Refusal {
    Refusal::new(Reply::auth_failed(), reason)
}
