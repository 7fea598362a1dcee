//! Types shared by several resource kinds: references, pod templates and conditions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The only supported API version.
pub const API_VERSION: &str = "postroad.dev/v1alpha1";
/// Namespace of a resource that names none; namespaces are tenants.
pub const DEFAULT_NAMESPACE: &str = "default";
/// Class of mail whose RelayDomain names none, and of all inbound mail.
pub const DEFAULT_MAIL_CLASS: &str = "default";
/// The default cluster name.
pub const DEFAULT_CLUSTER_NAME: &str = "postroad";

/// The cluster that a resource belongs to. It cannot be changed later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterRef {
    /// Name of the RelayCluster.
    #[cfg_attr(feature = "kube", schemars(length(max = 63)))]
    pub name: String,
    /// Its namespace; the resource's own when absent. Pools live in their cluster's namespace.
    #[cfg_attr(feature = "kube", schemars(length(max = 63)))]
    pub namespace: Option<String>,
}

impl Default for ClusterRef {
    fn default() -> ClusterRef {
        ClusterRef {
            name: DEFAULT_CLUSTER_NAME.into(),
            namespace: None,
        }
    }
}

/// Names another object of the same namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub struct LocalRef {
    /// Name of the object.
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 253)))]
    pub name: String,
}

/// Additional pod settings. A field set on a pool overrides the cluster's. Kubernetes types are
/// passed through unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Template {
    /// Requests and limits of the container; absent: requests of 100m of CPU and 128Mi of memory.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::any_object"))]
    pub resources: Option<Value>,
    /// Labels of Kubernetes nodes that pods may run on.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::labels"))]
    pub node_selector: Option<BTreeMap<String, String>>,
    /// Taints that the pods tolerate.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::any_objects"))]
    pub tolerations: Option<Vec<Value>>,
    /// Which Kubernetes nodes and other pods the pods are placed near to, or away from.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::any_object"))]
    pub affinity: Option<Value>,
    /// How pods spread; absent: over zones and Kubernetes nodes, as far as there are enough.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::any_objects"))]
    pub topology_spread_constraints: Option<Vec<Value>>,
    /// Priority of the pods.
    #[cfg_attr(feature = "kube", schemars(length(max = 253)))]
    pub priority_class_name: Option<String>,
    /// Labels of the pods, beside the operator's own.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::labels"))]
    pub pod_labels: Option<BTreeMap<String, String>>,
    /// Annotations of the pods.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::labels"))]
    pub pod_annotations: Option<BTreeMap<String, String>>,
}

/// One aspect of an object's state, as `metav1.Condition`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// Type of the condition: `Ready`, `Accepted`, …
    #[serde(rename = "type")]
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 316)))]
    pub type_: String,
    /// Status of the condition.
    pub status: ConditionStatus,
    /// Generation of the spec that the condition is based on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0)))]
    pub observed_generation: Option<i64>,
    /// When `status` last changed (RFC 3339).
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::date_time"))]
    pub last_transition_time: String,
    /// Machine-readable reason, in one word.
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 1024)))]
    pub reason: String,
    /// Human-readable cause and remedy.
    #[cfg_attr(feature = "kube", schemars(length(max = 32768)))]
    pub message: String,
}

/// The status of a [`Condition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum ConditionStatus {
    /// The condition is met.
    True,
    /// The condition is not met.
    False,
    /// The condition has not been checked or cannot be determined.
    Unknown,
}

/// Hourly limits on mail accepted from clients, across all edge nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct HourlyLimits {
    /// Messages per hour; 0: no limit.
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 4294967295u32)))]
    pub messages_per_hour: u32,
    /// Recipients per hour; 0: no limit.
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 4294967295u32)))]
    pub recipients_per_hour: u32,
}

impl HourlyLimits {
    /// Returns true if no limit is set.
    pub(crate) fn is_none(&self) -> bool {
        *self == HourlyLimits::default()
    }
}

/// Limits shared by all delivery nodes. Mail over a limit waits in the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct SharedLimitsSpec {
    /// Open connections; 0: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 1000000)))]
    pub connections: Option<u32>,
    /// Messages per second; 0: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 1000000)))]
    pub messages_per_second: Option<u32>,
    /// Messages per hour, spread evenly; 0: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 4294967295u32)))]
    pub messages_per_hour: Option<u32>,
}

impl SharedLimitsSpec {
    /// Returns true if no limit is set.
    pub(crate) fn is_none(&self) -> bool {
        *self == SharedLimitsSpec::default()
    }
}

/// Whether an object is kept after the resource that declared it is removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum Retention {
    /// The object is kept.
    #[default]
    Retain,
    /// The object is deleted.
    Delete,
}
