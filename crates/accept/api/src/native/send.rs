//! The requests that send mail, and their responses.
//!
//! Parsing enforces all that the schema says, so a batch that violates the schema is refused as a
//! whole. Values are checked afterwards, for each message.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode, Uri};
use message::labels::{METADATA_ENTRIES_MAX, TAGS_MAX};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::parameters::Query;
use super::problem::Problem;
use crate::json::{self, List, Map, Object, OneOrMany, Text, Time, pointer_to_member};
use crate::limits::{
    ALTERNATIVES_MAX, ATTACHMENTS_MAX, BATCH_MESSAGES_MAX, HEADERS_MAX, RECIPIENTS_MAX,
    REPLY_TO_MAX, REQUEST_RECIPIENTS_MAX,
};
use crate::{
    Accepted, Address, Alternative, ApiError, Attachment, AttachmentData, Body, Context,
    DefaultDomain, Draft, Outgoing, RawEnvelope,
};

pub(super) const RAW_CONTENT_TYPE: &str = "message/rfc822";
/// Also accepted for a raw message, because OpenAPI tools can send bytes only with this type.
pub(super) const BYTES_CONTENT_TYPE: &str = "application/octet-stream";

/// A message. It needs a recipient in `to`, `cc` or `bcc`, and `text`, `html` or an attachment.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Message")]
pub(super) struct MessageInput<'a> {
    /// The author. The account must be allowed to send from this address.
    #[serde(borrow)]
    from: AddressInput<'a>,
    /// The main recipients.
    to: Option<OneOrMany<AddressInput<'a>, RECIPIENTS_MAX>>,
    /// The recipients of copies.
    cc: Option<OneOrMany<AddressInput<'a>, RECIPIENTS_MAX>>,
    /// Recipients that the message does not name.
    bcc: Option<OneOrMany<AddressInput<'a>, RECIPIENTS_MAX>>,
    /// Where replies go.
    reply_to: Option<OneOrMany<AddressInput<'a>, REPLY_TO_MAX>>,
    /// Who sends the message on the author's behalf.
    sender: Option<AddressInput<'a>>,
    /// Where bounces go. Defaults to `sender`, or else to `from`.
    return_path: Option<AddressInput<'a>>,
    /// The subject, exactly as the recipient sees it.
    subject: Option<Text<'a>>,
    /// The content as plain text.
    text: Option<Text<'a>>,
    /// The content as HTML.
    html: Option<Text<'a>>,
    /// The content in other forms, such as a calendar invitation.
    alternatives: Option<List<Object<AlternativeInput<'a>>, ALTERNATIVES_MAX>>,
    /// Attachments and inline images.
    attachments: Option<List<Object<AttachmentInput<'a>>, ATTACHMENTS_MAX>>,
    /// Custom header fields, such as List-Unsubscribe. They cannot replace structural ones.
    headers: Option<Map<'a, Text<'a>, HEADERS_MAX>>,
    /// Tags, which come back in events and by which reports can group.
    tags: Option<List<Text<'a>, TAGS_MAX>>,
    /// Your own keys and values, which come back in events.
    metadata: Option<Map<'a, Text<'a>, METADATA_ENTRIES_MAX>>,
    /// The time before which the message is not sent, at most 30 days ahead.
    send_at: Option<Time>,
}

/// A form of the content other than plain text and HTML.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Alternative")]
struct AlternativeInput<'a> {
    /// A text type, such as `text/calendar`.
    #[serde(borrow)]
    content_type: Text<'a>,
    /// The text itself, not base64.
    content: Text<'a>,
}

/// A file.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Attachment")]
struct AttachmentInput<'a> {
    /// The file's content in base64.
    #[serde(borrow)]
    content: Text<'a>,
    /// The file's name.
    filename: Option<Text<'a>>,
    /// The media type. The default follows the extension of `filename`.
    content_type: Option<Text<'a>>,
    /// Makes the file inline: the HTML can show it with the URL `cid:` followed by this ID.
    content_id: Option<Text<'a>>,
}

/// Several messages that succeed or fail one by one.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Batch")]
pub(super) struct BatchInput<'a> {
    /// The messages.
    #[serde(borrow)]
    messages: List<Object<MessageInput<'a>>, BATCH_MESSAGES_MAX>,
}

/// An address with a display name that needs no quoting.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NamedAddress<'a> {
    /// The address, as `user@example.com`.
    #[serde(borrow)]
    email: Text<'a>,
    /// The display name, exactly as the recipient sees it.
    name: Option<Text<'a>>,
}

