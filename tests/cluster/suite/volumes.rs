//! Tests Helm's `--wait` and the advice for a volume that cannot grow, on a separate small relay.

use std::fs;
use std::os::unix::fs::chown;

use anyhow::{Result, ensure};
use harness::kubernetes::KubernetesCluster;
use harness::wait::hang_timeout;
use serde_json::json;

use crate::readme::manual_shell_block;
use crate::relay::Relay;

const TEST_NAMESPACE: &str = "volumes";
const QUEUE_POOL_RESOURCE: &str = "queuepool/postroad";
/// The UID that the Postroad image runs as.
const IMAGE_UID: u32 = 65532;

/// Creates non-expandable volumes of 2Gi and 3Gi, and returns their storage class.
fn create_fixed_size_volumes(cluster: &KubernetesCluster) -> Result<String> {
    let class = format!("fixed-{}", std::process::id());
    for size in [2, 3] {
        let name = format!("{class}-{size}");
        let path = cluster.dir.join("volumes").join(&name);
        fs::create_dir_all(&path)?;
        chown(&path, Some(IMAGE_UID), Some(IMAGE_UID))?;
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
            "capacity": {"storage": format!("{size}Gi")}, "accessModes": ["ReadWriteOnce"],
            "storageClassName": class, "hostPath": {"path": path},
        }});
        cluster.kubectl_apply(&volume.to_string())?;
    }
    Ok(class)
}

/// Sets the queue pool's volume size and waits until its Ready condition has `reason`.
fn resize_queue_volumes(cluster: &KubernetesCluster, size: &str, reason: &str) -> Result<()> {
    let patch = json!({"spec": {"storage": {"size": size}}}).to_string();
    cluster.kubectl(&[
        "-n",
        TEST_NAMESPACE,
        "patch",
        QUEUE_POOL_RESOURCE,
        "--type=merge",
        "-p",
        &patch,
    ])?;
    wait_for_ready_reason(cluster, reason)
}

fn wait_for_ready_reason(cluster: &KubernetesCluster, reason: &str) -> Result<()> {
    cluster.poll_until_ok(reason, hang_timeout(), || {
        let path = "{.status.conditions[?(@.type=='Ready')].reason}";
        let found = cluster.get_jsonpath(TEST_NAMESPACE, QUEUE_POOL_RESOURCE, path)?;
        ensure!(found == reason, "{found}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn helm_waits_for_pods_and_volume_resize_advice_works() {
    crate::run_in_own_namespace(TEST_NAMESPACE, |cluster| {
        // Ensures that the operator is installed.
        Relay::install_or_reset(cluster)?;
        let class = create_fixed_size_volumes(cluster)?;
        // The upgrade changes only the RelayCluster, not the pool's generation. Helm must still
        // wait for the new pod.
        for round in ["install", "upgrade"] {
            cluster.run_shell(&format!(
                "helm upgrade --install small charts/postroad-cluster -n {TEST_NAMESPACE} --create-namespace --wait \
                 --set edge.enabled=false,delivery.enabled=false,queue.spec.replicas=1,queue.spec.replicationFactor=1 \
                 --set queue.spec.shards=2,queue.spec.storage.size=2Gi,queue.spec.storage.storageClassName={class} \
                 --set cluster.template.podLabels.round={round}"
            ))?;
            let path = "{.metadata.labels.round} {.status.conditions[?(@.type=='Ready')].status}";
            let pod = cluster.get_jsonpath(TEST_NAMESPACE, "pod/postroad-queue-1", path)?;
            ensure!(pod == format!("{round} True"), "Helm returned early: {pod}");
        }

        resize_queue_volumes(cluster, "3Ti", "VolumeCannotGrow")?;
        resize_queue_volumes(cluster, "2Gi", "AsDeclared")?;
        resize_queue_volumes(cluster, "3Gi", "VolumeCannotGrow")?;
        let advice = manual_shell_block("docs/operations/scale.md", "\n## Volumes\n", 0)?
            .replace("--namespace mail", &format!("--namespace {TEST_NAMESPACE}"))
            .replace("--replicas=4", "--replicas=2")
            .replace("--replicas=3", "--replicas=1");
        cluster.run_shell(&advice)?;
        wait_for_ready_reason(cluster, "AsDeclared")?;
        let claim = cluster.get_jsonpath(
            TEST_NAMESPACE,
            QUEUE_POOL_RESOURCE,
            "pvc/{.status.members[*].pvcName}",
        )?;
        let size = cluster.get_jsonpath(TEST_NAMESPACE, &claim, "{.status.capacity.storage}")?;
        ensure!(size == "3Gi", "{claim} has {size}");
        let shrunk = format!("{:?}", resize_queue_volumes(cluster, "2Gi", "AsDeclared"));
        ensure!(shrunk.contains("volumes cannot shrink"), "{shrunk}");
        Ok(())
    });
}
