//! How long a terminating edge node keeps accepting connections.

use serde::{Deserialize, Serialize};

/// Maximum `acceptSeconds`. By default, the cluster autoscaler gives a pod ten minutes to
/// terminate.
pub(super) const ACCEPT_SECONDS_MAX: u32 = 600;

/// Shutdown behaviour before `drainSeconds` starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Drain {
    /// How long a terminating pod still accepts connections, seconds, so that load balancers can
    /// notice. Absent: 5 for a ClusterIP Service, 30 for NodePort, 60 for LoadBalancer. Kubernetes
    /// only.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 600)))]
    pub accept_seconds: Option<u32>,
}
