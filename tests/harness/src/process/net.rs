//! Loopback listeners.

use anyhow::{Result, bail};
use free_port::free_port;
use tokio::net::TcpListener;

/// Listens on a free port. Retries if another process takes the port before the bind.
pub(super) async fn listen_on_free_port() -> Result<TcpListener> {
    for _ in 0..20 {
        match TcpListener::bind(("127.0.0.1", free_port()?)).await {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
            bound => return Ok(bound?),
        }
    }
    bail!("twenty free ports were all taken before they could be bound")
}
