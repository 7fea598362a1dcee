//! Builds the Kubernetes objects of a DeliveryPool.

use resource::{
    DeliveryPool, DeliveryPoolSpec, EdgePool, EgressProxy, IpFamily, RelayCluster, SmartHostAuth,
    SmartHostSpec, SmartHostTls,
};
use serde_json::{Value, json};

use super::edge;
use crate::index::smart_host_logins;
use crate::names::{self, ADMIN_PORT, Component, DATA_DIR, PKI_DIR, POOL_DIR, PoolName};
use crate::pool::build::{DeploymentParams, QUEUE_FLAG, any_address, deployment};
use crate::ssa;
use crate::template;

/// Names and labels of a pool.
pub fn name(pool: &DeliveryPool, namespace: &str) -> PoolName {
    PoolName {
        namespace: namespace.into(),
        cluster: pool.spec.cluster_ref.name.clone(),
        pool: pool.metadata.name.clone().unwrap_or_default(),
        component: Component::Delivery,
    }
}

/// Environment variable that restricts next hop connections to IPv4.
const IPV4_ONLY: &str = "POSTROAD_IPV4_ONLY";
/// Environment variable that requires TLS with the smart host but accepts any certificate.
const ANY_CERTIFICATE: &str = "POSTROAD_SMART_HOST_ANY_CERTIFICATE";
/// Names the file with the node's identity token. Older programs ignore a variable, but not a flag.
const FEDERATED_TOKEN_FILE: &str = "AZURE_FEDERATED_TOKEN_FILE";
/// Mount path of the workload identity token.
const FEDERATED_TOKEN_DIR: &str = "/etc/postroad/identity";
/// The audience that Microsoft Entra expects. The API server does not accept such a token.
const FEDERATED_AUDIENCE: &str = "api://AzureADTokenExchange";
/// The kubelet replaces the token before this lifetime ends.
const FEDERATED_TOKEN_SECONDS: u32 = 3600;

/// Returns the spec for the nodes' pool file. Older versions fail to start on unknown fields or
/// values, so those settings are passed as environment variables ([`variables`]), which older
/// versions ignore. Smart hosts with a login are for newer versions only: without the login their
/// mail would bounce, so it waits instead.
pub fn for_nodes(spec: &DeliveryPoolSpec) -> DeliveryPoolSpec {
    let mut spec = spec.clone();
    spec.egress.ip_family = None;
    spec.egress.proxy = None;
    if let Some(host) = &mut spec.egress.smart_host
        && host.tls() == SmartHostTls::Encrypted
    {
        // Stricter than requested: mail may be delayed on older nodes, but is never sent in
        // cleartext.
        host.tls = Some(SmartHostTls::Required);
    }
    spec
}

/// Returns environment variables for the settings that [`for_nodes`] removes.
fn variables(spec: &DeliveryPoolSpec) -> impl Iterator<Item = Value> {
    let egress = &spec.egress;
    let any_certificate = |host: &SmartHostSpec| host.tls() == SmartHostTls::Encrypted;
    let all = [
        (IPV4_ONLY, egress.ip_family == Some(IpFamily::Ipv4)),
        (
            ANY_CERTIFICATE,
            egress.smart_host.as_ref().is_some_and(any_certificate),
        ),
    ];
    let enabled = all.into_iter().filter(|(_, enabled)| *enabled);
    let switches = enabled.map(|(name, _)| json!({"name": name, "value": "true"}));
    switches.chain(egress.proxy.iter().flat_map(proxy_variables))
}

/// The kubelet reads the Secret, so a password never appears in the Deployment. The reference is
/// not optional: a pod without the Secret would bypass the proxy.
fn proxy_variables(proxy: &EgressProxy) -> Vec<Value> {
    let url = |name: &str| match &proxy.secret_name {
        Some(secret) => {
            json!({"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": "url"}}})
        }
        None => json!({"name": name, "value": proxy.url}),
    };
    let mut variables = vec![url("HTTPS_PROXY"), url("HTTP_PROXY")];
    if !proxy.no_proxy.is_empty() {
        variables.push(json!({"name": "NO_PROXY", "value": proxy.no_proxy.join(",")}));
    }
    variables
}

