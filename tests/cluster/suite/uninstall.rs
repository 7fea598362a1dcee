//! Tests which objects survive an uninstall, and that a reinstall adopts them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::readme::shell_block;
use crate::relay::{Relay, SHORT_TIMEOUT, STARTUP_TIMEOUT};
use crate::smtp;
use crate::traffic::Traffic;

/// Longest allowed gap between 250 replies. The relay is not disturbed while it accepts mail.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(10);
/// Resource types that must survive: CRDs, volume claims, and the Secrets with the CA, sealing key
/// and DKIM keys.
const RETAINED_KINDS: [&str; 3] = [
    "customresourcedefinitions",
    "persistentvolumeclaims",
    "secrets",
];

/// A domain whose mail is signed.
const SIGNED_DOMAIN: &str = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: signs, namespace: mail}\nspec: {domain: signs.test, outbound: {}}\n";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn reinstall_adopts_retained_objects_and_queued_mail() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::ready(cluster)?;
        let mut traffic = Traffic::start(&relay, "stays")?;
        relay.cluster.apply(SIGNED_DOMAIN)?;
        relay.until("its mail has keys", SHORT_TIMEOUT, || {
            let keys = retained_objects(&relay)?
                .matches("postroad.dev/dkim")
                .count();
            ensure!(keys >= 2, "{keys} keys");
            Ok(())
        })?;
        // Without delivery nodes, mail stays queued.
        relay.scale("deliverypool", 0)?;
        relay.wait_for_replicas("deliverypool", 0)?;
        traffic.wait_for_acks(40)?;
        // Stop the client: the reinstalled relay gets a new address, and the client would hang on
        // the old one.
        traffic.stop();
        let before = retained_objects(&relay)?;
        let start = Instant::now();
        cluster.shell(&shell_block("docs/uninstall.md", "\n## In short\n", 0)?)?;
        // The manual's commands have already removed the releases. This call waits until the pods
        // are gone.
        relay.uninstall()?;
        eprintln!("uninstalled after {:?}", start.elapsed());
        let stayed = retained_objects(&relay)?;
        ensure!(before == stayed, "before:\n{before}\nafter:\n{stayed}");
        let domain = relay.field("relaydomain/stays", "{.spec.domain}")?;
        ensure!(domain == "stays.test", "what a user declared is gone");

        relay.install()?;
        relay.until("the queue has what it had", SHORT_TIMEOUT, || {
            let now = retained_objects(&relay)?;
            ensure!(before == now, "before:\n{before}\nnow:\n{now}");
            Ok(())
        })?;
        traffic.verify_delivery(MAX_ACCEPT_GAP)
    });
}

/// A single-node queue without edges, whose volume is deleted with the pool.
pub const EPHEMERAL_QUEUE: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: brief}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: brief, namespace: brief}
spec: {}
---
apiVersion: postroad.dev/v1alpha1
kind: QueuePool
metadata: {name: brief, namespace: brief}
spec:
  clusterRef: {name: brief}
  replicas: 1
  replicationFactor: 1
  storage: {size: 2Gi, whenDeleted: Delete}
";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn empty_queue_is_deleted_even_after_its_cluster() {
    crate::in_namespace("brief", |cluster| {
        // Ensures that the operator is installed.
        Relay::ready(cluster)?;
        cluster.apply(EPHEMERAL_QUEUE)?;
        let namespaced_kubectl = |arguments: &[&str]| {
            let all = [["--namespace", "brief"].as_slice(), arguments].concat();
            cluster.kubectl(&all)
        };
        let ready = ["wait", "--for=condition=Ready", "queuepool/brief"];
        cluster.until("the queue is ready", STARTUP_TIMEOUT, || {
            namespaced_kubectl(&ready)
        })?;
        namespaced_kubectl(&["delete", "relaycluster", "brief"])?;
        namespaced_kubectl(&["delete", "queuepool", "brief", "--wait=false"])?;
        let left = ["get", "queuepools,pods,pvc", "-o", "name"];
        cluster.until("nothing of it is left", STARTUP_TIMEOUT, || {
            let left = namespaced_kubectl(&left)?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
    });
}

/// An edge pool for `EPHEMERAL_QUEUE`, and a domain whose mail is never delivered.
pub const EDGE_AND_DOMAIN: &str = "
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {name: brief, namespace: brief}
spec:
  clusterRef: {name: brief}
  replicas: 1
  listeners: [{name: smtp, protocol: SMTP, port: 25}]
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: brief, namespace: brief}
spec:
  clusterRef: {name: brief}
  domain: brief.test
  inbound: {targets: [{host: mx.brief.test}]}
