//! Builds the Kubernetes objects of a DeliveryPool.

use resource::{
    DeliveryPool, DeliveryPoolSpec, EdgePool, EgressProxy, IpFamily, RelayCluster, SmartHostAuth,
    SmartHostSpec, SmartHostTls,
};
use serde_json::{Value, json};

use super::edge;
use crate::index::smart_host_logins;
use crate::names::{self, ADMIN_PORT, DATA_DIR, PKI_DIR, POOL_CONFIG_DIR, PoolIdentity, PoolRole};
use crate::pool::build::{
    DeploymentParams, QUEUE_ADDRESS_FLAG, build_pool_deployment, wildcard_listen_address,
};
use crate::ssa;
use crate::template;

/// Returns the identity from which a delivery pool's object names and labels are derived.
pub fn pool_identity(pool: &DeliveryPool, namespace: &str) -> PoolIdentity {
    PoolIdentity {
        namespace: namespace.into(),
        cluster: pool.spec.cluster_ref.name.clone(),
        pool: pool.metadata.name.clone().unwrap_or_default(),
        component: PoolRole::Delivery,
    }
}

/// Environment variable that restricts next hop connections to IPv4.
const IPV4_ONLY_ENV: &str = "POSTROAD_IPV4_ONLY";
/// Environment variable that requires TLS with the smart host but accepts any certificate.
const ANY_CERTIFICATE_ENV: &str = "POSTROAD_SMART_HOST_ANY_CERTIFICATE";
/// Environment variable with the path of the node's workload identity token. It is a variable
/// because older versions ignore an unknown variable but reject an unknown flag.
const FEDERATED_TOKEN_FILE_ENV: &str = "AZURE_FEDERATED_TOKEN_FILE";
/// Mount path of the workload identity token.
const FEDERATED_TOKEN_DIR: &str = "/etc/postroad/identity";
/// The audience that Microsoft Entra expects. The API server does not accept such a token.
const FEDERATED_TOKEN_AUDIENCE: &str = "api://AzureADTokenExchange";
/// Lifetime of the workload identity token, in seconds. The kubelet replaces the token before it
/// expires.
const FEDERATED_TOKEN_SECONDS: u32 = 3600;

/// Returns the spec for the nodes' pool file. Older versions fail to start on unknown fields or
/// values, so those settings are passed as environment variables ([`egress_env_vars`]), which older
/// versions ignore. Smart hosts with a login are for newer versions only: without the login their
/// mail would bounce, so it waits instead.
pub fn spec_for_nodes(spec: &DeliveryPoolSpec) -> DeliveryPoolSpec {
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

/// Returns environment variables for the settings that [`spec_for_nodes`] removes.
fn egress_env_vars(spec: &DeliveryPoolSpec) -> impl Iterator<Item = Value> {
    let egress = &spec.egress;
    let any_certificate = |host: &SmartHostSpec| host.tls() == SmartHostTls::Encrypted;
    let all = [
        (IPV4_ONLY_ENV, egress.ip_family == Some(IpFamily::Ipv4)),
        (
            ANY_CERTIFICATE_ENV,
            egress.smart_host.as_ref().is_some_and(any_certificate),
        ),
    ];
    let enabled = all.into_iter().filter(|(_, enabled)| *enabled);
    let switches = enabled.map(|(name, _)| json!({"name": name, "value": "true"}));
    switches.chain(egress.proxy.iter().flat_map(proxy_env_vars))
}

/// Returns the environment variables for an egress proxy. The kubelet reads the URL from its
/// Secret, so a password never appears in the Deployment. The reference is not optional, because a
/// pod without the Secret would bypass the proxy.
fn proxy_env_vars(proxy: &EgressProxy) -> Vec<Value> {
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
pub fn build_deployment(
    pool: &DeliveryPool,
    cluster: &RelayCluster,
    name: &PoolIdentity,
    image: &str,
    queue: &str,
    edges: &[EdgePool],
) -> Value {
    let mut args: Vec<String> = ["delivery", QUEUE_ADDRESS_FLAG, queue, "--pki", PKI_DIR]
        .map(Into::into)
        .into();
    args.extend(["--pool".into(), POOL_CONFIG_DIR.into()]);
    args.extend(["--seal".into(), names::SEALING_KEYS_DIR.into()]);
    args.extend(["--data".into(), DATA_DIR.into()]);
    args.extend(["--admin-listen".into(), wildcard_listen_address(ADMIN_PORT)]);
    args.extend(["--log-format".into(), "json".into()]);
    if let Some(host) = &pool.spec.egress.hostname {
        args.extend(["--hostname".into(), host.clone()]);
    }
    // Pass the edges' host names, as used in MX records. Mail for a domain that lists them as a
    // backup MX must not be sent to them.
    let mut names: Vec<String> = edges
        .iter()
        .map(|pool| edge::smtp_hostname(pool, &name.namespace))
        .collect();
    names.sort();
    if !names.is_empty() {
        args.extend(["--own-names".into(), names.join(",")]);
    }
    // The delivery journal must outlive the container but not the pod: a deleted pod has no
    // connection that could still get a 250.
    let mut volumes = vec![
        json!({"name": "journal", "emptyDir": {}}),
        json!({"name": "seal", "secret": {"secretName": names::sealing_key_secret_name(&name.cluster), "defaultMode": 0o440, "optional": true}}),
    ];
    let mut mounts = vec![
        json!({"name": "journal", "mountPath": DATA_DIR}),
        json!({"name": "seal", "mountPath": names::SEALING_KEYS_DIR, "readOnly": true}),
    ];
    let mut variables: Vec<Value> = egress_env_vars(&pool.spec).collect();
    if smart_host_logins(pool).any(SmartHostAuth::uses_workload_identity) {
        let source = json!({"serviceAccountToken": {
            "path": "token",
            "audience": FEDERATED_TOKEN_AUDIENCE,
            "expirationSeconds": FEDERATED_TOKEN_SECONDS,
        }});
        let projected = json!({"defaultMode": 0o440, "sources": [source]});
        volumes.push(json!({"name": "identity", "projected": projected}));
        mounts
            .push(json!({"name": "identity", "mountPath": FEDERATED_TOKEN_DIR, "readOnly": true}));
        let file = format!("{FEDERATED_TOKEN_DIR}/token");
        variables.push(json!({"name": FEDERATED_TOKEN_FILE_ENV, "value": file}));
    }
    let mut made = build_pool_deployment(DeploymentParams {
        name,
        owners: ssa::owner_references(pool),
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
    // An evicted node first finishes its SMTP transactions and reports the results to the queue, so
    // its journal can be discarded.
    let evictable = &mut made["spec"]["template"]["metadata"]["annotations"]
        [names::EVICTABLE_VOLUMES_ANNOTATION];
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
    use crate::node_pool::tests::default_cluster;
    use crate::pool::tests::assert_restricted_pod_security;

    #[test]
    fn a_proxy_reaches_the_pods_by_variables_and_not_by_their_files() {
        let variables_of = |proxy: Value| {
            let spec = serde_json::from_value(json!({"egress": {"proxy": proxy}}));
            let spec: DeliveryPoolSpec = spec.expect("a pool");
            assert_eq!(spec_for_nodes(&spec), DeliveryPoolSpec::default());
            egress_env_vars(&spec).collect::<Vec<_>>()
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
            let name = pool_identity(&pool, "mail");
            build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100", &[])["spec"]["template"]
                .take()
        };
        assert!(!pod("Certificate").to_string().contains("identity"));

        let pod = pod("WorkloadIdentity");
        assert_restricted_pod_security(&pod);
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
