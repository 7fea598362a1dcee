//! The node roles. Each is built from settings into a task with a readiness probe and a stop token.

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use config::{CatalogReceiver, machine_host_name};
use rpc::client::ClientConfig;
use rpc::{NodeTls, QueueClient};
use settings::ClientNode;
use terminal::Failure;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{health, shutdown};

mod block_lists;
mod bounces;
mod delivery;
mod edge;
pub mod own_mail;
mod pools;
mod queue;

pub use block_lists::watch_block_lists;
pub use delivery::{build_delivery_role, build_resolver, mail_loop_addresses, run_delivery};
pub use edge::{edge_config, run_edge, set_client_addresses, start_edge_role};
pub use pools::{build_further_pools_role, follow_delivery_pool};
pub use queue::{
    disk_bytes_per_second, disk_limit_bytes, log_retention, run_queue, segment_bytes,
    start_queue_role,
};

/// A node role (edge, queue or delivery) that runs as soon as its task is polled.
pub struct Role {
    /// The role's readiness probe.
    pub probe: ReadinessProbe,
    /// Cancelled to make the role shut down.
    pub stop: CancellationToken,
    /// Completes when the role has shut down or failed.
    pub task: Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>,
}

/// A role's readiness probe.
#[derive(Clone)]
pub struct ReadinessProbe {
    /// The role's display name.
    pub name: String,
    check: Arc<dyn Fn() -> Result<(), String> + Send + Sync>,
    /// The catalog that the role watches.
    declared: Option<CatalogReceiver>,
}

impl ReadinessProbe {
    /// Creates a probe. `check_ready` returns the reason if the role is not ready.
    pub fn new(
        name: impl Into<String>,
        check_ready: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) -> ReadinessProbe {
        ReadinessProbe {
            name: name.into(),
            check: Arc::new(check_ready),
            declared: None,
        }
    }

    /// Attaches the catalog that the role watches.
    fn with_catalog(self, declared: CatalogReceiver) -> ReadinessProbe {
        let declared = Some(declared);
        ReadinessProbe { declared, ..self }
    }

    /// Creates a probe from a boolean channel, with a fixed reason for not being ready.
    fn from_flag(
        name: impl Into<String>,
        ready: watch::Receiver<bool>,
        not_ready_reason: &'static str,
    ) -> ReadinessProbe {
        ReadinessProbe::new(name, move || {
            if *ready.borrow() {
                Ok(())
            } else {
                Err(not_ready_reason.into())
            }
        })
    }

    /// Returns `Ok` if the role is ready, or else the reason.
    pub fn check(&self) -> Result<(), String> {
        (self.check)()
    }

    /// Returns why the role still uses a previous config, if it does. The role may still be ready
    /// and handle mail as before.
    pub fn outdated_config_reason(&self) -> Option<String> {
        let declared = self.declared.as_ref()?.borrow();
        declared.as_ref()?.outdated_reason().map(str::to_owned)
    }
}

/// Runs a process with a single role.
async fn run_single_role(
    role: Role,
    admin: settings::AdminListen,
    metrics: metrics_exporter_prometheus::PrometheusHandle,
) -> Result<(), Failure> {
    health::serve(admin.admin_listen, vec![role.probe.clone()], metrics).await?;
    let name = role.probe.name.clone();
    shutdown::run_until_shutdown(vec![vec![role]], move || {
        tracing::info!(role = name, "the node is ready");
    })
    .await
}

fn new_queue_client(
    node: &ClientNode,
    tls: Arc<NodeTls>,
    name: &str,
) -> Result<QueueClient, Failure> {
    Ok(QueueClient::new(ClientConfig {
        endpoints: node.queue.clone(),
        tls,
        name: name.into(),
    }))
}

/// Loads a certificate, checks that it is for `role`, and starts watching its files.
pub fn load_certificate(dir: &Path, role: rpc::Role) -> Result<Arc<NodeTls>, Failure> {
    let tls = NodeTls::load(dir).map_err(Failure::failed)?;
    let found = tls.identity();
    if found.role != role {
        return Err(Failure::usage(format!(
            "the certificate in {} was issued for {found}, but this node requires the role {role}; create one with `postroad pki issue --role {role}`",
            dir.display()
        )));
    }
    let tls = Arc::new(tls);
    tls.spawn_reload_task();
    Ok(tls)
}

fn node_name(given: Option<&str>) -> String {
    given.map_or_else(machine_host_name, str::to_owned)
}
