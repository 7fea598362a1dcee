//! Tests for clients behind a proxy, with and without the PROXY protocol.

use std::sync::Arc;
use std::time::Duration;

use edge::{Certificates, ClientAddressSource, Config};
use resource::ClientAddress;
use test_support::NEVER;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::tls::{tls_handshake, write_certificate};
use crate::world::border::inbound_config_yaml;
use crate::world::{EdgeFixture, SmtpTestClient, catalog};

const MINIMAL_MESSAGE: &[u8] = b"a: b\r\n\r\n";
/// A sender address that the default test config permits to relay.
const PERMITTED_SENDER: &str = "a@client.example";

/// Trusts the test's own address as a proxy. Other loopback addresses remain permitted clients.
fn trust_local_proxy(config: &mut Config) {
    config.proxies = Some("127.0.0.1/32".parse().unwrap());
}

async fn connect_with_header(header: &[u8], world: &EdgeFixture) -> SmtpTestClient {
    let mut client = SmtpTestClient::connect(world.address).await;
    client.send(header).await;
    client
}

/// Sends `header`, then returns the reply to a RCPT for an external domain.
async fn external_rcpt_reply(header: &[u8], world: &EdgeFixture) -> String {
    let mut client = connect_with_header(header, world).await;
    let greeting = client.read_reply().await;
    assert!(greeting.starts_with("220 "), "{greeting}");
    client.send_command("EHLO client.example").await;
    client
        .send_command(&format!("MAIL FROM:<{PERMITTED_SENDER}>"))
        .await;
    client.send_command("RCPT TO:<b@else.example>").await
}

fn proxy_v1_header(client: &str) -> Vec<u8> {
    format!("PROXY TCP4 {client} 192.0.2.25 40000 25\r\n").into_bytes()
}

/// Builds a version 2 header, with the LOCAL command if there is no address.
fn proxy_v2_header(client: Option<[u8; 4]>) -> Vec<u8> {
    let signature = b"\r\n\r\n\0\r\nQUIT\n";
    match client {
        Some(client) => [
            &signature[..],
            b"\x21\x11\x00\x0f",
            &client,
            &[192, 0, 2, 25, 156, 64, 0, 25],
            // An empty `PP2_TYPE_NOOP` TLV after the addresses, which the parser must skip.
            b"\x04\x00\x00",
        ]
        .concat(),
        None => [&signature[..], b"\x20\x00\x00\x00"].concat(),
    }
}

#[tokio::test]
async fn only_allowed_sources_may_connect_whatever_their_header_claims() {
    let world = EdgeFixture::with_config(trust_local_proxy, NEVER).await;
    for (network, is_admitted) in [("127.0.0.1/32", true), ("127.9.9.9/32", false)] {
        let pool = format!(
            "listeners: [{{name: smtp, protocol: SMTP, port: {}, \
             allowedSources: [{{network: 192.0.2.0/24}}, {{network: {network}}}]}}]",
            world.address.port()
        );
        world
            .catalog
            .send_replace(catalog(&inbound_config_yaml(&pool)));
        let mut client = TcpStream::connect(world.address).await.unwrap();
        let mut greeting = [0; 4];
        // A refused client sees the connection closed or reset, at either step.
        let _ = client.write_all(&proxy_v1_header("127.9.9.9")).await;
        let _ = client.read_exact(&mut greeting).await;
        assert_eq!(&greeting == b"220 ", is_admitted, "{network}");
    }
}

#[tokio::test]
async fn relay_permission_uses_client_address_not_proxy_address() {
    let world = EdgeFixture::with_config(trust_local_proxy, NEVER).await;
    for (header, code) in [
        (proxy_v1_header("127.9.9.9"), "250 "),
        (proxy_v2_header(Some([127, 9, 9, 9])), "250 "),
        (proxy_v1_header("198.51.100.7"), "550 5.7.1"),
        (proxy_v2_header(Some([198, 51, 100, 7])), "550 5.7.1"),
        // The header names another proxy.
        (proxy_v1_header("127.0.0.1"), "550 5.7.1"),
        (b"PROXY UNKNOWN\r\n".to_vec(), "550 5.7.1"),
        (proxy_v2_header(None), "550 5.7.1"),
    ] {
        let reply = external_rcpt_reply(&header, &world).await;
        assert!(reply.starts_with(code), "{header:?}: {reply}");
    }
    // The recorded origin is the client, not the proxy.
    let mut client = connect_with_header(&proxy_v1_header("127.9.9.9"), &world).await;
    client.read_reply().await;
    client.send_command("EHLO client.example").await;
    let reply = client
        .send_mail(PERMITTED_SENDER, &["b@else.example"], MINIMAL_MESSAGE)
        .await;
    assert!(reply.starts_with("250 "), "{reply}");
    let (facts, body) = world.store.messages().remove(0);
    assert_eq!(facts.origin.unwrap().client_address, "127.9.9.9");
    let trace = String::from_utf8_lossy(&body).into_owned();
    assert!(trace.contains("client.example ([127.9.9.9])"), "{trace}");
}