/// An untagged enum would buffer its input, and could not say which member is wrong.
enum AddressInput<'a> {
    Text(Cow<'a, str>),
    Named(NamedAddress<'a>),
}

impl<'de: 'a, 'a> Deserialize<'de> for AddressInput<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct AddressVisitor;

        impl<'de> Visitor<'de> for AddressVisitor {
            type Value = AddressInput<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an address as a string, or an object with email and name")
            }

            fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
                Ok(AddressInput::Text(text.into()))
            }

            fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
                Ok(AddressInput::Text(text.to_owned().into()))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                NamedAddress::deserialize(MapAccessDeserializer::new(map)).map(AddressInput::Named)
            }
        }

        deserializer.deserialize_any(AddressVisitor)
    }
}

impl JsonSchema for AddressInput<'_> {
    fn schema_name() -> Cow<'static, str> {
        "Address".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "`user@example.com`, `Name <user@example.com>`, or an object.",
            "anyOf": [{"type": "string"}, generator.subschema_for::<NamedAddress<'_>>()],
        })
    }
}

impl AddressInput<'_> {
    fn validate(&self, field: String) -> Result<Address, ApiError> {
        match self {
            AddressInput::Text(text) => Address::parse(text, field),
            AddressInput::Named(it) => Address::new(it.name.as_deref(), &it.email, field),
        }
    }
}

fn validate_all<const MAX: usize>(
    list: Option<&OneOrMany<AddressInput<'_>, MAX>>,
    at: &str,
    name: &str,
) -> Result<Vec<Address>, ApiError> {
    let Some(list) = list else {
        return Ok(Vec::new());
    };
    list.with_pointers(&[at, name].concat())
        .map(|(field, address)| address.validate(field))
        .collect()
}

/// Returns the elements of a list that may be absent, each with its index.
fn numbered<T>(list: Option<&[T]>) -> impl Iterator<Item = (usize, &T)> {
    list.unwrap_or_default().iter().enumerate()
}

impl MessageInput<'_> {
    fn recipient_count(&self) -> usize {
        let lists = [&self.to, &self.cc, &self.bcc];
        lists.into_iter().flatten().map(|list| list.len()).sum()
    }

    /// Builds the message. `at` is the JSON pointer to this object.
    fn compose(&self, at: &str, context: &Context) -> Result<Outgoing, ApiError> {
        let draft = self.draft(at, context)?;
        draft.compose(&self.body(at).encode(context)?)
    }

    fn draft(&self, at: &str, context: &Context) -> Result<Draft, ApiError> {
        let one = |address: &AddressInput<'_>, name: &str| address.validate([at, name].concat());
        let mut draft = Draft::new(one(&self.from, "/from")?);
        draft.to = validate_all(self.to.as_ref(), at, "/to")?;
        draft.cc = validate_all(self.cc.as_ref(), at, "/cc")?;
        draft.bcc = validate_all(self.bcc.as_ref(), at, "/bcc")?;
        draft.reply_to = validate_all(self.reply_to.as_ref(), at, "/reply_to")?;
        draft.recipients_field = [at, "/to"].concat();
        if let Some(sender) = &self.sender {
            draft.sender = Some(one(sender, "/sender")?);
        }
        if let Some(return_path) = &self.return_path {
            draft.return_path = Some(one(return_path, "/return_path")?);
        }
        if let Some(subject) = &self.subject {
            draft.set_subject(subject, &[at, "/subject"].concat())?;
        }
        for (name, value) in self.headers.as_deref().unwrap_or_default() {
            let field = pointer_to_member(&[at, "/headers"].concat(), name);
            draft.add_header(name, value, &field)?;
        }
        for (index, tag) in numbered(self.tags.as_deref()) {
            let added = draft.labels.add_tag(tag);
            added.map_err(|error| ApiError::from(error).at(format!("{at}/tags/{index}")))?;
        }
        for (key, value) in self.metadata.as_deref().unwrap_or_default() {
            draft.labels.set_metadata(key, value).map_err(|error| {
                ApiError::from(error).at(pointer_to_member(&[at, "/metadata"].concat(), key))
            })?;
        }
        if let Some(Time(unix_ms)) = self.send_at {
            let time = context.send_time(unix_ms);
            draft.send_at_ms = time.map_err(|error| error.at([at, "/send_at"].concat()))?;
        }
        Ok(draft)
    }

    fn body(&self, at: &str) -> Body<'_> {
        let alternatives = numbered(self.alternatives.as_deref()).map(|(index, it)| Alternative {
            content_type: &it.content_type,
            text: &it.content,
            field: format!("{at}/alternatives/{index}/content_type"),
        });
        let attachments = numbered(self.attachments.as_deref()).map(|(index, it)| Attachment {
            filename: it.filename.as_deref(),
            content_type: it.content_type.as_deref(),
            content_id: it.content_id.as_deref(),
            description: None,
            inline: it.content_id.as_deref().is_some_and(|id| !id.is_empty()),
            data: AttachmentData::Base64(&it.content),
            field: format!("{at}/attachments/{index}"),
        });
        Body {
            text: self.text.as_deref(),
            html: self.html.as_deref(),
            alternatives: alternatives.collect(),
            attachments: attachments.collect(),
            field: [at, "/text"].concat(),
        }
    }
}

