//! Requests pass the same acceptance path as SMTP: content checks, milters, quota and options.

use std::time::Duration;

use test_support::DEADLINE;

use super::*;
use crate::world::milter::FakeMilter;

const RAW_TARGET: &str = "POST /v1/messages/raw?from=ann@client.example&to=bob@else.example";
const FROM: &str = "From: ann@client.example\n";

async fn send_raw(world: &EdgeFixture, headers: &str, content: &str) -> HttpResponse {
    let headers = bearer(1) + headers;
    exchange(world, &request(RAW_TARGET, &headers, content)).await
}

/// Sends the usual message with `field` set to `value`.
async fn send_with(world: &EdgeFixture, field: &str, value: Value) -> HttpResponse {
    let mut message = message_from("ann@client.example");
    message[field] = value;
    let text = request("POST /v1/messages", &bearer(1), &message.to_string());
    exchange(world, &text).await
}

#[tokio::test]
async fn raw_content_is_repaired_and_checked_like_smtp_content() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let content = format!("{FROM}Bcc: x@else.example\nX-Postroad-Tag: raw\n\n.\n..é");
    assert_eq!(send_raw(&world, "", &content).await.status, 202);
    let stored = last_content(&world);
    assert!(stored.ends_with("\r\n\r\n.\r\n..é\r\n"), "{stored}");
    assert!(stored.contains("\r\nDate: ") && stored.contains("\r\nMessage-ID: "));
    assert!(!stored.contains("Bcc") && !stored.contains("X-Postroad"));
    let facts = world.store.messages().remove(0).0;
    assert!(facts.eight_bit && !facts.smtputf8);
    assert_eq!(facts.labels.unwrap().tags, ["raw"]);

    let looping = "Received: x\n".repeat(101) + FROM;
    let bad_field = format!("{FROM}X-Postroad-Metadata: order\n\ntext\n");
    for (content, reason) in [
        (&*looping, "too many hops"),
        (&*bad_field, "expected key=value"),
        ("From: ceo@else.example\n\n", "may not send as ceo@"),
    ] {
        let refused = send_raw(&world, "", content).await;
        assert_eq!(refused.status / 100, 4, "{refused:?}");
        assert!(refused.body.to_string().contains(reason), "{refused:?}");
    }
    assert_eq!(world.store.messages().len(), 1);
}

