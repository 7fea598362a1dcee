//! The fields that were added after the protobuf bodies were frozen.
//!
//! A document carries them as JSON, in the shape of its spec. The JSON has nothing else, because the
//! largest bodies leave no room for a second copy of the spec. A document that uses no such field has
//! no JSON.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Field, Handling, Release, fields_of};
use crate::document::{AdditionsBody, DocumentKind};

/// The last release whose fields have a place in the protobuf bodies.
const LAST_PROTOBUF_RELEASE: Release = Release::Three;

/// The fields that releases after 3 added to the spec `S`. The decoded settings of every resource,
/// smart host and target have them as `additions`.
#[derive(Clone, Debug, PartialEq)]
pub struct Additions<S>(Option<Arc<S>>);

impl<S> Additions<S> {
    /// Returns the spec, or `None` if the resource sets no added field.
    ///
    /// Read only added fields from it: the others may have defaults in place of the declared values.
    /// The entries of a list keep their positions.
    pub fn get(&self) -> Option<&S> {
        self.0.as_deref()
    }

    /// Returns the additions of a part of the spec.
    pub(crate) fn part<T: Clone>(&self, select: impl FnOnce(&S) -> Option<&T>) -> Additions<T> {
        Additions(self.get().and_then(select).cloned().map(Arc::new))
    }
}

impl<S: DeserializeOwned> Additions<S> {
    /// Decodes the `additions` of a body. Fields of later releases are ignored.
    pub(crate) fn decode(kind: DocumentKind, text: &str) -> serde_json::Result<Additions<S>> {
        if text.is_empty() {
            return Ok(Additions::default());
        }
        let mut spec = serde_json::from_str(text)?;
        fill_in(&mut spec, &required_fields(kind));
        let spec = serde_json::from_value(spec)?;
        Ok(Additions(Some(Arc::new(spec))))
    }
}

impl<S: Clone + Serialize> Additions<S> {
    /// Returns the additions of a pool, whose nodes get the whole spec.
    pub(crate) fn of_pool(kind: DocumentKind, spec: &S) -> Additions<S> {
        Additions(additions_in_spec(kind, &json!(spec)).map(|_| Arc::new(spec.clone())))
    }
}

impl<S> Default for Additions<S> {
    fn default() -> Additions<S> {
        Additions(None)
    }
}

// JSON has no NaN.
impl<S: PartialEq> Eq for Additions<S> {}

// Routes are hashed for every item. Servers that differ only in their additions may share a hash.
impl<S> Hash for Additions<S> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// Returns the added fields that a document sets, in the shape of its spec.
pub fn additions_in_document(kind: DocumentKind, body: &[u8]) -> Option<Value> {
    match kind {
        DocumentKind::AddressTable => None,
        DocumentKind::EdgePool | DocumentKind::DeliveryPool => {
            additions_in_spec(kind, &serde_json::from_slice(body).ok()?)
        }
        _ => serde_json::from_str(&AdditionsBody::decode(body).ok()?.additions).ok(),
    }
}

/// Returns the added fields that `spec` sets.
pub(crate) fn additions_in_spec(kind: DocumentKind, spec: &Value) -> Option<Value> {
    select(added_fields(kind), spec)
}

pub(super) fn added_fields(kind: DocumentKind) -> impl Iterator<Item = &'static Field> {
    fields_of(kind)
        .take_while(|field| field.release > LAST_PROTOBUF_RELEASE)
        .filter(|field| field.handling != Handling::Operator)
}

/// Returns the part of `spec` that `fields` name, or `None` if it sets none of them.
pub(super) fn select<'a>(fields: impl Iterator<Item = &'a Field>, spec: &Value) -> Option<Value> {
    let mut selected = Value::Null;
    fields.for_each(|field| field.path.copy(spec, &mut selected));
    (!selected.is_null()).then_some(selected)
}

/// Returns stand-ins for the required fields, without which the JSON would be no spec. The list is
/// final: a later release cannot require a field, except inside an object that it adds whole.
fn required_fields(kind: DocumentKind) -> Value {
    match kind {
        DocumentKind::RelayCluster => json!({
            "delivery": {"catch": {"host": ""}},
            "pacing": {
                "providers": [{"name": ""}],
                "tenants": [{"name": ""}],
                "replies": [{"name": "", "action": "RetryLater"}],
            },
            "blockListChecks": {"addressLists": [{"zone": ""}], "domainLists": [{"zone": ""}]},
        }),
        DocumentKind::RelayDomain => json!({
            "domain": "",
            "inbound": {"targets": [{"serviceRef": {"name": ""}}]},
            "outbound": {
                "dkim": {"keys": [{"selector": "", "secretName": ""}]},
                "headers": [{"action": "Remove", "name": ""}],
                "returnPath": {"domain": ""},
                "smartHosts": [{
                    "host": "",
                    "auth": {
                        "clientCertificate": {"secretName": ""},
                        "oauth": {"tokenURL": "", "clientId": ""},
                    },
                }],
                "unsubscribe": {"url": "", "classes": []},
            },
        }),
        DocumentKind::EventSink => json!({"url": "", "secretName": ""}),
        _ => Value::Null,
    }
}

/// Adds the required fields to the objects that `spec` has.
fn fill_in(spec: &mut Value, required: &Value) {
    match (spec, required) {
        (Value::Array(all), _) => all.iter_mut().for_each(|one| fill_in(one, &required[0])),
        (Value::Object(fields), Value::Object(required)) => {
            for (name, inner) in required {
                if let Some(field) = fields.get_mut(name) {
                    fill_in(field, inner);
                } else if !inner.is_object() && !inner[0].is_object() {
                    fields.insert(name.clone(), inner.clone());
                }
            }
        }
        _ => {}
    }
}
