//! Builds the Kubernetes objects of a queue pool from its spec. Does no I/O.

use std::collections::BTreeSet;

use resource::{QueuePool, RelayCluster};
use serde_json::{Value, json};

use crate::gitops;
use crate::names::{
    self, ADMIN_PORT, DATA_DIR, PKI_DIR, PoolIdentity, PoolRole, QUEUE_CLIENT_PORT, QUEUE_PEER_PORT,
};
use crate::pool::build;
use crate::pool::tracing::tracing_env_vars;
use crate::ssa;
use crate::template;

/// Termination grace period of a queue pod, in seconds. A queue node needs a few seconds to hand
/// over leadership and flush.
const TERMINATION_GRACE_SECONDS: u32 = 60;

/// The inputs for building a queue pool's objects.
pub struct QueuePoolInputs<'a> {
    /// The QueuePool resource.
    pub pool: &'a QueuePool,
    /// The pool's cluster.
    pub cluster: &'a RelayCluster,
    /// The pool's identity, from which object names and labels are derived.
    pub pool_name: &'a PoolIdentity,
    /// The container image.
    pub image: &'a str,
    /// Id of the queue.
    pub cluster_id: &'a str,
}

/// Returns the identity from which a queue pool's object names and labels are derived.
pub fn queue_pool_identity(pool: &QueuePool, namespace: &str) -> PoolIdentity {
    PoolIdentity {
        namespace: namespace.into(),
        cluster: pool.spec.cluster_ref.name.clone(),
        pool: pool.metadata.name.clone().unwrap_or_default(),
        component: PoolRole::Queue,
    }
}

/// Builds the client Service and the headless Service that gives each pod a DNS name. Both include
/// pods that are not ready. The first election needs all names, and one leaderless shard makes
/// every node unready while clients must still reach the other shards.
pub fn build_services(pool: &QueuePool, pool_name: &PoolIdentity) -> [Value; 2] {
    let service = |service: &str, mut spec: Value| {
        spec["ipFamilyPolicy"] = json!("PreferDualStack");
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": service, "labels": pool_name.labels(), "ownerReferences": ssa::owner_references(pool)},
            "spec": spec,
        })
    };
    let port = |port: &str, number: u16| json!({"name": port, "port": number, "targetPort": port, "protocol": "TCP"});
    [
        service(
            &pool_name.object_name(),
            json!({
                "type": "ClusterIP", "publishNotReadyAddresses": true, "selector": pool_name.pod_selector_labels(),
                "ports": [port("client", QUEUE_CLIENT_PORT)],
            }),
        ),
        service(
            &names::queue_peers_service_name(&pool_name.pool),
            json!({
                "type": "ClusterIP", "clusterIP": "None", "publishNotReadyAddresses": true, "selector": pool_name.pod_selector_labels(),
                "ports": [port("client", QUEUE_CLIENT_PORT), port("peer", QUEUE_PEER_PORT)],
            }),
        ),
    ]
}

/// Builds a budget that allows one node to be down. It uses an absolute number, because the
/// disruption controller would count from `spec.replicas`, which is wrong during scaling. Returns
/// `None` for a single node, where a budget could only block evictions.
///
/// A node is ready while it knows a leader of every group, so a partitioned node does not count.
///
/// Unready nodes may be evicted only while the budget is met: while a group has no leader, no node
/// is ready and all are needed. A pod that never started is `Pending` and can always be evicted.
pub fn disruption_budget(
    pool: &QueuePool,
    pool_name: &PoolIdentity,
    members: usize,
) -> Option<Value> {
    let mut selector = pool_name.pod_selector_labels();
    selector.insert(names::QUEUE_MEMBER_LABEL.into(), json!("joined"));
    (members > 1).then(|| {
        json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
            "metadata": {
                "name": pool_name.object_name(), "labels": pool_name.labels(),
                "ownerReferences": ssa::owner_references(pool),
            },
            "spec": {
                "minAvailable": members - 1,
                "selector": {"matchLabels": selector},
                "unhealthyPodEvictionPolicy": "IfHealthyBudget",
            },
        })
    })
}

