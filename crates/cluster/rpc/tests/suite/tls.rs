//! Tests which peers are accepted or rejected over real sockets, and the error messages.

use std::fs;
use std::time::Duration;

use proto::v1::{LeaseHello, WatchTopologyRequest};
use rpc::client::describe_status;
use rpc::grpc::queue_client::QueueClient as Stub;
use rpc::tls::{QueueTlsConnector, grpc_endpoint};
use rpc::{NodeTls, Role};
use test_support::{DEADLINE, eventually};
use tonic::Status;

use crate::support::{ScriptedResponse, TestCa, single_shard_topology, start_fake_node};

async fn call_watch_topology(connector: QueueTlsConnector, address: &str) -> Result<(), Status> {
    let channel = grpc_endpoint(address)
        .unwrap()
        .connect_with_connector_lazy(connector);
    let mut stub = Stub::new(channel);
    stub.watch_topology(WatchTopologyRequest::default())
        .await
        .map(|_| ())
}

#[tokio::test]
async fn a_node_of_another_cluster_is_refused_on_both_sides() {
    let (ours, theirs) = (TestCa::new("mail"), TestCa::new("post"));
    let node = start_fake_node(
        ours.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| ScriptedResponse::Nothing,
    )
    .await;
    let client = theirs.queue_client(Role::Edge, &[&node.address], DEADLINE);
    eventually("the refusal", || {
        client
            .current_topology()
            .connection_error()
            .filter(|error| error.contains("not issued by"))
            .map(drop)
    })
    .await;
    let error = client
        .wait_for_topology(Duration::ZERO)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("spiffe://mail/queue/1 was not issued by this cluster's CA"),
        "{error}"
    );

    // A certificate from a different CA also belongs to another cluster. Here the mismatch is
    // detected when the files are loaded.
    let mixed = theirs.issue_certificate_dir(Role::Edge, "mixed");
    fs::copy(ours.dir.path().join("ca/ca.crt"), mixed.join("ca.crt")).unwrap();
    let error = NodeTls::load(&mixed).unwrap_err().to_string();
    assert!(
        error.contains("tls.crt") && error.contains("not issued by this cluster's CA"),
        "{error}"
    );
}

#[tokio::test]
async fn permission_error_names_the_required_role() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| ScriptedResponse::Nothing,
    )
    .await;
    let edge = pki.queue_client(Role::Edge, &[&node.address], DEADLINE);
    edge.wait_for_topology(DEADLINE).await.unwrap();
    let status = edge
        .open_lease_stream(&node.address, LeaseHello::default())
        .await
        .unwrap_err();
    let text = describe_status(&status);
    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    assert!(
        text.contains("spiffe://mail/edge/client") && text.contains("role delivery"),
        "{text}"
    );
}

#[tokio::test]
async fn a_client_talks_only_to_queue_nodes() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Delivery, "x"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| ScriptedResponse::Nothing,
    )
    .await;
    let error = call_watch_topology(
        QueueTlsConnector::new(pki.node_tls(Role::Edge, "e")),
        &node.address,
    )
    .await
    .unwrap_err();
    let text = describe_status(&error);
    assert!(
        text.contains("spiffe://mail/delivery/x has the role delivery, expected queue"),
        "{text}"
    );
}

#[tokio::test]
async fn a_replaced_certificate_is_used_for_the_next_handshake() {
    let pki = TestCa::new("mail");
    let dir = pki.issue_certificate_dir(Role::Queue, "1");
    let tls = std::sync::Arc::new(NodeTls::load(&dir).unwrap());
    let node = start_fake_node(
        tls.clone(),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| ScriptedResponse::Nothing,
    )
    .await;
    let edge = pki.node_tls(Role::Edge, "e");
    let to = |name| {
        call_watch_topology(
            QueueTlsConnector::pinned_to_node(edge.clone(), name),
            &node.address,
        )
    };
    to("1").await.unwrap();
    let error = describe_status(&to("2").await.unwrap_err());
    assert!(
        error.contains("expected queue node 2") && error.contains("spiffe://mail/queue/1"),
        "{error}"
    );

    let next = pki.issue_certificate_dir(Role::Queue, "2");
    fs::copy(next.join("tls.key"), dir.join("tls.key")).unwrap();
    tls.force_reload_check();
    to("1")
        .await
        .expect("a key without its certificate: the former pair stays");

    fs::copy(next.join("tls.crt"), dir.join("tls.crt")).unwrap();
    tls.force_reload_check();
    to("2").await.unwrap();
    assert_eq!(tls.identity().name, "2");

    let post = TestCa::new("post");
    let foreign = post.issue_certificate_dir(Role::Queue, "3");
    for file in ["ca.crt", "tls.crt", "tls.key"] {
        fs::copy(foreign.join(file), dir.join(file)).unwrap();
    }
    tls.force_reload_check();
    to("2")
        .await
        .expect("another cluster's certificate is not taken up");
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_others() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| ScriptedResponse::Nothing,
    )
    .await;
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(tokio::net::TcpStream::connect(&node.address).await.unwrap());
    }
    let edge = QueueTlsConnector::new(pki.node_tls(Role::Edge, "e"));
    // Behind even one stalled handshake, this would exceed the client's connect timeout.
    call_watch_topology(edge, &node.address).await.unwrap();
}

#[test]
fn mismatched_files_are_named_in_the_error() {
    let pki = TestCa::new("mail");
    let error = NodeTls::load(pki.dir.path()).unwrap_err().to_string();
    assert!(
        error.contains("ca.crt") && error.contains("postroad pki issue"),
        "{error}"
    );

    let dir = pki.issue_certificate_dir(Role::Edge, "a");
    fs::copy(
        pki.issue_certificate_dir(Role::Edge, "b").join("tls.key"),
        dir.join("tls.key"),
    )
    .unwrap();
    let error = NodeTls::load(&dir).unwrap_err().to_string();
    assert!(error.contains("tls.key: does not match tls.crt"), "{error}");

    fs::write(dir.join("tls.crt"), "no PEM").unwrap();
    let error = NodeTls::load(&dir).unwrap_err().to_string();
    assert!(
        error.contains("tls.crt") && error.contains("does not contain a PEM key or certificate"),
        "{error}"
    );
}
