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

use crate::proxy::{Header, Malformed, Parser};

/// Bytes peeked per call. Most PROXY headers are smaller.
const PEEK_BYTES: usize = 512;

/// Where clients' addresses come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSource {
    /// The source is configured.
    Stated(ClientAddress),
    /// The source is not configured, so network rules permit no client.
    Missing,
    /// Like [`AddressSource::Missing`], but defers instead of rejecting. For relays that previously
    /// permitted their clients.
    MissingDefer,
}

/// How a peer's address was obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The socket's peer address, which is not a trusted proxy.
    Connection,
    /// From a trusted proxy's PROXY header.
    Header,
    /// The address of a trusted proxy that named no client.
    Proxy,
    /// The address of a trusted proxy making a health check.
    Probe,
}

/// The remote address and local listener of a connection.
#[derive(Clone, Debug)]
pub(crate) struct PeerInfo {
    pub client: SocketAddr,
    pub origin: Origin,
    /// The listener's address.
    pub listener: Arc<str>,
    /// The listener's port.
    pub port: u16,
}

impl PeerInfo {
    /// Returns the address if it is the client's own. Network rules and per-source limits match
    /// against it.
    pub fn own_address(&self, source: AddressSource) -> Option<IpAddr> {
        let AddressSource::Stated(stated) = source else {
            return None;
        };
        let own = match stated {
            ClientAddress::Connection => self.is_client(),
            ClientAddress::ProxyProtocol => self.origin == Origin::Header,
            ClientAddress::Unknown => false,
        };
        own.then(|| self.client.ip())
    }

    /// Returns true if the address is not a trusted proxy's.
    fn is_client(&self) -> bool {
        matches!(self.origin, Origin::Connection | Origin::Header)
    }

    /// Returns the address for per-source session limits. An address from a PROXY header always
    /// counts, even if network rules ignore it.
    pub fn counted_address(&self, source: AddressSource) -> Option<IpAddr> {
        match self.origin {
            Origin::Header => Some(self.client.ip()),
            Origin::Connection => self.own_address(source),
            Origin::Proxy | Origin::Probe => None,
        }
    }

    /// Replaces `refusal` with an explanation if a network rule would permit the client once the
    /// address source is configured.
    pub fn explain(
        &self,
        source: AddressSource,
        catalog: &Catalog,
        sender: Option<&str>,
        refusal: Refusal,
    ) -> Refusal {
        let reply = match source {
            AddressSource::Stated(_) => return refusal,
            AddressSource::Missing => Reply::client_address_missing(),
            AddressSource::MissingDefer => Reply::client_address_deferred(),
        };
        let permitted = self.is_client()
            && refusal.reply.code == Reply::relay_denied().code
            && catalog.outbound_for(self.client.ip(), sender).is_some();
        match permitted {
            true => {
                let reason = "networks permit nobody until EdgePool.spec.clientAddress is stated";
                Refusal::new(reply, reason)
            }
            false => refusal,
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
    Malformed(#[from] Malformed),
    #[error("no PROXY protocol header came within {0:?}")]
    Late(Duration),
    #[error("the connection ended within the PROXY protocol header")]
    Cut,
}

/// Reads a PROXY header without consuming any bytes after it.
pub(crate) async fn read_header(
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
                    // Unread data would make the close send a TCP reset and lose our reply.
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

    const CONNECTION: AddressSource = AddressSource::Stated(ClientAddress::Connection);
    const PROXY_PROTOCOL: AddressSource = AddressSource::Stated(ClientAddress::ProxyProtocol);
    const UNKNOWN: AddressSource = AddressSource::Stated(ClientAddress::Unknown);

    #[test]
    fn network_rules_and_limits_use_only_client_addresses() {
        for (source, origin, own, counted) in [
            (CONNECTION, Origin::Connection, true, true),
            (CONNECTION, Origin::Header, true, true),
            (CONNECTION, Origin::Proxy, false, false),
            (CONNECTION, Origin::Probe, false, false),
            (PROXY_PROTOCOL, Origin::Connection, false, false),
            (PROXY_PROTOCOL, Origin::Header, true, true),
            (PROXY_PROTOCOL, Origin::Proxy, false, false),
            (UNKNOWN, Origin::Connection, false, false),
            (UNKNOWN, Origin::Header, false, true),
            (AddressSource::Missing, Origin::Connection, false, false),
            (AddressSource::Missing, Origin::Header, false, true),
            (
                AddressSource::MissingDefer,
                Origin::Connection,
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
            assert_eq!(peer.own_address(source).is_some(), own, "{case}");
            assert_eq!(peer.counted_address(source).is_some(), counted, "{case}");
        }
    }
}
