//! Determines whether a connection's address is the client's own or a proxy's. Network rules must
//! never match a proxy or load balancer.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use message::Reply;
use policy::Refusal;
use resource::{Catalog, ClientAddress};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::proxy::{Header, InvalidProxyHeader, Parser};

/// Number of bytes peeked from the socket at a time while reading a PROXY protocol header. Most
/// such headers are smaller.
const PROXY_HEADER_PEEK_BYTES: usize = 512;

/// Where clients' addresses come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAddressSource {
    /// The source of client addresses is explicitly configured.
    Configured(ClientAddress),
    /// The source of client addresses is not configured, so no client may relay on the basis of its
    /// network.
    Missing,
    /// Like [`ClientAddressSource::Missing`], but clients that a network rule would permit get 4xx
    /// instead of 5xx. For relays that previously permitted those clients.
    MissingDefer,
}

/// How a peer's address was obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerAddressOrigin {
    /// The socket's peer address, which is not a trusted proxy.
    Connection,
    /// From a trusted proxy's PROXY header.
    Header,
    /// The address of a trusted proxy that supplied no client address.
    Proxy,
    /// The address of a trusted proxy making a health check.
    Probe,
    /// There is no connection: a user of this machine submitted the mail with `sendmail`.
    Local,
}

/// The remote address and local listener of a connection.
#[derive(Clone, Debug)]
pub(crate) struct PeerInfo {
    pub client: SocketAddr,
    pub origin: PeerAddressOrigin,
    /// The listener's address.
    pub listener: Arc<str>,
    /// The listener's port.
    pub port: u16,
}

impl PeerInfo {
    /// Returns the address if it is the client's own. Network rules and per-source limits match
    /// against it.
    pub fn client_address(&self, source: ClientAddressSource) -> Option<IpAddr> {
        let ClientAddressSource::Configured(stated) = source else {
            return None;
        };
        let own = match stated {
            ClientAddress::Connection => self.has_real_client_address(),
            ClientAddress::ProxyProtocol => self.origin == PeerAddressOrigin::Header,
            ClientAddress::Unknown => false,
        };
        own.then(|| self.client.ip())
    }

    /// Returns true if the address is not a trusted proxy's.
    pub fn has_real_client_address(&self) -> bool {
        matches!(
            self.origin,
            PeerAddressOrigin::Connection | PeerAddressOrigin::Header
        )
    }

    /// Returns the address for per-source session limits. An address from a PROXY header always
    /// counts, even if network rules ignore it.
    pub fn address_for_limits(&self, source: ClientAddressSource) -> Option<IpAddr> {
        match self.origin {
            PeerAddressOrigin::Header => Some(self.client.ip()),
            PeerAddressOrigin::Connection => self.client_address(source),
            PeerAddressOrigin::Proxy | PeerAddressOrigin::Probe | PeerAddressOrigin::Local => None,
        }
    }

    /// Returns a refusal that names the missing `clientAddress` setting if a network rule would
    /// permit the client once that is configured. Otherwise returns `refusal` unchanged.
    pub fn explain_missing_address_setting(
        &self,
        source: ClientAddressSource,
        catalog: &Catalog,
        sender: Option<&str>,
        refusal: Refusal,
    ) -> Refusal {
        let reply = match source {
            ClientAddressSource::Configured(_) => return refusal,
            ClientAddressSource::Missing => Reply::client_address_missing(),
            ClientAddressSource::MissingDefer => Reply::client_address_deferred(),
        };
        let permitted = self.has_real_client_address()
            && refusal.reply.code == Reply::relay_denied().code
            && catalog
                .outbound_principal(self.client.ip(), sender)
                .is_some();
        if permitted {
            let reason = "relaying by IP address requires EdgePool.spec.clientAddress";
            Refusal::new(reply, reason)
        } else {
            refusal
        }
    }
}

/// Why no PROXY header could be read from a trusted proxy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProxyHeaderError {
    /// The peer closed without sending anything, as in a load balancer's TCP health check.
    #[error("the peer closed the connection without sending data")]
    Probe,
    #[error(transparent)]
    Malformed(#[from] InvalidProxyHeader),
    #[error("no PROXY protocol header received within {0:?}")]
    Late(Duration),
    #[error("connection closed before the end of the PROXY protocol header")]
    Cut,
}

