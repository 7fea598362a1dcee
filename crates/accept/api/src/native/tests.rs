//! Tests of the native API's requests, responses and OpenAPI document.

use bytes::Bytes;
use events::{Event, EventLabels, Timeline};
use http::{HeaderMap, HeaderValue, Method, Response, Uri};
use mail_parser::{MessageParser, MimeHeaders};
use message::Ulid;
use serde_json::{Value, json};

use super::*;
use crate::testing::{CONTEXT, content};
use crate::{
    Accepted, Dialect, Outgoing, RawEnvelope, SendEndpoint, SendRequest, idempotency_key, providers,
};

fn parse(endpoint: SendEndpoint, body: &Value) -> Result<SendRequest, ApiError> {
    endpoint.parse(&HeaderMap::new(), &body.to_string().into(), &CONTEXT)
}

fn send(body: &Value) -> Result<Outgoing, ApiError> {
    parse(SendEndpoint::Message, body)?.messages.remove(0)
}

/// Returns a valid message with the given members added or replaced.
fn message_with(members: Value) -> Value {
    let mut message = json!({"from": "shop@shop.example", "to": "ada@example.org", "text": "a"});
    let members = members.as_object().unwrap().clone();
    message.as_object_mut().unwrap().extend(members);
    message
}

fn body_of(response: &Response<Bytes>) -> Value {
    serde_json::from_slice(response.body()).unwrap()
}

fn uri(text: &str) -> Uri {
    text.parse().unwrap()
}

fn headers(name: &'static str, value: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(name, HeaderValue::from_str(value).unwrap());
    headers
}

fn document() -> Value {
    serde_json::from_str(openapi_document()).unwrap()
}

#[test]
fn every_field_reaches_the_message() {
    let outgoing = send(&json!({
        "from": {"name": "Bücher & Co", "email": "shop@shop.example"},
        "sender": "mailer@shop.example",
        "return_path": "bounces@shop.example",
        "to": ["\"Doe, Ada\" <ada@example.org>", {"email": "bob@example.org"}],
        "cc": {"email": "cy@example.org", "name": null},
        "bcc": "archive@shop.example",
        "reply_to": "help@shop.example",
        "subject": "Grüße",
        "text": "one\ntwo",
        "html": "<img src=\"cid:logo\">",
        "alternatives": [{"content_type": "text/calendar", "content": "METHOD:REQUEST"}],
        "attachments": [
            {"content": "YSxiCg==", "filename": "ü.csv"},
            {"content": "AP8", "content_type": "image/png", "content_id": "logo"},
        ],
        "headers": {"List-Unsubscribe": "<https://shop.example/u>"},
        "tags": ["receipt"],
        "metadata": {"order": "17"},
        "send_at": "2027-01-15T10:00:00+01:00",
    }))
    .unwrap();
    assert_eq!(outgoing.return_path.to_string(), "bounces@shop.example");
    let fields: Vec<&str> = outgoing.recipients.iter().map(|it| &*it.field).collect();
    assert_eq!(fields, ["/to/0", "/to/1", "/cc", "/bcc"]);
    assert_eq!(outgoing.labels.tags(), ["receipt"]);
    assert_eq!(outgoing.labels.metadata()["order"], "17");
    assert_eq!(outgoing.send_at_ms, Some(CONTEXT.now_ms + 3_600_000));

    let raw = content(&outgoing);
    assert!(!String::from_utf8_lossy(&raw).contains("archive"));
    let message = MessageParser::default().parse(&raw).unwrap();
    let from = message.from().unwrap().first().unwrap();
    assert_eq!(from.name(), Some("Bücher & Co"));
    assert_eq!(message.subject(), Some("Grüße"));
    for (name, value) in [
        ("Sender", "mailer@shop.example"),
        ("Reply-To", "help@shop.example"),
        ("To", "\"Doe, Ada\" <ada@example.org>, bob@example.org"),
        ("Cc", "cy@example.org"),
        ("List-Unsubscribe", "<https://shop.example/u>"),
    ] {
        assert_eq!(message.header_raw(name).unwrap().trim(), value);
    }
    assert_eq!(message.body_text(0).unwrap(), "one\r\ntwo");
    assert_eq!(message.body_html(0).unwrap(), "<img src=\"cid:logo\">");
    let [.., logo, calendar, table] = &message.parts[..] else {
        panic!("parts are missing");
    };
    assert_eq!(logo.content_id(), Some("logo"));
    assert_eq!(logo.contents(), b"\x00\xff");
    assert_eq!(calendar.contents(), b"METHOD:REQUEST");
    assert_eq!(table.attachment_name(), Some("ü.csv"));
    assert_eq!(table.contents(), b"a,b\n");
}

