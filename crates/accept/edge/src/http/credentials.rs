//! Determines a request's client address and account, before its body is read.

use std::net::SocketAddr;
use std::sync::Arc;

use api::providers::sigv4::{self, Signature, SignatureError};
use api::{ApiError, Dialect, ErrorKind};
use http::request::Parts;
use http::{HeaderMap, header};
use policy::{RecipientAdmission, Refusal};
use resource::{Account, ClientAddress};
use sasl::Secret;
use util::clock::{unix_ms, unix_seconds};

use super::forwarded::ForwardedClient;
use crate::acceptance::{MailClient, login_failure_label, record_login_metric};
use crate::client::{ClientAddressSource, PeerAddressOrigin};

/// The `mechanism` in the log line of a failed login.
const BEARER_MECHANISM: &str = "Bearer";
const SIGV4_MECHANISM: &str = "SigV4";

/// A SigV4 signature with a known access key ID. It can be verified only with the body.
pub(super) struct UnverifiedSignature<'a> {
    signature: Signature<'a>,
    pub account: Arc<Account>,
    secret: Secret,
}

/// Replaces a trusted proxy's address with its client's. Returns true if the way from the client is
/// safe enough for a key.
pub(super) fn identify_client(client: &mut MailClient, headers: &HeaderMap) -> bool {
    let proxies = client.node.settings().http.trusted_proxies;
    let is_hidden =
        client.node.address_source() == ClientAddressSource::Configured(ClientAddress::Unknown);
    let peer = &mut client.peer;
    let is_direct = peer.has_real_client_address();
    // Loopback counts even where network rules use no addresses, as with `kubectl port-forward`,
    // unless the pool says that a proxy hides the clients.
    let mut is_local = is_direct && !is_hidden && peer.client.ip().is_loopback();
    if is_direct && proxies.contains(peer.client.ip()) {
        let forwarded = ForwardedClient::from_headers(headers, |hop| proxies.contains(hop));
        peer.origin = PeerAddressOrigin::Proxy;
        if let Some(address) = forwarded.address {
            (peer.client, peer.origin) = (SocketAddr::new(address, 0), PeerAddressOrigin::Header);
        }
        is_local &= !headers.contains_key("x-forwarded-for") && forwarded.is_https.is_none();
        client.tls_at_proxy = forwarded.is_https == Some(true);
        if let Some(is_https) = forwarded.is_https {
            let context = policy::ClientContext {
                tls: is_https,
                ..client.policy_context()
            };
            return policy::may_send_key(&context);
        }
    }
    is_local || policy::may_send_key(&client.policy_context())
}

/// Checks the Authorization field. For a bearer key or token, sets the client's account. For SigV4,
/// returns the signature, which the caller must verify before it acts on the request.
pub(super) async fn authenticate<'a>(
    client: &mut MailClient,
    may_send_key: bool,
    dialect: Dialect,
    head: &'a Parts,
) -> Result<Option<UnverifiedSignature<'a>>, ApiError> {
    let is_ses = matches!(dialect, Dialect::SesV1 | Dialect::SesV2);
    let Some(authorization) = head.headers.get(header::AUTHORIZATION) else {
        return Err(if is_ses {
            SignatureError::Missing.into()
        } else {
            missing_bearer()
        });
    };
    // The field is required even so: a web page cannot add it to a request to another site.
    if client.node.config.accept_any_login {
        return Ok(None);
    }
    if !may_send_key {
        let text = "TLS is required to send a key; use an https:// address, and replace the key \
             if others can read this network";
        return Err(ApiError::new(ErrorKind::Forbidden, text));
    }
    let catalog = client.node.catalog().ok_or_else(|| {
        let text = "the edge node has no configuration yet; try again later";
        ApiError::new(ErrorKind::Unavailable, text)
    })?;
    // SigV4 is limited to the routes that verify it. A leaked secret then cannot read anything.
    if is_ses && sigv4::is_signed(&head.headers) {
        let signature = Signature::parse(&head.headers, unix_ms())?;
        return match policy::authenticate_access_key(&catalog, signature.access_key_id()) {
            Ok((account, secret)) => {
                // Checked before the signature, so that a client which cannot succeed gets no
                // memory for a body.
                check_account(client, &account, SIGV4_MECHANISM).await?;
                Ok(Some(UnverifiedSignature {
                    signature,
                    account,
                    secret,
                }))
            }
            Err(refusal) => {
                let error = SignatureError::UnknownAccessKey.into();
                Err(refuse(
                    client,
                    None,
                    SIGV4_MECHANISM,
                    "wrong_key",
                    &refusal.reason,
                    error,
                )
                .await)
            }
        };
    }
    let token = authorization.to_str().ok().and_then(bearer_token);
    let token = token.ok_or_else(missing_bearer)?;
    match policy::authenticate_http_bearer(&catalog, token, unix_seconds()) {
        Ok(account) => {
            check_account(client, &account, BEARER_MECHANISM).await?;
            log_in(client, account);
        }
        Err(Refusal { reason, .. }) => {
            let outcome = if policy::looks_like_jwt(token) {
                "wrong_token"
            } else {
                "wrong_key"
            };
            return Err(refuse(
                client,
                None,
                BEARER_MECHANISM,
                outcome,
                &reason,
                invalid_key(),
            )
            .await);
        }
    }
    Ok(None)
}