/// Builds a node's volume claim. It has no owner regardless of `whenDeleted`, because that setting
/// may change and the garbage collector does not wait for a finalizer. `finalizer` deletes the
/// claim with the pool if required.
pub fn build_volume_claim(
    inputs: &QueuePoolInputs<'_>,
    node: u64,
    initial: Option<&BTreeSet<u64>>,
) -> Value {
    let storage = &inputs.pool.spec.storage;
    let mut labels = inputs.pool_name.labels();
    labels.insert(names::NODE_ID_LABEL.into(), json!(node.to_string()));
    labels.insert(names::CLUSTER_ID_LABEL.into(), json!(inputs.cluster_id));
    let mut metadata =
        json!({"name": names::queue_pvc_name(&inputs.pool_name.pool, node), "labels": labels});
    if let Some(initial) = initial {
        let list: Vec<String> = initial.iter().map(u64::to_string).collect();
        metadata["annotations"] = json!({names::INITIAL_CLUSTER_ANNOTATION: list.join(",")});
    }
    let mut spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": storage.size}},
    });
    if let Some(class) = &storage.storage_class_name {
        spec["storageClassName"] = json!(class);
    }
    let mut claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec});
    gitops::protect_from_pruning(&mut claim);
    claim
}

/// Hashes the user-visible pod settings. A different hash replaces the pod. Operator-generated
/// details are excluded, so upgrading only the operator replaces no pod.
pub fn template_hash(inputs: &QueuePoolInputs<'_>) -> String {
    let template = template::merge(&inputs.cluster.spec.template, &inputs.pool.spec.template);
    let mut seen = json!({
        "image": inputs.image,
        "pullSecrets": inputs.cluster.spec.image_pull_secrets,
        "template": template,
    });
    // Left out when unused, so that the hash of existing pods stays the same.
    let tracing = tracing_env_vars(inputs.cluster);
    if !tracing.is_empty() {
        seen["tracing"] = json!(tracing);
    }
    names::stable_hash_hex(&seen.to_string())
}

/// Returns the value of the `safe-to-evict` annotation: whether the cluster autoscaler may evict
/// the pods, within the disruption budget. By default the autoscaler does not evict pods of a
/// custom controller. Evicting the only replica of a shard would interrupt mail.
pub fn safe_to_evict(inputs: &QueuePoolInputs<'_>) -> String {
    let template = template::merge(&inputs.cluster.spec.template, &inputs.pool.spec.template);
    let declared = template
        .pod_annotations
        .unwrap_or_default()
        .remove(names::SAFE_TO_EVICT_ANNOTATION);
    declared.unwrap_or_else(|| (inputs.pool.spec.replication_factor > 1).to_string())
}

