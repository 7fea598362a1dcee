//! What a response says about its messages: refusals, batches, idempotency, and shutdown.

use test_support::SHORT_TIMEOUT;
use tokio::io::AsyncWriteExt;

use super::*;

fn with_key(key: &str) -> String {
    format!("{}Idempotency-Key: {key}\r\n", bearer(1))
}

fn messages_from(local_parts: &[&str]) -> Value {
    let message = |local: &&str| match *local {
        "foreign" => message_from("ceo@else.example"),
        local => message_from(&format!("{local}@client.example")),
    };
    local_parts.iter().map(message).collect()
}

fn batch_request(headers: &str, local_parts: &[&str]) -> String {
    let body = json!({"messages": messages_from(local_parts)}).to_string();
    request("POST /v1/messages/batch", headers, &body)
}

async fn send_as(world: &EdgeFixture, sender: &str) -> HttpResponse {
    let body = message_from(sender).to_string();
    exchange(world, &request("POST /v1/messages", &bearer(1), &body)).await
}

#[tokio::test]
async fn refusals_have_their_status_and_name_the_field() {
    let resources = Resources {
        account: ", limits: {messagesPerHour: 1}",
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    let foreign = send_as(&world, "ceo@else.example").await;
    assert_eq!(foreign.status, 403);
    assert!(foreign.body.to_string().contains("/from"), "{foreign:?}");
    let full = send_as(&world, "full@client.example").await;
    assert_eq!(full.status, 503);
    assert!(full.head.contains("retry-after"), "{full:?}");
    assert!(world.store.messages().is_empty());
    assert_eq!(send_as(&world, "ann@client.example").await.status, 202);
    assert_eq!(send_as(&world, "ann@client.example").await.status, 429);
}

#[tokio::test]
async fn unanswered_append_is_504() {
    let (version, deadline) = (proto::version::SEND_OPTIONS, SHORT_TIMEOUT);
    let world = EdgeFixture::start(Handle::current(), version, |_| {}, deadline).await;
    PLAIN_HTTP.apply(&world);
    assert_eq!(send_as(&world, "never@client.example").await.status, 504);
}

#[tokio::test]
async fn repeated_batch_queues_nothing_and_another_under_its_key_conflicts() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let batch = batch_request(&with_key("k"), &["a", "foreign", "a"]);
    let first = exchange(&world, &batch).await.body;
    let again = exchange(&world, &batch).await.body;
    assert_eq!(first["results"][1]["error"]["status"], 403, "{first}");
    assert_ne!(first["results"][0]["id"], first["results"][2]["id"]);
    for number in [0, 2] {
        let (first, again) = (&first["results"][number], &again["results"][number]);
        assert_eq!(*again, json!({"id": first["id"], "duplicate": true}));
    }
    let longer = batch_request(&with_key("k"), &["a", "a", "a", "a"]);
    assert_eq!(exchange(&world, &longer).await.status, 409);
    assert_eq!(world.store.messages().len(), 2);
}

#[tokio::test]
async fn envelope_of_a_raw_message_is_part_of_its_request() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    for (to, status) in [("bob", 202), ("bob", 202), ("eve", 409)] {
        let target = format!("POST /v1/messages/raw?from=ann@client.example&to={to}@else.example");
        let raw = request(
            &target,
            &with_key("k"),
            "From: ann@client.example\n\nHello\n",
        );
        assert_eq!(exchange(&world, &raw).await.status, status, "{to}");
    }
    assert_eq!(world.store.messages().len(), 1);
}

#[tokio::test]
async fn provider_batch_is_checked_first_and_admits_a_partial_result() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let batch = |local_parts: &[&str]| {
        let body = messages_from(local_parts).to_string();
        request("POST /emails/batch", &bearer(1), &body)
    };
    assert_eq!(
        exchange(&world, &batch(&["a", "foreign"])).await.status,
        403
    );
    assert!(world.store.messages().is_empty());

    let partial = exchange(&world, &batch(&["a", "full"])).await;
    assert!(partial.status >= 500, "{partial:?}");
    let id = proto::ulid(&world.store.messages()[0].0.message).unwrap();
    assert!(
        partial.body.to_string().contains(&id.to_string()),
        "{partial:?}"
    );
}

