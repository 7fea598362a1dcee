//! Errors from requesting an OAuth access token.

use net::guard::ForbiddenTokenEndpoint;
use net::http::{ConnectError, DialError, InvalidUrl};

use super::assertion::ClientAssertionError;
use super::fetch::TOKEN_REQUEST_TIMEOUT;

/// A failure to get a token for an OAuth client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("the token URL cannot be used: {0}")]
    InvalidUrl(#[from] InvalidUrl),
    #[error("no token from {authority}: {cause}")]
    Request {
        authority: String,
        cause: TokenRequestError,
    },
}

/// Why a request to a token endpoint failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenRequestError {
    #[error(transparent)]
    Assertion(#[from] ClientAssertionError),
    #[error(transparent)]
    Lookup(#[from] DialError),
    #[error(transparent)]
    Forbidden(#[from] ForbiddenTokenEndpoint),
    #[error(transparent)]
    Connect(ConnectError),
    #[error("no answer within {} seconds", TOKEN_REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("its URL cannot be asked for")]
    InvalidRequest,
    /// The response is not valid HTTP. The HTTP library's error is omitted, because it may quote
    /// the response.
    #[error("what it answers is no HTTP")]
    NotHttp,
    #[error("it answers with a redirect, and none is followed; declare the URL to which it leads")]
    Redirect,
    #[error("its answer is too long, or ends before its time")]
    InvalidBody,
    /// The endpoint rejected the request. Holds the sanitized `error` and `error_description` of
    /// its response.
    #[error("it gives no token: {0}")]
    Denied(String),
    #[error("it gives no token, and does not say why")]
    DeniedWithoutReason,
    #[error("its answer holds no token that can be used")]
    UnusableToken,
}
