//! Looking up and cancelling a message.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use events::{Event, EventLabels, SendOptionsJson, Timeline};
use http::{Response, StatusCode, Uri};
use message::Ulid;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};

use super::MESSAGE_PREFIX;
use super::parameters::{Query, path_parameter};
use crate::json::{self, SharedPieces, Time};
use crate::{ApiError, ErrorKind};

/// Labels of more bytes are in memory once for all events of a response. Sharing costs 64 bytes for
/// each event.
const COPIED_LABEL_BYTES_MAX: usize = 128;

/// Stands for the shared labels while a response is serialized. Its JSON spans several fields, so no
/// string can contain it, and a message whose own labels are equal to it shares nothing.
static PLACEHOLDER_LABELS: LazyLock<Arc<EventLabels>> =
    LazyLock::new(|| EventLabels::new([], [], "\0").into());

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
    #[serde(skip)]
    shared_labels: Option<&'a Arc<EventLabels>>,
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
    events: EventList<'a>,
}

/// Events that are serialized with a placeholder for `shared_labels`.
#[derive(Debug)]
struct EventList<'a> {
    events: &'a [Event],
    shared_labels: Option<&'a Arc<EventLabels>>,
}

impl Serialize for EventList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let events = self.events.iter().cloned().map(|mut event| {
            if self.shared_labels.is_some() && event.labels.as_ref() == self.shared_labels {
                event.labels = Some(PLACEHOLDER_LABELS.clone());
            }
            event
        });
        serializer.collect_seq(events)
    }
}

/// Returns the adjacent fields in which an event's JSON has these labels.
fn label_fields(labels: &EventLabels) -> Bytes {
    let options = SendOptionsJson::new(Some(labels), 0, "");
    let object = Bytes::from(serde_json::to_vec(&options).expect("labels are valid JSON"));
    let start = memchr::memmem::find(&object, b"\"subject\":");
    object.slice(start.expect("the subject is the first label")..object.len() - 1)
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
        let shared_labels = timeline.labels.as_ref();
        let shared_labels = shared_labels.filter(|it| it.bytes() > COPIED_LABEL_BYTES_MAX);
        let traces = timeline.recipient_traces();
        let recipients = traces.into_iter().map(|trace| RecipientStatus {
            address: trace.address,
            status: trace.status,
            detail: trace.verdict,
            events: EventList {
                events: trace.events,
                shared_labels,
            },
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
            shared_labels,
        })
    }

    /// Renders the response. Each event repeats the message's labels, but they are in memory once.
    pub fn respond(&self) -> Response<SharedPieces> {
        json::response(StatusCode::OK, self).map(|text| match self.shared_labels {
            Some(labels) => {
                let placeholder = label_fields(&PLACEHOLDER_LABELS);
                SharedPieces::replace(text, &placeholder, &label_fields(labels))
            }
            None => text.into(),
        })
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