#[test]
fn what_the_schema_forbids_is_malformed_also_in_a_batch() {
    for (members, field) in [
        (json!({"form": "a@b"}), "/form"),
        (json!({"from": null}), "/from"),
        (json!({"from": ["a@b"]}), "/from"),
        (json!({"from": {"name": "A"}}), "/from/email"),
        (json!({"to": [["a@b"]]}), "/to/0"),
        (json!({"to": [{"email": "a@b", "x": 1}]}), "/to/0/x"),
        (json!({"to": vec![""; 1001]}), "/to"),
        (json!({"tags": vec!["a"; 81]}), "/tags"),
        (json!({"tags": "a"}), "/tags"),
        (json!({"subject": 1}), "/subject"),
        (json!({"metadata": {"a/b": 1}}), "/metadata/a~1b"),
        (json!({"attachments": [["", "", "", ""]]}), "/attachments/0"),
        (json!({"attachments": [{}]}), "/attachments/0/content"),
        (json!({"send_at": "tomorrow"}), "/send_at"),
        (json!({"send_at": "2027-01-15 10:00:00Z"}), "/send_at"),
        (json!({"send_at": "2027-01-15T10:00:00"}), "/send_at"),
    ] {
        let message = message_with(members);
        let error = send(&message).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Malformed, "{error}");
        assert_eq!(error.field.unwrap(), field);
        let error = parse(SendEndpoint::Batch, &json!({"messages": [message]})).unwrap_err();
        assert_eq!(error.field.unwrap(), format!("/messages/0{field}"));
    }
    let too_many = json!({"messages": vec![message_with(json!({})); 101]});
    for body in [too_many, json!([[]]), json!({})] {
        let error = parse(SendEndpoint::Batch, &body).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Malformed, "{error}");
    }
}

#[test]
fn a_bad_value_is_invalid_and_fails_only_its_own_message() {
    let many: Vec<String> = (0..1000).map(|it| format!("{it}@x.example")).collect();
    let file = |name: &str, value: &str| json!({"attachments": [{"content": "", name: value}]});
    for (members, field) in [
        (json!({"from": "shop"}), "/from"),
        (json!({"cc": ["a@b", "c@d\r\nBcc: e@f"]}), "/cc/1"),
        (json!({"to": []}), "/to"),
        (json!({"bcc": many}), "/to"),
        (json!({"text": null}), "/text"),
        (json!({"subject": "a\nBcc: e@f"}), "/subject"),
        (json!({"headers": {"Bcc": "e@f"}}), "/headers/Bcc"),
        (json!({"headers": {"X-A": "a\rBcc: e@f"}}), "/headers/X-A"),
        (json!({"tags": ["a", ""]}), "/tags/1"),
        (json!({"metadata": {"a": "\n"}}), "/metadata/a"),
        (file("content", "!"), "/attachments/0"),
        (file("content_type", "pdf"), "/attachments/0"),
        (file("content_type", "multipart/mixed"), "/attachments/0"),
        (json!({"send_at": "2027-02-14T08:00:01Z"}), "/send_at"),
        (json!({"send_at": "9999-12-31T23:59:59Z"}), "/send_at"),
    ] {
        let batch = json!({"messages": [message_with(json!({})), message_with(members)]});
        let request = parse(SendEndpoint::Batch, &batch).unwrap();
        let [Ok(_), Err(error)] = &request.messages[..] else {
            panic!("{field}: {:?}", request.messages);
        };
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        assert_eq!(error.field, Some(format!("/messages/1{field}")));
    }
}

