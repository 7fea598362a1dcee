//! Reports a node's readiness and metrics on the admin port.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusHandle;
use net::health::{HealthSource, ReadinessReport};
use settings::OptionalListenAddress;
use terminal::Failure;
use tokio::net::TcpListener;

use crate::role::ReadinessProbe;

/// Interval at which the metrics recorder discards old data.
const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

struct NodeHealth {
    probes: Vec<ReadinessProbe>,
    metrics: PrometheusHandle,
}

impl HealthSource for NodeHealth {
    /// The process is ready if all its roles are. An outdated configuration is only noted, because
    /// a node with its previous configuration is more useful than none.
    fn readiness(&self) -> ReadinessReport {
        let problems = self
            .probes
            .iter()
            .filter_map(|probe| Some(format!("{}: {}", probe.name, probe.check().err()?)))
            .collect();
        let outdated: BTreeSet<String> = self
            .probes
            .iter()
            .filter_map(ReadinessProbe::outdated_config_reason)
            .collect();
        let notes = outdated
            .iter()
            .map(|reason| format!("the previous configuration is in use: {reason}"))
            .collect();
        ReadinessReport { problems, notes }
    }

    fn metrics(&self) -> String {
        crate::telemetry::render_metrics(&self.metrics)
    }
}

/// Binds the admin port and serves readiness and metrics until the process exits. Returns the bound
/// address, or `None` if the listener is turned off.
pub async fn serve(
    listen: OptionalListenAddress,
    probes: Vec<ReadinessProbe>,
    metrics: PrometheusHandle,
) -> Result<Option<SocketAddr>, Failure> {
    let upkeep = metrics.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(METRICS_UPKEEP_INTERVAL).await;
            upkeep.run_upkeep();
        }
    });
    let Some(address) = listen.0 else {
        return Ok(None);
    };
    let listen_error = |error| {
        Failure::Failed(format!(
            "cannot listen on {address} for health checks and metrics: {error}; set --admin-listen to a different address or to `off`"
        ))
    };
    let listener = rpc::listen::bind(address).map_err(listen_error)?;
    let listener = TcpListener::from_std(listener).map_err(listen_error)?;
    let bound = listener.local_addr().map_err(listen_error)?;
    net::health::spawn_health_server(listener, Arc::new(NodeHealth { probes, metrics }));
    Ok(Some(bound))
}
