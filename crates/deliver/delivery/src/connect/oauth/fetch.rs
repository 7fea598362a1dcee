//! The request for a token, over HTTPS.

use std::net::IpAddr;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio_util::task::AbortOnDropHandle;

use super::Network;
use super::answer::{self, TokenResponse};
use super::form::TokenRequest;
use crate::http::{Url, tls_handshake};

/// Timeout for the whole request. Mail waits for it, and providers respond within a second.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size: a token and a few short fields.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// Requests a token from one of the checked `addresses`. Redirects are not followed, because their
/// target is unchecked.
///
/// # Errors
/// A description of the failure.
pub(super) async fn token(
    network: Network<'_>,
    url: &Url,
    addresses: &[IpAddr],
    form: TokenRequest,
) -> Result<TokenResponse, String> {
    let request = tokio::time::timeout(TIMEOUT, send_token_request(network, url, addresses, form));
    let late = |_| format!("no answer within {} seconds", TIMEOUT.as_secs());
    request.await.map_err(late)?
}

async fn send_token_request(
    network: Network<'_>,
    url: &Url,
    addresses: &[IpAddr],
    form: TokenRequest,
) -> Result<TokenResponse, String> {
    let dialed = network.dialer.connect(url, addresses).await;
    let socket = dialed.map_err(|error| error.to_string())?.socket;
    let stream = tls_handshake(&network.tls.verifying_connector(), url, socket).await?;
    // Drop the library's error text, which may quote the response.
    let no_http = |_| "what it answers is no HTTP";
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(no_http)?;
    let _driver = AbortOnDropHandle::new(tokio::spawn(connection));
    let request = Request::post(url.path.as_str())
        .header(HOST, url.authority.as_str())
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        .header(ACCEPT, "application/json")
        .body(Full::new(form.body))
        .map_err(|_| "its URL cannot be asked for")?;
    let response = sender.send_request(request).await.map_err(no_http)?;
    let status = response.status();
    if status.is_redirection() {
        return Err(
            "it answers with a redirect, and none is followed; declare the URL to which it leads"
                .into(),
        );
    }
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
        .collect()
        .await;
    let body = body.map_err(|_| "its answer is too long, or ends before its time")?;
    answer::parse_response(status == StatusCode::OK, &body.to_bytes(), &form.secrets)
}
