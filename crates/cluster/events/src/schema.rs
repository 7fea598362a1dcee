//! The fields of an event's JSON form. They are written without an intermediate tree, because
//! webhooks send every event.

use std::fmt::Display;

use jiff::Timestamp;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};

use crate::event::{Event, EventDetail};
use crate::labels::EventLabels;
use message::Reason;

impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("id", &DisplayAsString(self.id))?;
        map.serialize_entry("kind", self.kind.as_str())?;
        map.serialize_entry("time", &time_from_unix_ms(self.time_ms))?;
        if !matches!(self.detail, EventDetail::HistoryGap(_)) {
            map.serialize_entry("final", &self.kind.is_final())?;
            map.serialize_entry("message", &DisplayAsString(self.message))?;
            map.serialize_entry("item", &self.item)?;
            map.serialize_entry("message_id", &non_empty(&self.message_id))?;
            map.serialize_entry("recipient", &*self.recipient)?;
            map.serialize_entry("sender", &*self.sender)?;
            map.serialize_entry("tenant", &*self.tenant)?;
            map.serialize_entry("class", &*self.class)?;
            map.serialize_entry("accepted_at", &time_from_unix_ms(self.accepted_ms))?;
            map.serialize_entry("node", &non_empty(&self.node))?;
            map.serialize_entry("original_recipient", &non_empty(&self.original_recipient))?;
            map.serialize_entry("is_archive", &self.is_archive)?;
            SendOptionsJson::new(
                self.labels.as_deref(),
                self.send_at_ms,
                &self.original_sender,
            )
            .write_entries(&mut map)?;
        }
        let name = match self.detail {
            EventDetail::None => return map.end(),
            EventDetail::AcceptanceDetails(_) => "acceptance",
            EventDetail::Attempt(_) => "attempt",
            EventDetail::Action { .. } => "action",
            EventDetail::Feedback(_) => "feedback",
            EventDetail::HistoryGap(_) => "gap",
        };
        map.serialize_entry(name, &self.detail)?;
        map.end()
    }
}

impl Serialize for EventDetail {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        match self {
            EventDetail::None => {}
            EventDetail::Action { actor, reason } => {
                map.serialize_entry("actor", &non_empty(actor))?;
                map.serialize_entry("reason", &non_empty(reason))?;
            }
            EventDetail::AcceptanceDetails(it) => {
                map.serialize_entry("size", &it.size)?;
                map.serialize_entry("client_address", &non_empty(&it.client_address))?;
                map.serialize_entry("principal", &non_empty(&it.principal))?;
                map.serialize_entry("listener", &non_empty(&it.listener))?;
                map.serialize_entry("tls", &non_empty(&it.tls))?;
                map.serialize_entry("is_report", &it.is_dsn)?;
            }
            EventDetail::Attempt(it) => {
                map.serialize_entry("number", &it.number)?;
                map.serialize_entry("host", &non_empty(&it.host))?;
                map.serialize_entry("address", &non_empty(&it.address))?;
                map.serialize_entry("source_address", &non_empty(&it.source_address))?;
                map.serialize_entry("tls", &non_empty(&it.tls))?;
                map.serialize_entry("code", &(it.code != 0).then_some(it.code))?;
                map.serialize_entry("enhanced", &non_empty(&it.enhanced))?;
                map.serialize_entry("text", &*it.text)?;
                map.serialize_entry("reason", &it.reason.map(Reason::as_str))?;
                map.serialize_entry("smart_host", &it.smart_host)?;
                map.serialize_entry("provider_id", &it.provider_message_id())?;
                map.serialize_entry("duration_ms", &it.duration_ms)?;
                map.serialize_entry("retry_at", &time_from_unix_ms(it.retry_at_ms))?;
                map.serialize_entry("ambiguous", &it.ambiguous)?;
                map.serialize_entry("corrects", &it.supersedes_failure)?;
            }
            EventDetail::Feedback(it) => {
                map.serialize_entry("reporter", &non_empty(&it.reporter))?;
                map.serialize_entry("status", &non_empty(&it.status))?;
                map.serialize_entry("text", &*it.text)?;
                map.serialize_entry("reason", &it.reason.map(Reason::as_str))?;
            }
            EventDetail::HistoryGap(it) => {
                map.serialize_entry("first_index", &it.first_index)?;
                map.serialize_entry("since", &time_from_unix_ms(it.since_ms))?;
                map.serialize_entry("cause", &*it.cause)?;
            }
        }
        map.end()
    }
}

/// The JSON fields for what the submitter chose. Events, timelines and queue listings share them.
pub struct SendOptionsJson<'a> {
    labels: Option<&'a EventLabels>,
    send_at_ms: u64,
    original_sender: &'a str,
}

impl<'a> SendOptionsJson<'a> {
    /// Takes the values as [`Event`] holds them.
    pub fn new(labels: Option<&'a EventLabels>, send_at_ms: u64, original_sender: &'a str) -> Self {
        Self {
            labels,
            send_at_ms,
            original_sender,
        }
    }

    fn write_entries<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let subject = self.labels.map(EventLabels::subject).and_then(non_empty);
        map.serialize_entry("original_sender", &non_empty(self.original_sender))?;
        map.serialize_entry("send_at", &time_from_unix_ms(self.send_at_ms))?;
        map.serialize_entry("subject", &subject)?;
        map.serialize_entry("tags", &Tags(self.labels))?;
        map.serialize_entry("metadata", &Metadata(self.labels))
    }

    /// Adds the fields to a JSON object.
    pub fn add_to(&self, object: &mut Value) {
        if let (Value::Object(object), Value::Object(fields)) = (object, json!(self)) {
            object.extend(fields);
        }
    }
}

impl Serialize for SendOptionsJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        self.write_entries(&mut map)?;
        map.end()
    }
}

struct Tags<'a>(Option<&'a EventLabels>);

impl Serialize for Tags<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.into_iter().flat_map(EventLabels::tags))
    }
}

struct Metadata<'a>(Option<&'a EventLabels>);

impl Serialize for Metadata<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.into_iter().flat_map(EventLabels::metadata))
    }
}

struct DisplayAsString<T>(T);

impl<T: Display> Serialize for DisplayAsString<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

struct Rfc3339Time(Timestamp);

impl Serialize for Rfc3339Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:.3}", self.0))
    }
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

fn time_from_unix_ms(ms: u64) -> Option<Rfc3339Time> {
    let time = Timestamp::from_millisecond(ms.try_into().ok()?).ok()?;
    (ms != 0).then_some(Rfc3339Time(time))
}
