//! How calls reach queue nodes: directly over mutual TLS, or through the operator's gateway.

use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use tokio::net::TcpStream;
use tonic::codegen::http::Uri;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};
use tonic::{Request, Status};
use tower::Service;

use super::{LocalNode, LocalNodes};
use crate::Role;
use crate::tls::{AddressError, Connector, NodeTls, endpoint};

/// A gRPC channel to one queue node, either direct or through the operator's gateway.
pub(crate) type Channel = InterceptedService<transport::Channel, Headers>;

/// The gRPC channel to one queue node and, optionally, in-process access to it.
#[derive(Clone)]
pub(crate) struct Link {
    pub(super) address: String,
    pub(super) channel: Channel,
    pub(super) local: Option<(LocalNodes, Role)>,
}

impl Link {
    /// Returns the queue node and this client's role, if the node runs in this process.
    pub(super) fn local(&self) -> Option<(Arc<dyn LocalNode>, Role)> {
        let (nodes, role) = self.local.as_ref()?;
        Some((nodes.get(&self.address)?, *role))
    }
}

/// The metadata that is added to every call. Direct calls have none.
#[derive(Clone, Default)]
pub(crate) struct Headers {
    fixed: Vec<(&'static str, AsciiMetadataValue)>,
    /// Shared by all clones, so that a new token reaches existing channels.
    authorization: Option<Arc<RwLock<AsciiMetadataValue>>>,
}

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in &self.fixed {
            request.metadata_mut().insert(*name, value.clone());
        }
        if let Some(shared) = &self.authorization {
            let value = shared.read();
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// Connects to a loopback port that can change.
#[derive(Clone)]
struct LoopbackPort(Arc<AtomicU16>);

impl Service<Uri> for LoopbackPort {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let port = self.0.load(Ordering::Relaxed);
        Box::pin(async move {
            if port == Gateway::NO_PORT {
                let text = "the port-forward is closed";
                return Err(io::Error::new(io::ErrorKind::NotConnected, text));
            }
            let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
            socket.set_nodelay(true)?;
            Ok(TokioIo::new(socket))
        })
    }
}

/// One user's connection to the operator's gateway, for one relay. Clones share the port and token.
#[derive(Clone)]
pub struct Gateway {
    channel: transport::Channel,
    headers: Headers,
    port: LoopbackPort,
}

impl Gateway {
    /// The header that names the RelayCluster, as `NAMESPACE/NAME`.
    pub const RELAY_HEADER: &str = "postroad-relay";
    /// The header that holds the client address of a queue node, or [`Gateway::ANY_NODE`].
    pub const NODE_HEADER: &str = "postroad-node";
    /// Placeholder address for the queue's Kubernetes Service, whose real address the client does
    /// not know.
    pub const ANY_NODE: &str = "any-node";
    /// The audience of tokens that only the gateway accepts.
    pub const AUDIENCE: &str = "postroad-gateway";
    /// Sentinel port meaning that the port-forward is closed. Calls then fail without connecting.
    pub const NO_PORT: u16 = 0;

    /// Creates an unencrypted client for the gateway on a loopback port. Must be called inside a
    /// tokio runtime.
    ///
    /// # Errors
    /// Fails if the relay name or token is not a valid header value.
    pub fn new(port: u16, relay: &str, token: &str) -> Result<Gateway, InvalidHeader> {
        let bearer = bearer(token)?;
        let relay = header("the relay's name", relay)?;
        let port = LoopbackPort(Arc::new(AtomicU16::new(port)));
        let endpoint = Endpoint::from_static("http://127.0.0.1");
        Ok(Gateway {
            channel: endpoint.connect_with_connector_lazy(port.clone()),
            headers: Headers {
                fixed: vec![(Self::RELAY_HEADER, relay)],
                authorization: Some(Arc::new(RwLock::new(bearer))),
            },
            port,
        })
    }

    /// Sets the port for later connections.
    pub fn set_port(&self, port: u16) {
        self.port.0.store(port, Ordering::Relaxed);
    }

    /// Sets the token for later calls.
    ///
    /// # Errors
    /// The token cannot be sent in a header.
    pub fn set_token(&self, token: &str) -> Result<(), InvalidHeader> {
        let value = bearer(token)?;
        if let Some(shared) = &self.headers.authorization {
            *shared.write() = value;
        }
        Ok(())
    }

    /// Limits all calls to a tenant, so that rights in that tenant's namespace are enough.
    ///
    /// # Errors
    /// The name cannot be sent in a header.
    pub fn set_tenant(&mut self, tenant: &str) -> Result<(), InvalidHeader> {
        let tenant = header("the tenant's name", tenant)?;
        self.headers
            .fixed
            .push((crate::identity::TENANT_HEADER, tenant));
        Ok(())
    }
}

/// A value that cannot be sent in a gRPC header.
#[derive(Debug, thiserror::Error)]
#[error("{what} is not valid: it must be one line of ASCII text")]
pub struct InvalidHeader {
    what: &'static str,
}

/// Why no channel to a node can be created.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChannelError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Header(#[from] InvalidHeader),
}

fn bearer(token: &str) -> Result<AsciiMetadataValue, InvalidHeader> {
    let mut value = header("the token", &format!("Bearer {token}"))?;
    value.set_sensitive(true);
    Ok(value)
}

fn header(what: &'static str, text: &str) -> Result<AsciiMetadataValue, InvalidHeader> {
    let value = text.parse().ok().filter(|_| text.is_ascii());
    value.ok_or(InvalidHeader { what })
}

pub(super) enum Route {
    Direct(Arc<NodeTls>),
    Gateway(Gateway),
}

impl Route {
    /// Creates a channel that connects on its first call.
    pub(super) fn channel(&self, address: &str) -> Result<Channel, ChannelError> {
        match self {
            Route::Direct(tls) => {
                let connector = Connector::new(tls.clone());
                let channel = endpoint(address)?.connect_with_connector_lazy(connector);
                Ok(Channel::new(channel, Headers::default()))
            }
            Route::Gateway(gateway) => {
                let Gateway {
                    channel,
                    mut headers,
                    ..
                } = gateway.clone();
                let node = header("the node's address", address)?;
                headers.fixed.push((Gateway::NODE_HEADER, node));
                Ok(Channel::new(channel, headers))
            }
        }
    }

    /// Returns the trusted CA bundle as PEM. Empty for a gateway connection.
    pub(super) fn ca_pem(&self) -> Vec<u8> {
        match self {
            Route::Direct(tls) => tls.ca_pem(),
            Route::Gateway(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clones_use_a_new_token_and_port() {
        let gateway = Gateway::new(Gateway::NO_PORT, "mail/postroad", "old").unwrap();
        let mut clone = gateway.clone();
        let closed = clone.port.call(Uri::default()).await.err().unwrap();
        assert_eq!(closed.kind(), io::ErrorKind::NotConnected);

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        gateway.set_port(listener.local_addr().unwrap().port());
        assert!(clone.port.call(Uri::default()).await.is_ok());

        gateway.set_token("new").unwrap();
        assert!(gateway.set_token("two\nlines").is_err());
        let request = Interceptor::call(&mut clone.headers, Request::new(())).unwrap();
        let sent = request.metadata().get("authorization").unwrap();
        assert_eq!(sent.to_str().unwrap(), "Bearer new");
    }
}