/// Builds a node's pod. `initial` lists the initial members if this node is one of them. Only those
/// may bootstrap on an empty disk.
pub fn build_queue_pod(
    inputs: &QueuePoolInputs<'_>,
    node: u64,
    initial: Option<&BTreeSet<u64>>,
    joined: bool,
) -> Value {
    let (pool, namespace) = (&inputs.pool_name.pool, &inputs.pool_name.namespace);
    let host = |node: u64| names::queue_pod_dns_name(pool, namespace, node);
    let (list, state) = match initial {
        Some(initial) => (initial.clone(), "new"),
        None => (BTreeSet::from([node]), "existing"),
    };
    // The queue starts with as many nodes as replicas. Later changes to the replication factor are
    // sent to the queue, which stores them.
    let copies = initial.map_or(1, BTreeSet::len);
    let list: Vec<String> = list
        .iter()
        .map(|node| format!("{node}={}:{QUEUE_PEER_PORT}", host(*node)))
        .collect();
    let mut args: Vec<String> = vec!["queue".into()];
    let mut flag = |pool_name: &str, value: String| args.extend([format!("--{pool_name}"), value]);
    flag("cluster-id", inputs.cluster_id.into());
    flag("node-id", node.to_string());
    flag("initial-cluster", list.join(","));
    flag("initial-cluster-state", state.into());
    flag("shards", inputs.pool.spec.shards.to_string());
    flag("replication-factor", copies.to_string());
    flag("advertise", format!("{}:{QUEUE_PEER_PORT}", host(node)));
    flag(
        "advertise-client",
        format!("{}:{QUEUE_CLIENT_PORT}", host(node)),
    );
    flag("data", DATA_DIR.into());
    flag("pki", PKI_DIR.into());
    flag("listen", build::wildcard_listen_address(QUEUE_CLIENT_PORT));
    flag(
        "listen-peer",
        build::wildcard_listen_address(QUEUE_PEER_PORT),
    );
    flag("admin-listen", build::wildcard_listen_address(ADMIN_PORT));
    flag("log-format", "json".into());

    let template = template::merge(&inputs.cluster.spec.template, &inputs.pool.spec.template);
    let mut container = build::build_node_container(inputs.image, &args, &template);
    let port = |pool_name: &str, number: u16| json!({"name": pool_name, "containerPort": number, "protocol": "TCP"});
    container["ports"] = json!([
        port("client", QUEUE_CLIENT_PORT),
        port("peer", QUEUE_PEER_PORT),
        port("admin", ADMIN_PORT),
    ]);
    container["volumeMounts"] = json!([
        {"name": "pki", "mountPath": PKI_DIR, "readOnly": true},
        {"name": "data", "mountPath": DATA_DIR},
    ]);
    // Since Kubernetes 1.35, a pod inherits the zone label from its node. On older versions, or
    // without zones, the value is empty.
    let zone = format!("metadata.labels['{}']", names::ZONE_LABEL);
    container["env"] = json!([
        {"name": "POSTROAD_ZONE", "valueFrom": {"fieldRef": {"fieldPath": zone}}},
        {"name": "POSTROAD_MACHINE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
    ]);
    let pod_name = names::queue_pod_name(pool, node);
    let volumes = vec![
        build::pki_volume(
            &inputs.pool_name.cluster,
            &names::node_cert_secret_name(&pod_name),
        ),
        json!({"name": "data", "persistentVolumeClaim": {"claimName": names::queue_pvc_name(pool, node)}}),
    ];
    let mut pod = build::build_node_pod(
        inputs.cluster,
        inputs.pool_name,
        &template,
        container,
        volumes,
    );
    pod["apiVersion"] = json!("v1");
    pod["kind"] = json!("Pod");
    pod["metadata"]["name"] = json!(pod_name);
    pod["metadata"]["ownerReferences"] = ssa::owner_references(inputs.pool);
    pod["metadata"]["labels"][names::NODE_ID_LABEL] = json!(node.to_string());
    if joined {
        pod["metadata"]["labels"][names::QUEUE_MEMBER_LABEL] = json!("joined");
    }
    pod["metadata"]["annotations"][names::TEMPLATE_HASH_ANNOTATION] = json!(template_hash(inputs));
    pod["metadata"]["annotations"][names::SAFE_TO_EVICT_ANNOTATION] = json!(safe_to_evict(inputs));
    // Add pod anti-affinity, because the scheduler ignores spread constraints on machines without a
    // zone label. It is only a preference, so no pod stays Pending.
    let apart = &mut pod["spec"]["affinity"]["podAntiAffinity"];
    if apart.is_null() {
        *apart = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": {
            "topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": inputs.pool_name.pod_selector_labels()},
        }}]});
    }
    // Both `hostname` and `subdomain` are needed for the pod's DNS name, without which the first
    // Raft election never completes.
    pod["spec"]["hostname"] = json!(pod_name);
    pod["spec"]["subdomain"] = json!(names::queue_peers_service_name(pool));
    pod["spec"]["terminationGracePeriodSeconds"] = json!(TERMINATION_GRACE_SECONDS);
    pod
}

#[cfg(test)]
#[path = "build_tests.rs"]
pub(super) mod tests;
