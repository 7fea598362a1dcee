//! End-to-end tests of accepting mail, against a fake queue.

use std::sync::atomic::Ordering;
use std::time::Duration;

use test_support::{DEADLINE, SHORT_TIMEOUT, eventually};

use crate::world::{EdgeFixture, SmtpTestClient, catalog};

/// A complete header that needs no repair.
const HEADER_WITH_REQUIRED_FIELDS: &[u8] =
    b"From: a@client.example\r\nDate: Thu, 17 Dec 2026 10:00:00 +0000\r\nMessage-ID: <1@client.example>\r\n\r\n";
const MESSAGE_WITH_UNUSUAL_BYTES: &[u8] = b"Message-ID: <1@client.example>\r\nFrom: a@client.example\r\nDate: Thu, 17 Dec 2026 10:00:00 +0000\r\n\r\nline  \t\r\n\xff\x00 odd octets stay\r\n\r\n";

#[tokio::test]
async fn accepted_message_is_queued_unchanged_after_received_field() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    let reply = client
        .send_mail(
            "a@client.example",
            &["b@else.example"],
            MESSAGE_WITH_UNUSUAL_BYTES,
        )
        .await;
    let id = reply.strip_prefix("250 2.0.0 queued as ").expect(&reply);

    let messages = world.store.messages();
    let (facts, body) = &messages[0];
    assert_eq!(
        message::Ulid::from_bytes(facts.message[..].try_into().unwrap()).to_string(),
        id
    );
    let trace = body
        .strip_suffix(MESSAGE_WITH_UNUSUAL_BYTES)
        .expect("the content is the end of the body");
    let trace = std::str::from_utf8(trace).unwrap();
    assert!(
        trace
            .starts_with("Received: from [127.0.0.1] ([127.0.0.1])\r\n\tby mx.test with ESMTP id "),
        "{trace}"
    );
    assert!(
        trace.contains(&format!(" id {id}\r\n\tfor <b@else.example>;\r\n\t")),
        "{trace}"
    );
    let end_of_header = body.windows(4).position(|w| w == b"\r\n\r\n").unwrap() + 4;
    assert_eq!(facts.header_size as usize, end_of_header);
    assert_eq!(
        (facts.tenant.as_str(), facts.class.as_str(), facts.chunks),
        ("default", "default", 0)
    );
    let origin = facts.origin.as_ref().unwrap();
    assert_eq!(origin.message_id, "<1@client.example>");
    assert_eq!(origin.principal, "network 127.0.0.0/8 of client.example");
    assert_eq!(
        (origin.client_address.as_str(), origin.edge.as_str()),
        ("127.0.0.1", "e1")
    );
    assert_eq!(facts.trace_context.len(), 55);
    assert!(client.send_command("QUIT").await.starts_with("221 "));
}

#[tokio::test]
async fn no_250_before_queue_responds() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    client
        .begin_data("slow@client.example", &["b@else.example"])
        .await;
    client.send(b"x: y\r\n\r\nbody\r\n.\r\n").await;
    world.store.slow_message_arrived.notified().await;
    let early = tokio::time::timeout(Duration::from_millis(200), client.read_reply()).await;
    assert!(early.is_err(), "a reply before the outcome: {early:?}");
    world.store.release_slow_message.notify_one();
    assert!(
        client
            .read_reply()
            .await
            .starts_with("250 2.0.0 queued as ")
    );
}

#[tokio::test]
async fn queue_outcomes_map_to_smtp_replies() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    for (sender, reply) in [
        ("full", "452 4.3.1"),
        ("stale", "451 4.3.0"),
        ("conflict", "451 4.3.0"),
        ("good", "250 2.0.0"),
    ] {
        let response = client
            .send_mail(
                &format!("{sender}@client.example"),
                &["b@else.example"],
                b"a: b\r\n\r\n",
            )
            .await;
        assert!(response.starts_with(reply), "{sender}: {response}");
    }
    assert_eq!(world.store.messages().len(), 1);
}

