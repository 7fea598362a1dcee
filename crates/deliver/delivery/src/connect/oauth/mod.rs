//! OAuth 2.0 access tokens for smart hosts.
//!
//! ```text
//! form.rs       builds the token request for each kind of credential
//! assertion.rs  JWTs that replace a client secret
//! fetch.rs      sends the request over HTTPS
//! response.rs   parses the response
//! error.rs      token request errors
//! ```
//!
//! **Invariant:** a tenant's request goes only to an address that was checked. The host name is not
//! resolved again, even by a proxy.

mod assertion;
mod error;
mod fetch;
mod form;
mod response;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::http::{Dialer, Url};
use parking_lot::Mutex;
use resource::OAuthClient;
use sasl::Secret;

use crate::clock::now;
use crate::connect::credentials::SmartHostCredential;
use crate::connect::tls::NextHopTls;
use error::TokenError;
use form::TokenRequest;

/// A token is refreshed this long before it expires, or at half its lifetime if that is shorter, so
/// that running sessions can finish.
const TOKEN_REFRESH_MARGIN: Duration = Duration::from_secs(60);
/// Backoff per client after a failed token request.
const TOKEN_REQUEST_BACKOFF: Duration = Duration::from_secs(15);
/// Maximum clients with cached tokens. Beyond this the cache is cleared, which costs one request
/// each.
const CACHED_CLIENTS_MAX: usize = 10_000;

/// An access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AccessToken {
    pub(crate) text: Secret,
    /// When the token expires.
    pub(crate) ends: Instant,
    /// When the token should be refreshed.
    renew: Instant,
    /// Whether the token was just fetched rather than cached.
    pub(crate) is_new: bool,
}

/// The parts of a node that are needed to reach a token endpoint.
#[derive(Clone, Copy)]
pub(crate) struct TokenFetchContext<'n> {
    pub(crate) tls: &'n NextHopTls,
    pub(crate) dialer: Dialer<'n>,
    /// Whether endpoints may be on loopback or private networks.
    pub(crate) allow_private: bool,
    /// Path of the node's workload identity token. `None` for a tenant's login, whose token
    /// endpoint must not receive that token.
    pub(crate) federated_token_file: Option<&'n Path>,
}

/// A cache of access tokens by OAuth client.
#[derive(Debug, Default)]
pub(crate) struct TokenCache {
    clients: Mutex<HashMap<TokenCacheKey, Arc<TokenCacheEntry>>>,
}

/// Cache key: the OAuth client and the name of its Secret.
type TokenCacheKey = (Arc<OAuthClient>, String);

/// One client's cache entry. The lock holder fetches while other callers wait for the result.
type TokenCacheEntry = tokio::sync::Mutex<CachedToken>;

/// The result of a client's last token request.
#[derive(Debug, Default)]
struct CachedToken {
    /// The credential used for the last token request.
    secret: SmartHostCredential,
    /// The newest refresh token that the endpoint issued to replace the configured one. Kept in
    /// memory only.
    rotated_refresh_token: Option<Secret>,
    token: Option<AccessToken>,
    /// The end of the backoff and the error, after a failed request.
    failure: Option<(Instant, Arc<TokenError>)>,
}

impl TokenCache {
    /// Returns a valid access token, fetching one if needed. `credential` is the name of the
    /// Secret. During the backoff after a failed request, callers without a valid token get that
    /// request's error.
    pub(crate) async fn get(
        &self,
        client: &Arc<OAuthClient>,
        credential: &str,
        secret: &SmartHostCredential,
        network: TokenFetchContext<'_>,
    ) -> Result<AccessToken, Arc<TokenError>> {
        let slot = self.entry_for_client(client, credential);
        let mut last = slot.lock().await;
        if last.secret != *secret {
            // Changing another key of the Secret must not bring back an expired refresh token.
            let is_same_grant = last.secret.refresh_token == secret.refresh_token;
            let rotated = last.rotated_refresh_token.take().filter(|_| is_same_grant);
            *last = CachedToken {
                secret: secret.clone(),
                rotated_refresh_token: rotated,
                ..CachedToken::default()
            };
        }
        let unexpired_token = last.token.clone().filter(|token| now() < token.ends);
        if let Some(token) = unexpired_token.clone().filter(|token| now() < token.renew) {
            return Ok(token);
        }
        // During backoff, keep using the old token until it expires.
        let refused = last.failure.as_ref().filter(|(until, _)| now() < *until);
        if let Some((_, reason)) = refused {
            return unexpired_token.ok_or_else(|| reason.clone());
        }
        match fetch_access_token(client, secret, &mut last.rotated_refresh_token, network).await {
            Ok(token) => {
                let kept = AccessToken {
                    is_new: false,
                    ..token.clone()
                };
                (last.token, last.failure) = (Some(kept), None);
                Ok(token)
            }
            Err(reason) => {
                let reason = Arc::new(reason);
                last.failure = Some((now() + TOKEN_REQUEST_BACKOFF, reason.clone()));
                unexpired_token.ok_or(reason)
            }
        }
    }

    /// Discards a token that the smart host rejected.
    pub(crate) async fn invalidate_token(
        &self,
        client: &Arc<OAuthClient>,
        credential: &str,
        token: &Secret,
    ) {
        let slot = self.entry_for_client(client, credential);
        let mut last = slot.lock().await;
        last.token.take_if(|last| last.text == *token);
    }

    fn entry_for_client(
        &self,
        client: &Arc<OAuthClient>,
        credential: &str,
    ) -> Arc<TokenCacheEntry> {
        let mut clients = self.clients.lock();
        let key = (client.clone(), credential.to_owned());
        if clients.len() >= CACHED_CLIENTS_MAX && !clients.contains_key(&key) {
            clients.clear();
        }
        clients.entry(key).or_default().clone()
    }
}

/// Requests a token, and updates `rotated` if a new refresh token comes with it.
async fn fetch_access_token(
    client: &OAuthClient,
    secret: &SmartHostCredential,
    rotated: &mut Option<Secret>,
    network: TokenFetchContext<'_>,
) -> Result<AccessToken, TokenError> {
    let requested_at = now();
    let url = Url::parse(&client.token_url)?;
    let failed = |cause| TokenError::Request {
        authority: url.authority.clone(),
        cause,
    };
    let form = TokenRequest::new(
        client,
        secret,
        rotated.as_ref(),
        network.federated_token_file,
    );
    let form = form.map_err(|error| failed(error.into()))?;
    let granted = fetch::request_token(network, &url, form)
        .await
        .map_err(failed)?;
    if granted.refresh_token.is_some() {
        *rotated = granted.refresh_token;
    }
    let early = TOKEN_REFRESH_MARGIN.min(granted.lifetime / 2);
    Ok(AccessToken {
        text: granted.token,
        ends: requested_at + granted.lifetime,
        renew: requested_at + granted.lifetime - early,
        is_new: true,
    })
}
