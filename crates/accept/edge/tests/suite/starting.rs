//! Tests a client that connects before the edge has first reached the queue.

use std::sync::Arc;
use std::time::Duration;

use fake_queue::FakeQueue;
use proto::v1;
use rpc::client::{ClientConfig, QueueClient};
use rpc::{NodeTls, Role, pki};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::world::{DEFAULT_DOMAINS_YAML, FakeQueueStore, SmtpTestClient, catalog};

#[tokio::test]
async fn first_client_waits_for_queue_format_version() {
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca");
    pki::init_ca("test", &ca).unwrap();
    let node = |role, name: &str| {
        pki::issue_node_certificate(&ca, role, name, &dir.path().join(name)).unwrap();
        Arc::new(NodeTls::load(&dir.path().join(name)).unwrap())
    };
    let queue_tls = node(Role::Queue, "1");
    let (listener, address) = fake_queue::bind_loopback().await;
    let queue = ClientConfig {
        endpoints: vec![address.clone()],
        tls: node(Role::Edge, "edge"),
        name: "e1".into(),
    };
    let queue = QueueClient::with_append_deadline(queue, Duration::from_secs(120));
    let listen = vec!["127.0.0.1:0".parse().unwrap()];
    let mut config = edge::Config::new(
        "e1",
        resource::ProcessHostnames::from_explicit_name("mx.test"),
        listen,
    );
    config.resolver = dns::Resolver::scripted(dns::ScriptedDns::new());
    let (_declare, declared) = watch::channel(catalog(DEFAULT_DOMAINS_YAML));
    let edge = edge::start(config, queue, declared, CancellationToken::new()).unwrap();

    let mut client = SmtpTestClient::connect(edge.listen_addresses()[0]).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let topology = |address: &str| v1::Topology {
        state_machine: proto::version::STATE_MACHINE,
        ..fake_queue::single_node_topology(address, 4)
    };
    let store = Arc::new(FakeQueueStore::default());
    let _queue = FakeQueue::start_on_listener(listener, address, queue_tls, topology, store);

    assert!(client.read_reply().await.starts_with("220 "));
    assert!(
        client
            .send_command("EHLO [127.0.0.1]")
            .await
            .starts_with("250")
    );
    for command in [
        "MAIL FROM:<a@client.example> RET=HDRS",
        "RCPT TO:<b@inbound.example>",
        "RCPT TO:<c@elsewhere.example>",
    ] {
        let reply = client.send_command(command).await;
        assert!(reply.starts_with("250"), "{command}: {reply}");
    }
}