#[tokio::test]
async fn append_deadline_defers_if_queue_is_busy_and_closes_if_it_is_silent() {
    let world = EdgeFixture::with_config(|_| {}, SHORT_TIMEOUT).await;
    let send = async |sender| {
        let mut client = world.connect_and_ehlo().await;
        client
            .send_mail(sender, &["b@else.example"], b"a: b\r\n\r\n")
            .await
    };
    let (busy, silent) = tokio::join!(send("busy@client.example"), send("never@client.example"));
    assert!(busy.starts_with("451 4.3.0"), "{busy}");
    assert_eq!(silent, "");
    assert!(world.store.messages().is_empty());
}

/// Other servers accept nonstandard addresses (consecutive or trailing dots, an underscore in the
/// domain), so the edge must too.
#[tokio::test]
async fn nonstandard_addresses_get_correct_tenant_and_destination() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    for (to, kept, destination, tenant) in [
        (
            "a..b@inbound.example.",
            "a..b@inbound.example",
            "inbound.example",
            "other",
        ),
        (
            "a.@my_host.else.example",
            "a.@my_host.else.example",
            "my_host.else.example",
            "default",
        ),
    ] {
        let reply = client
            .send_mail("x..y@Client.example.", &[to], b"a: b\r\n\r\n")
            .await;
        assert!(reply.starts_with("250 "), "{to}: {reply}");
        let (facts, _) = world.store.messages().pop().unwrap();
        let item = &facts.items[0];
        assert_eq!(facts.return_path, "x..y@client.example");
        assert_eq!(
            (&*item.recipients[0].address, &*item.destination),
            (kept, destination)
        );
        assert_eq!(facts.tenant, tenant, "{to}");
    }
}

