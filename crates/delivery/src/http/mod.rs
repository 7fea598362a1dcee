//! Connections to URLs that tenants declare: token endpoints and webhook receivers.
//!
//! A caller resolves the host once, checks the addresses with [`resource::address_scope`], and connects to exactly those.

mod url;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use dns::Resolver;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use url::Url;

/// How long it may take to connect to one address: the next one may do better.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Addresses of a host that are tried: providers have several, and each may cost [`CONNECT_TIMEOUT`].
const ADDRESSES_MAX: usize = 4;

/// Resolves the host as the system does, because it may be a service of the same cluster.
pub async fn addresses(url: &Url, resolver: &Resolver) -> Result<Vec<IpAddr>, String> {
    match url.address() {
        Some(ip) => Ok(vec![ip]),
        None => resolver.declared(&url.host).await,
    }
}

/// Connects to the first of the addresses that answers.
pub async fn connect(url: &Url, addresses: &[IpAddr]) -> Result<TcpStream, String> {
    let mut why = String::from("it has no address");
    for ip in addresses.iter().take(ADDRESSES_MAX) {
        let connect = TcpStream::connect(SocketAddr::new(*ip, url.port));
        why = match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => format!("cannot connect: {}", crate::io_error::cause(&error)),
            Err(_) => "cannot connect: no answer".to_owned(),
        };
    }
    Err(why)
}

/// Does the TLS handshake for the URL's host name.
pub async fn secure(
    tls: &TlsConnector,
    url: &Url,
    socket: TcpStream,
) -> Result<TlsStream<TcpStream>, String> {
    let name = ServerName::try_from(url.host.clone());
    let name = name.map_err(|_| "its host has no name that a certificate could have")?;
    let stream = tls.connect(name, socket).await;
    stream.map_err(|error| format!("no TLS: {}", crate::tls::why_none_with_known(&error)))
}
