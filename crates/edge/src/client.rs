//! Whose address a connection has: the client's own, or that of a proxy or a balancer, which no network may permit.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mail::Reply;
use policy::Refusal;
use resource::{Catalog, ClientAddress};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::proxy::{Header, Malformed, Parser};

/// Octets of a connection that are looked at in one call. Most headers are smaller.
const PEEK_BYTES: usize = 512;

/// Where clients' addresses come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSource {
    /// It is stated.
    Stated(ClientAddress),
    /// It must be stated first: until then networks permit nobody.
    Missing,
    /// As [`AddressSource::Missing`], for a relay whose clients were permitted before: they are asked to come again.
    MissingDefer,
}

/// What is known of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The connection has it, and no trusted proxy does.
    Connection,
    /// A trusted proxy named it.
    Header,
    /// It is that of a trusted proxy, which named nobody.
    Proxy,
    /// It is that of a trusted proxy, which looks whether we are well.
    Probe,
}

/// Who calls, and where.
#[derive(Clone, Debug)]
pub(crate) struct PeerInfo {
    pub client: SocketAddr,
    pub origin: Origin,
    /// The address that it came to.
    pub listener: Arc<str>,
    /// The port of that.
    pub port: u16,
}

impl PeerInfo {
    /// The address, if it is the client's own: what networks and bounds for each source are held against.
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

    /// The address is no trusted proxy's.
    fn is_client(&self) -> bool {
        matches!(self.origin, Origin::Connection | Origin::Header)
    }

    /// The address that sessions are counted by. What a trusted proxy names is a client's, whatever networks make of it.
    pub fn counted_address(&self, source: AddressSource) -> Option<IpAddr> {
        match self.origin {
            Origin::Header => Some(self.client.ip()),
            Origin::Connection => self.own_address(source),
            Origin::Proxy | Origin::Probe => None,
        }
    }

    /// What to say instead of `refusal` to a client whom a network would permit, if it were stated where addresses come from.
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

/// Why a trusted proxy's connection ends before its first session.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProxyHeaderError {
    /// It closed without a word, as balancers do that look whether a port is open.
    #[error("it closed the connection at once")]
    Probe,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("no PROXY protocol header came within {0:?}")]
    Late(Duration),
    #[error("the connection ended within the PROXY protocol header")]
    Cut,
}

/// Reads a header, and nothing of what follows it.
pub(crate) async fn read_header(
    socket: &mut TcpStream,
    time_limit: Duration,
) -> Result<Header, ProxyHeaderError> {
    let mut began = false;
    let header = async {
        let (mut parser, mut buf) = (Parser::default(), [0; PEEK_BYTES]);
        loop {
            // An error is a reset: nobody is there any more either.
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
                    // What is left unread would turn our reply into a reset.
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

/// The first octets of a client that begins with a TLS handshake, without taking them; none when it left.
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
