//! Errors as problem documents (RFC 9457).

use bytes::Bytes;
use http::Response;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;

use crate::{ApiError, ErrorKind, json};

pub(super) const PROBLEM_CONTENT_TYPE: &str = "application/problem+json";

/// An error, as RFC 9457 defines it.
#[derive(Serialize, JsonSchema)]
pub(super) struct Problem<'a> {
    /// Always `about:blank`. Use `code` to tell errors apart.
    r#type: &'static str,
    /// The name of the HTTP status.
    title: &'static str,
    /// The HTTP status.
    status: u16,
    /// The kind of error.
    #[schemars(schema_with = "code_schema")]
    code: &'static str,
    /// What is wrong and what to do about it. The wording may change.
    detail: &'a str,
    /// What is at fault: a JSON pointer into the body, or the name of a parameter or header.
    field: Option<&'a str>,
}

fn code_schema(_: &mut SchemaGenerator) -> Schema {
    let codes: Vec<&str> = ErrorKind::ALL.iter().map(|kind| kind.name()).collect();
    json_schema!({"type": "string", "enum": codes})
}

impl<'a> From<&'a ApiError> for Problem<'a> {
    fn from(error: &'a ApiError) -> Problem<'a> {
        let status = error.kind.status();
        Problem {
            r#type: "about:blank",
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            code: error.kind.name(),
            detail: &error.message,
            field: error.field.as_deref(),
        }
    }
}

pub(crate) fn render_error(error: &ApiError) -> Response<Bytes> {
    let body = json::response(error.kind.status(), &Problem::from(error)).into_body();
    json::typed_response(error.kind.status(), PROBLEM_CONTENT_TYPE, body)
}
