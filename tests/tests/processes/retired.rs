//! Queued mail whose domain is deleted, tested with real processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use harness::process::{Cluster, ClusterSpec, FakeNextHop, FinalDotVerdict};
use harness::wait::eventually;
use rcgen::{KeyPair, PKCS_ED25519};

use crate::config::{
    describe_output, inbound_domain_yaml, relay_domain_yaml, sample_message, send_message,
    wait_for_config_sync, wait_for_message, write_resources_file,
};

/// Checks that queued mail keeps its route and DKIM key after its domain is pruned. Without the
/// route, it would go to the domain's MX, which loops back to the relay. Without the key, it would
/// go unsigned.
#[tokio::test(flavor = "multi_thread")]
async fn queued_mail_of_pruned_domain_keeps_route_and_signature() {
    let back = Arc::new(AtomicBool::new(false));
    let is_back = back.clone();
    let judge = move |_| {
        if is_back.load(Ordering::SeqCst) {
            FinalDotVerdict::Accept
        } else {
            FinalDotVerdict::Defer
        }
    };
    let sink = FakeNextHop::start_with_verdicts(Box::new(judge), Default::default());
    let sink = sink.await.unwrap();
    let seal = tempfile::tempdir().unwrap();
    std::fs::write(seal.path().join("1"), [7; 32]).unwrap();
    let seal = seal.path().to_str().unwrap();
    let spec = ClusterSpec {
        queues: 1,
        edges: 1,
        deliveries: 1,
        config_from_queue: true,
        ..ClusterSpec::with_default_nodes(&[])
    };
    let cluster = Cluster::start(spec.with_node_args("delivery-1", &["--seal", seal]));
    let cluster = cluster.await.unwrap();
    let (files, edge) = (cluster.resources_dir(), cluster.edges[0]);
    let secret = files.join("secrets/key");
    std::fs::create_dir_all(&secret).unwrap();
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    std::fs::write(secret.join("private.key"), key.serialize_pem()).unwrap();
    let sends = "{domain: from.test, outbound: {networks: [127.0.0.0/8], dkim: {mode: Imported, keys: [{selector: s1, secretName: key}]}}}";
    let other = inbound_domain_yaml("more", "more.test", sink.port);
    let shop = inbound_domain_yaml("shop", "shop.test", sink.port);
    write_resources_file(&files, &(shop + &relay_domain_yaml("from", sends) + &other));
    let dir = files.to_str().unwrap();
    let postroad = async |arguments: &[&str]| {
        let output = cluster.run_cli(arguments).await.unwrap();
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            describe_output(&output)
        );
        describe_output(&output)
    };
    wait_for_config_sync(&cluster, 3).await;
    postroad(&["apply", "-f", dir, "--seal", seal]).await;
    let text = sample_message(1, "a@from.test");
    let reply = send_message(edge, "a@from.test", "x@shop.test", &text);
    assert!(reply.starts_with("250"), "{reply}");
    eventually("a deferral", async || !sink.deferral_times(1).is_empty()).await;

    write_resources_file(&files, &other);
    let prune = ["apply", "-f", dir, "--prune", "complete"];
    postroad(&prune).await;
    let reply = send_message(edge, "a@from.test", "x@shop.test", &text);
    assert!(
        reply.starts_with("550"),
        "nothing more is accepted: {reply}"
    );
    let listed = postroad(&["get", "RelayDomain"]).await;
    assert!(
        listed.contains("removed from the configuration"),
        "{listed}"
    );

    back.store(true, Ordering::SeqCst);
    postroad(&["queue", "retry", "--recipient", "x@shop.test", "--yes"]).await;
    let copy = wait_for_message(&sink, 1).await;
    assert!(copy.starts_with("DKIM-Signature:"), "{copy}");
    let admin = cluster.admin_client().unwrap();
    let is_empty = async || cluster.queued_message_count(&admin).await.unwrap() == 0;
    eventually("an empty queue", is_empty).await;
    postroad(&prune).await;
    let listed = postroad(&["get"]).await;
    assert!(
        !listed.contains("shop") && !listed.contains("from"),
        "{listed}"
    );
}