#[tokio::test]
async fn repeated_recipients_get_one_copy_and_a_refused_one_is_named() {
    let resources = Resources {
        pool: ", limits: {recipients: 100}",
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    let (bob, routed) = ("bob@else.example", "a%b@inbound.example");
    let refused = send_with(&world, "to", json!([bob, bob, routed])).await;
    assert!(refused.body.to_string().contains("/to/2"), "{refused:?}");
    let many = (0..101).map(|number| format!("{number}@else.example"));
    let refused = send_with(&world, "to", many.collect()).await;
    assert!(refused.body.to_string().contains("/to/100"), "{refused:?}");
    assert!(world.store.messages().is_empty());

    let accepted = send_with(&world, "to", json!([bob, bob, "zoë@else.example"])).await;
    assert_eq!(accepted.status, 202, "{accepted:?}");
    let facts = world.store.messages().remove(0).0;
    assert_eq!(facts.items[0].recipients.len(), 2);
    assert!(facts.smtputf8);
}

#[tokio::test]
async fn milters_decide_on_a_held_message_larger_than_the_memory_budget() {
    let milter = FakeMilter::start().await;
    let pool = format!(", {}", milter.edge_pool_milters_yaml(""));
    let resources = Resources {
        pool: &pool,
        ..PLAIN_HTTP
    };
    let world = resources.start(|config| config.body_memory_bytes = 0).await;
    for (subject, class) in [("reject", 4), ("defer", 5), ("discard", 2)] {
        let response = send_with(&world, "subject", subject.into()).await;
        assert_eq!(response.status / 100, class, "{response:?}");
    }
    let [(discarded, _)] = &world.store.messages()[..] else {
        panic!("only the discarded message is recorded");
    };
    assert!(discarded.items.iter().all(|item| item.failure.is_some()));
    let text = format!("{}\n", "x".repeat(70)).repeat(32_000);
    assert_eq!(send_with(&world, "text", text.into()).await.status, 202);
    assert!(last_content(&world).contains("X-Scanned: "));
}

#[tokio::test]
async fn a_recipient_that_a_milter_adds_does_not_see_the_other_in_received() {
    let milter = FakeMilter::start().await;
    let pool = format!(", {}", milter.edge_pool_milters_yaml(""));
    let resources = Resources {
        pool: &pool,
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    for (subject, is_named) in [("Hi", true), ("envelope +<carl@else.example>", false)] {
        assert_eq!(
            send_with(&world, "subject", subject.into()).await.status,
            202
        );
        let content = last_content(&world);
        assert_eq!(content.contains("\tfor <bob@"), is_named, "{content}");
        assert!(content.contains(";\r\n\t"), "{content}");
    }
}

#[tokio::test]
async fn milters_see_each_recipient_once_and_change_the_envelope() {
    let milter = FakeMilter::start().await;
    let pool = format!(", {}", milter.edge_pool_milters_yaml(""));
    let resources = Resources {
        pool: &pool,
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    // A batch is checked before it is sent, and that check must not reach the milters.
    let mut message = message_from("ann@client.example");
    message["subject"] = "envelope e<new@client.example>".into();
    let batch = request(
        "POST /emails/batch",
        &bearer(1),
        &json!([message, message]).to_string(),
    );
    assert_eq!(exchange(&world, &batch).await.status, 200);
    assert_eq!(milter.transcripts().len(), 2);
    assert_eq!(
        world.store.messages()[0].0.return_path,
        "new@client.example"
    );

    let refused = send_with(
        &world,
        "to",
        json!(["bob@else.example", "gone@else.example"]),
    )
    .await;
    let body = refused.body.to_string();
    assert!(
        body.contains("/to/1") && body.contains("no such mailbox"),
        "{refused:?}"
    );
    assert_eq!((refused.status / 100, world.store.messages().len()), (4, 2));
}

#[tokio::test]
async fn a_batch_is_checked_against_the_quota_as_a_whole() {
    let resources = Resources {
        account: ", limits: {messagesPerHour: 2}",
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    for (count, status, queued) in [(3, 429, 0), (2, 200, 2)] {
        let body = Value::from(vec![message_from("ann@client.example"); count]);
        let batch = request("POST /emails/batch", &bearer(1), &body.to_string());
        assert_eq!(exchange(&world, &batch).await.status, status);
        assert_eq!(world.store.messages().len(), queued);
    }
}

#[tokio::test]
async fn a_key_field_replaces_only_the_implicit_key_of_an_sdk() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let content = format!("{FROM}X-Postroad-Idempotency-Key: k\n\n");
    let first = send_raw(&world, "amz-sdk-invocation-id: 1\r\n", &content).await;
    let again = send_raw(&world, "amz-sdk-invocation-id: 2\r\n", &content).await;
    assert_eq!((again.status, &again.body["id"]), (202, &first.body["id"]));
    let both = send_raw(&world, "Idempotency-Key: other\r\n", &content).await;
    assert!(both.body.to_string().contains("more than once"), "{both:?}");
    assert_eq!(world.store.messages().len(), 1);
}

#[tokio::test]
async fn an_old_format_defers_an_explicit_key_and_drops_an_implicit_one() {
    let no_wait = |config: &mut Config| config.storage_format_wait = Duration::ZERO;
    let version = proto::version::SEND_OPTIONS - 1;
    let world = EdgeFixture::start(Handle::current(), version, no_wait, DEADLINE).await;
    PLAIN_HTTP.apply(&world);
    let explicit = send_raw(&world, "Idempotency-Key: k\r\n", FROM).await;
    assert_eq!(explicit.status, 503, "{explicit:?}");
    let implicit = send_raw(&world, "amz-sdk-invocation-id: k\r\n", FROM).await;
    assert_eq!(implicit.status, 202, "{implicit:?}");
    let stored = world.store.messages();
    assert!(stored.len() == 1 && stored[0].0.idempotency.is_none());
}

#[tokio::test]
async fn addresses_of_a_raw_message_get_the_default_domain() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let headers = format!("{}Content-Type: message/rfc822\r\n", bearer(1));
    let content = "From: root (Cron Daemon)\nTo: Doe, John <j@else.example>, ops\n\nHi\n";
    for (query, expected) in [
        ("?from=root&to=ann", &["ann@client.example"][..]),
        ("", &["j@else.example", "ops@client.example"][..]),
    ] {
        let target = format!("POST /v1/messages/raw{query}");
        let response = exchange(&world, &request(&target, &headers, content)).await;
        assert_eq!(response.status, 202, "{response:?}");
        let (facts, _) = world.store.messages().pop().unwrap();
        let recipients = facts.items.iter().flat_map(|item| &item.recipients);
        let recipients: Vec<&str> = recipients.map(|it| &*it.address).collect();
        assert_eq!(facts.return_path, "root@client.example");
        assert_eq!(recipients, expected);
    }
}
