//! Outgoing HTTP connections: to token endpoints, webhook receivers and MTA-STS policy hosts.
//!
//! A caller resolves the host once with [`Dialer::addresses`], checks the addresses with
//! [`resource::address_scope`], and passes exactly those to [`Dialer::connect`].

mod dial;
mod proxy;
mod url;

use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use dial::{DialError, DialedConnection, Dialer, Forwarding};
pub use proxy::{InvalidProxy, Proxies};
pub use url::Url;

/// Performs the TLS handshake, verifying the URL's host name.
pub async fn tls_handshake(
    tls: &TlsConnector,
    url: &Url,
    socket: TcpStream,
) -> Result<TlsStream<TcpStream>, String> {
    let name = ServerName::try_from(url.host.clone());
    let name = name.map_err(|_| "its host has no name that a certificate could have")?;
    let stream = tls.connect(name, socket).await;
    stream.map_err(|error| {
        let mut failure = crate::connect::tls_failure::HandshakeFailure::from_io_error(&error);
        failure.strip_any_certificate_advice();
        format!("no TLS: {}", failure.text)
    })
}
