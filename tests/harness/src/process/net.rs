//! Loopback listeners and a minimal HTTP client.

use anyhow::{Result, bail};
use free_port::free_port;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::wait::hang_timeout;

/// Sends a GET request to a loopback port and returns the raw response.
pub(super) async fn http_get(port: u16, path: &str) -> Result<String> {
    let exchange = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    };
    tokio::time::timeout(hang_timeout(), exchange).await?
}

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
