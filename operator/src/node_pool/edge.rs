//! Builds the Kubernetes objects of an EdgePool.

use k8s_openapi::api::core::v1::Service;
use resource::{EdgePool, ListenerProtocol, RelayCluster, ServiceType, TlsMode, TrafficPolicy};
use serde_json::{Value, json};

use crate::names::{
    ADMIN_PORT, PKI_DIR, POOL_CONFIG_DIR, PoolIdentity, PoolRole, READ_ACCESS_ANNOTATION,
    SMTP_TLS_DIR,
};
use crate::pool::build::{
    DeploymentParams, QUEUE_ADDRESS_FLAG, build_pool_deployment, wildcard_listen_address,
};
use crate::ssa;
use crate::template;

/// Returns the identity from which an edge pool's object names and labels are derived.
pub fn pool_identity(pool: &EdgePool, namespace: &str) -> PoolIdentity {
    PoolIdentity {
        namespace: namespace.into(),
        cluster: pool.spec.cluster_ref.name.clone(),
        pool: pool.metadata.name.clone().unwrap_or_default(),
        component: PoolRole::Edge,
    }
}

/// Returns the hostname that the pool's nodes use in SMTP.
pub fn smtp_hostname(pool: &EdgePool, namespace: &str) -> String {
    let service = || {
        format!(
            "{}.{namespace}.svc",
            pool_identity(pool, namespace).object_name()
        )
    };
    pool.spec.hostname.clone().unwrap_or_else(service)
}

/// Builds an edge pool's Deployment.
pub fn build_deployment(
    pool: &EdgePool,
    cluster: &RelayCluster,
    name: &PoolIdentity,
    image: &str,
    queue: &str,
) -> Value {
    let spec = &pool.spec;
    let mut args: Vec<String> = ["edge", QUEUE_ADDRESS_FLAG, queue, "--pki", PKI_DIR]
        .map(Into::into)
        .into();
    args.extend(["--pool".into(), POOL_CONFIG_DIR.into()]);
    args.extend(["--admin-listen".into(), wildcard_listen_address(ADMIN_PORT)]);
    args.extend(["--log-format".into(), "json".into()]);
    args.extend(["--hostname".into(), smtp_hostname(pool, &name.namespace)]);
    let listen = |implicit: bool| {
        let wanted = spec.listeners.iter();
        let wanted =
            wanted.filter(|listener| (listener.tls_mode() == TlsMode::Implicit) == implicit);
        let addresses = wanted.map(|listener| wildcard_listen_address(listener.container_port()));
        addresses.collect::<Vec<String>>().join(",")
    };
    for (flag, addresses) in [("--listen", listen(false)), ("--listen-tls", listen(true))] {
        if !addresses.is_empty() {
            args.extend([flag.into(), addresses]);
        }
    }
    let secrets = certificate_secret_names(pool);
    if let Some(first) = secrets.first() {
        args.extend([
            "--tls".into(),
            SMTP_TLS_DIR.into(),
            "--tls-default".into(),
            first.clone(),
            "--tls-may-wait".into(),
        ]);
        // API server validation ensures that all cleartext SMTP listeners have the same mode.
        let smtp = spec.listeners.iter();
        let smtp = smtp.filter(|one| one.protocol != ListenerProtocol::HTTP);
        let any = |mode| smtp.clone().any(|one| one.tls_mode() == mode);
        if any(TlsMode::Required) {
            args.push("--require-starttls".into());
        } else if any(TlsMode::Disabled) {
            args.push("--no-starttls".into());
        }
    }
    let ports = spec
        .listeners
        .iter()
        .map(|listener| (listener.name.clone(), listener.container_port()))
        .collect();
    let mut deployment = build_pool_deployment(DeploymentParams {
        name,
        owners: ssa::owner_references(pool),
        replicas: spec.replicas,
        image,
        args,
        ports,
        volumes: secrets
            .iter()
            .enumerate()
            .map(|(n, secret)| tls_volume(n, secret))
            .collect(),
        mounts: secrets
            .iter()
            .enumerate()
            .map(|(n, secret)| {
                let path = format!("{SMTP_TLS_DIR}/{secret}");
                json!({"name": format!("tls-{n}"), "mountPath": path, "readOnly": true})
            })
            .collect(),
        drain_seconds: spec.drain_seconds,
        accept_seconds: spec.shutdown_accept_seconds(),
        template: template::merge(&cluster.spec.template, &spec.template),
        cluster,
    });
    // A connection keeps the rights of the certificate that opened it, so a change needs new pods.
    if spec.has_read_access() {
        let annotations = &mut deployment["spec"]["template"]["metadata"]["annotations"];
        annotations[READ_ACCESS_ANNOTATION] = json!("true");
    }
    deployment
}

