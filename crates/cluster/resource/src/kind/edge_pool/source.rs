//! The sources that may connect to a listener.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::encode::FieldErrorCollector;
use crate::validate::{NetworkError, parse_dns_label, parse_trusted_network};

/// Maximum allowed sources per listener: as many as a pool has trusted proxy networks.
pub(crate) const ALLOWED_SOURCES_MAX: usize = 64;

/// A network, or pods of one namespace, that may connect to a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [crate::kind::rules::SOURCE_IS_NETWORK_OR_PODS]))
)]
#[serde(rename_all = "camelCase", default)]
pub struct AllowedSource {
    /// A network in CIDR notation. Behind a proxy, this is the proxy's network, not its clients'.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 49)))]
    pub network: Option<String>,
    /// A namespace whose pods may connect. Kubernetes only; the network plugin must enforce
    /// NetworkPolicies.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub namespace: Option<String>,
    /// Labels that the pods of `namespace` must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::labels"))]
    pub pod_labels: Option<BTreeMap<String, String>>,
}

/// Validates a listener's sources, and returns the networks that its nodes admit. It returns none,
/// which admits everyone, if a source names pods, because a node does not know their addresses.
pub(crate) fn validate_allowed_sources(
    check: &mut FieldErrorCollector,
    field: &str,
    sources: &[AllowedSource],
) -> Vec<IpNet> {
    let mut networks = Vec::new();
    for (n, source) in check.enumerate_with_max_len(field, ALLOWED_SOURCES_MAX, sources) {
        let field = format!("{field}[{n}]");
        match (&source.network, &source.namespace, &source.pod_labels) {
            (Some(network), None, None) => match parse_trusted_network(network) {
                Err(NetworkError::OpenRelay(_)) => {
                    let text =
                        "/0 admits everyone; list narrower networks, or remove allowedSources";
                    check.add_error(format!("{field}.network"), text);
                }
                parsed => networks.extend(check.ok_or_record(&format!("{field}.network"), parsed)),
            },
            (None, Some(namespace), _) => {
                check.ok_or_record(&format!("{field}.namespace"), parse_dns_label(namespace));
            }
            _ => check.add_error(
                field,
                "set either network, or namespace with optional podLabels",
            ),
        }
    }
    if networks.len() < sources.len() {
        networks.clear();
    }
    networks
}
