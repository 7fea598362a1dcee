//! Who may send: keys, signatures, the TLS rule, forwarded addresses and failed attempts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::{digest, hmac};
use edge::Certificates;
use test_support::DEADLINE;
use test_support::log::LogCapture;
use tokio::net::TcpStream;

use super::*;
use crate::tls::tls_handshake;

#[tokio::test]
async fn key_is_checked_on_every_request_of_a_connection() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let mut client = SmtpTestClient::connect(world.address).await;
    let response = client.exchange(&send_request(&bearer(1))).await;
    assert_eq!(response.status, 202, "{response:?}");
    let (facts, _) = world.store.messages().remove(0);
    let id = proto::ulid(&facts.message).unwrap();
    assert_eq!(response.body["id"], id.to_string());
    assert_eq!(facts.origin.unwrap().principal, "account ann of default");
    assert!(last_content(&world).contains(" with HTTP id "));

    let rotated = Resources {
        key_seed: 2,
        ..PLAIN_HTTP
    };
    rotated.apply(&world);
    assert_eq!(client.exchange(&send_request(&bearer(2))).await.status, 202);
    assert_eq!(client.exchange(&send_request(&bearer(1))).await.status, 401);
    // Loopback may relay by SMTP without a login, but not by HTTP.
    assert_eq!(exchange(&world, &send_request("")).await.status, 401);
    let suspended = Resources {
        account: ", state: Suspended",
        ..PLAIN_HTTP
    };
    suspended.apply(&world);
    assert_eq!(
        exchange(&world, &send_request(&bearer(1))).await.status,
        403
    );
    assert_eq!(world.store.messages().len(), 2);
}

#[tokio::test]
async fn only_the_openapi_document_needs_no_key_and_reading_needs_read_access() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let document = exchange(&world, &request("GET /v1/openapi.json", "", "")).await;
    assert!(document.body["paths"].is_object(), "{document:?}");
    for route in [
        "GET /v1/messages/01ARZ3NDEKTSV4RRFFQ69G5FAV",
        "DELETE /v1/messages/01ARZ3NDEKTSV4RRFFQ69G5FAV",
        "GET /v1/suppressions",
        "GET /v1/suppressions/a@b.example",
        "PUT /v1/suppressions/a@b.example",
        "DELETE /v1/suppressions/a@b.example",
    ] {
        let anonymous = exchange(&world, &request(route, "", "")).await;
        assert_eq!(anonymous.status, 401);
        assert!(anonymous.head.contains("connection: close"));
        let refused = exchange(&world, &request(route, &bearer(1), "")).await;
        assert_eq!(refused.status, 403, "{route}");
        assert!(refused.body.to_string().contains("http.readAccess"));
    }
}

#[tokio::test]
async fn root_path_points_to_the_openapi_document() {
    let world = PLAIN_HTTP.start(|_| {}).await;
    let root = exchange(&world, &request("GET /", "", "")).await;
    assert_eq!(root.status, 404);
    let detail = root.body["detail"].to_string();
    assert!(detail.contains("/v1/openapi.json"), "{root:?}");
}

#[tokio::test]
async fn invalid_key_is_logged_once() {
    let log = LogCapture::start();
    let world = PLAIN_HTTP.start(|_| {}).await;
    for headers in [bearer(9), String::new()] {
        assert_eq!(exchange(&world, &send_request(&headers)).await.status, 401);
    }
    let text = log.text();
    assert_eq!(text.matches("login failed").count(), 1, "{text}");
    assert!(text.contains("no API key"), "{text}");
    assert!(!text.contains("has the reason"), "{text}");
}

#[tokio::test]
async fn key_needs_tls_except_from_declared_networks() {
    let resources = Resources {
        listener: "protocol: HTTP, tls: {mode: Disabled}, clearTextLoginNetworks: [10.0.0.0/8]",
        ..PLAIN_HTTP
    };
    let proxies = Some("127.0.0.1/32".parse().unwrap());
    let world = resources.start(|config| config.proxies = proxies).await;
    // The last case comes from an address that is not a trusted HTTP proxy.
    let claims = "X-Forwarded-Proto: https\r\nX-Forwarded-For: 10.1.2.3\r\n";
    for (client, more, status) in [
        ("10.1.2.3", "", 202),
        ("198.51.100.7", "", 403),
        ("198.51.100.7", claims, 403),
    ] {
        let header = format!("PROXY TCP4 {client} 192.0.2.25 40000 80\r\n");
        let response = exchange(&world, &(header + &send_request(&(bearer(1) + more)))).await;
        assert_eq!(response.status, status, "{client} {response:?}");
    }
    assert_eq!(world.store.messages().len(), 1);
}