pub(crate) fn parse_message(
    headers: &HeaderMap,
    body: &[u8],
    context: &Context,
) -> Result<Outgoing, ApiError> {
    json::require_content_type(headers, "application/json")?;
    json::parse::<Object<MessageInput<'_>>>(body)?.compose("", context)
}

pub(crate) fn parse_batch(
    headers: &HeaderMap,
    body: &[u8],
    context: &Context,
) -> Result<Vec<Result<Outgoing, ApiError>>, ApiError> {
    json::require_content_type(headers, "application/json")?;
    let Object(BatchInput { messages }) = json::parse(body)?;
    let recipients: usize = messages.iter().map(|it| it.recipient_count()).sum();
    if recipients > REQUEST_RECIPIENTS_MAX {
        let message = format!(
            "the batch has {recipients} recipients, and the limit is {REQUEST_RECIPIENTS_MAX}; \
             split it"
        );
        return Err(ApiError::invalid(message).at("/messages"));
    }
    let messages = messages.0.into_iter().enumerate();
    let composed = messages.map(|(index, it)| it.compose(&format!("/messages/{index}"), context));
    Ok(composed.collect())
}

impl RawEnvelope {
    /// Reads the envelope from the query of a request whose body is a raw message.
    ///
    /// # Errors
    /// Fails if a parameter is unknown or invalid, or if the body has another type.
    pub fn from_request(
        uri: &Uri,
        headers: &HeaderMap,
        default_domain: DefaultDomain<'_>,
    ) -> Result<RawEnvelope, ApiError> {
        json::refuse_content_encoding(headers)?;
        json::require_content_type(headers, BYTES_CONTENT_TYPE)
            .or_else(|_| json::require_content_type(headers, RAW_CONTENT_TYPE))?;
        let query = Query::new(uri, &["from", "to"])?;
        let (from, to) = (query.one("from")?, query.all("to", RECIPIENTS_MAX)?);
        let parse = |text: &str, field: &str, sender: Option<&Address>| {
            Address::parse(text, field).or_else(|error| {
                let domain = default_domain(sender.map(|sender| &sender.mailbox));
                let completed = domain.map(|domain| format!("{text}@{domain}"));
                let completed = completed.and_then(|text| Address::new(None, &text, field).ok());
                completed.ok_or(error)
            })
        };
        let return_path = from.map(|text| parse(&text, "from", None)).transpose()?;
        let recipients = to
            .iter()
            .map(|text| parse(text, "to", return_path.as_ref()));
        let recipients = recipients.collect::<Result<_, _>>()?;
        Ok(RawEnvelope {
            return_path,
            recipients,
            content_field: String::new(),
        })
    }
}

/// The message is on disk on a majority of the queue's replicas.
#[derive(Serialize, JsonSchema)]
pub(super) struct Queued {
    /// The queue ID.
    id: String,
    /// Whether an earlier request with the same idempotency key queued the message.
    duplicate: bool,
}

impl From<Accepted> for Queued {
    fn from(accepted: Accepted) -> Queued {
        Queued {
            id: accepted.id.to_string(),
            duplicate: accepted.duplicate,
        }
    }
}

/// The outcome of one message in a batch.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum BatchResult<'a> {
    Queued(Queued),
    Failed {
        /// The error that a request with only this message would have got.
        error: Problem<'a>,
    },
}

/// The outcomes of a batch.
#[derive(Serialize, JsonSchema)]
pub(super) struct BatchResults<'a> {
    /// One for each message, in the order of the request.
    results: Vec<BatchResult<'a>>,
}

pub(crate) fn render_accepted(accepted: Accepted) -> Response<Bytes> {
    json::response(StatusCode::ACCEPTED, &Queued::from(accepted))
}

pub(crate) fn render_batch(results: &[Result<Accepted, ApiError>]) -> Response<Bytes> {
    let results = results.iter().map(|result| match result {
        Ok(accepted) => BatchResult::Queued(Queued::from(*accepted)),
        Err(error) => BatchResult::Failed {
            error: error.into(),
        },
    });
    let results = results.collect();
    json::response(StatusCode::OK, &BatchResults { results })
}
