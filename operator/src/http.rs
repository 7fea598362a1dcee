//! Serves `/livez`, `/readyz` and `/metrics` over HTTP on every replica, leader or not.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use metrics_exporter_prometheus::PrometheusHandle;
use net::health::{Health, Readiness};
use tokio::net::TcpListener;

/// The operator's health and metrics endpoints. A replica is ready as soon as it listens.
struct OperatorHealth(PrometheusHandle);

impl Health for OperatorHealth {
    fn readiness(&self) -> Readiness {
        Readiness::default()
    }

    fn metrics(&self) -> String {
        self.0.render()
    }
}

/// Binds `address` and serves in the background until the process exits.
pub async fn serve(address: SocketAddr, metrics: PrometheusHandle) -> anyhow::Result<()> {
    let listener = rpc::listen::bind(address).and_then(TcpListener::from_std);
    let listener = listener.with_context(|| {
        format!("cannot listen on {address} for health and metrics; give another --admin-listen")
    })?;
    net::health::spawn(listener, Arc::new(OperatorHealth(metrics)));
    Ok(())
}