";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn non_empty_queue_is_deleted_only_when_forced() {
    crate::in_namespace("brief", |cluster| {
        Relay::ready(cluster)?;
        cluster.apply(EPHEMERAL_QUEUE)?;
        cluster.apply(EDGE_AND_DOMAIN)?;
        let namespaced_kubectl = |arguments: &[&str]| {
            let all = [["--namespace", "brief"].as_slice(), arguments].concat();
            cluster.kubectl(&all)
        };
        let ip = "jsonpath={.items[0].status.podIP}";
        let pod = [
            "get",
            "pods",
            "-l",
            "app.kubernetes.io/component=edge",
            "-o",
            ip,
        ];
        cluster.until("a message is in the queue", STARTUP_TIMEOUT, || {
            let edge = SocketAddr::new(namespaced_kubectl(&pod)?.parse()?, 2525);
            let message = "Subject: left\r\n\r\nOne line.";
            let answer = smtp::send(edge, "a@origin.test", "b@brief.test", message)?;
            ensure!(answer.starts_with("250"), "{answer}");
            Ok(())
        })?;

        namespaced_kubectl(&["delete", "queuepool", "brief", "--wait=false"])?;
        let wait_for_message = |expected: &str| {
            cluster.until(expected, STARTUP_TIMEOUT, || {
                let pool = namespaced_kubectl(&["get", "queuepool", "brief", "-o", "yaml"])?;
                ensure!(pool.contains(expected), "{pool}");
                Ok(())
            })
        };
        wait_for_message("no delivery node sends them")?;
        // A terminated pod may still be listed briefly.
        let running = "--field-selector=status.phase=Running";
        let edges = [
            "get",
            "pods",
            "-l",
            "app.kubernetes.io/component=edge",
            running,
            "-o",
            "name",
        ];
        let edges = namespaced_kubectl(&edges)?;
        ensure!(edges.is_empty(), "they accept mail: {edges}");
        let claims = namespaced_kubectl(&["get", "pvc", "-o", "name"])?;
        ensure!(!claims.is_empty(), "the mail is gone");

        namespaced_kubectl(&[
            "annotate",
            "queuepool/brief",
            "postroad.dev/force-forget=true",
        ])?;
        let left = ["get", "queuepools,pods,pvc", "-o", "name"];
        cluster.until("nothing of it is left", STARTUP_TIMEOUT, || {
            let left = namespaced_kubectl(&left)?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
    });
}

/// Returns the names and UIDs of the objects that outlive a release. Node certificates are
/// excluded, because they are deleted with their nodes.
fn retained_objects(relay: &Relay<'_>) -> Result<String> {
    let columns = "custom-columns=NAME:.metadata.name,UID:.metadata.uid,TYPE:.type";
    let mut all = String::new();
    for kind in RETAINED_KINDS {
        let found = relay.kubectl(&["get", kind, "--no-headers", "-o", columns])?;
        let lines = found.lines().filter(|line| match kind {
            "customresourcedefinitions" => line.contains("postroad.dev"),
            "secrets" => line.contains(" postroad.dev/"),
            _ => true,
        });
        for line in lines {
            // Normalize whitespace: column widths depend on names that may disappear.
            let words: Vec<&str> = line.split_whitespace().collect();
            all.push_str(&words.join(" "));
            all.push('\n');
        }
    }
    ensure!(
        all.lines().count() >= 6 + 3 + 2,
        "not much is there:\n{all}"
    );
    Ok(all)
}
