//! Postroad's own API under `/v1`.

mod openapi;
mod parameters;
mod problem;
mod send;
mod status;
mod suppressions;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use http::{Method, Response, StatusCode};

use crate::{ApiError, ErrorKind, Route};

pub use openapi::{openapi_document, openapi_response};
pub(crate) use problem::render_error;
pub(crate) use send::{parse_batch, parse_message, render_accepted, render_batch};
pub use status::{Cancellation, MessageStatus, RecipientOutcome, message_id};
pub use suppressions::{
    Suppression, SuppressionCause, SuppressionKey, SuppressionPage, SuppressionQuery,
    SuppressionUpdate,
};

const MESSAGE_PREFIX: &str = "/v1/messages/";
const SUPPRESSION_PREFIX: &str = "/v1/suppressions/";

pub(crate) fn route(method: &Method, path: &str) -> Result<Route, ApiError> {
    let only = |allowed: &'static str, route| {
        if method.as_str() == allowed {
            Ok(route)
        } else {
            Err(ApiError::method_not_allowed(allowed))
        }
    };
    let is_below = |prefix: &str| path.len() > prefix.len() && path.starts_with(prefix);
    match path {
        "/v1/messages" => only("POST", Route::Send(crate::SendEndpoint::Message)),
        "/v1/messages/batch" => only("POST", Route::Send(crate::SendEndpoint::Batch)),
        "/v1/messages/raw" => only("POST", Route::SendRaw),
        "/v1/suppressions" => only("GET", Route::ListSuppressions),
        "/v1/openapi.json" => only("GET", Route::OpenApi),
        _ if is_below(MESSAGE_PREFIX) => match *method {
            Method::GET => Ok(Route::GetMessage),
            Method::DELETE => Ok(Route::CancelMessage),
            _ => Err(ApiError::method_not_allowed("GET, DELETE")),
        },
        _ if is_below(SUPPRESSION_PREFIX) => match *method {
            Method::GET => Ok(Route::GetSuppression),
            Method::PUT => Ok(Route::PutSuppression),
            Method::DELETE => Ok(Route::DeleteSuppression),
            _ => Err(ApiError::method_not_allowed("GET, PUT, DELETE")),
        },
        _ => Err(ApiError::new(
            ErrorKind::NotFound,
            "no such path; GET /v1/openapi.json describes the API",
        )),
    }
}

/// Returns the response to a request that removed something.
pub fn no_content() -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
