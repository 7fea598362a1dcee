//! The OpenAPI 3.1 document. Its schemas come from the types that parse requests and render
//! responses.

use std::sync::LazyLock;

use bytes::Bytes;
use http::{Response, StatusCode};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::problem::{PROBLEM_CONTENT_TYPE, Problem};
use super::send::{
    BYTES_CONTENT_TYPE, BatchInput, BatchResults, MessageInput, Queued, RAW_CONTENT_TYPE,
};
use super::status::{Cancellation, MessageStatus};
use super::suppressions::{Suppression, SuppressionInput, SuppressionPage};
use crate::json::typed_response;
use crate::limits::{
    IDEMPOTENCY_KEY_BYTES_MAX, PAGE_ENTRIES_DEFAULT, PAGE_ENTRIES_MAX, RECIPIENTS_MAX,
};

/// Each error status, with its name in the document and its meaning.
const ERRORS: [(u16, &str, &str); 12] = [
    (
        400,
        "Malformed",
        "The request does not match this document.",
    ),
    (401, "Unauthenticated", "The key is missing or wrong."),
    (
        403,
        "Forbidden",
        "The account, sender or connection is not allowed to do this.",
    ),
    (
        404,
        "NotFound",
        "The tenant has no such message or suppression.",
    ),
    (408, "Timeout", "The body arrived too slowly."),
    (
        409,
        "Conflict",
        "The idempotency key was used for another request, or it is too late to cancel.",
    ),
    (413, "TooLarge", "The body or the message is too large."),
    (
        415,
        "UnsupportedMediaType",
        "The body has another content type, or is compressed.",
    ),
    (
        422,
        "Invalid",
        "A value is unusable, or a recipient or the message is refused.",
    ),
    (429, "RateLimited", "A limit is reached. Nothing was done."),
    (503, "Unavailable", "Nothing was done. Repeat the request."),
    (
        504,
        "OutcomeUnknown",
        "The request may have had its effect. Repeat it with the same idempotency key.",
    ),
];
/// The error statuses of every operation that needs a key.
const COMMON_ERRORS: [u16; 7] = [400, 401, 403, 422, 429, 503, 504];
/// The further error statuses of an operation that sends mail.
const SEND_ERRORS: [u16; 4] = [408, 409, 413, 415];

/// Returns the document as indented JSON.
pub fn openapi_document() -> &'static str {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", build_document()));
    &DOCUMENT
}

/// Returns the response that carries the document.
pub fn openapi_response() -> Response<Bytes> {
    let document = Bytes::from_static(openapi_document().as_bytes());
    typed_response(StatusCode::OK, "application/json", document)
}

/// Collects the schemas of the bodies. A field that may be null is optional in a request, but
/// always present in a response.
struct Schemas {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Schemas {
    fn new() -> Schemas {
        let settings = SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = "/components/schemas".into());
        Schemas {
            requests: settings.clone().for_deserialize().into_generator(),
            responses: settings.for_serialize().into_generator(),
        }
    }

    fn body<T: JsonSchema>(&mut self, example: &Value) -> Value {
        let schema = self.requests.subschema_for::<T>();
        json!({
            "required": true,
            "content": {"application/json": {"schema": schema, "example": example}},
        })
    }

    fn success<T: JsonSchema>(&mut self, status: u16, description: &str) -> (u16, Value) {
        let schema = self.responses.subschema_for::<T>();
        let content = json!({"application/json": {"schema": schema}});
        let response = json!({"description": description, "content": content});
        (status, response)
    }
}

/// Describes an operation that needs a key. `errors` are those besides [`COMMON_ERRORS`].
fn operation(id: &str, summary: &str, success: (u16, Value), errors: &[u16]) -> Value {
    let mut responses = Map::from_iter([(success.0.to_string(), success.1)]);
    for (status, name, _) in ERRORS {
        if COMMON_ERRORS.contains(&status) || errors.contains(&status) {
            let reference = json!({"$ref": format!("#/components/responses/{name}")});
            responses.insert(status.to_string(), reference);
        }
    }
    // The HTTP library gives these answers before a route is known, so they have no body.
    for (status, part) in [("414", "URL"), ("431", "request's header")] {
        let description = format!("The {part} is too large. Nothing was done.");
        responses.insert(status.into(), json!({"description": description}));
    }
    json!({"operationId": id, "summary": summary, "responses": responses})
}

fn parameter(name: &str, location: &str, description: &str, schema: Value) -> Value {
    json!({
        "name": name, "in": location, "required": location == "path",
        "description": description, "schema": schema,
    })
}

