//! Errors, in a form that every dialect can render.

use std::fmt;

use http::StatusCode;
use message::labels::LabelError;

/// Maximum bytes of an error's message or field, either of which may quote the request.
const ERROR_TEXT_BYTES_MAX: usize = 1024;

macro_rules! error_kinds {
    ($($(#[$doc:meta])* $kind:ident = $status:ident $name:literal,)*) => {
        /// The cause of an error, which decides its status and code in each dialect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorKind {
            $($(#[$doc])* $kind,)*
        }

        impl ErrorKind {
            /// Every kind.
            pub const ALL: &[ErrorKind] = &[$(ErrorKind::$kind),*];

            /// Returns the status in the native API.
            pub fn status(self) -> StatusCode {
                match self {
                    $(ErrorKind::$kind => StatusCode::$status,)*
                }
            }

            /// Returns the `code` of a problem document.
            pub fn name(self) -> &'static str {
                match self {
                    $(ErrorKind::$kind => $name,)*
                }
            }
        }
    };
}

error_kinds! {
    /// The request has bad syntax, a wrong type, an unknown or missing field, or too long a list.
    Malformed = BAD_REQUEST "malformed",
    /// The credentials are missing or wrong.
    Unauthenticated = UNAUTHORIZED "unauthenticated",
    /// The request's signature is wrong.
    SignatureMismatch = UNAUTHORIZED "signature_mismatch",
    /// The request was signed too long ago.
    RequestExpired = UNAUTHORIZED "request_expired",
    /// The connection, the account or the listener does not allow the request.
    Forbidden = FORBIDDEN "forbidden",
    /// The account may not send from the address.
    SenderRefused = FORBIDDEN "sender_refused",
    /// The path, message or suppression does not exist.
    NotFound = NOT_FOUND "not_found",
    /// The path exists, but not with this method.
    MethodNotAllowed = METHOD_NOT_ALLOWED "method_not_allowed",
    /// The body arrived too slowly.
    Timeout = REQUEST_TIMEOUT "timeout",
    /// The idempotency key was used for a different request.
    KeyConflict = CONFLICT "key_conflict",
    /// No recipient of the message is waiting any more.
    NotCancellable = CONFLICT "not_cancellable",
    /// The body or the message exceeds a size limit.
    TooLarge = PAYLOAD_TOO_LARGE "too_large",
    /// The body has the wrong content type or is compressed.
    UnsupportedMediaType = UNSUPPORTED_MEDIA_TYPE "unsupported_media_type",
    /// A field has the right type but an unusable value.
    Invalid = UNPROCESSABLE_ENTITY "invalid",
    /// The request uses a feature that Postroad does not have.
    Unsupported = UNPROCESSABLE_ENTITY "unsupported",
    /// A recipient is refused, and so the whole message is.
    RecipientRefused = UNPROCESSABLE_ENTITY "recipient_refused",
    /// The content is refused, for example by a mail filter.
    MessageRefused = UNPROCESSABLE_ENTITY "message_refused",
    /// The account has reached a limit.
    RateLimited = TOO_MANY_REQUESTS "rate_limited",
    /// The request had no effect, and may succeed later.
    Unavailable = SERVICE_UNAVAILABLE "unavailable",
    /// The request may or may not have had its effect.
    OutcomeUnknown = GATEWAY_TIMEOUT "outcome_unknown",
}

/// Why a request, or one message in it, failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ApiError {
    /// The cause.
    pub kind: ErrorKind,
    /// The part of the request that is at fault, in the dialect's notation.
    pub field: Option<String>,
    /// What is wrong, and what to do about it.
    pub message: String,
    /// The methods that the path allows, for [`ErrorKind::MethodNotAllowed`].
    pub allow: Option<&'static str>,
    /// How long the client should wait, if that differs from the default for the kind.
    pub retry_after_seconds: Option<u32>,
}

impl ApiError {
    /// Creates an error that names no field.
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> ApiError {
        ApiError {
            kind,
            field: None,
            message: truncate(message.to_string()),
            allow: None,
            retry_after_seconds: None,
        }
    }

    /// Creates an [`ErrorKind::Malformed`] error.
    pub fn malformed(message: impl fmt::Display) -> ApiError {
        ApiError::new(ErrorKind::Malformed, message)
    }

    /// Creates an [`ErrorKind::Invalid`] error.
    pub fn invalid(message: impl fmt::Display) -> ApiError {
        ApiError::new(ErrorKind::Invalid, message)
    }

    /// Creates an [`ErrorKind::Unsupported`] error.
    pub fn unsupported(message: impl fmt::Display) -> ApiError {
        ApiError::new(ErrorKind::Unsupported, message)
    }

    /// Creates the error for a path that allows only the given comma-separated methods.
    pub fn method_not_allowed(allow: &'static str) -> ApiError {
        let message = format!("this path allows only {allow}");
        ApiError {
            allow: Some(allow),
            ..ApiError::new(ErrorKind::MethodNotAllowed, message)
        }
    }

    /// Names the field. An empty name stands for the whole request.
    #[must_use]
    pub fn at(mut self, field: impl Into<String>) -> ApiError {
        self.field = Some(truncate(field.into())).filter(|field| !field.is_empty());
        self
    }

    /// Sets how long the client should wait before it repeats the request.
    #[must_use]
    pub fn retry_after(mut self, seconds: u32) -> ApiError {
        self.retry_after_seconds = Some(seconds);
        self
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.field {
            Some(field) => write!(f, "{field}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl From<LabelError> for ApiError {
    fn from(error: LabelError) -> ApiError {
        ApiError::invalid(error)
    }
}

fn truncate(text: String) -> String {
    if text.len() <= ERROR_TEXT_BYTES_MAX {
        return text;
    }
    let end = text.floor_char_boundary(ERROR_TEXT_BYTES_MAX - 3);
    [&text[..end], "..."].concat()
}

/// Checks a text that goes into a header field. `what` names it in the error.
pub(crate) fn check_header_text(what: &str, text: &str, bytes_max: usize) -> Result<(), ApiError> {
    if text.len() > bytes_max {
        return Err(ApiError::invalid(format!(
            "the {what} is longer than {bytes_max} bytes"
        )));
    }
    if text.contains(|c: char| c.is_control() && c != '\t') {
        return Err(ApiError::invalid(format!(
            "the {what} must not contain line breaks or other control characters"
        )));
    }
    Ok(())
}
