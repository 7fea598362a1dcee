//! Queued mail whose domain is deleted, tested with real processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use harness::process::{Cluster, Sink, Spec, Verdict};
use rcgen::{KeyPair, PKCS_ED25519};

use crate::config::{
    describe_output, inbound, message, relay_domain, send, wait_for_message, write,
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
            Verdict::Accept
        } else {
            Verdict::Defer
        }
    };
    let sink = Sink::start_with_verdicts(Box::new(judge), Default::default());
    let sink = sink.await.unwrap();
    let seal = tempfile::tempdir().unwrap();
    std::fs::write(seal.path().join("1"), [7; 32]).unwrap();
    let seal = seal.path().to_str().unwrap();
    let spec = Spec {
        queues: 1,
        edges: 1,
        deliveries: 1,
        config_from_queue: true,
        ..Spec::full(&[])
    };
    let cluster = Cluster::start(spec.with_args("delivery-1", &["--seal", seal]));
    let cluster = cluster.await.unwrap();
    let (files, edge) = (cluster.resources_dir(), cluster.edges[0]);
    let secret = files.join("secrets/key");
    std::fs::create_dir_all(&secret).unwrap();
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    std::fs::write(secret.join("private.key"), key.serialize_pem()).unwrap();
    let sends = "{domain: from.test, outbound: {networks: [127.0.0.0/8], dkim: {mode: Imported, keys: [{selector: s1, secretName: key}]}}}";
    let other = inbound("more", "more.test", sink.port);
    let shop = inbound("shop", "shop.test", sink.port);
    write(&files, &(shop + &relay_domain("from", sends) + &other));
    let dir = files.to_str().unwrap();
    let postroad = async |arguments: &[&str]| {
        let output = cluster.postroad(arguments).await.unwrap();
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            describe_output(&output)
        );
        describe_output(&output)
    };
    postroad(&["apply", "-f", dir, "--seal", seal]).await;
    let text = message(1, "a@from.test");
    let reply = send(edge, "a@from.test", "x@shop.test", &text).await;
    assert!(reply.starts_with("250"), "{reply}");
    while sink.deferred(1).is_empty() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }

    write(&files, &other);
    let prune = ["apply", "-f", dir, "--prune", "complete"];
    postroad(&prune).await;
    let reply = send(edge, "a@from.test", "x@shop.test", &text).await;
    assert!(
        reply.starts_with("550"),
        "nothing more is accepted: {reply}"
    );
    let listed = postroad(&["get", "RelayDomain"]).await;
    assert!(listed.contains("declared no more"), "{listed}");

    back.store(true, Ordering::SeqCst);
    postroad(&["queue", "retry", "--recipient", "x@shop.test", "--yes"]).await;
    let copy = wait_for_message(&sink, 1).await;
    assert!(copy.starts_with("DKIM-Signature:"), "{copy}");
    while cluster.queued(&cluster.admin().unwrap()).await.unwrap() > 0 {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    postroad(&prune).await;
    let listed = postroad(&["get"]).await;
    assert!(
        !listed.contains("shop") && !listed.contains("from"),
        "{listed}"
    );
}