/// Returns the distinct certificate Secrets of all listeners. The first is the default for clients
/// that request no known name.
pub fn certificate_secret_names(pool: &EdgePool) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    let listeners = pool.spec.listeners.iter();
    for secret in
        listeners.flat_map(|listener| listener.tls.iter().flat_map(|tls| &tls.secret_names))
    {
        if !names.contains(secret) {
            names.push(secret.clone());
        }
    }
    names
}

/// Builds the volume for a certificate Secret. Never mount it by subPath, because such files are
/// not updated. A missing Secret does not block the pod, which offers no TLS until it appears.
fn tls_volume(number: usize, secret: &str) -> Value {
    json!({"name": format!("tls-{number}"), "secret": {"secretName": secret, "defaultMode": 0o440, "optional": true, "items": [
        {"key": "tls.crt", "path": "tls.crt"}, {"key": "tls.key", "path": "tls.key"},
    ]}})
}

/// Whether a Service can be exposed as declared. Exposure waits while some nodes would mistake a
/// balancer's address for the client's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceExposure {
    /// No edge node would mistake a load balancer's address for the client's, so the Service is
    /// applied as declared.
    Now,
    /// Some edge nodes would still mistake a load balancer's address for the client's, so the
    /// Service keeps this type for now.
    Deferred(ServiceType),
}

impl ServiceExposure {
    /// Defers exposure: an existing Service keeps its type, and a new one is ClusterIP.
    pub fn deferred_for(service: Option<&Service>) -> ServiceExposure {
        let spec = service.and_then(|service| service.spec.as_ref());
        ServiceExposure::Deferred(match spec.and_then(|spec| spec.type_.as_deref()) {
            Some("LoadBalancer") => ServiceType::LoadBalancer,
            Some("NodePort") => ServiceType::NodePort,
            _ => ServiceType::ClusterIP,
        })
    }

    /// Returns the effective Service type for the declared one. ClusterIP always applies, since it
    /// admits no new clients.
    pub fn effective_type(self, wanted: ServiceType) -> ServiceType {
        match self {
            ServiceExposure::Deferred(present) if wanted != ServiceType::ClusterIP => present,
            _ => wanted,
        }
    }
}

/// Builds an edge pool's Service.
pub fn build_service(pool: &EdgePool, name: &PoolIdentity, exposure: ServiceExposure) -> Value {
    let wanted = &pool.spec.service;
    let type_ = exposure.effective_type(wanted.type_);
    let ports: Vec<Value> = pool
        .spec
        .listeners
        .iter()
        .map(|listener| {
            let mut port = json!({
                "name": listener.name, "port": listener.port, "targetPort": listener.name,
                "protocol": "TCP",
            });
            // Ingress controllers and service meshes choose how to reach the pods by this field.
            if listener.protocol == ListenerProtocol::HTTP {
                let is_https = listener.tls_mode() == TlsMode::Implicit;
                port["appProtocol"] = json!(if is_https { "https" } else { "http" });
            }
            port
        })
        .collect();
    let mut spec = json!({
        "type": type_,
        "selector": name.pod_selector_labels(),
        "ports": ports,
    });
    if type_ != ServiceType::ClusterIP {
        let policy = match exposure {
            ServiceExposure::Now => wanted.external_traffic_policy,
            ServiceExposure::Deferred(_) => TrafficPolicy::Local,
        };
        spec["externalTrafficPolicy"] = json!(policy);
    }
    if type_ == ServiceType::LoadBalancer {
        if let Some(class) = &wanted.load_balancer_class {
            spec["loadBalancerClass"] = json!(class);
        }
        if !wanted.load_balancer_source_ranges.is_empty() {
            spec["loadBalancerSourceRanges"] = json!(wanted.load_balancer_source_ranges);
        }
    }
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": name.object_name(), "labels": name.labels(), "annotations": wanted.annotations,
            "ownerReferences": ssa::owner_references(pool),
        },
        "spec": spec,
    })
}

/// Returns the Service's `ipFamilyPolicy`. An existing Service keeps its policy unless one is
/// declared. Otherwise its clients could switch to IPv6 addresses that no RelayDomain permits.
pub fn ip_family_policy(pool: &EdgePool, existing: Option<&Service>) -> Value {
    let kept = existing.and_then(|service| service.spec.as_ref()?.ip_family_policy.as_deref());
    match pool.spec.service.ip_family_policy {
        Some(declared) => json!(declared),
        None => json!(kept.unwrap_or("PreferDualStack")),
    }
}

/// Returns a Service's load balancer addresses, or else its cluster IPs.
pub fn service_addresses(service: &Service) -> Vec<String> {
    let status = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    let ingress = status.and_then(|balancer| balancer.ingress.as_ref());
    let outside: Vec<String> = ingress
        .into_iter()
        .flatten()
        .filter_map(|one| one.hostname.clone().or_else(|| one.ip.clone()))
        .collect();
    let inside = service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ips.clone());
    if outside.is_empty() {
        inside.unwrap_or_default()
    } else {
        outside
    }
}
