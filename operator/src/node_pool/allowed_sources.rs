//! Checks that the `allowedSources` of an edge pool's listeners have their effect.
//!
//! Kubernetes accepts a NetworkPolicy that its network plugin ignores, and any other policy can open
//! a port again. So the operator tries to connect.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use resource::encode::FieldError;
use resource::{AllowedSource, EdgePoolSpec, Listener, RelayClusterSpec, Switch};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::conditions::{ConditionsBuilder, Reason};
use crate::names::ADMIN_PORT;
use crate::queue_pool::is_ready;

/// The EdgePool condition that says whether listeners refuse other sources than their own.
pub const CONDITION_TYPE: &str = "SourcesRestricted";
/// How long a connection may take to open, and then a node to close it. Both take milliseconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns an error if a listener needs a NetworkPolicy, and the cluster has none written.
pub fn validate(spec: &EdgePoolSpec, cluster: &RelayClusterSpec) -> Option<Vec<FieldError>> {
    let n = spec
        .listeners
        .iter()
        .position(Listener::names_pods_as_sources)?;
    let error = FieldError {
        field: format!("spec.listeners[{n}].allowedSources"),
        text: "a namespace as a source needs a NetworkPolicy; list only networks, or set \
               `networkPolicy: Enabled` in the RelayCluster"
            .into(),
    };
    (cluster.network_policy == Switch::Disabled).then(|| vec![error])
}

/// What the operator's connection to a listener showed. A later variant outweighs an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    Refused,
    /// The operator got in, but may be one of the listener's sources.
    Inconclusive,
    Admitted,
}

/// Connects to the restricted listeners of one of `pods`, and sets the condition.
pub async fn set_condition(
    operator_namespace: &str,
    spec: &EdgePoolSpec,
    pods: &[Pod],
    conditions: &mut ConditionsBuilder<'_>,
) {
    let Some(node) = find_reachable_node(pods).await else {
        let text = "allowedSources is not checked, because the operator reaches no ready edge pod";
        return conditions.set_unknown(CONDITION_TYPE, Reason::NotChecked, text);
    };
    let restricted = spec
        .listeners
        .iter()
        .filter(|one| !one.allowed_sources.is_empty());
    let probes =
        restricted.map(async |one| (probe(node, one, operator_namespace).await, &one.name));
    match join_all(probes).await.into_iter().max() {
        Some((Probe::Admitted, name)) => {
            let text = format!(
                "listener {name} admits the operator, which is not in its allowedSources; if this \
                 lasts longer than two minutes, check that the network plugin enforces \
                 NetworkPolicies and that no other policy admits everyone, or list only networks"
            );
            conditions.set(CONDITION_TYPE, false, Reason::SourcesNotEnforced, text);
        }
        Some((Probe::Inconclusive, name)) => {
            let text = format!(
                "listener {name} is not checked, because its allowedSources include the operator"
            );
            conditions.set_unknown(CONDITION_TYPE, Reason::NotChecked, text);
        }
        Some((Probe::Refused, _)) | None => {
            let text = "every listener with allowedSources refused a connection from the operator";
            conditions.set(CONDITION_TYPE, true, Reason::AsDeclared, text);
        }
    }
}

/// Returns the address of a ready pod if its admin port, which is open to everyone, answers.
async fn find_reachable_node(pods: &[Pod]) -> Option<IpAddr> {
    let is_serving = |pod: &&Pod| is_ready(pod) && pod.metadata.deletion_timestamp.is_none();
    let status = pods.iter().find(is_serving)?.status.as_ref()?;
    let node = status.pod_ip.as_ref()?.parse().ok()?;
    connect(SocketAddr::new(node, ADMIN_PORT))
        .await
        .map(|_| node)
}

async fn connect(address: SocketAddr) -> Option<TcpStream> {
    timeout(PROBE_TIMEOUT, TcpStream::connect(address))
        .await
        .ok()?
        .ok()
}

async fn probe(node: IpAddr, listener: &Listener, operator_namespace: &str) -> Probe {
    let Some(mut socket) = connect(SocketAddr::new(node, listener.container_port())).await else {
        return Probe::Refused;
    };
    let own = socket.local_addr().ok().map(|address| address.ip());
    // Only a list of networks reaches the node. If it closes the connection for any other listener,
    // it still has an earlier list, and no policy stopped the operator.
    if !listener.names_pods_as_sources() {
        // A node that admits a client sends a greeting, or waits for the client to speak first.
        match timeout(PROBE_TIMEOUT, socket.read(&mut [0])).await {
            Ok(Ok(0)) => return Probe::Refused,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionReset => return Probe::Refused,
            _ => {}
        }
    }
    let includes_operator = |source: &AllowedSource| {
        let network = source
            .network
            .as_ref()
            .and_then(|text| text.parse::<IpNet>().ok());
        source.namespace.as_deref() == Some(operator_namespace)
            || network
                .zip(own)
                .is_some_and(|(network, own)| network.contains(&own))
    };
    if listener.allowed_sources.iter().any(includes_operator) {
        Probe::Inconclusive
    } else {
        Probe::Admitted
    }
}