#[test]
fn a_send_time_that_has_passed_means_now() {
    let message = message_with(json!({"send_at": "1960-01-01T00:00:00Z"}));
    assert_eq!(send(&message).unwrap().send_at_ms, None);
}

#[test]
fn a_batch_has_a_limit_on_all_its_recipients() {
    let message = message_with(json!({"bcc": vec!["a@b"; 1000]}));
    let error = parse(SendEndpoint::Batch, &json!({"messages": vec![message; 10]})).unwrap_err();
    assert_eq!(error.field.as_deref(), Some("/messages"));
}

#[test]
fn an_error_stays_short_whatever_the_body_holds() {
    let long = "\u{7f}".repeat(100_000);
    for body in [
        format!("\"{long}\""),
        format!("{{\"{long}\": 1}}"),
        format!("{{\"to\": {}", "[".repeat(100_000)),
        format!("{} x", message_with(json!({}))),
        String::new(),
    ] {
        let parsed = SendEndpoint::Message.parse(&HeaderMap::new(), &body.into(), &CONTEXT);
        let response = render_error(&parsed.unwrap_err());
        assert_eq!(response.status(), 400);
        assert!(response.body().len() < 2500);
    }
}

#[test]
fn the_body_must_have_the_declared_type() {
    let body = Bytes::from(message_with(json!({})).to_string());
    for (name, value, accepted) in [
        ("content-type", "Application/JSON; charset=utf-8", true),
        ("content-type", "application/x-www-form-urlencoded", false),
        ("content-encoding", "gzip", false),
    ] {
        let parsed = SendEndpoint::Message.parse(&headers(name, value), &body, &CONTEXT);
        let expected = (!accepted).then_some(ErrorKind::UnsupportedMediaType);
        assert_eq!(parsed.err().map(|error| error.kind), expected, "{value}");
    }
}

#[test]
fn an_idempotency_key_has_a_length_limit() {
    assert_eq!(idempotency_key(&HeaderMap::new()), Ok(None));
    for (length, accepted) in [(0, false), (1, true), (256, true), (257, false)] {
        let headers = headers("idempotency-key", &"k".repeat(length));
        assert_eq!(idempotency_key(&headers).is_ok(), accepted, "{length}");
    }
}

#[test]
fn the_query_gives_the_envelope_of_a_raw_message() {
    let read = |query: &str| {
        let uri = uri(&format!("/v1/messages/raw?{query}"));
        RawEnvelope::from_request(&uri, &headers("content-type", "message/rfc822"), &|_| None)
    };
    let envelope = read("from=a%40b&to=c+tag@d&to=e%2Btag@f").unwrap();
    assert_eq!(envelope.return_path.unwrap().mailbox.to_string(), "a@b");
    let recipients = envelope.recipients.iter().map(|it| it.mailbox.to_string());
    assert_eq!(recipients.collect::<Vec<_>>(), ["c+tag@d", "e+tag@f"]);
    for (query, field) in [
        ("bcc=a@b", "bcc"),
        ("from=a@b&from=c@d", "from"),
        ("to=a@b,c@d", "to"),
        ("to=a@b%0D%0A", "to"),
        ("to=%FF@b", "to"),
    ] {
        assert_eq!(read(query).unwrap_err().field.unwrap(), field);
    }
}

#[test]
fn a_raw_message_can_have_only_the_declared_types() {
    let document = document();
    let declared = &document["paths"]["/v1/messages/raw"]["post"]["requestBody"]["content"];
    for name in ["message/rfc822", "application/octet-stream", "text/plain"] {
        let read = RawEnvelope::from_request(&uri("/"), &headers("content-type", name), &|_| None);
        assert_eq!(read.is_ok(), declared[name].is_object(), "{name}");
    }
}

