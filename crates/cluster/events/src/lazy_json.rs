//! JSON whose large parts are built one at a time, while it is serialized. Every event repeats its
//! message's labels, so a whole timeline can be a thousand times larger as JSON than in memory.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::Event;

/// A JSON value that may refer to data of lifetime `'a`.
pub enum LazyJson<'a> {
    /// A value that is already built.
    Value(Value),
    /// A value that is built when it is serialized.
    Deferred(Box<dyn Fn() -> Value + 'a>),
    /// An array.
    Array(Vec<LazyJson<'a>>),
    /// An object.
    Object(BTreeMap<String, LazyJson<'a>>),
}

impl<'a> LazyJson<'a> {
    /// Returns an array of events.
    pub fn events(events: &'a [Event]) -> LazyJson<'a> {
        let defer = |event: &'a Event| LazyJson::Deferred(Box::new(|| event.to_json()));
        LazyJson::Array(events.iter().map(defer).collect())
    }

    /// Returns the fields of `object` together with the `lazy` ones.
    pub fn object<const N: usize>(object: Value, lazy: [(&str, LazyJson<'a>); N]) -> LazyJson<'a> {
        debug_assert!(object.is_object());
        let mut all = BTreeMap::from(lazy.map(|(name, value)| (name.to_owned(), value)));
        if let Value::Object(fields) = object {
            for (name, value) in fields {
                all.insert(name, LazyJson::Value(value));
            }
        }
        LazyJson::Object(all)
    }
}

impl Serialize for LazyJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            LazyJson::Value(value) => value.serialize(serializer),
            LazyJson::Deferred(build) => build().serialize(serializer),
            LazyJson::Array(items) => serializer.collect_seq(items),
            LazyJson::Object(fields) => serializer.collect_map(fields),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_text_is_that_of_the_built_value() {
        let events = [Event::default(), Event::default()];
        let lazy = LazyJson::object(json!({"a": 1, "z": {}}), [("m", LazyJson::events(&events))]);
        let text = serde_json::to_string_pretty(&lazy).unwrap();
        assert_eq!(text, format!("{:#}", json!({"a": 1, "m": events, "z": {}})));
    }
}
