//! Tests of relay permissions behind a proxy, configured by flags or by an EdgePool.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};

use harness::smtp::SmtpSession;
use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// A `RelayDomain` whose permitted network contains the test's own address, as is often true of a
/// load balancer's address.
const DOMAIN: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, outbound: {networks: [127.0.0.0/8]}}
";
const PROXIED_EDGE_POOL_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {name: edge}
spec: {clientAddress: ProxyProtocol, proxyProtocol: {trustedNetworks: [127.0.0.1/32]}}
";

/// Connects, sends the PROXY protocol `header` and tries to relay a message. Returns the reply to
/// RCPT, or the first failure reply before it.
fn recipient(server: SocketAddr, header: &str) -> String {
    let mut socket = TcpStream::connect(server).unwrap();
    socket.write_all(header.as_bytes()).unwrap();
    let commands = [
        "EHLO client.example",
        "MAIL FROM:<a@shop.example>",
        "RCPT TO:<b@elsewhere.example>",
    ];
    SmtpSession::over(socket)
        .unwrap()
        .send_until_refused(&commands)
        .unwrap()
}

fn assert_only_permitted_clients_relay(server: SocketAddr) {
    for (client, code) in [("127.0.0.9", "250 "), ("198.51.100.7", "550 5.7.1 ")] {
        let header = format!("PROXY TCP4 {client} 127.0.0.1 40000 25\r\n");
        let reply = recipient(server, &header);
        assert!(reply.starts_with(code), "{client}: {reply}");
    }
    let reply = recipient(server, "EHLO client.example\r\n");
    assert!(reply.starts_with("421 4.3.5 "), "without a header: {reply}");
}

#[test]
fn relay_permission_uses_client_address_behind_proxy() {
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    env.write_resource_file("shop", DOMAIN);
    let up = env
        .start(&["--proxy-trusted-networks", "127.0.0.1/32"])
        .unwrap();
    assert_only_permitted_clients_relay(env.smtp_address());
    up.stop().unwrap();

    let up = env.start(&["--client-address", "unknown"]).unwrap();
    let reply = recipient(env.smtp_address(), "");
    assert!(reply.starts_with("550 5.7.1 "), "{reply}");
    up.stop().unwrap();

    env.write_resource_file("edge", PROXIED_EDGE_POOL_YAML);
    let _up = env.start(&[]).unwrap();
    assert_only_permitted_clients_relay(env.smtp_address());
}

#[test]
fn invalid_proxy_settings_are_rejected_with_reason() {
    let env = TestEnv::new(9);
    for (flag, value, reason) in [
        (
            "--proxy-trusted-networks",
            "0.0.0.0/0",
            "matches every address",
        ),
        (
            "--proxy-trusted-networks",
            "10.0.0.7",
            "use 10.0.0.7/32 for this single address",
        ),
        ("--client-address", "header", "ProxyProtocol"),
    ] {
        let out = env.run_postroad(&["up", flag, value]);
        let stderr = String::from_utf8_lossy(&out.stderr);
        assert_eq!(out.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains(reason), "{stderr}");
    }
}
