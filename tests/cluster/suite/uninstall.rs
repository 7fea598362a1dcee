//! Tests which objects survive an uninstall, and that a reinstall adopts them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::wait::hang_timeout;

use crate::readme::manual_shell_block;
use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::smtp;
use crate::traffic::BackgroundMailTraffic;

/// Longest allowed gap between 250 replies. The relay is not disturbed while it accepts mail.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(10);
/// Resource types that must survive: CRDs, volume claims, and the Secrets with the CA, sealing key
/// and DKIM keys.
const KINDS_KEPT_AFTER_UNINSTALL: [&str; 3] = [
    "customresourcedefinitions",
    "persistentvolumeclaims",
    "secrets",
];

/// A domain whose mail is signed.
const SIGNED_DOMAIN_MANIFEST: &str = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: signs, namespace: mail}\nspec: {domain: signs.test, outbound: {}}\n";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn reinstall_adopts_retained_objects_and_queued_mail() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let mut traffic = BackgroundMailTraffic::start(&relay, "stays")?;
        relay.cluster.kubectl_apply(SIGNED_DOMAIN_MANIFEST)?;
        relay.poll_until_ok("its mail has keys", hang_timeout(), || {
            let keys = list_objects_kept_after_uninstall(&relay)?
                .matches("postroad.dev/dkim")
                .count();
            ensure!(keys >= 2, "{keys} keys");
            Ok(())
        })?;
        // Without delivery nodes, mail stays queued.
        relay.scale_pool("deliverypool", 0)?;
        relay.wait_for_replicas("deliverypool", 0)?;
        traffic.wait_for_acks(40)?;
        // Stop the client: the reinstalled relay gets a new address, and the client would hang on
        // the old one.
        traffic.stop();
        let before = list_objects_kept_after_uninstall(&relay)?;
        let start = Instant::now();
        cluster.run_shell(&manual_shell_block(
            "docs/operations/uninstall.md",
            "\n## Uninstall\n",
            0,
        )?)?;
        // The manual's commands have already removed the releases. This call waits until the pods
        // are gone.
        relay.uninstall()?;
        eprintln!("uninstalled after {:?}", start.elapsed());
        let stayed = list_objects_kept_after_uninstall(&relay)?;
        ensure!(before == stayed, "before:\n{before}\nafter:\n{stayed}");
        let domain = relay.get_jsonpath("relaydomain/stays", "{.spec.domain}")?;
        ensure!(domain == "stays.test", "what a user declared is gone");

        relay.install()?;
        relay.poll_until_ok("the queue has what it had", hang_timeout(), || {
            let now = list_objects_kept_after_uninstall(&relay)?;
            ensure!(before == now, "before:\n{before}\nnow:\n{now}");
            Ok(())
        })?;
        traffic.verify_delivery(MAX_ACCEPT_GAP)
    });
}

/// A single-node queue without edges, whose volume is deleted with the pool.
pub const EPHEMERAL_QUEUE_MANIFEST: &str = "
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
    crate::run_in_own_namespace("brief", |cluster| {
        // Ensures that the operator is installed.
        Relay::install_or_reset(cluster)?;
        cluster.kubectl_apply(EPHEMERAL_QUEUE_MANIFEST)?;
        let namespaced_kubectl = |arguments: &[&str]| {
            let all = [["--namespace", "brief"].as_slice(), arguments].concat();
            cluster.kubectl(&all)
        };
        let ready = ["wait", "--for=condition=Ready", "queuepool/brief"];
        cluster.poll_until_ok("the queue is ready", POD_STARTUP_TIMEOUT, || {
            namespaced_kubectl(&ready)
        })?;
        namespaced_kubectl(&["delete", "relaycluster", "brief"])?;
        namespaced_kubectl(&["delete", "queuepool", "brief", "--wait=false"])?;
        let left = ["get", "queuepools,pods,pvc", "-o", "name"];
        cluster.poll_until_ok("nothing of it is left", POD_STARTUP_TIMEOUT, || {
            let left = namespaced_kubectl(&left)?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
    });
}

/// An edge pool for `EPHEMERAL_QUEUE_MANIFEST`, and a domain whose mail is never delivered.
pub const EDGE_AND_DOMAIN_MANIFEST: &str = "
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
    crate::run_in_own_namespace("brief", |cluster| {
        Relay::install_or_reset(cluster)?;
        cluster.kubectl_apply(EPHEMERAL_QUEUE_MANIFEST)?;
        cluster.kubectl_apply(EDGE_AND_DOMAIN_MANIFEST)?;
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
        cluster.poll_until_ok("a message is in the queue", POD_STARTUP_TIMEOUT, || {
            let edge = SocketAddr::new(namespaced_kubectl(&pod)?.parse()?, 2525);
            let message = "Subject: left\r\n\r\nOne line.";
            let answer = smtp::send_message(edge, "a@origin.test", "b@brief.test", message)?;
            ensure!(answer.starts_with("250"), "{answer}");
            Ok(())
        })?;

        namespaced_kubectl(&["delete", "queuepool", "brief", "--wait=false"])?;
        let wait_for_message = |expected: &str| {
            cluster.poll_until_ok(expected, POD_STARTUP_TIMEOUT, || {
                let pool = namespaced_kubectl(&["get", "queuepool", "brief", "-o", "yaml"])?;
                ensure!(pool.contains(expected), "{pool}");
                Ok(())
            })
        };
        wait_for_message("no delivery node is available to send them")?;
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
        cluster.poll_until_ok("nothing of it is left", POD_STARTUP_TIMEOUT, || {
            let left = namespaced_kubectl(&left)?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
    });
}

/// Returns the names and UIDs of the objects that outlive a release. Node certificates are
/// excluded, because they are deleted with their nodes.
fn list_objects_kept_after_uninstall(relay: &Relay<'_>) -> Result<String> {
    let columns = "custom-columns=NAME:.metadata.name,UID:.metadata.uid,TYPE:.type";
    let mut all = String::new();
    for kind in KINDS_KEPT_AFTER_UNINSTALL {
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
