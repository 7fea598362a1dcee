//! Request bodies: size limits, chunked encoding, streaming and the memory budget.

use futures::FutureExt;
use futures::future::join_all;
use tokio::io::AsyncWriteExt;

use super::*;

const RAW_HEADER: &str =
    "From: ann@client.example\nTo: bob@else.example\nBcc: eve@else.example\n\n";

fn lines(bytes: usize) -> String {
    format!("{}\n", "x".repeat(63)).repeat(bytes / 64)
}

fn message_with_text(bytes: usize) -> String {
    let mut message = message_from("ann@client.example");
    message["text"] = lines(bytes).into();
    message.to_string()
}

fn chunked_request(method_and_target: &str, body: &str) -> String {
    let mut text = format!(
        "{method_and_target} HTTP/1.1\r\nHost: mx.test\r\n{}Transfer-Encoding: chunked\r\n\r\n",
        bearer(1)
    );
    for chunk in body.as_bytes().chunks(10_000) {
        let chunk = str::from_utf8(chunk).unwrap();
        text += &format!("{:x}\r\n{chunk}\r\n", chunk.len());
    }
    text + "0\r\n\r\n"
}

#[tokio::test]
async fn oversized_body_gets_413_that_the_client_can_read() {
    let resources = Resources {
        pool: ", limits: {messageSize: 1Mi}",
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    // More than the socket buffers hold, so the write ends only if the server reads it.
    let huge = " ".repeat(16 << 20);
    for target in ["POST /v1/messages", "POST /v1/messages/raw"] {
        let whole = request(target, &bearer(1), &huge);
        let head = &whole[..whole.len() - huge.len()];
        let chunked = chunked_request(target, &(RAW_HEADER.to_owned() + &lines(2 << 20)));
        for text in [head, &whole, &chunked] {
            let response = exchange(&world, text).await;
            assert_eq!(response.status, 413, "{target} {response:?}");
            assert!(response.head.contains("connection: close"));
        }
    }
    let fits_as_request = request(
        "POST /v1/messages",
        &bearer(1),
        &message_with_text(1100 << 10),
    );
    assert_eq!(exchange(&world, &fits_as_request).await.status, 413);
    assert!(world.store.messages().is_empty());
}

#[tokio::test]
async fn chunked_bodies_arrive_whole_on_a_kept_connection() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let mut client = SmtpTestClient::connect(world.address).await;
    let json = chunked_request("POST /v1/messages", &message_with_text(320 << 10));
    assert_eq!(client.exchange(&json).await.status, 202);
    assert!(last_content(&world).ends_with(&lines(320 << 10).replace('\n', "\r\n")));

    let raw = RAW_HEADER.to_owned() + &lines(1280 << 10);
    let response = client
        .exchange(&chunked_request("POST /v1/messages/raw", &raw))
        .await;
    assert_eq!(response.status, 202, "{response:?}");
    let content = last_content(&world);
    assert!(content.ends_with(&lines(1280 << 10).replace('\n', "\r\n")));
    assert!(!content.contains("eve@"), "Bcc is removed");
    let (facts, _) = world.store.messages().pop().unwrap();
    assert_eq!((facts.chunks, facts.items[0].recipients.len()), (2, 2));
}

#[tokio::test]
async fn truncated_body_queues_nothing() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let whole = request(
        "POST /v1/messages/raw",
        &bearer(1),
        &(RAW_HEADER.to_owned() + "a\nb\n"),
    );
    let mut client = SmtpTestClient::connect(world.address).await;
    client.send(&whole.as_bytes()[..whole.len() - 2]).await;
    client.0.get_mut().shutdown().await.unwrap();
    assert_eq!(client.read_response().await.status, 400);
    assert!(world.store.messages().is_empty());
}

#[tokio::test]
async fn large_requests_take_turns_while_small_ones_pass() {
    let world = PLAIN_HTTP
        .start(|config| config.body_memory_bytes = 4 << 20)
        .await;
    let body = message_with_text(600 << 10);
    let whole = request(
        "POST /v1/messages",
        &(bearer(1) + "Expect: 100-continue\r\n"),
        &body,
    );
    let head = &whole[..whole.len() - body.len()];
    // `100 Continue` shows that the server has reserved the memory and begins to read.
    let mut first = SmtpTestClient::connect(world.address).await;
    assert_eq!(first.exchange(head).await.status, 100);
    let mut others = Vec::new();
    for _ in 0..4 {
        let mut other = SmtpTestClient::connect(world.address).await;
        other.send(head.as_bytes()).await;
        others.push(other);
    }

    assert_eq!(
        exchange(&world, &send_request(&bearer(1))).await.status,
        202
    );
    let streamed = request("POST /v1/messages/raw", &bearer(1), RAW_HEADER);
    assert_eq!(exchange(&world, &streamed).await.status, 202);
    for other in &mut others {
        assert!(other.0.fill_buf().now_or_never().is_none(), "it waits");
    }

    // A client that leaves gives its memory back.
    drop(first);
    let uploads = others.iter_mut().map(async |other| {
        assert_eq!(other.read_response().await.status, 100);
        other.exchange(&body).await.status
    });
    assert_eq!(join_all(uploads).await, [202; 4]);
    assert_eq!(world.store.messages().len(), 6);
}
