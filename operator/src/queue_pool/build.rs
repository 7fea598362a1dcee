//! Builds the Kubernetes objects of a queue pool from its spec. Does no I/O.

use std::collections::BTreeSet;

use resource::{QueuePool, RelayCluster};
use serde_json::{Value, json};

use crate::gitops;
use crate::names::{
    self, ADMIN_PORT, CLIENT_PORT, Component, DATA_DIR, PEER_PORT, PKI_DIR, PoolName,
};
use crate::pool::build;
use crate::ssa;
use crate::template;

/// Termination grace period. A queue node needs seconds to hand over leadership and flush.
const GRACE_SECONDS: u32 = 60;

/// The inputs for building a queue pool's objects.
pub struct PoolInputs<'a> {
    /// The QueuePool resource.
    pub pool: &'a QueuePool,
    /// The pool's cluster.
    pub cluster: &'a RelayCluster,
    /// Names and labels.
    pub name: &'a PoolName,
    /// The container image.
    pub image: &'a str,
    /// Id of the queue.
    pub cluster_id: &'a str,
}

/// Names and labels of a pool.
pub fn name(pool: &QueuePool, namespace: &str) -> PoolName {
    PoolName {
        namespace: namespace.into(),
        cluster: pool.spec.cluster_ref.name.clone(),
        pool: pool.metadata.name.clone().unwrap_or_default(),
        component: Component::Queue,
    }
}