#[tokio::test]
async fn sandbox_request_is_checked_but_not_queued() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    for (sender, status) in [("ann@client.example", 200), ("ceo@else.example", 403)] {
        let body = json!({
            "personalizations": [{"to": [{"email": "bob@else.example"}]}],
            "from": {"email": sender},
            "subject": "Hi",
            "content": [{"type": "text/plain", "value": "Hello"}],
            "mail_settings": {"sandbox_mode": {"enable": true}},
        });
        let text = request("POST /v3/mail/send", &bearer(1), &body.to_string());
        assert_eq!(exchange(&world, &text).await.status, status, "{sender}");
    }
    assert!(world.store.messages().is_empty());
}

#[tokio::test]
async fn request_in_progress_survives_shutdown_and_a_closed_sending_side() {
    let mut world = PLAIN_HTTP.start(|_| {}).await;
    let mut idle = SmtpTestClient::connect(world.address).await;
    assert_eq!(idle.exchange(&send_request(&bearer(1))).await.status, 202);
    let mut busy = SmtpTestClient::connect(world.address).await;
    busy.send(batch_request(&with_key("k"), &["slow", "a"]).as_bytes())
        .await;
    busy.0.get_mut().shutdown().await.unwrap();
    world.store.slow_message_arrived.notified().await;

    world.stop.cancel();
    assert_eq!(idle.read_to_end().await, "");
    world.store.release_slow_message.notify_one();
    assert_eq!(busy.read_response().await.status, 200);
    world.edge.take().unwrap().wait_until_drained().await;
    assert_eq!(world.store.messages().len(), 3);
}

#[tokio::test]
async fn an_account_sends_on_behalf_of_a_foreign_author() {
    let resources = Resources {
        account: ", sendOnBehalf: true",
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    for (author, status) in [("ceo@inbound.example", 403), ("bob@else.example", 202)] {
        let mut message = message_from(author);
        message["sender"] = "ann@client.example".into();
        let request = request("POST /v1/messages", &bearer(1), &message.to_string());
        let response = exchange(&world, &request).await;
        assert_eq!(response.status, status, "{response:?}");
    }
    assert_eq!(world.store.messages().len(), 1);
    assert!(last_content(&world).contains("\r\nX-Postroad-On-Behalf-Of: else.example\r\n"));
}

#[tokio::test]
async fn scheduled_mail_is_dated_by_its_send_time_unless_it_has_a_date() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let seconds = util::clock::unix_seconds() + 86_400;
    let date = message::time::format_rfc5322_date(seconds * 1000);
    let time = events::text::format_time(seconds * 1000);
    let with = |name: &str| {
        let mut message = message_from("ann@client.example");
        message[name] = time.clone().into();
        message.to_string()
    };
    let sendgrid = json!({
        "personalizations": [{"to": [{"email": "bob@else.example"}], "send_at": seconds}],
        "from": {"email": "ann@client.example"},
        "subject": "Hi",
        "content": [{"type": "text/plain", "value": "Hello"}],
    });
    let raw = format!("X-Postroad-Send-At: {time}\nFrom: ann@client.example\nTo: b@else.example\n");
    for (target, body, expected) in [
        ("POST /v1/messages", with("send_at"), &*date),
        ("POST /emails", with("scheduled_at"), &*date),
        ("POST /v3/mail/send", sendgrid.to_string(), &*date),
        ("POST /v1/messages/raw", format!("Date: own\n{raw}"), "own"),
        ("POST /v1/messages/raw", raw, &*date),
    ] {
        let response = exchange(&world, &request(target, &bearer(1), &body)).await;
        assert!(response.status < 300, "{response:?}");
        let content = last_content(&world);
        let dates = content.lines().filter_map(|it| it.strip_prefix("Date: "));
        assert_eq!(dates.collect::<Vec<_>>(), [expected], "{target}");
    }
}