#[tokio::test]
async fn address_source_controls_network_permissions() {
    use ClientAddress::{Connection, ProxyProtocol, Unknown};
    let named = "EdgePool.spec.clientAddress";
    for (source, reply, names_field) in [
        (ClientAddressSource::Configured(Connection), "250 ", false),
        (
            ClientAddressSource::Configured(ProxyProtocol),
            "550 5.7.1",
            false,
        ),
        (ClientAddressSource::Configured(Unknown), "550 5.7.1", false),
        (ClientAddressSource::Missing, "550 5.7.1", true),
        (ClientAddressSource::MissingDefer, "451 4.7.1", true),
    ] {
        let world =
            EdgeFixture::with_config(|config| config.client_address = Some(source), NEVER).await;
        let response = external_rcpt_reply(b"", &world).await;
        assert!(response.starts_with(reply), "{source:?}: {response}");
        assert_eq!(
            response.contains(named),
            names_field,
            "{source:?}: {response}"
        );
        // Inbound mail is still accepted, and unauthorized relaying is still rejected.
        let mut client = world.connect_and_ehlo().await;
        let inbound = ["b@inbound.example"];
        let response = client.send_mail("", &inbound, MINIMAL_MESSAGE).await;
        assert!(response.starts_with("250 "), "{source:?}: {response}");
        client.send_command("MAIL FROM:<a@stranger.example>").await;
        let response = client.send_command("RCPT TO:<b@else.example>").await;
        assert!(
            response.starts_with("550 5.7.1") && !response.contains(named),
            "{response}"
        );
    }
}

#[tokio::test]
async fn fragmented_header_and_pipelined_commands_are_handled() {
    let world = EdgeFixture::with_config(trust_local_proxy, NEVER).await;
    let mut client = SmtpTestClient::connect(world.address).await;
    for piece in proxy_v2_header(Some([127, 9, 9, 9])).chunks(5) {
        client.send(piece).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(client.read_reply().await.starts_with("220 "));
    let all = [
        &proxy_v1_header("127.9.9.9")[..],
        b"EHLO client.example\r\nNOOP\r\n",
    ]
    .concat();
    let mut eager = connect_with_header(&all, &world).await;
    assert!(eager.read_reply().await.starts_with("220 "));
    assert!(eager.read_reply().await.starts_with("250"));
    assert_eq!(eager.read_reply().await, "250 2.0.0 ok");
}

#[tokio::test]
async fn trusted_proxy_without_header_gets_421() {
    for (first, header_timeout) in [
        (&b""[..], Duration::from_millis(300)),
        // The header timeout is longer than the test waits, so the 421 must be caused by the
        // invalid input.
        (b"EHLO client.example\r\n", NEVER),
        (b"PROXY TCP4 nonsense\r\n", NEVER),
    ] {
        let adjust = |config: &mut Config| {
            trust_local_proxy(config);
            config.proxy_header_timeout = header_timeout;
        };
        let world = EdgeFixture::with_config(adjust, NEVER).await;
        let response = connect_with_header(first, &world).await.read_to_end().await;
        assert!(
            response.starts_with("421 4.3.5 "),
            "{first:?}: {response:?}"
        );
        assert!(response.contains("PROXY protocol header"), "{response}");
    }
}

#[tokio::test]
async fn header_from_untrusted_peer_closes_connection() {
    let world = EdgeFixture::new().await;
    for header in [
        proxy_v1_header("127.9.9.9"),
        proxy_v2_header(Some([127, 9, 9, 9])),
    ] {
        let response = connect_with_header(&header, &world)
            .await
            .read_to_end()
            .await;
        assert!(
            response.starts_with("220 ") && response.lines().count() == 1,
            "{response}"
        );
    }
}

#[tokio::test]
async fn proxy_header_is_read_before_tls_handshake() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path(), "mx.test");
    let certificates = Arc::new(Certificates::load(dir.path(), None).unwrap());
    let adjust = |config: &mut Config| {
        trust_local_proxy(config);
        config.certificates = Some(certificates);
        config.listen_tls = vec!["127.0.0.1:0".parse().unwrap()];
    };
    let world = EdgeFixture::with_config(adjust, NEVER).await;
    let implicit = world.edge.as_ref().unwrap().listen_addresses()[1];
    for (client, code) in [("127.9.9.9", "250 "), ("198.51.100.7", "550 ")] {
        let mut socket = TcpStream::connect(implicit).await.unwrap();
        tokio::io::AsyncWriteExt::write_all(&mut socket, &proxy_v1_header(client))
            .await
            .unwrap();
        let mut secured = tls_handshake(socket, "mx.test").await;
        assert!(secured.read_reply().await.starts_with("220 "));
        secured.send_command("EHLO client.example").await;
        secured
            .send_command(&format!("MAIL FROM:<{PERMITTED_SENDER}>"))
            .await;
        let reply = secured.send_command("RCPT TO:<b@else.example>").await;
        assert!(reply.starts_with(code), "{client}: {reply}");
    }
}

#[tokio::test]
async fn per_source_limit_applies_to_clients_not_proxies() {
    let one = |config: &mut Config| config.settings.connections_per_source = 1;
    let proxied = |config: &mut Config| {
        one(config);
        trust_local_proxy(config);
    };
    let world = EdgeFixture::with_config(proxied, NEVER).await;
    let mut open = Vec::new();
    for header in [
        proxy_v1_header("198.51.100.1"),
        proxy_v1_header("198.51.100.2"),
        proxy_v2_header(None),
        proxy_v2_header(None),
    ] {
        let mut client = connect_with_header(&header, &world).await;
        assert!(client.read_reply().await.starts_with("220 "));
        open.push(client);
    }
    let mut second = connect_with_header(&proxy_v1_header("198.51.100.2"), &world).await;
    assert!(second.read_reply().await.starts_with("421 4.7.0"));

    // An address that may be a load balancer's has no per-source limit.
    let hidden = |config: &mut Config| {
        one(config);
        config.client_address = Some(ClientAddressSource::Configured(ClientAddress::Unknown));
    };
    let world = EdgeFixture::with_config(hidden, NEVER).await;
    let (_first, _second) = (
        world.connect_and_ehlo().await,
        world.connect_and_ehlo().await,
    );
}
