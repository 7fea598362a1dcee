//! Request bodies: size limits, chunked encoding, streaming and the memory budget.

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

/// Sends all of a request but its last byte.
async fn send_most(world: &EdgeFixture, request: &str) -> SmtpTestClient {
    let mut client = SmtpTestClient::connect(world.address).await;
    client.send(&request.as_bytes()[..request.len() - 1]).await;
    client
}

#[tokio::test]
async fn an_announced_size_holds_up_no_other_request() {
    let world = PLAIN_HTTP
        .start(|config| config.body_memory_bytes = 0)
        .await;
    let raw = RAW_HEADER.to_owned() + &lines(600 << 10);
    let json = message_with_text(600 << 10);
    let routes = [("POST /v1/messages/raw", raw), ("POST /v1/messages", json)];
    let mut slow = Vec::new();
    for (target, body) in &routes {
        let whole = request(target, &(bearer(1) + "Expect: 100-continue\r\n"), body);
        let mut client = SmtpTestClient::connect(world.address).await;
        let head = &whole[..whole.len() - body.len()];
        assert_eq!(client.exchange(head).await.status, 100);
        client.send(&body.as_bytes()[..50_000]).await;
        slow.push((client, &body[50_000..]));
    }
    for (target, body) in &routes {
        for text in [
            request(target, &bearer(1), body),
            chunked_request(target, body),
        ] {
            assert_eq!(exchange(&world, &text).await.status, 202, "{target}");
        }
    }
    for (mut client, rest) in slow {
        assert_eq!(client.exchange(rest).await.status, 202);
    }
}

#[tokio::test]
async fn bodies_that_together_exceed_the_budget_all_arrive() {
    let world = PLAIN_HTTP
        .start(|config| config.body_memory_bytes = 0)
        .await;
    let whole = request(
        "POST /v1/messages",
        &bearer(1),
        &message_with_text(600 << 10),
    );
    let responses = join_all((0..6).map(|_| exchange(&world, &whole))).await;
    assert!(responses.iter().all(|it| it.status == 202), "{responses:?}");
}

#[tokio::test]
async fn small_requests_pass_a_stalled_body_and_a_wait_ends_with_its_client() {
    let world = PLAIN_HTTP
        .start(|config| config.body_memory_bytes = 0)
        .await;
    let padding = |bytes| request("POST /v1/messages", &bearer(1), &" ".repeat(bytes));
    // More than the socket buffers hold, so the body is beyond its share when the write ends.
    let mut stalled = send_most(&world, &padding(16 << 20)).await;
    let small = request(
        "POST /v1/messages",
        &bearer(1),
        &message_with_text(100 << 10),
    );
    assert_eq!(exchange(&world, &small).await.status, 202);

    let mut waiting = send_most(&world, &padding(380 << 10)).await;
    waiting.0.get_mut().shutdown().await.unwrap();
    let response = waiting.read_response().await;
    assert_eq!(response.status, 503);
    assert!(response.body.to_string().contains("connection was closed"));
    assert_eq!(stalled.exchange(" ").await.status, 400);
}