#[tokio::test]
async fn a_key_belongs_to_its_batch_whichever_messages_succeed() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let status = async |key: &str, local_parts: &[&str]| {
        let batch = batch_request(&with_key(key), local_parts);
        exchange(&world, &batch).await.status
    };
    let batches = [&["foreign", "a"][..], &["a"], &["foreign", "foreign", "a"]];
    for (number, first) in batches.into_iter().enumerate() {
        let key = number.to_string();
        assert_eq!(status(&key, &["foreign"]).await, 200, "uses no key");
        assert_eq!(status(&key, first).await, 200);
        for batch in batches.into_iter().chain([&["foreign"][..]]) {
            let expected = if batch == first { 200 } else { 409 };
            assert_eq!(status(&key, batch).await, expected, "{first:?} {batch:?}");
        }
        let single = exchange(&world, &send_request(&with_key(&key))).await;
        assert_eq!(single.status, 409);
        assert_eq!(world.store.messages().len(), number + 1);
    }
}

#[tokio::test]
async fn a_repeated_batch_queues_a_first_message_that_was_refused_before() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let mut messages = messages_from(&["a", "b"]);
    messages[0]["from"] = "ceo@else.example".into();
    messages[0]["sender"] = "a@client.example".into();
    let body = json!({"messages": messages}).to_string();
    let batch = request("POST /v1/messages/batch", &with_key("k"), &body);
    for (account, duplicates) in [
        ("", json!([null, false])),
        (", sendOnBehalf: true", json!([false, true])),
        (", sendOnBehalf: true", json!([true, true])),
        ("", json!([null, true])),
    ] {
        Resources {
            account,
            ..PLAIN_HTTP
        }
        .apply(&world);
        let results = &exchange(&world, &batch).await.body["results"];
        let found = json!([results[0]["duplicate"], results[1]["duplicate"]]);
        assert_eq!(found, duplicates, "{results}");
    }
    assert_eq!(world.store.messages().len(), 2);
}

#[tokio::test]
async fn a_discarded_message_uses_up_its_key() {
    let milter = crate::world::milter::FakeMilter::start().await;
    let pool = format!(", {}", milter.edge_pool_milters_yaml(""));
    let world = Resources {
        pool: &pool,
        ..PLAIN_HTTP
    }
    .start(|_| {})
    .await;
    for (key, subject, status) in [
        ("1", "discard", 202),
        ("1", "discard", 202),
        ("1", "Hi", 409),
        ("2", "Hi", 202),
        ("2", "discard", 409),
    ] {
        let mut message = message_from("ann@client.example");
        message["subject"] = subject.into();
        let text = request("POST /v1/messages", &with_key(key), &message.to_string());
        assert_eq!(
            exchange(&world, &text).await.status,
            status,
            "{key} {subject}"
        );
    }
}

#[tokio::test]
async fn a_key_in_the_header_of_a_raw_message_compares_the_whole_request() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    // The difference comes long after the header.
    let filler = "text\n".repeat(200_000);
    for (to, end, status) in [
        ("bob", "one", 202),
        ("bob", "one", 202),
        ("bob", "two", 409),
        ("eve", "one", 409),
    ] {
        let content = format!(
            "X-Postroad-Idempotency-Key: k\nFrom: ann@client.example\nTo: {to}@else.example\n\n\
             {filler}{end}\n"
        );
        let raw = request("POST /v1/messages/raw", &bearer(1), &content);
        assert_eq!(exchange(&world, &raw).await.status, status, "{to} {end}");
    }
    assert_eq!(world.store.messages().len(), 1);
}

/// A retry across an upgrade is recognized only if these hashes never change.
#[tokio::test]
async fn messages_have_the_keys_that_earlier_releases_stored() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    exchange(&world, &batch_request(&with_key("k"), &["foreign", "a"])).await;
    let content = "X-Postroad-Idempotency-Key: f\nFrom: a@client.example\nTo: b@else.example\n\n";
    exchange(
        &world,
        &request("POST /v1/messages/raw", &bearer(1), content),
    )
    .await;
    let stored = world.store.messages().into_iter();
    let stored: Vec<_> = stored.filter_map(|(facts, _)| facts.idempotency).collect();
    assert_eq!(stored[0].key[..8], [155, 160, 59, 134, 80, 166, 135, 100]);
    assert_eq!(stored[1].key[..8], [33, 96, 20, 4, 185, 191, 104, 98]);
    assert_eq!(stored[1].request_digest, stored[1].key);
}
