//! The requests that manage a tenant's suppression list, and their responses.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode, Uri};
use schemars::JsonSchema;
use serde::de::value::StrDeserializer;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::SUPPRESSION_PREFIX;
use super::parameters::{Query, path_parameter};
use crate::ApiError;
use crate::error::check_header_text;
use crate::json::{self, Object, Text, Time};
use crate::limits::{NOTE_BYTES_MAX, PAGE_ENTRIES_DEFAULT, PAGE_ENTRIES_MAX};

/// Why an address is suppressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SuppressionCause {
    /// Someone added it.
    #[default]
    Manual,
    /// Mail to it bounced.
    Bounce,
    /// The recipient reported mail as unwanted.
    Complaint,
    /// The recipient unsubscribed.
    Unsubscribe,
}

/// Names one entry of a suppression list. Neither part has been validated or normalized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuppressionKey {
    /// An address, or `*@DOMAIN`.
    pub address: String,
    /// The traffic class, or `None` for the entry that covers all classes.
    pub class: Option<String>,
}

impl SuppressionKey {
    /// Reads the key from the path and the query.
    ///
    /// # Errors
    /// Fails if a parameter is unknown or repeated.
    pub fn from_uri(uri: &Uri) -> Result<SuppressionKey, ApiError> {
        let class = Query::new(uri, &["class"])?.one("class")?;
        Ok(SuppressionKey {
            address: path_parameter(uri, SUPPRESSION_PREFIX, "address")?.into_owned(),
            class: class.map(String::from),
        })
    }

    /// Decodes what [`SuppressionPage::new`] wrote.
    fn from_cursor(cursor: &str) -> Option<SuppressionKey> {
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()?;
        let (class, address) = text.split_once('\n')?;
        Some(SuppressionKey {
            address: address.to_owned(),
            class: (!class.is_empty()).then(|| class.to_owned()),
        })
    }
}

/// A request for a page of a suppression list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuppressionQuery {
    /// The maximum number of entries; at least one.
    pub limit: usize,
    /// The last entry of the previous page.
    pub after: Option<SuppressionKey>,
}

impl SuppressionQuery {
    /// Reads the query.
    ///
    /// # Errors
    /// Fails if a parameter is unknown, repeated or invalid.
    pub fn from_uri(uri: &Uri) -> Result<SuppressionQuery, ApiError> {
        let query = Query::new(uri, &["limit", "after"])?;
        let limit = match query.one("limit")?.map(|text| text.parse::<usize>()) {
            None => PAGE_ENTRIES_DEFAULT,
            Some(Ok(limit @ 1..=PAGE_ENTRIES_MAX)) => limit,
            Some(_) => {
                let message = format!("the limit must be a number from 1 to {PAGE_ENTRIES_MAX}");
                return Err(ApiError::malformed(message).at("limit"));
            }
        };
        let invalid = || ApiError::invalid("use the value of next from the last page").at("after");
        let after = query.one("after")?.filter(|cursor| !cursor.is_empty());
        let after = after.map(|cursor| SuppressionKey::from_cursor(&cursor).ok_or_else(invalid));
        Ok(SuppressionQuery {
            limit,
            after: after.transpose()?,
        })
    }
}

/// The details of a new suppression.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SuppressionUpdate")]
pub(super) struct SuppressionInput<'a> {
    /// Why the address is suppressed. Defaults to `manual`.
    #[serde(default, deserialize_with = "deserialize_cause")]
    cause: Option<SuppressionCause>,
    /// A comment of one line.
    #[serde(borrow)]
    note: Option<Text<'a>>,
    /// When the entry ends. By default it stays until it is removed.
    expires_at: Option<Time>,
}

/// Reads only a string, because a derived enum also accepts `{"manual": null}`.
fn deserialize_cause<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SuppressionCause>, D::Error> {
    let text = Option::<Text<'de>>::deserialize(deserializer)?;
    text.map(|text| SuppressionCause::deserialize(StrDeserializer::new(&text)))
        .transpose()
}

/// The validated body of a request that adds a suppression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuppressionUpdate {
    /// Why the address is suppressed.
    pub cause: SuppressionCause,
    /// A comment, which may be empty.
    pub note: String,
    /// A future time at which the entry ends, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
}

impl SuppressionUpdate {
    /// Parses the body, which may be empty.
    ///
    /// # Errors
    /// Fails if a field is unknown or invalid.
    pub fn parse(
        headers: &HeaderMap,
        body: &[u8],
        now_ms: u64,
    ) -> Result<SuppressionUpdate, ApiError> {
        let mut input = SuppressionInput::default();
        if !body.is_empty() {
            json::refuse_content_encoding(headers)?;
            json::require_content_type(headers, "application/json")?;
            Object(input) = json::parse(body)?;
        }
        let note = input.note.unwrap_or_default();
        check_header_text("note", &note, NOTE_BYTES_MAX).map_err(|error| error.at("/note"))?;
        let expires_ms = (input.expires_at).map(|Time(ms)| u64::try_from(ms).unwrap_or(0));
        if expires_ms.is_some_and(|ms| ms <= now_ms) {
            return Err(ApiError::invalid("the time has already passed").at("/expires_at"));
        }
        Ok(SuppressionUpdate {
            cause: input.cause.unwrap_or_default(),
            note: note.0.into_owned(),
            expires_ms,
        })
    }
}

/// An address or domain to which the tenant's mail is not sent.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Suppression {
    /// The address in lower case, or `*@DOMAIN`.
    pub address: String,
    /// The only traffic class that is suppressed, or null for all.
    pub class: Option<String>,
    /// Why the address is suppressed.
    pub cause: SuppressionCause,
    /// A comment, or the reply that caused an automatic entry.
    pub note: String,
    /// Who added the entry, or `rule` for an automatic entry.
    pub actor: String,
    /// The ID of the bounce or complaint that caused the entry.
    #[serde(rename = "event_id")]
    pub event: Option<String>,
    /// When the entry was added.
    #[serde(rename = "created_at", serialize_with = "serialize_time")]
    #[schemars(with = "Option<Time>")]
    pub created_ms: Option<u64>,
    /// When the entry ends, or null if it stays until it is removed.
    #[serde(rename = "expires_at", serialize_with = "serialize_time")]
    #[schemars(with = "Option<Time>")]
    pub expires_ms: Option<u64>,
}

fn serialize_time<S: Serializer>(unix_ms: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
    unix_ms.map(Time::from_unix_ms).serialize(serializer)
}

impl Suppression {
    /// Renders the response.
    pub fn respond(&self) -> Response<Bytes> {
        json::response(StatusCode::OK, self)
    }
}

/// A page of the tenant's suppression list.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SuppressionPage {
    /// The entries. A page may have fewer than the limit even if it is not the last.
    suppressions: Vec<Suppression>,
    /// The value of `after` for the next page, or null on the last page.
    next: Option<String>,
}

impl SuppressionPage {
    /// Creates a page from the first `limit` entries. `more` says whether others may follow.
    pub fn new(mut entries: Vec<Suppression>, more: bool, limit: usize) -> SuppressionPage {
        let more = more || entries.len() > limit;
        entries.truncate(limit);
        let next = entries.last().filter(|_| more).map(|last| {
            let class = last.class.as_deref().unwrap_or_default();
            URL_SAFE_NO_PAD.encode(format!("{class}\n{}", last.address))
        });
        SuppressionPage {
            suppressions: entries,
            next,
        }
    }

    /// Renders the response.
    pub fn respond(&self) -> Response<Bytes> {
        json::response(StatusCode::OK, self)
    }
}