#[tokio::test]
async fn concurrent_sessions_keep_messages_separate() {
    let world = EdgeFixture::new().await;
    let mut tasks = Vec::new();
    for n in 0..20 {
        let mut client = world.connect_and_ehlo().await;
        tasks.push(tokio::spawn(async move {
            for m in 0..10 {
                let content = format!("Subject: {n}-{m}\r\n\r\n{}\r\n", "x".repeat(n * 700 + m));
                let to = format!("r{n}-{m}@else.example");
                let reply = client
                    .send_mail("a@client.example", &[&to], content.as_bytes())
                    .await;
                assert!(reply.starts_with("250 "), "{reply}");
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    let messages = world.store.messages();
    assert_eq!(messages.len(), 200);
    for (facts, body) in messages {
        let name = facts.items[0].recipients[0]
            .address
            .strip_prefix('r')
            .unwrap()
            .split('@')
            .next()
            .unwrap()
            .to_owned();
        let text = String::from_utf8(body.to_vec()).unwrap();
        assert!(text.contains(&format!("Subject: {name}\r\n")), "{name}");
    }
}

#[tokio::test]
async fn large_message_is_uploaded_intact_in_chunks() {
    let world = EdgeFixture::with_config(
        |config| config.body_memory_bytes = 0,
        Duration::from_secs(120),
    )
    .await;
    let line: String = (0..99).map(|n| char::from(b'a' + n % 26)).collect();
    let content: Vec<u8> = (0..50_000)
        .flat_map(|n| format!("{n} {line}\r\n").into_bytes())
        .collect();
    let content = [HEADER_WITH_REQUIRED_FIELDS, &content].concat();
    // Two concurrent messages with minimal memory wait for each other but do not deadlock.
    let (mut one, mut two) = (
        world.connect_and_ehlo().await,
        world.connect_and_ehlo().await,
    );
    let to = ["b@else.example"];
    let replies = tokio::join!(
        one.send_mail("a@client.example", &to, &content),
        two.send_mail("a@client.example", &to, &content)
    );
    assert!(
        replies.0.starts_with("250 ") && replies.1.starts_with("250 "),
        "{replies:?}"
    );
    for (facts, body) in world.store.messages() {
        assert!(facts.chunks <= edge::CHUNKS_PER_MESSAGE_MAX);
        assert!(
            facts.chunks as usize >= content.len() / edge::CHUNK_BYTES_MAX,
            "{}",
            facts.chunks
        );
        assert!(body.ends_with(&content));
        let trace = String::from_utf8_lossy(&body[..200]);
        let id = message::Ulid::from_bytes(facts.message[..].try_into().unwrap());
        assert!(
            trace.contains(&format!(" id {id}\r\n")),
            "the first chunk has the id: {trace}"
        );
    }
}

/// Under memory pressure each read could become a chunk, which would exceed the limit of 256
/// chunks.
#[tokio::test]
async fn large_message_is_accepted_under_memory_pressure() {
    let world = EdgeFixture::with_config(
        |config| config.body_memory_bytes = 0,
        Duration::from_secs(120),
    )
    .await;
    let line = format!("{}\r\n", "x".repeat(998));
    let content = [
        HEADER_WITH_REQUIRED_FIELDS,
        line.repeat(12 << 10).as_bytes(),
    ]
    .concat();
    let send = async |mut client: SmtpTestClient| {
        let to = ["b@else.example"];
        client.send_mail("a@client.example", &to, &content).await
    };
    let clients = [
        world.connect_and_ehlo().await,
        world.connect_and_ehlo().await,
        world.connect_and_ehlo().await,
    ];
    let replies = futures::future::join_all(clients.into_iter().map(send)).await;
    for reply in replies {
        assert!(reply.starts_with("250 "), "{reply}");
    }
    for (facts, body) in world.store.messages() {
        assert!(
            facts.chunks <= edge::CHUNKS_PER_MESSAGE_MAX,
            "{}",
            facts.chunks
        );
        assert_eq!(&body[body.len() - content.len()..], content);
    }
}

#[tokio::test]
async fn slow_message_is_streamed_and_lost_upload_fails_at_final_dot() {
    let world = EdgeFixture::with_config(
        |config| config.chunk_flush_delay = Duration::from_millis(50),
        Duration::from_secs(120),
    )
    .await;
    let mut client = world.connect_and_ehlo().await;
    client
        .begin_data("a@client.example", &["b@else.example"])
        .await;
    client.send(b"a: b\r\n\r\nfirst\r\n").await;
    eventually("a chunk", || world.store.chunk_count_per_upload().pop()).await;
    client.send(b"second\r\n.\r\n").await;
    assert!(client.read_reply().await.starts_with("250 "));
    let (facts, body) = world.store.messages().remove(0);
    assert!(facts.chunks >= 2 && body.ends_with(b"\r\n\r\nfirst\r\nsecond\r\n"));

    world.store.reject_chunks.store(true, Ordering::SeqCst);
    client
        .begin_data("a@client.example", &["b@else.example"])
        .await;
    client.send(b"a: b\r\n\r\nfirst\r\n").await;
    world.store.chunk_rejected.notified().await;
    client.send(b"second\r\n.\r\n").await;
    assert!(client.read_reply().await.starts_with("451 4.3.0"));
}

#[tokio::test]
async fn aborted_upload_is_discarded() {
    let world = EdgeFixture::new().await;
    let content = "x\r\n".repeat(1 << 20);
    for breaks_off in [true, false] {
        let mut client = world.connect_and_ehlo().await;
        client
            .begin_data("a@client.example", &["b@else.example"])
            .await;
        client.send(content.as_bytes()).await;
        eventually("a chunk", || world.store.chunk_count_per_upload().pop()).await;
        if breaks_off {
            drop(client);
        } else {
            // Send bare LFs, so that the edge rejects the message after it has uploaded chunks.
            client.send(b"bare\n.\n").await;
            assert!(client.read_reply().await.starts_with("554 5.5.2"));
        }
        let is_discarded = || world.store.chunk_count_per_upload().is_empty();
        eventually("the queue is told", || is_discarded().then_some(())).await;
    }
    // The chunks of a queued message are kept, since they are its body.
    let mut client = world.connect_and_ehlo().await;
    let content = format!("a: b\r\n\r\n{content}");
    let to = ["b@else.example"];
    let reply = client
        .send_mail("a@client.example", &to, content.as_bytes())
        .await;
    assert!(reply.starts_with("250 "), "{reply}");
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(world.store.chunk_count_per_upload().len(), 1);
}

#[tokio::test]
async fn a_drain_ends_idle_sessions_and_finishes_the_message_in_progress() {
    let mut world = EdgeFixture::new().await;
    let idle = world.connect_and_ehlo().await;
    let mut busy = world.connect_and_ehlo().await;
    busy.begin_data("a@client.example", &["b@else.example"])
        .await;
    busy.send(b"a: b\r\n\r\nhalf").await;
    tokio::time::sleep(Duration::from_millis(50)).await;

    world.stop.cancel();
    assert!(idle.read_to_end().await.starts_with("421 4.3.2"));
    let drained = tokio::spawn(world.edge.take().unwrap().wait_until_drained());
    busy.send(b" and half\r\n.\r\n").await;
    assert!(busy.read_reply().await.starts_with("250 "));
    assert!(busy.read_to_end().await.starts_with("421 4.3.2"));
    tokio::time::timeout(DEADLINE, drained)
        .await
        .unwrap()
        .unwrap();
    assert!(
        tokio::net::TcpStream::connect(world.address).await.is_err(),
        "the listener is closed"
    );
    assert!(world.store.messages()[0].1.ends_with(b"half and half\r\n"));
}

#[tokio::test]
async fn stuck_session_is_aborted_after_drain_timeout() {
    let drain = Duration::from_millis(100);
    let mut world = EdgeFixture::with_config(
        |config| config.settings.drain_timeout = drain,
        Duration::from_secs(120),
    )
    .await;
    let mut stuck = world.connect_and_ehlo().await;
    stuck
        .begin_data("a@client.example", &["b@else.example"])
        .await;
    world.stop.cancel();
    let drained = world.edge.take().unwrap().wait_until_drained();
    tokio::time::timeout(DEADLINE, drained).await.unwrap();
    assert_eq!(stuck.read_to_end().await, "");
}

#[tokio::test]
async fn session_limit_per_source_is_enforced() {
    let world = EdgeFixture::with_config(
        |config| config.settings.connections_per_source = 2,
        Duration::from_secs(120),
    )
    .await;
    let (one, _two) = (
        world.connect_and_ehlo().await,
        world.connect_and_ehlo().await,
    );
    assert!(
        SmtpTestClient::connect(world.address)
            .await
            .read_to_end()
            .await
            .starts_with("421 4.7.0")
    );
    drop(one);
    // Retry until a new session is accepted: the dropped session stops counting against the limit
    // once the edge notices the disconnect.
    let again = async {
        while !SmtpTestClient::connect(world.address)
            .await
            .read_reply()
            .await
            .starts_with("220 ")
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DEADLINE, again).await.unwrap();
}

#[tokio::test]
async fn config_change_applies_from_next_command() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    assert!(
        client
            .send_command("MAIL FROM:<a@client.example>")
            .await
            .starts_with("250 ")
    );
    assert!(
        client
            .send_command("RCPT TO:<b@else.example>")
            .await
            .starts_with("250 ")
    );
    assert!(
        client
            .send_command("RCPT TO:<b@inbound.example>")
            .await
            .starts_with("452 4.5.3"),
        "another tenant"
    );
    assert!(client.send_command("RSET").await.starts_with("250 "));
    assert!(
        client
            .send_command("MAIL FROM:<a@stranger.example>")
            .await
            .starts_with("250 "),
        "decided at RCPT"
    );
    assert!(
        client
            .send_command("RCPT TO:<b@else.example>")
            .await
            .starts_with("550 5.7.1")
    );
    assert!(
        client
            .send_command("RCPT TO:<b@inbound.example>")
            .await
            .starts_with("250 ")
    );

    world.catalog.send_replace(catalog(""));
    assert!(
        client
            .send_command("RCPT TO:<c@inbound.example>")
            .await
            .starts_with("550 5.7.1")
    );
    world.catalog.send_replace(None);
    assert!(
        SmtpTestClient::connect(world.address)
            .await
            .read_to_end()
            .await
            .starts_with("421 4.3.2")
    );
}

#[tokio::test]
async fn recipients_are_grouped_into_queue_items_by_destination() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    let to: Vec<String> = (0..250)
        .map(|n| format!("u{n}@{}.example", if n % 5 == 0 { "x" } else { "y" }))
        .collect();
    let to: Vec<&str> = to.iter().map(String::as_str).collect();
    assert!(
        client
            .send_mail("a@client.example", &to, b"a: b\r\n\r\n")
            .await
            .starts_with("250 ")
    );
    let (facts, body) = world.store.messages().remove(0);
    let shape: Vec<(&str, usize)> = facts
        .items
        .iter()
        .map(|i| (i.destination.as_str(), i.recipients.len()))
        .collect();
    assert_eq!(
        shape,
        [("x.example", 50), ("y.example", 100), ("y.example", 100)]
    );
    assert!(
        !body.windows(5).any(|w| w == b"for <"),
        "one recipient is not told of another"
    );
}
