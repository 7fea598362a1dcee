//! Looking up and cancelling a message.

use std::collections::BTreeMap;

use bytes::Bytes;
use events::{Event, EventLabels, Timeline};
use http::{Response, StatusCode, Uri};
use message::Ulid;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};

use super::MESSAGE_PREFIX;
use super::parameters::{Query, path_parameter};
use crate::json::{self, Time};
use crate::{ApiError, ErrorKind};

/// Returns the queue ID in the path of a request.
///
/// # Errors
/// Fails if it is not a queue ID, or if the request has a query.
pub fn message_id(uri: &Uri) -> Result<Ulid, ApiError> {
    Query::new(uri, &[])?;
    events::parse_reported_id(&path_parameter(uri, MESSAGE_PREFIX, "id")?).ok_or_else(|| {
        let message = "invalid queue ID; use the id from the response to your send request";
        ApiError::new(ErrorKind::NotFound, message).at("id")
    })
}

fn serialize_id<S: Serializer>(id: &Ulid, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

/// What has happened to a message.
#[derive(Debug, Serialize, JsonSchema)]
pub struct MessageStatus<'a> {
    /// The queue ID.
    id: String,
    /// `queued` while a recipient is pending, and then `finished`.
    #[schemars(extend("enum" = ["queued", "finished"]))]
    state: &'static str,
    /// The time before which the message is not sent.
    send_at: Option<Time>,
    /// The subject, if the sender's domain records subjects.
    subject: Option<&'a str>,
    /// The tags that the message was sent with.
    tags: Vec<&'a str>,
    /// The metadata that the message was sent with.
    metadata: BTreeMap<&'a str, &'a str>,
    /// The status of each recipient.
    recipients: Vec<RecipientStatus<'a>>,
    /// Whether recipients or events may be missing: see `other_tenants`, or there are too many
    /// events, or the history lacks some.
    incomplete: bool,
    /// Present if the message also has recipients in another tenant's domain. They are not listed,
    /// and do not count for `state`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    other_tenants: bool,
}

/// What has happened to a message for one recipient.
#[derive(Debug, Serialize, JsonSchema)]
struct RecipientStatus<'a> {
    /// The recipient's address.
    address: &'a str,
    /// `scheduled`, `waiting`, `sending` or `held` while the recipient is pending. Afterwards the
    /// kind of the deciding event, such as `delivered`, `relayed`, `bounced`, `expired`,
    /// `suppressed` or `dropped`, or else `unknown`.
    status: &'static str,
    /// A sentence that explains the status. The wording may change.
    detail: String,
    /// The recipient's events, oldest first.
    #[schemars(schema_with = "events_schema")]
    events: &'a [Event],
}

fn events_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "items": {
            "description": "An event, with the same fields as in webhooks.",
            "type": "object",
            "required": ["id", "kind", "time"],
            "properties": {
                "id": {"type": "string"},
                "kind": {"type": "string"},
                "time": {"type": ["string", "null"], "format": "date-time"},
            },
        },
    })
}

impl<'a> MessageStatus<'a> {
    /// Returns the status, or `None` if the timeline shows no sign of the message.
    pub fn new(id: Ulid, timeline: &'a Timeline) -> Option<MessageStatus<'a>> {
        if timeline.is_empty() && !timeline.other_tenants {
            return None;
        }
        let labels = timeline.labels.as_deref();
        let traces = timeline.recipient_traces();
        let recipients = traces.into_iter().map(|trace| RecipientStatus {
            address: trace.address,
            status: trace.status,
            detail: trace.verdict,
            events: trace.events,
        });
        Some(MessageStatus {
            id: id.to_string(),
            state: timeline.queued_or_finished(),
            send_at: (timeline.send_at_ms > 0).then(|| Time::from_unix_ms(timeline.send_at_ms)),
            subject: labels.map(EventLabels::subject).filter(|it| !it.is_empty()),
            tags: labels.into_iter().flat_map(EventLabels::tags).collect(),
            metadata: labels.into_iter().flat_map(EventLabels::metadata).collect(),
            recipients: recipients.collect(),
            incomplete: timeline.is_partial(),
            other_tenants: timeline.other_tenants,
        })
    }

    /// Renders the response.
    pub fn respond(&self) -> Response<Bytes> {
        json::response(StatusCode::OK, self)
    }
}

/// What cancelling a message achieved.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Cancellation {
    /// The queue ID.
    #[serde(serialize_with = "serialize_id")]
    #[schemars(with = "String")]
    pub id: Ulid,
    /// The outcome for each recipient.
    pub recipients: Vec<RecipientOutcome>,
    /// Present if recipients may be missing from the list: see `other_tenants`, or the history
    /// lacks some that had already left the queue.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// Present if the message also has recipients in another tenant's domain. They are not listed,
    /// and still get the message.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub other_tenants: bool,
}

/// What cancelling a message achieved for one recipient.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RecipientOutcome {
    /// The recipient's address.
    pub address: String,
    /// `cancelled` if the message will not be sent to the recipient, `sending` if an attempt is in
    /// progress and may still succeed, `unknown` if an attempt may have succeeded, or else the
    /// status that the recipient had already reached.
    pub status: &'static str,
}

impl Cancellation {
    /// Renders the response.
    pub fn respond(&self) -> Response<Bytes> {
        json::response(StatusCode::OK, self)
    }
}
