//! Builds the Kubernetes objects of a diskless pool from its spec. Does no I/O.

use std::net::{Ipv6Addr, TcpListener};
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::PodSpec;
use resource::Release;
use resource::{RelayCluster, Template};
use serde_json::{Map, Value, json};

use crate::names::{self, ADMIN_PORT, PKI_DIR, POOL_CONFIG_DIR, PoolIdentity, RUN_AS_USER};
use crate::ssa;
use crate::template;

/// The flag that gives a node its queue's address.
pub const QUEUE_ADDRESS_FLAG: &str = "--queue";
/// Seconds added to a pod's termination grace period after the drain time, for the process to exit.
const EXIT_GRACE_SECONDS: u32 = 10;

/// The inputs for building a pool's Deployment.
pub struct DeploymentParams<'a> {
    /// The pool's identity, from which object names and labels are derived.
    pub name: &'a PoolIdentity,
    /// Owner references.
    pub owners: Value,
    /// The declared number of replicas.
    pub replicas: i32,
    /// The container image.
    pub image: &'a str,
    /// The program's arguments.
    pub args: Vec<String>,
    /// The container ports, as name and port number.
    pub ports: Vec<(String, u16)>,
    /// Volumes in addition to the certificates and the pool's resource.
    pub volumes: Vec<Value>,
    /// The volume mounts for the extra `volumes`.
    pub mounts: Vec<Value>,
    /// How long a terminating node may drain.
    pub drain_seconds: u32,
    /// How long a terminating node keeps accepting connections before it drains.
    pub accept_seconds: u32,
    /// The user's pod template overrides.
    pub template: Template,
    /// The cluster, for its pull secrets.
    pub cluster: &'a RelayCluster,
}

/// Returns the wildcard listen address for a port, covering IPv4 and IPv6. Nodes fall back to IPv4
/// on a kernel without IPv6, but those of the first release would fail to start. So the operator's
/// own kernel decides for the cluster.
pub fn wildcard_listen_address(port: u16) -> String {
    static HAS_IPV6: LazyLock<bool> =
        LazyLock::new(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok());
    let host = if *HAS_IPV6 { "[::]" } else { "0.0.0.0" };
    format!("{host}:{port}")
}

/// Builds a pool's Deployment.
pub fn build_pool_deployment(params: DeploymentParams<'_>) -> Value {
    let name = params.name.object_name();
    let linger = params.accept_seconds;
    let mut ports: Vec<Value> =
        vec![json!({"name": "admin", "containerPort": ADMIN_PORT, "protocol": "TCP"})];
    for (port, number) in &params.ports {
        ports.push(json!({"name": port, "containerPort": number, "protocol": "TCP"}));
    }
    let mut volumes = vec![
        pki_volume(&params.name.cluster, &names::node_cert_secret_name(&name)),
        json!({"name": "pool", "configMap": {"name": name}}),
    ];
    volumes.extend(params.volumes);
    let mut mounts = vec![
        json!({"name": "pki", "mountPath": PKI_DIR, "readOnly": true}),
        json!({"name": "pool", "mountPath": POOL_CONFIG_DIR, "readOnly": true}),
    ];
    mounts.extend(params.mounts);
    let mut container = build_node_container(params.image, &params.args, &params.template);
    container["ports"] = json!(ports);
    container["volumeMounts"] = json!(mounts);
    container["env"] = json!([{"name": "POSTROAD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]);
    if linger > 0 {
        container["lifecycle"] = json!({"preStop": {"sleep": {"seconds": linger}}});
    }
    let mut pod = build_node_pod(
        params.cluster,
        params.name,
        &params.template,
        container,
        volumes,
    );
    pod["spec"]["terminationGracePeriodSeconds"] =
        json!(linger + params.drain_seconds + EXIT_GRACE_SECONDS);
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": name, "labels": params.name.labels(), "ownerReferences": params.owners},
        "spec": {
            "replicas": params.replicas,
            "selector": {"matchLabels": params.name.pod_selector_labels()},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "25%", "maxSurge": "25%"}},
            "template": pod,
        },
    })
}

/// Returns the queue address in a pod's arguments.
pub fn queue_address(pod: &PodSpec) -> Option<&str> {
    let args = pod
        .containers
        .iter()
        .flat_map(|one| one.args.iter().flatten());
    let mut args = args.skip_while(|arg| *arg != QUEUE_ADDRESS_FLAG);
    args.nth(1).map(String::as_str)
}