#[test]
fn outcomes_are_rendered() {
    let id = Ulid(7);
    let queued = Ok(Accepted {
        id,
        duplicate: true,
    });
    let unavailable = Err(ApiError::new(ErrorKind::Unavailable, "no leader").at("/to"));
    let queued_json = json!({"id": id.to_string(), "duplicate": true});
    let problem = json!({
        "type": "about:blank", "title": "Service Unavailable", "status": 503,
        "code": "unavailable", "detail": "no leader", "field": "/to",
    });
    let results = [queued, unavailable];

    let response = SendEndpoint::Message.respond(&results[..1], id);
    assert_eq!(response.status(), 202);
    assert_eq!(body_of(&response), queued_json);
    let response = SendEndpoint::Message.respond(&results[1..], id);
    assert_eq!(response.status(), 503);
    assert_eq!(body_of(&response), problem);
    let response = SendEndpoint::Batch.respond(&results, id);
    assert_eq!(response.status(), 200);
    let expected = json!({"results": [queued_json, {"error": problem}]});
    assert_eq!(body_of(&response), expected);
}

#[test]
fn a_partly_queued_provider_batch_says_so() {
    let results = [
        Ok(Accepted {
            id: Ulid(7),
            duplicate: false,
        }),
        Err(ApiError::new(ErrorKind::Unavailable, "no leader")),
        Err(ApiError::new(ErrorKind::OutcomeUnknown, "no answer")),
    ];
    let endpoint = SendEndpoint::Provider(providers::Endpoint::ResendBatch);
    let response = endpoint.respond(&results, Ulid(1));
    let text = body_of(&response)["message"].to_string();
    assert!(text.contains("no answer (1 of the request's"), "{text}");
}

#[test]
fn a_status_has_the_labels_and_events_of_the_timeline() {
    let id = Ulid(7);
    let labels = EventLabels::new(["receipt"], [("order", "17")], "");
    let event = Event {
        message: id,
        time_ms: 1000,
        kind: events::EventKind::Delivered,
        recipient: "ada@example.org".into(),
        labels: Some(labels.into()),
        ..Event::default()
    };
    assert!(MessageStatus::new(id, &Timeline::new(id, Vec::new(), 10)).is_none());
    let timeline = Timeline::new(id, vec![event.clone()], 10);
    let response = MessageStatus::new(id, &timeline).unwrap().respond();
    let status = body_of(&response.map(|text| text.pieces.concat().into()));
    assert_eq!(status["state"], "finished");
    assert_eq!(status["tags"], json!(["receipt"]));
    assert_eq!(status["metadata"], json!({"order": "17"}));
    assert_eq!(status["recipients"][0]["status"], "delivered");
    assert_eq!(status["recipients"][0]["events"], json!([event]));

    assert_eq!(message_id(&uri(&format!("/v1/messages/{id}"))), Ok(id));
    let error = message_id(&uri("/v1/messages/17")).unwrap_err();
    assert_eq!(error.kind, ErrorKind::NotFound);
}

#[test]
fn a_status_holds_the_labels_of_its_events_only_once() {
    let (id, cart) = (Ulid::from_parts(1000, 7), "\"".repeat(8000));
    let labels = events::EventLabels::new(["receipt"], [("subject", &*cart)], "Hi");
    let labels = Some(std::sync::Arc::new(labels));
    let events = Vec::from_iter((0..50).map(|number| Event {
        message: id,
        kind: events::EventKind::Delivered,
        recipient: format!("{number:02}@example.org").into(),
        labels: labels.clone().filter(|_| number != 7),
        ..Event::default()
    }));
    let timeline = Timeline::new(id, events.clone(), 100);
    let response = MessageStatus::new(id, &timeline).unwrap().respond();
    assert!(response.body().memory_bytes < 2 * 16_000 + 50 * 1000);
    let status = body_of(&response.map(|text| text.pieces.concat().into()));
    assert_eq!(status["metadata"]["subject"], cart);
    for (number, event) in events.iter().enumerate() {
        assert_eq!(status["recipients"][number]["events"], json!([event]));
    }
}

