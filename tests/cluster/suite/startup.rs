//! Tests the status conditions for pods that cannot start, and for a volume claim that is deleted
//! while a queue node uses it.

use std::time::Duration;

use anyhow::{Result, ensure};
use harness::wait::hang_timeout;

use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::traffic::BackgroundMailTraffic;

const TEST_NAMESPACE: &str = "startup";
/// Longest allowed gap between 250 replies while Raft leadership moves.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(20);

fn condition_jsonpath(type_: &str) -> String {
    format!("{{.status.conditions[?(@.type=='{type_}')]}}")
}

fn ensure_contains_all(text: &str, parts: &[&str]) -> Result<()> {
    ensure!(parts.iter().all(|part| text.contains(part)), "{text}");
    Ok(())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn conditions_report_unbound_claim_and_unschedulable_pod() {
    crate::run_in_own_namespace(TEST_NAMESPACE, |cluster| {
        // Ensures that the operator is installed.
        Relay::install_or_reset(cluster)?;
        cluster.run_shell(&format!(
            "helm upgrade --install stuck charts/postroad-cluster -n {TEST_NAMESPACE} --create-namespace \
             --set delivery.enabled=false,queue.spec.replicas=1,queue.spec.replicationFactor=1 \
             --set queue.spec.storage.storageClassName=absent \
             --set edge.spec.template.nodeSelector.disk=absent"
        ))?;
        cluster.poll_until_ok("the edge pool names its cause", hang_timeout(), || {
            let ready = cluster.get_jsonpath(
                TEST_NAMESPACE,
                "edgepool/postroad",
                &condition_jsonpath("Ready"),
            )?;
            ensure_contains_all(
                &ready,
                &["cannot be scheduled on any Kubernetes node", "nodeSelector"],
            )
        })?;
        cluster.poll_until_ok("the cluster is stalled", POD_STARTUP_TIMEOUT, || {
            let stalled = cluster.get_jsonpath(
                TEST_NAMESPACE,
                "relaycluster/postroad",
                &condition_jsonpath("Stalled"),
            )?;
            ensure_contains_all(
                &stalled,
                &[r#""True""#, "VolumeNotBound", "StorageClass absent"],
            )
        })
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn claims_are_hidden_from_argo_cd_and_a_deleted_one_is_evacuated() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "pruned")?;
        let pod = relay.pod_names("queuepool")?.pop().unwrap_or_default();
        let claim = format!("pvc/data-{pod}");

        // Make the claim look as if an older operator had created it.
        relay.kubectl(&["annotate", &claim, "argocd.argoproj.io/sync-options-"])?;
        relay.kubectl(&["label", &claim, "app.kubernetes.io/instance=postroad"])?;
        for object in [claim.as_str(), "secret/postroad-ca", "secret/postroad-seal"] {
            relay.poll_until_ok(&format!("{object} is protected"), hang_timeout(), || {
                let metadata =
                    relay.get_jsonpath(object, "{.metadata.labels} {.metadata.annotations}")?;
                ensure!(
                    !metadata.contains("app.kubernetes.io/instance"),
                    "{metadata}"
                );
                ensure_contains_all(&metadata, &["Prune=false,Delete=false"])
            })?;
        }

        relay.kubectl(&["delete", &claim, "--wait=false"])?;
        relay.poll_until_ok("the cluster is degraded", hang_timeout(), || {
            let degraded =
                relay.get_jsonpath("relaycluster/postroad", &condition_jsonpath("Degraded"))?;
            ensure_contains_all(&degraded, &[r#""True""#, "ClaimBeingDeleted", &pod])
        })?;
        relay.poll_until_ok("the node is replaced", POD_STARTUP_TIMEOUT, || {
            ensure!(
                !relay.pod_names("queuepool")?.contains(&pod),
                "{pod} still runs"
            );
            Ok(())
        })?;
        relay.wait_for_replicas("queuepool", 3)?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}
