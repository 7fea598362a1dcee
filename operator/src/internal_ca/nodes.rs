//! Finds the nodes of a cluster with the certificates that they have loaded, and makes kubelets
//! deliver new files sooner.

use std::net::{IpAddr, SocketAddr};

use authority::{CaState, CertFingerprint, Leaf, LoadedCerts, Node, NodeReport, RotationBlocker};
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;

use crate::error::Error;
use crate::{names, pki};

/// Maximum number of nodes queried concurrently. Each uses a socket and holds a metrics page in
/// memory.
const CONCURRENCY: usize = 16;
/// Interval at which a pod with outdated certificates is annotated again to refresh its volumes. A
/// kubelet may see the first annotation before the Secret change.
const REANNOTATE_AFTER: SignedDuration = SignedDuration::from_secs(15);

/// A snapshot of a cluster's nodes.
#[derive(Default)]
pub struct ObservedNodes {
    pods: Vec<Pod>,
    /// The certificates that each node has loaded.
    pub nodes: Vec<Node>,
}

/// Queries every pod that runs or may run later. Terminating pods count, because they handle mail
/// while they drain.
pub async fn observe(
    client: &Client,
    namespace: &str,
    cluster: &str,
    state: &CaState,
) -> Result<ObservedNodes, Error> {
    let labels = format!(
        "{}={cluster},app.kubernetes.io/managed-by={}",
        names::CLUSTER,
        names::MANAGED_BY
    );
    let selected = ListParams::default().labels(&labels);
    let api: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let mut pods = api.list(&selected).await?.items;
    pods.retain(|pod| leaf_secret(pod).is_some() && !has_ended(pod));
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    // Filter by Secret type, or every DKIM key would be listed too.
    let selected = selected.fields("type=kubernetes.io/tls");
    let leaves = secrets.list(&selected).await?.items;
    let issuer = pki::issuer_digest(&state.signer.certificate);
    let mut nodes = Vec::new();
    for batch in pods.chunks(CONCURRENCY) {
        let queries: Vec<_> = batch.iter().map(query_pod).collect();
        let answers = join_all(queries).await;
        for (pod, answer) in batch.iter().zip(answers) {
            nodes.push(Node {
                name: pod.name_any(),
                leaf: stored_leaf(pod, &leaves, &issuer),
                report: answer,
            });
        }
    }
    Ok(ObservedNodes { pods, nodes })
}

fn has_ended(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

fn leaf_secret(pod: &Pod) -> Option<&String> {
    let volumes = pod.spec.as_ref()?.volumes.as_ref()?;
    let volume = volumes.iter().find(|volume| volume.name == "pki")?;
    let sources = volume.projected.as_ref()?.sources.as_ref()?;
    Some(
        &sources
            .iter()
            .find_map(|source| source.secret.as_ref())?
            .name,
    )
}

fn stored_leaf(pod: &Pod, leaves: &[Secret], issuer: &str) -> Option<Leaf> {
    let secret = leaves
        .iter()
        .find(|one| one.metadata.name.as_ref() == leaf_secret(pod))?;
    Some(Leaf {
        fingerprint: CertFingerprint::from_leaf_pem(pki::certificate(secret)?)?,
        signed_by_current_ca: secret.annotations().get(names::ISSUED_BY)? == issuer,
    })
}

async fn query_pod(pod: &Pod) -> NodeReport {
    if pod
        .spec
        .as_ref()
        .is_none_or(|spec| spec.node_name.is_none())
    {
        return NodeReport::Unscheduled;
    }
    let ip = pod
        .status
        .as_ref()
        .and_then(|status| status.pod_ip.as_deref());
    let Some(ip) = ip.and_then(|ip| ip.parse::<IpAddr>().ok()) else {
        return NodeReport::Silent("it has not started".into());
    };
    let loaded = LoadedCerts::query(SocketAddr::new(ip, names::ADMIN_PORT)).await;
    loaded.map_or_else(
        |error| NodeReport::Silent(error.to_string()),
        NodeReport::Loaded,
    )
}

impl ObservedNodes {
    /// Changes an annotation on the pods that have not loaded their new certificates. Their kubelet
    /// then refreshes the volumes at once instead of in about a minute.
    pub async fn refresh_volumes(
        &self,
        client: &Client,
        namespace: &str,
        blocked: &[(String, RotationBlocker)],
    ) {
        let api: Api<Pod> = Api::namespaced(client.clone(), namespace);
        let now = Timestamp::now();
        let patch = Patch::Merge(
            json!({"metadata": {"annotations": {names::VOLUMES_REFRESHED: now.to_string()}}}),
        );
        for pod in &self.pods {
            let name = pod.name_any();
            let last = pod
                .annotations()
                .get(names::VOLUMES_REFRESHED)
                .and_then(|text| text.parse::<Timestamp>().ok());
            let recent = last.is_some_and(|last| now.duration_since(last) < REANNOTATE_AFTER);
            if recent || !blocked.contains(&(name.clone(), RotationBlocker::NotLoaded)) {
                continue;
            }
            if let Err(error) = api.patch(&name, &PatchParams::default(), &patch).await {
                tracing::info!(pod = name, %error, "cannot annotate the pod; it gets its certificates at the kubelet's next sync");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::build::pki_volume;

    #[tokio::test]
    async fn pod_blocks_rotation_from_scheduling_until_exit() {
        let pod = |machine: Option<&str>, phase: &str| -> Pod {
            let spec = json!({"containers": [], "nodeName": machine, "volumes": [pki_volume("relay", "leaf")]});
            serde_json::from_value(json!({"spec": spec, "status": {"phase": phase}})).unwrap()
        };
        assert!(matches!(
            query_pod(&pod(None, "Pending")).await,
            NodeReport::Unscheduled
        ));
        let starting = pod(Some("a"), "Pending");
        assert!(matches!(query_pod(&starting).await, NodeReport::Silent(_)));
        assert_eq!(leaf_secret(&starting).unwrap(), "leaf");
        assert!(!has_ended(&starting) && has_ended(&pod(Some("a"), "Failed")));
    }
}
