//! Ingress NetworkPolicies for pools. Egress is not restricted, because an edge may have any
//! clients and delivery nodes must reach the internet. Only [`apply`] does I/O.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::Api;
use resource::{AllowedSource, Listener, NAMESPACE_NAME_LABEL, Switch};
use serde_json::{Value, json};

use crate::context::ControllerContext;
use crate::deletion::delete_own;
use crate::error::Error;
use crate::names::{
    ADMIN_PORT, CLUSTER_LABEL, PoolIdentity, PoolRole, QUEUE_CLIENT_PORT, QUEUE_PEER_PORT,
};
use crate::ssa::{self, ControllerId};

/// Applies a pool's NetworkPolicy, or deletes it if the cluster disables policies.
pub async fn apply(
    context: &ControllerContext,
    controller: ControllerId,
    name: &PoolIdentity,
    owners: &Value,
    wanted: Switch,
    listeners: &[Listener],
) -> Result<(), Error> {
    let policies: Api<NetworkPolicy> = Api::namespaced(context.client.clone(), &name.namespace);
    match wanted {
        Switch::Enabled => {
            let policy = build_network_policy(name, owners, listeners, &context.namespace);
            ssa::apply(&policies, controller, &policy).await?;
            Ok(())
        }
        Switch::Disabled => delete_own(&policies, &name.object_name()).await,
    }
}

/// Builds a pool's NetworkPolicy. Health and metrics are open to all namespaces, for kubelets and
/// scrapers. Queue nodes admit the cluster's own nodes and the operator, all over mutual TLS.
fn build_network_policy(
    name: &PoolIdentity,
    owners: &Value,
    listeners: &[Listener],
    operator_namespace: &str,
) -> Value {
    let port = |number: u16| json!({"protocol": "TCP", "port": number});
    let mut ingress = vec![json!({"ports": [port(ADMIN_PORT)]})];
    match name.component {
        PoolRole::Edge => {
            let (open, restricted): (Vec<_>, Vec<_>) = listeners
                .iter()
                .partition(|listener| listener.allowed_sources.is_empty());
            // A rule without `from` admits everyone, and one without `ports` does so on all ports.
            if !open.is_empty() {
                let ports = open.iter().map(|listener| port(listener.container_port()));
                ingress.push(json!({"ports": Vec::from_iter(ports)}));
            }
            for listener in restricted {
                let from = Vec::from_iter(listener.allowed_sources.iter().map(policy_peer));
                ingress.push(json!({"from": from, "ports": [port(listener.container_port())]}));
            }
        }
        PoolRole::Delivery => {}
        PoolRole::Queue => {
            let nodes = json!({"podSelector": {"matchLabels": {
                "app.kubernetes.io/name": "postroad", CLUSTER_LABEL: name.cluster,
            }}});
            let operator = json!({
                "namespaceSelector": {"matchLabels": {NAMESPACE_NAME_LABEL: operator_namespace}},
                "podSelector": {"matchLabels": {"app.kubernetes.io/name": "postroad-operator"}},
            });
            let peers = json!({"podSelector": {"matchLabels": name.pod_selector_labels()}});
            ingress.push(json!({"from": [nodes, operator], "ports": [port(QUEUE_CLIENT_PORT)]}));
            ingress.push(json!({"from": [peers], "ports": [port(QUEUE_PEER_PORT)]}));
        }
    }
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": name.object_name(), "labels": name.labels(), "ownerReferences": owners},
        "spec": {
            "podSelector": {"matchLabels": name.pod_selector_labels()},
            "policyTypes": ["Ingress"],
            "ingress": ingress,
        },
    })
}

fn policy_peer(source: &AllowedSource) -> Value {
    match &source.network {
        Some(network) => json!({"ipBlock": {"cidr": network}}),
        // Both selectors of one peer must match.
        None => json!({
            "namespaceSelector": {"matchLabels": {NAMESPACE_NAME_LABEL: source.namespace}},
            "podSelector": {"matchLabels": source.pod_labels.clone().unwrap_or_default()},
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_network_policy(component: PoolRole, listeners: &[Listener]) -> Value {
        let name = PoolIdentity {
            namespace: "mail".into(),
            cluster: "postroad".into(),
            pool: "main".into(),
            component,
        };
        build_network_policy(&name, &json!([]), listeners, "postroad-system")
    }

    /// Returns the ports that are open to everyone.
    fn public_ports(policy: &Value) -> Vec<u64> {
        let rules = policy["spec"]["ingress"].as_array().expect("rules");
        let open = rules.iter().filter(|rule| rule["from"].is_null());
        open.flat_map(|rule| rule["ports"].as_array().expect("ports"))
            .map(|port| port["port"].as_u64().expect("a number"))
            .collect()
    }

    fn listener(port: u16, sources: Value) -> Listener {
        let listener =
            json!({"name": "a", "protocol": "SMTP", "port": port, "allowedSources": sources});
        serde_json::from_value(listener).unwrap()
    }

    #[test]
    fn a_listener_with_sources_is_open_only_to_them() {
        let sources =
            json!([{"network": "10.0.0.0/8"}, {"namespace": "a", "podLabels": {"b": "c"}}]);
        let policy = sample_network_policy(PoolRole::Edge, &[listener(25, sources)]);
        assert_eq!(public_ports(&policy), [9090]);
        let pods = json!({
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "a"}},
            "podSelector": {"matchLabels": {"b": "c"}},
        });
        let from = json!([{"ipBlock": {"cidr": "10.0.0.0/8"}}, pods]);
        let rule = json!({"from": from, "ports": [{"protocol": "TCP", "port": 2525}]});
        assert_eq!(policy["spec"]["ingress"][1], rule);
    }

    #[test]
    fn only_listener_and_admin_ports_are_public() {
        let listeners = [25, 465].map(|port| listener(port, json!([])));
        assert_eq!(
            public_ports(&sample_network_policy(PoolRole::Edge, &listeners)),
            [9090, 2525, 2965]
        );
        assert_eq!(
            public_ports(&sample_network_policy(PoolRole::Delivery, &[])),
            [9090]
        );
        let queue = sample_network_policy(PoolRole::Queue, &[]);
        assert_eq!(public_ports(&queue), [9090]);
        let operator = &queue["spec"]["ingress"][1]["from"][1]["namespaceSelector"];
        assert_eq!(
            operator["matchLabels"][NAMESPACE_NAME_LABEL],
            "postroad-system"
        );
        let peer = &queue["spec"]["ingress"][2];
        assert_eq!(peer["ports"][0]["port"], 7101);
        assert_eq!(
            peer["from"][0]["podSelector"]["matchLabels"],
            queue["spec"]["podSelector"]["matchLabels"]
        );
        assert!(
            peer["from"][0]["namespaceSelector"].is_null(),
            "of this namespace"
        );
    }
}