/// Builds a delivery pool's Deployment.
pub fn build(
    pool: &DeliveryPool,
    cluster: &RelayCluster,
    name: &PoolName,
    image: &str,
    queue: &str,
    edges: &[EdgePool],
) -> Value {
    let mut args: Vec<String> = ["delivery", QUEUE_FLAG, queue, "--pki", PKI_DIR]
        .map(Into::into)
        .into();
    args.extend(["--pool".into(), POOL_DIR.into()]);
    args.extend(["--seal".into(), names::SEAL_DIR.into()]);
    args.extend(["--data".into(), DATA_DIR.into()]);
    args.extend(["--admin-listen".into(), any_address(ADMIN_PORT)]);
    args.extend(["--log-format".into(), "json".into()]);
    if let Some(host) = &pool.spec.egress.hostname {
        args.extend(["--hostname".into(), host.clone()]);
    }
    // The edges' names in MX records. Mail for a domain that lists them as a backup MX must not be
    // sent to them.
    let mut names: Vec<String> = edges
        .iter()
        .map(|pool| edge::hostname(pool, &name.namespace))
        .collect();
    names.sort();
    if !names.is_empty() {
        args.extend(["--own-names".into(), names.join(",")]);
    }
    // The journal must outlive the container but not the pod: a deleted pod has no connection that
    // could still get a 250.
    let mut volumes = vec![
        json!({"name": "journal", "emptyDir": {}}),
        json!({"name": "seal", "secret": {"secretName": names::seal_secret(&name.cluster), "defaultMode": 0o440, "optional": true}}),
    ];
    let mut mounts = vec![
        json!({"name": "journal", "mountPath": DATA_DIR}),
        json!({"name": "seal", "mountPath": names::SEAL_DIR, "readOnly": true}),
    ];
    let mut variables: Vec<Value> = variables(&pool.spec).collect();
    if smart_host_logins(pool).any(SmartHostAuth::uses_workload_identity) {
        let source = json!({"serviceAccountToken": {
            "path": "token",
            "audience": FEDERATED_AUDIENCE,
            "expirationSeconds": FEDERATED_TOKEN_SECONDS,
        }});
        let projected = json!({"defaultMode": 0o440, "sources": [source]});
        volumes.push(json!({"name": "identity", "projected": projected}));
        mounts
            .push(json!({"name": "identity", "mountPath": FEDERATED_TOKEN_DIR, "readOnly": true}));
        let file = format!("{FEDERATED_TOKEN_DIR}/token");
        variables.push(json!({"name": FEDERATED_TOKEN_FILE, "value": file}));
    }
    let mut made = deployment(DeploymentParams {
        name,
        owners: ssa::owner(pool),
        replicas: pool.spec.replicas,
        image,
        args,
        ports: Vec::new(),
        volumes,
        mounts,
        drain_seconds: pool.spec.drain_seconds,
        accept_seconds: 0,
        template: template::merge(&cluster.spec.template, &pool.spec.template),
        cluster,
    });
    // An evicted node settles its transactions first, so its journal can be discarded.
    let evictable =
        &mut made["spec"]["template"]["metadata"]["annotations"][names::EVICTABLE_VOLUMES];
    *evictable = match evictable.as_str() {
        Some(declared) => json!(format!("{declared},journal")),
        None => json!("journal"),
    };
    let env = &mut made["spec"]["template"]["spec"]["containers"][0]["env"];
    if let Some(env) = env.as_array_mut() {
        env.extend(variables);
    }
    made
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_pool::tests::cluster;
    use crate::pool::tests::assert_restricted;

    #[test]
    fn a_proxy_reaches_the_pods_by_variables_and_not_by_their_files() {
        let variables_of = |proxy: Value| {
            let spec = serde_json::from_value(json!({"egress": {"proxy": proxy}}));
            let spec: DeliveryPoolSpec = spec.expect("a pool");
            assert_eq!(for_nodes(&spec), DeliveryPoolSpec::default());
            variables(&spec).collect::<Vec<_>>()
        };
        assert_eq!(
            variables_of(json!({"url": "http://p:3128", "noProxy": [".svc", "10.0.0.0/8"]})),
            [
                json!({"name": "HTTPS_PROXY", "value": "http://p:3128"}),
                json!({"name": "HTTP_PROXY", "value": "http://p:3128"}),
                json!({"name": "NO_PROXY", "value": ".svc,10.0.0.0/8"}),
            ]
        );
        let from = json!({"secretKeyRef": {"name": "proxy", "key": "url"}});
        assert_eq!(
            variables_of(json!({"secretName": "proxy"})),
            ["HTTPS_PROXY", "HTTP_PROXY"].map(|name| json!({"name": name, "valueFrom": from}))
        );
    }

    #[test]
    fn only_pods_that_use_workload_identity_get_a_token() {
        let pod = |credential: &str| {
            let oauth =
                json!({"tokenURL": "https://t.test/", "clientId": "c", "credential": credential});
            let host = json!({"host": "smtp.test", "auth": {"oauth": oauth}});
            let spec = serde_json::from_value(json!({"egress": {"smartHosts": [host]}}));
            let mut pool = DeliveryPool::new("out", spec.expect("a pool"));
            pool.metadata.uid = Some("u".into());
            let name = name(&pool, "mail");
            build(&pool, &cluster(), &name, "image:1", "q:7100", &[])["spec"]["template"].take()
        };
        assert!(!pod("Certificate").to_string().contains("identity"));

        let pod = pod("WorkloadIdentity");
        assert_restricted(&pod);
        let last = |list: &Value| {
            list.as_array()
                .and_then(|all| all.last())
                .cloned()
                .expect("an entry")
        };
        let container = &pod["spec"]["containers"][0];
        let (volume, mount) = (
            last(&pod["spec"]["volumes"]),
            last(&container["volumeMounts"]),
        );
        let token = &volume["projected"]["sources"][0]["serviceAccountToken"];
        assert_eq!(token["audience"], "api://AzureADTokenExchange");
        assert_eq!(mount["name"], volume["name"]);
        let [dir, file] =
            [&mount["mountPath"], &token["path"]].map(|part| part.as_str().expect("a path"));
        assert_eq!(
            last(&container["env"]),
            json!({"name": "AZURE_FEDERATED_TOKEN_FILE", "value": format!("{dir}/{file}")})
        );
    }
}
