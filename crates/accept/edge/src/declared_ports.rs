//! Opens and closes the ports that an EdgePool declares, on the IP addresses of the node's
//! command-line listeners. Pods do not need this: the operator passes them every port as a flag.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use resource::TlsMode;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::http::HttpState;
use crate::listen::{self, Listener};
use crate::node::EdgeNodeState;

/// Interval between attempts to bind a port that could not be opened.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A listen address, and whether the listener uses implicit TLS.
type AddressAndImplicitTls = (SocketAddr, bool);

/// Keeps listeners in sync with the config until the node drains. The command-line addresses in
/// `fixed` are never changed.
pub(crate) async fn reconcile_listeners(
    node: Arc<EdgeNodeState>,
    http: Arc<HttpState>,
    fixed: Vec<SocketAddr>,
    accepting: TaskTracker,
    sessions: TaskTracker,
) {
    let mut catalog = node.catalog.clone();
    let mut open: BTreeMap<AddressAndImplicitTls, JoinHandle<()>> = BTreeMap::new();
    let mut failed = BTreeSet::new();
    loop {
        let mut wanted = desired_listen_addresses(&node, &fixed);
        for (port, task) in std::mem::take(&mut open) {
            if wanted.remove(&port) {
                open.insert(port, task);
                continue;
            }
            // Stop accepting on this port. Its established sessions run in their own tasks and
            // continue.
            task.abort();
            let _ = task.await;
            tracing::info!(address = %port.0, "closed a listener that was removed from the configuration");
        }
        let warned = std::mem::take(&mut failed);
        for (address, implicit) in wanted {
            match rpc::listen::bind(address).and_then(TcpListener::from_std) {
                Ok(socket) => {
                    let listener = Listener::new(socket, implicit, http.clone());
                    let accept = listen::accept_loop(node.clone(), listener, sessions.clone());
                    open.insert((address, implicit), accepting.spawn(accept));
                    tracing::info!(%address, "opened a listener configured in the EdgePool");
                }
                Err(error) => {
                    failed.insert(address);
                    if !warned.contains(&address) {
                        tracing::warn!(%address, %error, "failed to open a listener configured in the EdgePool; check that the port is free and, if it is below 1024, that the process may bind to it");
                    }
                }
            }
        }
        tokio::select! {
            () = node.draining.cancelled() => return,
            Ok(()) = catalog.changed() => {}
            () = tokio::time::sleep(BIND_RETRY_INTERVAL), if !failed.is_empty() => {}
        }
    }
}

fn desired_listen_addresses(
    node: &EdgeNodeState,
    fixed: &[SocketAddr],
) -> BTreeSet<AddressAndImplicitTls> {
    let mut all = BTreeSet::new();
    for listener in node.settings().listeners {
        let (port, implicit) = (listener.declared_port, listener.tls == TlsMode::Implicit);
        if fixed.iter().any(|at| at.port() == port) || implicit && node.tls.is_none() {
            continue;
        }
        let on_port = |at: &SocketAddr| SocketAddr::new(at.ip(), port);
        let addresses: Vec<_> = fixed.iter().map(on_port).collect();
        all.extend(rpc::listen::skip_redundant_ipv4_addresses(&addresses).map(|at| (at, implicit)));
    }
    all
}