/// Reads a PROXY header without consuming any bytes after it.
pub(crate) async fn read_proxy_header(
    socket: &mut TcpStream,
    time_limit: Duration,
) -> Result<Header, ProxyHeaderError> {
    let mut began = false;
    let header = async {
        let (mut parser, mut buf) = (Parser::default(), [0; PROXY_HEADER_PEEK_BYTES]);
        loop {
            // Treat a peek error like a closed connection: the peer is gone.
            let peeked = socket.peek(&mut buf).await.unwrap_or_default();
            if peeked == 0 {
                return Err(if began {
                    ProxyHeaderError::Cut
                } else {
                    ProxyHeaderError::Probe
                });
            }
            began = true;
            let (taken, header) = match parser.feed(&buf[..peeked]) {
                Ok(fed) => fed,
                Err(malformed) => {
                    // Drain the input first. Closing with unread data would send a TCP reset, and
                    // the peer could lose our reply.
                    let _ = socket.try_read(&mut buf);
                    return Err(malformed.into());
                }
            };
            let read = socket.read_exact(&mut buf[..taken]).await;
            read.map_err(|_| ProxyHeaderError::Cut)?;
            if let Some(header) = header {
                return Ok(header);
            }
        }
    };
    timeout(time_limit, header)
        .await
        .unwrap_or(Err(ProxyHeaderError::Late(time_limit)))
}

/// Peeks at the first bytes of an implicit TLS connection. Returns no bytes if the client
/// disconnected.
pub(crate) async fn peek_first_bytes(
    socket: &TcpStream,
    time_limit: Duration,
) -> io::Result<Vec<u8>> {
    let mut buf = vec![0; 16];
    let peeked = timeout(time_limit, socket.peek(&mut buf)).await;
    let peeked = peeked.map_err(|_| {
        let text = format!("TLS handshake timed out after {time_limit:?}");
        io::Error::new(io::ErrorKind::TimedOut, text)
    })??;
    buf.truncate(peeked);
    Ok(buf)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE_CONNECTION: ClientAddressSource =
        ClientAddressSource::Configured(ClientAddress::Connection);
    const SOURCE_PROXY_PROTOCOL: ClientAddressSource =
        ClientAddressSource::Configured(ClientAddress::ProxyProtocol);
    const SOURCE_UNKNOWN: ClientAddressSource =
        ClientAddressSource::Configured(ClientAddress::Unknown);

    #[test]
    fn network_rules_and_limits_use_only_client_addresses() {
        for (source, origin, own, counted) in [
            (SOURCE_CONNECTION, PeerAddressOrigin::Connection, true, true),
            (SOURCE_CONNECTION, PeerAddressOrigin::Header, true, true),
            (SOURCE_CONNECTION, PeerAddressOrigin::Proxy, false, false),
            (SOURCE_CONNECTION, PeerAddressOrigin::Probe, false, false),
            (
                SOURCE_PROXY_PROTOCOL,
                PeerAddressOrigin::Connection,
                false,
                false,
            ),
            (SOURCE_PROXY_PROTOCOL, PeerAddressOrigin::Header, true, true),
            (
                SOURCE_PROXY_PROTOCOL,
                PeerAddressOrigin::Proxy,
                false,
                false,
            ),
            (SOURCE_UNKNOWN, PeerAddressOrigin::Connection, false, false),
            (SOURCE_UNKNOWN, PeerAddressOrigin::Header, false, true),
            (
                ClientAddressSource::Missing,
                PeerAddressOrigin::Connection,
                false,
                false,
            ),
            (
                ClientAddressSource::Missing,
                PeerAddressOrigin::Header,
                false,
                true,
            ),
            (
                ClientAddressSource::MissingDefer,
                PeerAddressOrigin::Connection,
                false,
                false,
            ),
        ] {
            let peer = PeerInfo {
                client: "10.1.2.3:1025".parse().unwrap(),
                origin,
                listener: "".into(),
                port: 25,
            };
            let case = format!("{source:?} {origin:?}");
            assert_eq!(peer.client_address(source).is_some(), own, "{case}");
            assert_eq!(peer.address_for_limits(source).is_some(), counted, "{case}");
        }
    }
}