#[tokio::test]
async fn trusted_proxy_supplies_the_address_and_the_scheme() {
    let resources = Resources {
        pool: ", http: {trustedProxies: [127.0.0.1/32]}, limits: {connectionsPerSource: 1}",
        account: ", networks: [198.51.100.0/24, 127.0.0.0/8]",
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    // The proxy's connections are not limited like those of one client.
    let _other = SmtpTestClient::connect(world.address).await;
    for (chain, scheme, status) in [
        ("192.0.2.1, 198.51.100.7", "https", 202),
        ("198.51.100.7", "http", 403),
        ("198.51.100.7, 192.0.2.1", "https", 401),
        // The proxy's own address must not match the account's networks.
        ("unknown", "https", 401),
    ] {
        let forwarded = format!("X-Forwarded-For: {chain}\r\nX-Forwarded-Proto: {scheme}\r\n");
        let response = exchange(&world, &send_request(&(bearer(1) + &forwarded))).await;
        assert_eq!(response.status, status, "{chain} {response:?}");
    }
    let content = last_content(&world);
    assert!(content.contains("[198.51.100.7]"), "{content}");
    assert!(content.contains(" with HTTPS id "), "{content}");
}

#[tokio::test]
async fn listeners_follow_the_pool_while_the_node_runs() {
    let certificates = Certificates::self_signed(&["mx.test".into()], None).unwrap();
    let adjust = |config: &mut Config| config.certificates = Some(Arc::new(certificates));
    let world = PLAIN_HTTP.start(adjust).await;
    let mut kept = SmtpTestClient::connect(world.address).await;
    assert_eq!(kept.exchange(&send_request(&bearer(1))).await.status, 202);

    let port = free_port::free_port().unwrap();
    let https = Resources {
        listener: "protocol: HTTP",
        ..PLAIN_HTTP
    };
    https.apply_to_port(&world, port);
    let deadline = Instant::now() + DEADLINE;
    let socket = loop {
        match TcpStream::connect(("127.0.0.1", port)).await {
            Ok(socket) => break socket,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    // The body exceeds the socket buffers, so it can be sent only if the edge keeps reading.
    let plain = request("POST /v1/messages", &bearer(1), &"x".repeat(8 << 20));
    let mut mistaken = SmtpTestClient::connect(socket.peer_addr().unwrap()).await;
    let refused = mistaken.exchange(&plain).await;
    assert_eq!(refused.status, 400);
    assert!(refused.body.to_string().contains("https://"), "{refused:?}");
    drop(mistaken);

    let mut client = tls_handshake(socket, "mx.test").await;
    assert_eq!(client.exchange(&send_request(&bearer(1))).await.status, 202);
    assert!(last_content(&world).contains(" with HTTPS"));

    // The first port is no longer declared, so it speaks SMTP again.
    world.connect_and_ehlo().await;
    let last = kept.exchange(&send_request(&bearer(1))).await;
    assert!(last.head.contains("connection: close"), "{last:?}");
}

#[tokio::test]
async fn wrong_keys_are_slowed_and_do_not_lock_out_a_valid_key() {
    let resources = Resources {
        pool: ", limits: {connectionsPerSource: 6}",
        ..PLAIN_HTTP
    };
    let world = resources.start(|_| {}).await;
    let guess = request("POST /v1/messages", &bearer(9), "");
    let mut client = SmtpTestClient::connect(world.address).await;
    let started = Instant::now();
    for _ in 0..3 {
        assert_eq!(exchange(&world, &guess).await.status, 401);
    }
    assert!(started.elapsed() >= Duration::from_millis(250 + 500 + 1000));

    // Four of these wait for seconds. The fifth would take too many connections.
    let guesses = (0..5).map(|_| Box::pin(exchange(&world, &guess)));
    let (first, _, _waiting) = futures::future::select_all(guesses).await;
    assert_eq!(first.status, 429);
    assert!(first.head.contains("connection: close"), "{first:?}");
    assert_eq!(client.exchange(&send_request(&bearer(1))).await.status, 202);
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the SigV4 header lines for a POST of `body` to `path`, with the key of `seed`.
fn sign(seed: u8, path: &str, body: &str) -> String {
    let sha256 = |text: &str| hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
    let mac = |key: &[u8], text: &str| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
    };
    let date = suppression::format_rfc3339(util::clock::unix_ms()).replace(['-', ':'], "");
    let date = format!("{}Z", &date[..15]);
    let scope = format!("{}/eu-west-1/ses/aws4_request", &date[..8]);
    let canonical = format!(
        "POST\n{path}\n\nhost:mx.test\nx-amz-date:{date}\n\nhost;x-amz-date\n{}",
        sha256(body)
    );
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", sha256(&canonical));
    let (id, secret) = (
        api_key(seed).access_key_id(),
        api_key(seed).secret_access_key(),
    );
    let root = format!("AWS4{}", secret.expose()).into_bytes();
    let key = scope.split('/').fold(root, |key, part| mac(&key, part));
    format!(
        "X-Amz-Date: {date}\r\nAuthorization: AWS4-HMAC-SHA256 Credential={}/{scope}, \
         SignedHeaders=host;x-amz-date, Signature={}\r\n",
        id.expose(),
        hex(&mac(&key, &text))
    )
}

#[tokio::test]
async fn signature_covers_the_body_and_works_only_for_ses() {
    const PATH: &str = "/v2/email/outbound-emails";
    let world = PLAIN_HTTP.start(|_| {}).await;
    let body = json!({
        "FromEmailAddress": "ann@client.example",
        "Destination": {"ToAddresses": ["bob@else.example"]},
        "Content": {"Simple": {"Subject": {"Data": "Hi"}, "Body": {"Text": {"Data": "Hello"}}}},
    });
    let (body, target) = (body.to_string(), format!("POST {PATH}"));
    let headers = sign(1, PATH, &body) + "amz-sdk-invocation-id: call-1\r\n";
    let first = exchange(&world, &request(&target, &headers, &body)).await;
    assert_eq!(first.status, 200, "{first:?}");
    let retry = exchange(&world, &request(&target, &headers, &body)).await;
    assert_eq!(retry.body["MessageId"], first.body["MessageId"]);

    let native = message_from("ann@client.example").to_string();
    let raw = "From: ann@client.example\nTo: bob@else.example\n\nHello\n";
    for refused in [
        request(&target, &sign(1, PATH, &body), &body.replace("bob", "eve")),
        request(&target, &sign(9, PATH, &body), &body),
        request(
            "POST /v1/messages",
            &sign(1, "/v1/messages", &native),
            &native,
        ),
        request(
            "POST /v1/messages/raw",
            &sign(1, "/v1/messages/raw", raw),
            raw,
        ),
    ] {
        let response = exchange(&world, &refused).await;
        assert!(matches!(response.status, 401 | 403), "{response:?}");
    }
    // A suspended account is refused without its body.
    let suspended = Resources {
        account: ", state: Suspended",
        ..PLAIN_HTTP
    };
    suspended.apply(&world);
    let whole = request(&target, &headers, &body);
    let response = exchange(&world, &whole[..whole.len() - body.len()]).await;
    assert!(
        response.body.to_string().contains("suspended"),
        "{response:?}"
    );
    assert_eq!(world.store.messages().len(), 1);
}

#[tokio::test]
async fn an_account_cannot_keep_all_connections() {
    let resources = Resources {
        pool: ", limits: {connections: 4}",
        ..PLAIN_HTTP
    };
    let (world, request) = (resources.start(|_| {}).await, send_request(&bearer(1)));
    let mut kept = Vec::new();
    for _ in 0..2 {
        let mut client = SmtpTestClient::connect(world.address).await;
        assert_eq!(client.exchange(&request).await.status, 202);
        kept.push(client);
    }
    let refused = exchange(&world, &request).await;
    assert_eq!(refused.status, 429);
    assert!(refused.head.contains("connection: close") && refused.head.contains("retry-after: 1"));
    assert_eq!(kept[0].exchange(&request).await.status, 202);
}
