//! How long a terminating edge node keeps accepting connections.

use serde::{Deserialize, Serialize};

use super::{EdgePoolSpec, ServiceType};

/// Longest `acceptSeconds`: the cluster autoscaler by default gives a pod ten minutes to end.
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

impl EdgePoolSpec {
    /// `drain.acceptSeconds`, or the default for the type of the Service.
    pub fn accept_seconds(&self) -> u32 {
        let default = match self.service.type_ {
            // Only kube-proxy has to notice.
            ServiceType::ClusterIP => 5,
            // External balancers need several failed health checks, and those of clouds check less
            // often.
            ServiceType::NodePort => 30,
            ServiceType::LoadBalancer => 60,
        };
        let declared = self.drain.and_then(|drain| drain.accept_seconds);
        declared.unwrap_or(default)
    }
}
