//! The public JSON form of an event, shared by the command line and webhooks. Fields may be added,
//! but never changed.

use serde_json::{Value, json};

use crate::event::Event;

impl Event {
    /// Converts the event to JSON. Times are RFC 3339 in UTC, unknown values are `null`, and the
    /// null sender is `""`.
    pub fn to_json(&self) -> Value {
        json!(self)
    }

    /// Appends the events to `out` as a JSON array. Unicode bidirectional overrides and line
    /// separators are escaped.
    pub fn write_json_array(events: &[&Event], out: &mut Vec<u8>) {
        let json = serde_json::to_string(events).expect("an event is valid JSON");
        out.extend_from_slice(message::escape::multi_line(&json).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{DeliveryAttempt, EventDetail, EventKind};

    #[test]
    fn the_schema_is_stable() {
        let attempt = DeliveryAttempt {
            number: 1,
            code: 250,
            text: "OK id=1a".into(),
            smart_host: true,
            ..DeliveryAttempt::default()
        };
        let event = Event {
            time_ms: 1_000,
            kind: EventKind::Relayed,
            recipient: "bob@else.example".into(),
            detail: EventDetail::Attempt(attempt),
            ..Event::default()
        };
        let expected = json!({
            "id": "0-0-0", "kind": "relayed", "time": "1970-01-01T00:00:01.000Z", "final": true,
            "message": "0".repeat(26), "item": 0, "message_id": null, "recipient": "bob@else.example",
            "sender": "", "tenant": "", "class": "", "accepted_at": null, "node": null,
            "original_sender": null, "original_recipient": null, "is_archive": false, "send_at": null, "subject": null,
            "tags": [], "metadata": {},
        });
        let attempt = json!({
            "number": 1, "host": null, "address": null, "tls": null, "code": 250, "enhanced": null,
            "text": "OK id=1a", "reason": null, "smart_host": true, "provider_id": "1a", "duration_ms": 0,
            "retry_at": null, "ambiguous": false, "corrects": false, "source_address": null,
        });
        let mut found = event.to_json();
        assert_eq!(
            found.as_object_mut().unwrap().remove("attempt"),
            Some(attempt)
        );
        assert_eq!(found, expected);
    }

    #[test]
    fn labels_are_a_list_an_object_and_a_string() {
        let labels = crate::EventLabels::new(["b", "a"], [("order", "7")], "Grüße");
        let event = Event {
            labels: Some(labels.into()),
            send_at_ms: 2_000,
            ..Event::default()
        };
        let found = event.to_json();
        assert_eq!(
            json!([
                found["tags"],
                found["metadata"],
                found["subject"],
                found["send_at"]
            ]),
            json!([["b", "a"], { "order": "7" }, "Grüße", "1970-01-01T00:00:02.000Z"])
        );
    }

    #[test]
    fn escaping_keeps_the_value() {
        let event = Event {
            recipient: "\"\\\u{202e}\u{2028}\u{e0041}\"@else.example".into(),
            ..Event::default()
        };
        let mut json = Vec::new();
        Event::write_json_array(&[&event], &mut json);
        assert!(json.is_ascii());
        let value: Value = serde_json::from_slice(&json).unwrap();
        assert_eq!(value, json!([event]));
    }
}