fn send_paths(schemas: &mut Schemas) -> [(&'static str, Value); 3] {
    let key = parameter(
        "Idempotency-Key",
        "header",
        "For 24 hours, a repeated request with this key and the same body queues nothing new.",
        json!({"type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX}),
    );
    let example = json!({
        "from": "Shop <orders@shop.example>", "to": ["ada@example.org"],
        "subject": "Your order", "text": "Thank you.", "tags": ["receipt"],
    });
    let queued = schemas.success::<Queued>(202, "The message is queued.");

    let mut send = operation(
        "sendMessage",
        "Send a message",
        queued.clone(),
        &SEND_ERRORS,
    );
    send["parameters"] = json!([key]);
    send["requestBody"] = schemas.body::<MessageInput<'_>>(&example);

    let results = schemas.success::<BatchResults<'_>>(200, "Check the result of each message.");
    let mut batch = operation("sendBatch", "Send several messages", results, &SEND_ERRORS);
    batch["parameters"] = json!([key]);
    batch["requestBody"] = schemas.body::<BatchInput<'_>>(&json!({"messages": [example]}));

    let mut raw = operation(
        "sendRawMessage",
        "Send a MIME message",
        queued,
        &SEND_ERRORS,
    );
    let from = parameter(
        "from",
        "query",
        "Where bounces go. Defaults to the address in Sender, or else in From.",
        json!({"type": "string"}),
    );
    let to = parameter(
        "to",
        "query",
        "The recipients. Default to the addresses in To, Cc and Bcc.",
        json!({"type": "array", "items": {"type": "string"}, "maxItems": RECIPIENTS_MAX}),
    );
    raw["parameters"] = json!([key, from, to]);
    let bytes = json!({"type": "string", "format": "binary"});
    let example = "From: orders@shop.example\nTo: ada@example.org\n\nThank you.\n";
    let content = json!({
        RAW_CONTENT_TYPE: {"schema": bytes},
        BYTES_CONTENT_TYPE: {"schema": bytes, "example": example},
    });
    raw["requestBody"] = json!({"required": true, "content": content});
    [
        ("/v1/messages", json!({"post": send})),
        ("/v1/messages/batch", json!({"post": batch})),
        ("/v1/messages/raw", json!({"post": raw})),
    ]
}

fn message_path(schemas: &mut Schemas) -> (&'static str, Value) {
    let status = schemas.success::<MessageStatus<'_>>(200, "The message's status and events.");
    let cancelled = schemas.success::<Cancellation>(200, "Check the status of each recipient.");
    let id = json!({"type": "string", "examples": ["01KB3V7Q0M8Z6T1YJ4X9C2D5EF"]});
    let item = json!({
        "parameters": [parameter("id", "path", "The queue ID.", id)],
        "get": operation("getMessage", "Look up a message", status, &[404]),
        "delete": operation("cancelMessage", "Cancel a message", cancelled, &[404, 409]),
    });
    ("/v1/messages/{id}", item)
}

fn suppression_paths(schemas: &mut Schemas) -> [(&'static str, Value); 2] {
    let page = schemas.success::<SuppressionPage>(200, "A page of the list.");
    let mut list = operation("listSuppressions", "List suppressions", page, &[]);
    let limit = json!({
        "type": "integer", "minimum": 1, "maximum": PAGE_ENTRIES_MAX,
        "default": PAGE_ENTRIES_DEFAULT,
    });
    let string = || json!({"type": "string"});
    list["parameters"] = json!([
        parameter("limit", "query", "The most entries to return.", limit),
        parameter("after", "query", "`next` from the last page.", string()),
    ]);

    let entry = schemas.success::<Suppression>(200, "The entry.");
    let summary = "Add or replace a suppression";
    let mut put = operation(
        "putSuppression",
        summary,
        entry.clone(),
        &[404, 408, 413, 415],
    );
    put["requestBody"] = schemas.body::<SuppressionInput<'_>>(&json!({"cause": "unsubscribe"}));
    put["requestBody"]["required"] = false.into();
    let removed = (204, json!({"description": "The entry is removed."}));
    let address = json!({"type": "string", "examples": ["ada@example.org"]});
    let class = "Selects the entry for one traffic class, instead of the entry for all.";
    let item = json!({
        "parameters": [
            parameter("address", "path", "An address, or `*@DOMAIN`.", address),
            parameter("class", "query", class, string()),
        ],
        "get": operation("getSuppression", "Look up a suppression", entry, &[404]),
        "put": put,
        "delete": operation("deleteSuppression", "Remove a suppression", removed, &[404]),
    });
    [
        ("/v1/suppressions", json!({"get": list})),
        ("/v1/suppressions/{address}", item),
    ]
}

fn document_path() -> (&'static str, Value) {
    let content = json!({"application/json": {"schema": {"type": "object"}}});
    let get = json!({
        "operationId": "getOpenApi", "summary": "Get this document", "security": [],
        "responses": {"200": {"description": "The document.", "content": content}},
    });
    ("/v1/openapi.json", json!({"get": get}))
}

fn error_responses(schemas: &mut Schemas) -> Map<String, Value> {
    let problem = schemas.responses.subschema_for::<Problem<'_>>();
    let responses = ERRORS.into_iter().map(|(status, name, description)| {
        let content = json!({PROBLEM_CONTENT_TYPE: {"schema": problem}});
        let mut response = json!({"description": description, "content": content});
        match status {
            401 => {
                let header = json!({"required": true, "schema": {"type": "string"}});
                response["headers"] = json!({"WWW-Authenticate": header});
            }
            429 | 503 | 504 => {
                response["headers"] = json!({"Retry-After": {
                    "description": "Seconds to wait.", "required": true,
                    "schema": {"type": "integer", "minimum": 0},
                }});
            }
            _ => {}
        }
        (name.to_owned(), response)
    });
    responses.collect()
}

fn build_document() -> Value {
    let mut schemas = Schemas::new();
    let paths: Map<String, Value> = (send_paths(&mut schemas).into_iter())
        .chain([message_path(&mut schemas), document_path()])
        .chain(suppression_paths(&mut schemas))
        .map(|(path, item)| (path.to_owned(), item))
        .collect();
    let responses = error_responses(&mut schemas);
    let mut definitions = schemas.requests.take_definitions(true);
    definitions.extend(schemas.responses.take_definitions(true));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Postroad",
            "version": "1",
            "description": "Sends mail, looks up and cancels messages, and manages suppressions. \
                Responses may gain fields, and `status` and `kind` may gain values.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "security": [{"apiKey": []}],
        "paths": paths,
        "components": {
            "schemas": definitions,
            "responses": responses,
            "securitySchemes": {"apiKey": {
                "type": "http",
                "scheme": "bearer",
                "description": "A key from `postroad account key`, or a ServiceAccount token.",
            }},
        },
    })
}