#[test]
fn the_cursor_of_a_page_names_its_last_entry() {
    let entry = |address: &str| Suppression {
        address: address.to_owned(),
        class: Some("bulk".to_owned()),
        cause: SuppressionCause::Bounce,
        note: String::new(),
        actor: String::new(),
        event: None,
        created_ms: Some(1000),
        expires_ms: None,
    };
    let entries = vec![entry("a+ü&@x"), entry("b@x")];
    let page = |limit| body_of(&SuppressionPage::new(entries.clone(), false, limit).respond());
    assert_eq!(page(2)["next"], Value::Null);
    let first = page(1);
    let created = &first["suppressions"][0]["created_at"];
    assert_eq!(created, "1970-01-01T00:00:01.000Z");
    let next = format!("/v1/suppressions?after={}", first["next"].as_str().unwrap());
    let key = SuppressionKey::from_uri(&uri("/v1/suppressions/a+%C3%BC&%40x?class=bulk"));
    let after = SuppressionQuery::from_uri(&uri(&next)).unwrap().after;
    assert_eq!(after, Some(key.unwrap()));
    for query in ["limit=0", "limit=1001", "limit=", "after=!", "page=2"] {
        let uri = uri(&format!("/v1/suppressions?{query}"));
        assert!(SuppressionQuery::from_uri(&uri).is_err(), "{query}");
    }
}

#[test]
fn a_suppression_needs_no_body_but_a_valid_one() {
    let parse =
        |body: &str| SuppressionUpdate::parse(&HeaderMap::new(), body.as_bytes(), CONTEXT.now_ms);
    assert_eq!(parse("").unwrap().cause, SuppressionCause::Manual);
    let update = parse(r#"{"cause":"bounce","note":"a","expires_at":"2027-01-15T08:00:01Z"}"#);
    let expected = SuppressionUpdate {
        cause: SuppressionCause::Bounce,
        note: "a".to_owned(),
        expires_ms: Some(CONTEXT.now_ms + 1000),
    };
    assert_eq!(update, Ok(expected));
    for (body, field) in [
        (r#"{"cause":{"manual":null}}"#, "/cause"),
        (r#"{"cause":"spite"}"#, "/cause"),
        (r#"{"note":"a\nb"}"#, "/note"),
        (r#"{"expires_at":"2027-01-15T08:00:00Z"}"#, "/expires_at"),
    ] {
        assert_eq!(parse(body).unwrap_err().field.unwrap(), field);
    }
}

#[test]
fn the_document_has_exactly_the_methods_that_are_routed() {
    for (path, item) in document()["paths"].as_object().unwrap() {
        for name in ["get", "post", "put", "delete", "patch", "head", "options"] {
            let method: Method = name.to_uppercase().parse().unwrap();
            match crate::route(&method, path) {
                Ok(_) => assert!(item[name].is_object(), "{name} {path}"),
                Err(error) => {
                    assert!(item[name].is_null(), "{name} {path}");
                    let mut allowed = error.allow.unwrap().split(", ");
                    assert!(allowed.all(|it| item[it.to_lowercase()].is_object()));
                }
            }
        }
    }
}

#[test]
fn the_document_declares_the_headers_and_type_of_every_error() {
    let document = document();
    let send = &document["paths"]["/v1/messages"]["post"]["responses"];
    let other_routes = [ErrorKind::NotFound, ErrorKind::MethodNotAllowed];
    for kind in ErrorKind::ALL
        .iter()
        .filter(|it| !other_routes.contains(it))
    {
        let response = Dialect::Native.render_error(&ApiError::new(*kind, "a"), Ulid(1));
        let reference = send[response.status().as_str()]["$ref"].as_str().unwrap();
        let declared = document.pointer(&reference[1..]).unwrap();
        let content_type = response.headers()["content-type"].to_str().unwrap();
        assert!(declared["content"][content_type].is_object(), "{kind:?}");
        for name in ["Retry-After", "WWW-Authenticate"] {
            let is_declared = declared["headers"][name].is_object();
            assert_eq!(
                response.headers().contains_key(name),
                is_declared,
                "{kind:?}"
            );
        }
    }
}

#[test]
fn the_references_and_examples_of_the_document_are_valid() {
    let document = document();
    for rest in openapi_document().split("\"$ref\": \"#").skip(1) {
        let (pointer, _) = rest.split_once('"').unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
    for (path, endpoint) in [
        ("/v1/messages", SendEndpoint::Message),
        ("/v1/messages/batch", SendEndpoint::Batch),
    ] {
        let body = &document["paths"][path]["post"]["requestBody"]["content"]["application/json"];
        let request = parse(endpoint, &body["example"]).unwrap();
        assert!(matches!(request.messages[..], [Ok(_)]), "{path}");
    }
}
