//! Config distribution through the queue, with real processes: three queue nodes, two edges and two
//! delivery nodes, none of which reads resource files.

use std::path::Path;
use std::process::Output;
use std::time::Instant;

use harness::child::combined_output;
use harness::process::{Cluster, ClusterSpec, FakeNextHop};
use harness::smtp::SmtpSession;
use harness::wait::{eventually, poll_until_ok};
use rcgen::{KeyPair, PKCS_ED25519};
use rpc::Role;
use serde_json::Value;

pub(crate) fn describe_output(output: &Output) -> String {
    format!("{}\n{}", output.status, combined_output(output))
}

fn parse_stdout_json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", describe_output(output)))
}

pub(crate) fn write_resources_file(dir: &Path, resources: &str) {
    std::fs::write(dir.join("all.yaml"), resources).unwrap();
}

pub(crate) fn relay_domain_yaml(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\nspec: {spec}\n---\n"
    )
}

pub(crate) fn inbound_domain_yaml(name: &str, domain: &str, port: u16) -> String {
    relay_domain_yaml(
        name,
        &format!("{{domain: {domain}, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}"),
    )
}

/// Sends a message and returns the first rejection, or else the reply to the final dot.
pub(crate) fn send_message(edge: u16, from: &str, to: &str, message: &str) -> String {
    let mut session = SmtpSession::open(("127.0.0.1", edge)).unwrap();
    session.submit(from, to, message).unwrap()
}

/// Waits until the fake next hop has received message `id`, and returns the message's first bytes.
pub(crate) async fn wait_for_message(sink: &FakeNextHop, id: u64) -> String {
    let has_arrived = async || sink.first_accepted_at(id).is_some();
    eventually(&format!("message {id} arrives"), has_arrived).await;
    String::from_utf8_lossy(&sink.received_by_message_id()[&id][0].prefix).into_owned()
}

/// Waits until `count` nodes watch the config and are up to date.
pub(crate) async fn wait_for_config_sync(cluster: &Cluster, count: usize) -> Value {
    poll_until_ok(async || {
        let output = cluster.run_cli(&["config", "status", "-o", "json"]).await;
        let status = parse_stdout_json(&output.unwrap());
        let nodes = status["nodes"].as_array().unwrap();
        if nodes.len() == count && nodes.iter().all(|node| node["current"] == true) {
            return Ok(status);
        }
        Err(format!("{status:#}"))
    })
    .await
}

pub(crate) fn sample_message(id: u64, from: &str) -> String {
    format!("From: {from}\r\nSubject: {id}\r\nX-Id: {id}\r\n\r\nhello")
}

