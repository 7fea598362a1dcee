//! Sends a token request over HTTPS.

use std::net::IpAddr;
use std::time::Duration;

use hyper::header::{ACCEPT, CONTENT_TYPE};
use hyper::{Method, StatusCode};
use net::guard::check_token_endpoint;
use net::http::{ConnectError, Connection, ConnectionOptions, Url, read_body};
use net::tls::TlsErrorAdvice;

use super::TokenFetchContext;
use super::error::TokenRequestError;
use super::form::TokenRequest;
use super::response::{self, TokenResponse};

/// Timeout for a whole token request. Mail waits during the request, and providers normally respond
/// within a second.
pub(super) const TOKEN_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size: a token and a few short fields.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// Resolves the endpoint, checks its addresses and requests a token from one of them.
pub(super) async fn request_token(
    network: TokenFetchContext<'_>,
    url: &Url,
    form: TokenRequest,
) -> Result<TokenResponse, TokenRequestError> {
    let addresses = network.dialer.resolve_addresses(url).await?;
    // `addresses` is empty if a proxy resolves the host name, so there is nothing to check.
    if !addresses.is_empty() {
        check_token_endpoint(&addresses, network.allow_private)?;
    }
    tokio::time::timeout(
        TOKEN_REQUEST_TIMEOUT,
        send_token_request(network, url, &addresses, form),
    )
    .await
    .map_err(|_| TokenRequestError::Timeout)?
}

async fn send_token_request(
    network: TokenFetchContext<'_>,
    url: &Url,
    addresses: &[IpAddr],
    form: TokenRequest,
) -> Result<TokenResponse, TokenRequestError> {
    let options = ConnectionOptions {
        tls: &network.tls.trust.clients_for_delivery_pool(),
        advice: TlsErrorAdvice::VerifiedHost,
        header_bytes_max: None,
    };
    let mut connection = Connection::open(network.dialer, url, addresses, options)
        .await
        .map_err(|error| match error {
            ConnectError::Http(_) => TokenRequestError::NotHttp,
            other => TokenRequestError::Connect(other),
        })?;
    let request = url
        .request_builder(Method::POST)
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        .header(ACCEPT, "application/json")
        .body(form.body)
        .map_err(|_| TokenRequestError::InvalidRequest)?;
    let response = connection.send(request).await;
    let response = response.map_err(|_| TokenRequestError::NotHttp)?;
    let status = response.status();
    if status.is_redirection() {
        return Err(TokenRequestError::Redirect);
    }
    let body = read_body(response.into_body(), RESPONSE_BYTES_MAX).await;
    let body = body.map_err(|_| TokenRequestError::InvalidBody)?;
    response::parse_response(status == StatusCode::OK, &body, &form.secrets)
}
