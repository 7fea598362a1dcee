//! Describes resources as text and JSON, for `check` ([`directory`]) and `get` ([`document`]).
//!
//! Both describe the settings as a node decodes them, never the stand-ins that a document has for
//! older nodes. Fields that releases after 3 added are shown without any code of their own.

mod account;
mod cluster;
pub mod directory;
pub mod document;
mod filters;
pub mod next_hop;
mod pools;
pub mod rewriting;
mod sinks;

use serde_json::Value;

/// Adds the keys of the object `more` to the object `all`.
fn merge(mut all: Value, more: Value) -> Value {
    if let (Some(all), Value::Object(more)) = (all.as_object_mut(), more) {
        all.extend(more);
    }
    all
}

fn to_strings(all: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    all.into_iter().map(|one| one.to_string()).collect()
}

/// Lists a document's added fields ([`resource::additions_in_document`]) as `path: value`.
fn describe_additions(additions: &Value) -> Vec<String> {
    let mut fields = Vec::new();
    for (name, value) in additions.as_object().into_iter().flatten() {
        match &describe_additions(value)[..] {
            [] => fields.push(format!("{name}: {value}")),
            inner => fields.extend(inner.iter().map(|field| format!("{name}.{field}"))),
        }
    }
    fields
}
