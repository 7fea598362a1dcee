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

/// Bytes peeked per call. Most PROXY headers are smaller.
const PEEK_BYTES: usize = 512;

/// Where clients' addresses come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSource {
    /// The source of client addresses is explicitly configured.
    Configured(ClientAddress),
    /// The source is not configured, so network rules permit no client.
    Missing,
    /// Like [`AddressSource::Missing`], but clients that a network rule would permit get 4xx
    /// instead of 5xx. For relays that previously permitted those clients.
    MissingDefer,
}

/// How a peer's address was obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressOrigin {
    /// The socket's peer address, which is not a trusted proxy.
    Connection,
    /// From a trusted proxy's PROXY header.
    Header,
    /// The address of a trusted proxy that supplied no client address.
    Proxy,
    /// The address of a trusted proxy making a health check.
    Probe,
}

/// The remote address and local listener of a connection.
#[derive(Clone, Debug)]
pub(crate) struct PeerInfo {
    pub client: SocketAddr,
    pub origin: AddressOrigin,
    /// The listener's address.
    pub listener: Arc<str>,
    /// The listener's port.
    pub port: u16,
}

impl PeerInfo {
    /// Returns the address if it is the client's own. Network rules and per-source limits match
    /// against it.
    pub fn client_address(&self, source: AddressSource) -> Option<IpAddr> {
        let AddressSource::Configured(stated) = source else {
            return None;
        };
        let own = match stated {
            ClientAddress::Connection => self.is_client(),
            ClientAddress::ProxyProtocol => self.origin == AddressOrigin::Header,
            ClientAddress::Unknown => false,
        };
        own.then(|| self.client.ip())
    }

    /// Returns true if the address is not a trusted proxy's.
    fn is_client(&self) -> bool {
        matches!(
            self.origin,
            AddressOrigin::Connection | AddressOrigin::Header
        )
    }

    /// Returns the address for per-source session limits. An address from a PROXY header always
    /// counts, even if network rules ignore it.
    pub fn address_for_limits(&self, source: AddressSource) -> Option<IpAddr> {
        match self.origin {
            AddressOrigin::Header => Some(self.client.ip()),
            AddressOrigin::Connection => self.client_address(source),
            AddressOrigin::Proxy | AddressOrigin::Probe => None,
        }
    }

    /// Returns a refusal that names the missing `clientAddress` setting if a network rule would
    /// permit the client once that is configured. Otherwise returns `refusal` unchanged.
    pub fn explain_refusal(
        &self,
        source: AddressSource,
        catalog: &Catalog,
        sender: Option<&str>,
        refusal: Refusal,
    ) -> Refusal {
        let reply = match source {
            AddressSource::Configured(_) => return refusal,
            AddressSource::Missing => Reply::client_address_missing(),
            AddressSource::MissingDefer => Reply::client_address_deferred(),
        };
        let permitted = self.is_client()
            && refusal.reply.code == Reply::relay_denied().code
            && catalog
                .outbound_principal(self.client.ip(), sender)
                .is_some();
        if permitted {
            let reason = "networks permit nobody until EdgePool.spec.clientAddress is stated";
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
    #[error("it closed the connection at once")]
    Probe,
    #[error(transparent)]
    Malformed(#[from] InvalidProxyHeader),
    #[error("no PROXY protocol header came within {0:?}")]
    Late(Duration),
    #[error("the connection ended within the PROXY protocol header")]
    Cut,
}

/// Reads a PROXY header without consuming any bytes after it.
pub(crate) async fn read_proxy_header(
    socket: &mut TcpStream,
    time_limit: Duration,
) -> Result<Header, ProxyHeaderError> {
    let mut began = false;
    let header = async {
        let (mut parser, mut buf) = (Parser::default(), [0; PEEK_BYTES]);
        loop {
            // Treat an error as a reset: the peer is gone.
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
        let text = format!("no TLS handshake within {time_limit:?}");
        io::Error::new(io::ErrorKind::TimedOut, text)
    })??;
    buf.truncate(peeked);
    Ok(buf)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONNECTION: AddressSource = AddressSource::Configured(ClientAddress::Connection);
    const PROXY_PROTOCOL: AddressSource = AddressSource::Configured(ClientAddress::ProxyProtocol);
    const UNKNOWN: AddressSource = AddressSource::Configured(ClientAddress::Unknown);

    #[test]
    fn network_rules_and_limits_use_only_client_addresses() {
        for (source, origin, own, counted) in [
            (CONNECTION, AddressOrigin::Connection, true, true),
            (CONNECTION, AddressOrigin::Header, true, true),
            (CONNECTION, AddressOrigin::Proxy, false, false),
            (CONNECTION, AddressOrigin::Probe, false, false),
            (PROXY_PROTOCOL, AddressOrigin::Connection, false, false),
            (PROXY_PROTOCOL, AddressOrigin::Header, true, true),
            (PROXY_PROTOCOL, AddressOrigin::Proxy, false, false),
            (UNKNOWN, AddressOrigin::Connection, false, false),
            (UNKNOWN, AddressOrigin::Header, false, true),
            (
                AddressSource::Missing,
                AddressOrigin::Connection,
                false,
                false,
            ),
            (AddressSource::Missing, AddressOrigin::Header, false, true),
            (
                AddressSource::MissingDefer,
                AddressOrigin::Connection,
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
