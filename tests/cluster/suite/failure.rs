//! Cluster diagnostics printed when a test fails.

use std::cell::RefCell;
use std::collections::BTreeSet;

use harness::kubernetes::KubernetesCluster;

use crate::relay::OPERATOR_NAMESPACE;

thread_local! {
    /// The cluster diagnostics captured before the running test's clean-up changed the cluster.
    static SAVED_DIAGNOSTICS: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Saves the current cluster state for [`failure_diagnostics`]. Call it from a `Drop` that removes
/// pods and cannot know whether the test failed.
pub fn save_diagnostics(cluster: &KubernetesCluster) {
    let state = describe_cluster(cluster, OPERATOR_NAMESPACE);
    SAVED_DIAGNOSTICS.set(Some(state));
}

/// Describes the nodes, `namespace`, the operator's namespace and every namespace with a relay.
pub fn failure_diagnostics(cluster: &KubernetesCluster, namespace: &str) -> String {
    let present = describe_cluster(cluster, namespace);
    match SAVED_DIAGNOSTICS.take() {
        Some(earlier) => format!("==== before the clean-up\n{earlier}==== after it\n{present}"),
        None => present,
    }
}

fn describe_cluster(cluster: &KubernetesCluster, namespace: &str) -> String {
    let mut text = match cluster.kubectl(&["get", "nodes", "--request-timeout=20s"]) {
        Ok(nodes) => nodes + "\n",
        Err(error) => return format!("the API server does not answer: {error:#}\n"),
    };
    let path = "jsonpath={.items[*].metadata.namespace}";
    // Ignore errors: the RelayCluster resource kind does not exist until the operator's chart is
    // installed.
    let relays = cluster.kubectl(&["get", "relayclusters", "-A", "-o", path]);
    let relays = relays.unwrap_or_default();
    let mut namespaces = BTreeSet::from([namespace, OPERATOR_NAMESPACE]);
    namespaces.extend(relays.split_whitespace());
    for namespace in namespaces {
        text.push_str(&cluster.diagnostics(namespace));
    }
    text
}