/// Builds the client Service and the headless Service that gives each pod a DNS name. Both include
/// pods that are not ready. The first election needs all names, and one leaderless shard makes
/// every node unready while clients must still reach the other shards.
pub fn services(pool: &QueuePool, name: &PoolName) -> [Value; 2] {
    let service = |service: &str, mut spec: Value| {
        spec["ipFamilyPolicy"] = json!("PreferDualStack");
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": service, "labels": name.labels(), "ownerReferences": ssa::owner(pool)},
            "spec": spec,
        })
    };
    let port = |port: &str, number: u16| json!({"name": port, "port": number, "targetPort": port, "protocol": "TCP"});
    [
        service(
            &name.object(),
            json!({
                "type": "ClusterIP", "publishNotReadyAddresses": true, "selector": name.selector(),
                "ports": [port("client", CLIENT_PORT)],
            }),
        ),
        service(
            &names::queue_peers(&name.pool),
            json!({
                "type": "ClusterIP", "clusterIP": "None", "publishNotReadyAddresses": true, "selector": name.selector(),
                "ports": [port("client", CLIENT_PORT), port("peer", PEER_PORT)],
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
pub fn disruption_budget(pool: &QueuePool, name: &PoolName, members: usize) -> Option<Value> {
    let mut selector = name.selector();
    selector.insert(names::MEMBER.into(), json!("joined"));
    (members > 1).then(|| {
        json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
            "metadata": {"name": name.object(), "labels": name.labels(), "ownerReferences": ssa::owner(pool)},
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
pub fn claim(inputs: &PoolInputs<'_>, node: u64, initial: Option<&BTreeSet<u64>>) -> Value {
    let storage = &inputs.pool.spec.storage;
    let mut labels = inputs.name.labels();
    labels.insert(names::NODE_ID.into(), json!(node.to_string()));
    labels.insert(names::CLUSTER_ID.into(), json!(inputs.cluster_id));
    let mut metadata =
        json!({"name": names::queue_claim(&inputs.name.pool, node), "labels": labels});
    if let Some(initial) = initial {
        let list: Vec<String> = initial.iter().map(u64::to_string).collect();
        metadata["annotations"] = json!({names::INITIAL_CLUSTER: list.join(",")});
    }
    let mut spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": storage.size}},
    });
    if let Some(class) = &storage.storage_class_name {
        spec["storageClassName"] = json!(class);
    }
    let mut claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec});
    gitops::protect(&mut claim);
    claim
}

/// Hashes the user-visible pod settings. A different hash replaces the pod. Operator-generated
/// details are excluded, so upgrading only the operator replaces no pod.
pub fn hash(inputs: &PoolInputs<'_>) -> String {
    let template = template::merge(&inputs.cluster.spec.template, &inputs.pool.spec.template);
    let seen = json!({
        "image": inputs.image,
        "pullSecrets": inputs.cluster.spec.image_pull_secrets,
        "template": template,
    });
    names::digest(&seen.to_string())
}

/// Returns whether the cluster autoscaler may evict the pods, within the disruption budget. By
/// default it does not evict pods of a custom controller. Evicting the only replica of a shard
/// would interrupt mail.
pub fn safe_to_evict(inputs: &PoolInputs<'_>) -> String {
    let template = template::merge(&inputs.cluster.spec.template, &inputs.pool.spec.template);
    let declared = template
        .pod_annotations
        .unwrap_or_default()
        .remove(names::SAFE_TO_EVICT);
    declared.unwrap_or_else(|| (inputs.pool.spec.replication_factor > 1).to_string())
}

/// Builds a node's pod. `initial` lists the initial members if this node is one of them. Only those
/// may bootstrap on an empty disk.
pub fn pod(
    inputs: &PoolInputs<'_>,
    node: u64,
    initial: Option<&BTreeSet<u64>>,
    joined: bool,
) -> Value {
    let (pool, namespace) = (&inputs.name.pool, &inputs.name.namespace);
    let host = |node: u64| names::queue_host(pool, namespace, node);
    let (list, state) = match initial {
        Some(initial) => (initial.clone(), "new"),
        None => (BTreeSet::from([node]), "existing"),
    };
    // The queue starts with as many nodes as replicas. Later changes to the replication factor are
    // sent to the queue, which stores them.
    let copies = initial.map_or(1, BTreeSet::len);
    let list: Vec<String> = list
        .iter()
        .map(|node| format!("{node}={}:{PEER_PORT}", host(*node)))
        .collect();
    let mut args: Vec<String> = vec!["queue".into()];
    let mut flag = |name: &str, value: String| args.extend([format!("--{name}"), value]);
    flag("cluster-id", inputs.cluster_id.into());
    flag("node-id", node.to_string());
    flag("initial-cluster", list.join(","));
    flag("initial-cluster-state", state.into());
    flag("shards", inputs.pool.spec.shards.to_string());
    flag("replication-factor", copies.to_string());
    flag("advertise", format!("{}:{PEER_PORT}", host(node)));
    flag("advertise-client", format!("{}:{CLIENT_PORT}", host(node)));
    flag("data", DATA_DIR.into());
    flag("pki", PKI_DIR.into());
    flag("listen", build::any_address(CLIENT_PORT));
    flag("listen-peer", build::any_address(PEER_PORT));
    flag("admin-listen", build::any_address(ADMIN_PORT));
    flag("log-format", "json".into());

    let template = template::merge(&inputs.cluster.spec.template, &inputs.pool.spec.template);
    let mut container = build::container(inputs.image, &args, &template);
    let port =
        |name: &str, number: u16| json!({"name": name, "containerPort": number, "protocol": "TCP"});
    container["ports"] = json!([
        port("client", CLIENT_PORT),
        port("peer", PEER_PORT),
        port("admin", ADMIN_PORT),
    ]);
    container["volumeMounts"] = json!([
        {"name": "pki", "mountPath": PKI_DIR, "readOnly": true},
        {"name": "data", "mountPath": DATA_DIR},
    ]);
    // Since Kubernetes 1.35, a pod inherits this label from its node. On older versions, or without
    // zones, the value is empty.
    let zone = format!("metadata.labels['{}']", names::ZONE);
    container["env"] = json!([
        {"name": "POSTROAD_ZONE", "valueFrom": {"fieldRef": {"fieldPath": zone}}},
        {"name": "POSTROAD_MACHINE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
    ]);
    let pod_name = names::queue_pod(pool, node);
    let volumes = vec![
        build::pki_volume(&inputs.name.cluster, &names::leaf_secret(&pod_name)),
        json!({"name": "data", "persistentVolumeClaim": {"claimName": names::queue_claim(pool, node)}}),
    ];
    let mut pod = build::pod(inputs.cluster, inputs.name, &template, container, volumes);
    pod["apiVersion"] = json!("v1");
    pod["kind"] = json!("Pod");
    pod["metadata"]["name"] = json!(pod_name);
    pod["metadata"]["ownerReferences"] = ssa::owner(inputs.pool);
    pod["metadata"]["labels"][names::NODE_ID] = json!(node.to_string());
    if joined {
        pod["metadata"]["labels"][names::MEMBER] = json!("joined");
    }
    pod["metadata"]["annotations"][names::TEMPLATE_HASH] = json!(hash(inputs));
    pod["metadata"]["annotations"][names::SAFE_TO_EVICT] = json!(safe_to_evict(inputs));
    // The scheduler ignores the spread constraints on machines without a zone label. A preference
    // leaves no pod Pending.
    let apart = &mut pod["spec"]["affinity"]["podAntiAffinity"];
    if apart.is_null() {
        *apart = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": {
            "topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": inputs.name.selector()},
        }}]});
    }
    // Both fields are needed for the pod's DNS name, without which the first election never
    // completes.
    pod["spec"]["hostname"] = json!(pod_name);
    pod["spec"]["subdomain"] = json!(names::queue_peers(pool));
    pod["spec"]["terminationGracePeriodSeconds"] = json!(GRACE_SECONDS);
    pod
}

#[cfg(test)]
#[path = "build_tests.rs"]
pub(super) mod tests;