/// Builds a PodDisruptionBudget that allows one eviction at a time. Returns `None` for a single
/// node, where a budget could only block evictions.
pub fn disruption_budget(name: &PoolIdentity, owners: &Value, replicas: i32) -> Option<Value> {
    (replicas > 1).then(|| {
        json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
            "metadata": {
                "name": name.object_name(), "labels": name.labels(), "ownerReferences": owners,
            },
            "spec": {
                "maxUnavailable": 1,
                "selector": {"matchLabels": name.pod_selector_labels()},
                "unhealthyPodEvictionPolicy": "AlwaysAllow",
            },
        })
    })
}

/// Serializes a resource for the nodes' pool file. JSON is valid YAML.
pub fn serialize_pool_resource(kind: &str, namespace: &str, name: &str, spec: &Value) -> String {
    let document = json!({
        "apiVersion": resource::API_VERSION, "kind": kind,
        "metadata": {"name": name, "namespace": namespace}, "spec": spec,
    });
    ssa::without_nulls(document).to_string()
}

/// Builds the ConfigMap with the pool's resource, which nodes read as a file. `files` has one entry
/// per release, oldest first. An entry equal to its predecessor is omitted.
pub fn pool_config_map(name: &PoolIdentity, owners: &Value, files: &[String]) -> Value {
    let mut data = json!({Release::One.pool_file(): files[0]});
    for (release, pair) in Release::ALL[1..].iter().zip(files.windows(2)) {
        if pair[0] != pair[1] {
            data[release.pool_file()] = json!(pair[1]);
        }
    }
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name.object_name(), "labels": name.labels(), "ownerReferences": owners},
        "data": data,
    })
}

/// Builds a volume with the node's certificate, key and trust bundle in one directory. Never mount
/// it by subPath, because such files are not updated.
pub fn pki_volume(cluster: &str, leaf: &str) -> Value {
    json!({"name": "pki", "projected": {"defaultMode": 0o440, "sources": [
        {"configMap": {"name": names::ca_bundle_config_map_name(cluster), "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"secret": {"name": leaf, "items": [
            {"key": "tls.crt", "path": "tls.crt"}, {"key": "tls.key", "path": "tls.key"},
        ]}},
    ]}})
}

/// Returns the default resource requests. They are small enough to always be schedulable, and keep
/// the pod from being evicted first, as pods without requests are.
fn default_resource_requests() -> Value {
    json!({"requests": {"cpu": "100m", "memory": "128Mi"}})
}

/// Builds a node's only container.
pub fn build_node_container(image: &str, args: &[String], template: &Template) -> Value {
    let probe = |path: &str, period: u32, failures: u32| {
        json!({
            "httpGet": {"path": path, "port": "admin", "scheme": "HTTP"},
            "periodSeconds": period, "failureThreshold": failures, "timeoutSeconds": 5,
        })
    };
    json!({
        "name": "postroad",
        "image": image,
        "imagePullPolicy": crate::image::pull_policy(image),
        "args": args,
        "resources": template.resources.clone().unwrap_or_else(default_resource_requests),
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        },
        "readinessProbe": probe("/readyz", 2, 2),
        // Restart after six failed probes: a node that has been stuck for 90 seconds will not
        // recover by itself.
        "livenessProbe": probe("/livez", 15, 6),
    })
}

/// Builds a pod that meets the `restricted` Pod Security Standard.
pub fn build_node_pod(
    cluster: &RelayCluster,
    name: &PoolIdentity,
    template: &Template,
    mut container: Value,
    volumes: Vec<Value>,
) -> Value {
    if let Some(env) = container["env"].as_array_mut() {
        env.extend(super::tracing::tracing_env_vars(cluster));
    }
    let mut labels: Map<String, Value> = name.labels();
    for (label, value) in template.pod_labels.iter().flatten() {
        // The operator's labels select the pods, so users cannot override them.
        labels.entry(label).or_insert_with(|| json!(value));
    }
    let image = container["image"].clone();
    let secrets = &cluster.spec.image_pull_secrets;
    let mut spec = json!({
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "securityContext": {
            "runAsNonRoot": true,
            "runAsUser": RUN_AS_USER, "runAsGroup": RUN_AS_USER, "fsGroup": RUN_AS_USER,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
        "volumes": volumes,
    });
    if !secrets.is_empty() {
        let names: Vec<Value> = secrets
            .iter()
            .map(|secret| json!({"name": secret.name}))
            .collect();
        spec["imagePullSecrets"] = json!(names);
    }
    template::apply_scheduling_constraints(&mut spec, template, &name.pod_selector_labels());
    let mut annotations = json!(template.pod_annotations.clone().unwrap_or_default());
    annotations[names::IMAGE] = image;
    json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": spec})
}