fn spec_with_config_from_queue() -> ClusterSpec {
    ClusterSpec {
        config_from_queue: true,
        ..ClusterSpec::with_default_nodes(&[])
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn applied_config_reaches_all_nodes_and_survives_restart() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = Cluster::start(spec_with_config_from_queue()).await.unwrap();
    let (files, edges) = (cluster.resources_dir(), cluster.edges.clone());
    let dir = files.to_str().unwrap().to_owned();
    let refused = send_message(edges[0], "a@b.test", "x@shop.test", "");
    assert!(refused.starts_with("550 5.7.1"), "{refused}");
    wait_for_config_sync(&cluster, 7).await;

    write_resources_file(&files, &inbound_domain_yaml("shop", "shop.test", sink.port));
    let begun = Instant::now();
    let applied = cluster.run_cli(&["apply", "-f", &dir]).await.unwrap();
    let took = begun.elapsed();
    assert!(applied.status.success(), "{}", describe_output(&applied));
    // `apply` reported that all nodes have the config, so any edge must accept mail and it must be
    // delivered.
    for (id, edge) in (1..).zip(&edges) {
        let reply = send_message(
            *edge,
            "a@b.test",
            "x@shop.test",
            &sample_message(id, "a@b.test"),
        );
        assert!(reply.starts_with("250"), "{reply}");
        wait_for_message(&sink, id).await;
    }
    println!(
        "apply, with the start of its process: {took:.2?}; after it mail through both edges in {:.2?}; {}",
        begun.elapsed() - took,
        String::from_utf8_lossy(&applied.stdout).trim()
    );
    wait_for_config_sync(&cluster, 7).await;

    // Measure propagation time, from the Put response to the last acknowledgement.
    let mut effective: Vec<u64> = Vec::new();
    for n in 0..5 {
        let two = inbound_domain_yaml("shop", "shop.test", sink.port)
            + &inbound_domain_yaml("more", "more.test", 1000 + n);
        write_resources_file(&files, &two);
        let applied = parse_stdout_json(
            &cluster
                .run_cli(&["apply", "-f", &dir, "-o", "json"])
                .await
                .unwrap(),
        );
        effective.push(applied["waited_ms"].as_u64().unwrap());
    }
    println!("applied to acknowledged by all 7 nodes, ms: {effective:?}");

    // Apply the config under a different writer name. This must fail with an error that names the
    // writer that owns the config.
    let other = cluster
        .run_cli(&["apply", "-f", &dir, "--writer", "intruder"])
        .await
        .unwrap();
    assert_eq!(other.status.code(), Some(1));
    assert!(
        describe_output(&other).contains("is managed by apply"),
        "{}",
        describe_output(&other)
    );

    // The config survives a crash of all queue nodes and reaches restarted nodes.
    for name in cluster.node_names_with_prefix("queue-") {
        cluster.kill(&name).unwrap();
    }
    cluster.kill("edge-1").unwrap();
    for name in cluster.node_names_with_prefix("queue-") {
        cluster.spawn_node(&name).unwrap();
    }
    cluster.spawn_node("edge-1").unwrap();
    cluster.wait_until_ready("edge-1").await.unwrap();
    let reply = send_message(
        edges[0],
        "a@b.test",
        "x@shop.test",
        &sample_message(9, "a@b.test"),
    );
    assert!(reply.starts_with("250"), "{reply}");
    wait_for_message(&sink, 9).await;

    let listed = cluster.run_cli(&["get", "RelayDomain"]).await.unwrap();
    assert!(
        describe_output(&listed).contains("RelayDomain/default/shop"),
        "{}",
        describe_output(&listed)
    );
    let metrics = cluster.scrape_metrics("edge-1").await.unwrap();
    assert!(
        metrics.contains("postroad_config_revision{role=\"edge\"}"),
        "{metrics}"
    );

    // Mail for a pruned domain is rejected again. `apply` waits only for connected nodes, so wait
    // for them first.
    wait_for_config_sync(&cluster, 7).await;
    write_resources_file(&files, &inbound_domain_yaml("more", "more.test", sink.port));
    let pruned = cluster
        .run_cli(&["apply", "-f", &dir, "--prune", "complete"])
        .await
        .unwrap();
    assert!(pruned.status.success(), "{}", describe_output(&pruned));
    for edge in &edges {
        let refused = send_message(*edge, "a@b.test", "x@shop.test", "");
        assert!(refused.starts_with("550 5.7.1"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sealed_dkim_key_reaches_only_delivery_nodes() {
    let sink = FakeNextHop::start().await.unwrap();
    let seal = tempfile::tempdir().unwrap();
    std::fs::write(seal.path().join("1"), [7; 32]).unwrap();
    let seal_dir = seal.path().to_str().unwrap().to_owned();
    let mut spec = spec_with_config_from_queue();
    for delivery in ["delivery-1", "delivery-2"] {
        spec = spec.with_node_args(delivery, &["--seal", &seal_dir]);
    }
    let cluster = Cluster::start(spec).await.unwrap();
    let files = cluster.resources_dir();
    let dir = files.to_str().unwrap().to_owned();
    let secret = files.join("secrets/key");
    std::fs::create_dir_all(&secret).unwrap();
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    std::fs::write(secret.join("private.key"), key.serialize_pem()).unwrap();
    let sends = "{domain: from.test, outbound: {networks: [127.0.0.0/8], dkim: {mode: Imported, keys: [{selector: s1, secretName: key}]}}}";
    write_resources_file(
        &files,
        &(inbound_domain_yaml("shop", "shop.test", sink.port) + &relay_domain_yaml("from", sends)),
    );

    let without = cluster.run_cli(&["apply", "-f", &dir]).await.unwrap();
    assert!(
        describe_output(&without).contains("--seal"),
        "{}",
        describe_output(&without)
    );
    wait_for_config_sync(&cluster, 7).await;
    let applied = cluster
        .run_cli(&["apply", "-f", &dir, "--seal", &seal_dir])
        .await
        .unwrap();
    assert!(applied.status.success(), "{}", describe_output(&applied));
    let reply = send_message(
        cluster.edges[0],
        "a@from.test",
        "x@shop.test",
        &sample_message(1, "a@from.test"),
    );
    assert!(reply.starts_with("250"), "{reply}");
    let copy = wait_for_message(&sink, 1).await;
    assert!(
        copy.starts_with("DKIM-Signature:")
            && copy.contains("d=from.test")
            && copy.contains("s=s1"),
        "{copy}"
    );

    let keys = |documents: Vec<proto::v1::ConfigDocument>| {
        let keys = documents.into_iter().map(|document| document.key);
        keys.filter(|key| key.starts_with("DkimKey/"))
            .collect::<Vec<_>>()
    };
    for role in [Role::Edge, Role::Queue, Role::Operator, Role::Admin] {
        let visible = cluster.config_for_role(role).await.unwrap();
        assert!(!visible.upserts.is_empty(), "{role} gets what is for all");
        assert_eq!(keys(visible.upserts), Vec::<String>::new(), "{role}");
    }
    let visible = cluster.config_for_role(Role::Delivery).await.unwrap();
    assert_eq!(keys(visible.upserts.clone()), ["DkimKey/default/from-s1"]);
    let body = &visible
        .upserts
        .iter()
        .find(|one| one.key.starts_with("DkimKey/"))
        .unwrap()
        .body;
    let pem = key.serialize_pem();
    let line = pem.lines().nth(1).unwrap().as_bytes();
    assert!(
        !body.windows(line.len()).any(|window| window == line),
        "it is sealed"
    );
}