impl UnverifiedSignature<'_> {
    pub fn verify(&self, head: &Parts, body_sha256: &[u8; 32]) -> Result<(), SignatureError> {
        let secret = self.secret.expose().as_bytes();
        self.signature
            .verify(&head.method, &head.uri, body_sha256, secret)
    }

    /// Sets the client's account. Call it only after [`UnverifiedSignature::verify`] has passed.
    pub fn log_in(self, client: &mut MailClient) {
        log_in(client, self.account);
    }

    /// Returns the error for a wrong signature, after the delay for a failed login.
    pub async fn refuse(self, client: &MailClient, error: SignatureError) -> ApiError {
        let reason = format!("wrong signature for an access key of {}", self.account.name);
        refuse(
            client,
            Some(&self.account),
            SIGV4_MECHANISM,
            "wrong_key",
            &reason,
            error.into(),
        )
        .await
    }
}

/// Returns the tenant that a request acts for. In `postroad dev`, clients have no account.
pub(super) fn tenant_of(client: &MailClient) -> Arc<str> {
    match &client.account {
        Some(account) => account.tenant.clone(),
        None => RecipientAdmission::default().tenant,
    }
}

fn log_in(client: &mut MailClient, account: Arc<Account>) {
    record_login_metric("accepted");
    client.account = Some(account);
}

/// Fails if the account is suspended, or may not log in from the client's address.
async fn check_account(
    client: &MailClient,
    account: &Arc<Account>,
    mechanism: &str,
) -> Result<(), ApiError> {
    let context = policy::ClientContext {
        account: Some(account.clone()),
        ..client.policy_context()
    };
    let Err(refusal) = policy::check_login(&context, true) else {
        return Ok(());
    };
    let error = if account.suspended {
        ApiError::new(ErrorKind::Forbidden, refusal.reply().text)
    } else {
        invalid_key()
    };
    let outcome = login_failure_label(&context, true);
    Err(refuse(
        client,
        Some(account),
        mechanism,
        outcome,
        &refusal.reason,
        error,
    )
    .await)
}

/// Returns `error` after the delay for a failed login.
async fn refuse(
    client: &MailClient,
    account: Option<&Account>,
    mechanism: &str,
    outcome: &'static str,
    reason: &str,
    error: ApiError,
) -> ApiError {
    if Box::pin(client.delay_failed_key(account, mechanism, outcome, reason)).await {
        return error;
    }
    let text = "too many requests with an invalid key from this address; correct the key";
    ApiError::new(ErrorKind::RateLimited, text)
}

/// Returns the token of the Bearer scheme, whose name ignores case.
fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn missing_bearer() -> ApiError {
    let text = "no API key; send the header `Authorization: Bearer KEY`";
    ApiError::new(ErrorKind::Unauthenticated, text)
}

pub(super) fn invalid_key() -> ApiError {
    let text = "invalid API key or token, or not allowed from this address; the edge node's log \
         has the reason";
    ApiError::new(ErrorKind::Unauthenticated, text)
}
