//! Tests Helm's `--wait` and the advice for a volume that cannot grow, on a separate small relay.

use std::fs;
use std::os::unix::fs::chown;

use anyhow::{Result, ensure};
use harness::kubernetes::Kubernetes;
use serde_json::json;

use crate::readme::shell_block;
use crate::relay::{Relay, SHORT_TIMEOUT};

const NAMESPACE: &str = "volumes";
const POOL: &str = "queuepool/postroad";
/// The UID that the Postroad image runs as.
const IMAGE_UID: u32 = 65532;

/// Creates non-expandable volumes of 2Gi and 3Gi, and returns their storage class.
fn create_fixed_size_volumes(cluster: &Kubernetes) -> Result<String> {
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
        cluster.apply(&volume.to_string())?;
    }
    Ok(class)
}

/// Sets the queue pool's volume size and waits until its Ready condition has `reason`.
fn resize(cluster: &Kubernetes, size: &str, reason: &str) -> Result<()> {
    let patch = json!({"spec": {"storage": {"size": size}}}).to_string();
    cluster.kubectl(&["-n", NAMESPACE, "patch", POOL, "--type=merge", "-p", &patch])?;
    wait_for_ready_reason(cluster, reason)
}

fn wait_for_ready_reason(cluster: &Kubernetes, reason: &str) -> Result<()> {
    cluster.until(reason, SHORT_TIMEOUT, || {
        let path = "{.status.conditions[?(@.type=='Ready')].reason}";
        let found = cluster.field(NAMESPACE, POOL, path)?;
        ensure!(found == reason, "{found}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn helm_waits_for_pods_and_volume_resize_advice_works() {
    crate::in_namespace(NAMESPACE, |cluster| {
        // Ensures that the operator is installed.
        Relay::ready(cluster)?;
        let class = create_fixed_size_volumes(cluster)?;
        // The upgrade changes only the RelayCluster, not the pool's generation. Helm must still
        // wait for the new pod.
        for round in ["install", "upgrade"] {
            cluster.shell(&format!(
                "helm upgrade --install small charts/postroad-cluster -n {NAMESPACE} --create-namespace --wait \
                 --set edge.enabled=false,delivery.enabled=false,queue.spec.replicas=1,queue.spec.replicationFactor=1 \
                 --set queue.spec.shards=2,queue.spec.storage.size=2Gi,queue.spec.storage.storageClassName={class} \
                 --set cluster.template.podLabels.round={round}"
            ))?;
            let path = "{.metadata.labels.round} {.status.conditions[?(@.type=='Ready')].status}";
            let pod = cluster.field(NAMESPACE, "pod/postroad-queue-1", path)?;
            ensure!(pod == format!("{round} True"), "Helm returned early: {pod}");
        }

        resize(cluster, "3Ti", "VolumeCannotGrow")?;
        resize(cluster, "2Gi", "AsDeclared")?;
        resize(cluster, "3Gi", "VolumeCannotGrow")?;
        let advice = shell_block("docs/scale.md", "\n## Volumes\n", 0)?
            .replace("--namespace mail", &format!("--namespace {NAMESPACE}"))
            .replace("--replicas=4", "--replicas=2")
            .replace("--replicas=3", "--replicas=1");
        cluster.shell(&advice)?;
        wait_for_ready_reason(cluster, "AsDeclared")?;
        let claim = cluster.field(NAMESPACE, POOL, "pvc/{.status.members[*].pvcName}")?;
        let size = cluster.field(NAMESPACE, &claim, "{.status.capacity.storage}")?;
        ensure!(size == "3Gi", "{claim} has {size}");
        let shrunk = format!("{:?}", resize(cluster, "2Gi", "AsDeclared"));
        ensure!(shrunk.contains("never shrinks"), "{shrunk}");
        Ok(())
    });
}
