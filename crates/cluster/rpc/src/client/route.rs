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

use super::{InProcessNodeRegistry, InProcessQueueNode};
use crate::Role;
use crate::tls::{AddressError, NodeTls, QueueTlsConnector, grpc_endpoint};

/// A gRPC channel to one queue node, either direct or through the operator's gateway.
pub(crate) type Channel = InterceptedService<transport::Channel, MetadataInterceptor>;

/// The gRPC channel to one queue node and, optionally, in-process access to it.
#[derive(Clone)]
pub(crate) struct QueueNodeLink {
    pub(super) address: String,
    pub(super) channel: Channel,
    /// The parts of `channel`, for calls that need more metadata on the same connection.
    parts: (transport::Channel, MetadataInterceptor),
    pub(super) in_process_node: Option<(InProcessNodeRegistry, Role)>,
}

impl QueueNodeLink {
    /// Creates a link that connects on its first call.
    pub(super) fn new(
        address: &str,
        transport: &QueueTransport,
        in_process_node: Option<(InProcessNodeRegistry, Role)>,
    ) -> Result<QueueNodeLink, ChannelError> {
        let parts = transport.create_channel(address)?;
        Ok(QueueNodeLink {
            address: address.to_owned(),
            channel: Channel::new(parts.0.clone(), parts.1.clone()),
            parts,
            in_process_node,
        })
    }

    /// Returns the channel, with its calls limited to `tenant` if there is one.
    pub(super) fn channel_for(&self, tenant: Option<&AsciiMetadataValue>) -> Channel {
        let (channel, mut headers) = self.parts.clone();
        let header = tenant.map(|tenant| (crate::identity::TENANT_HEADER, tenant.clone()));
        headers.fixed.extend(header);
        Channel::new(channel, headers)
    }

    /// Returns the queue node and this client's role, if the node runs in this process.
    pub(super) fn in_process_node(&self) -> Option<(Arc<dyn InProcessQueueNode>, Role)> {
        let (nodes, role) = self.in_process_node.as_ref()?;
        Some((nodes.get(&self.address)?, *role))
    }
}

/// The metadata that is added to every call. Direct calls have at most a tenant.
#[derive(Clone, Default)]
pub(crate) struct MetadataInterceptor {
    fixed: Vec<(&'static str, AsciiMetadataValue)>,
    /// The `authorization` header value (a bearer token). Shared by all clones, so that a new token
    /// reaches existing channels.
    authorization: Option<Arc<RwLock<AsciiMetadataValue>>>,
}

impl Interceptor for MetadataInterceptor {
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

/// A connector to the local port of a Kubernetes port-forward. The port number can change between
/// connections.
#[derive(Clone)]
struct LoopbackConnector(Arc<AtomicU16>);

impl Service<Uri> for LoopbackConnector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let port = self.0.load(Ordering::Relaxed);
        Box::pin(async move {
            if port == GatewayConnection::CLOSED_PORT_SENTINEL {
                let text = "the Kubernetes port-forward is closed";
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
pub struct GatewayConnection {
    channel: transport::Channel,
    headers: MetadataInterceptor,
    port: LoopbackConnector,
}

impl GatewayConnection {
    /// The header that names the RelayCluster, as `NAMESPACE/NAME`.
    pub const RELAY_CLUSTER_HEADER: &str = "postroad-relay";
    /// The header that holds the client address of a queue node, or
    /// [`GatewayConnection::ANY_NODE_ADDRESS`].
    pub const TARGET_NODE_HEADER: &str = "postroad-node";
    /// Placeholder address for the queue's Kubernetes Service, whose real address the client does
    /// not know.
    pub const ANY_NODE_ADDRESS: &str = "any-node";
    /// The audience of tokens that only the gateway accepts.
    pub const TOKEN_AUDIENCE: &str = "postroad-gateway";
    /// Sentinel port meaning that the port-forward is closed. Calls then fail without connecting.
    pub const CLOSED_PORT_SENTINEL: u16 = 0;

    /// Creates an unencrypted client for the gateway on a loopback port. Must be called inside a
    /// tokio runtime.
    ///
    /// # Errors
    /// Fails if the relay name or token is not a valid header value.
    pub fn new(port: u16, relay: &str, token: &str) -> Result<GatewayConnection, InvalidHeader> {
        let bearer = bearer_header_value(token)?;
        let relay = parse_header_value("relay name", relay)?;
        let port = LoopbackConnector(Arc::new(AtomicU16::new(port)));
        let endpoint = Endpoint::from_static("http://127.0.0.1");
        Ok(GatewayConnection {
            channel: endpoint.connect_with_connector_lazy(port.clone()),
            headers: MetadataInterceptor {
                fixed: vec![(Self::RELAY_CLUSTER_HEADER, relay)],
                authorization: Some(Arc::new(RwLock::new(bearer))),
            },
            port,
        })
    }

    /// Sets the local port-forward port that later connections to the gateway use.
    pub fn set_port(&self, port: u16) {
        self.port.0.store(port, Ordering::Relaxed);
    }

    /// Sets the token for later calls.
    ///
    /// # Errors
    /// The token cannot be sent in a header.
    pub fn set_token(&self, token: &str) -> Result<(), InvalidHeader> {
        let value = bearer_header_value(token)?;
        if let Some(shared) = &self.headers.authorization {
            *shared.write() = value;
        }
        Ok(())
    }

    /// Limits all calls to a tenant, so that rights in that tenant's namespace are enough.
    ///
    /// # Errors
    /// The name cannot be sent in a header.
    pub fn restrict_to_tenant(&mut self, tenant: &str) -> Result<(), InvalidHeader> {
        let tenant = parse_header_value("tenant name", tenant)?;
        self.headers
            .fixed
            .push((crate::identity::TENANT_HEADER, tenant));
        Ok(())
    }
}

/// A value that cannot be sent in a gRPC header.
#[derive(Debug, thiserror::Error)]
#[error("invalid {what}: expected a single line of ASCII text")]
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

fn bearer_header_value(token: &str) -> Result<AsciiMetadataValue, InvalidHeader> {
    let mut value = parse_header_value("token", &format!("Bearer {token}"))?;
    value.set_sensitive(true);
    Ok(value)
}

pub(super) fn parse_header_value(
    what: &'static str,
    text: &str,
) -> Result<AsciiMetadataValue, InvalidHeader> {
    let value = text.parse().ok().filter(|_| text.is_ascii());
    value.ok_or(InvalidHeader { what })
}

pub(super) enum QueueTransport {
    Direct(Arc<NodeTls>),
    Gateway(GatewayConnection),
}

impl QueueTransport {
    /// Creates a channel that connects on its first call.
    fn create_channel(
        &self,
        address: &str,
    ) -> Result<(transport::Channel, MetadataInterceptor), ChannelError> {
        match self {
            QueueTransport::Direct(tls) => {
                let connector = QueueTlsConnector::new(tls.clone());
                let channel = grpc_endpoint(address)?.connect_with_connector_lazy(connector);
                Ok((channel, MetadataInterceptor::default()))
            }
            QueueTransport::Gateway(gateway) => {
                let GatewayConnection {
                    channel,
                    mut headers,
                    ..
                } = gateway.clone();
                let node = parse_header_value("node address", address)?;
                headers
                    .fixed
                    .push((GatewayConnection::TARGET_NODE_HEADER, node));
                Ok((channel, headers))
            }
        }
    }

    /// Returns the trusted CA bundle as PEM. Empty for a gateway connection.
    pub(super) fn ca_pem(&self) -> Vec<u8> {
        match self {
            QueueTransport::Direct(tls) => tls.ca_pem(),
            QueueTransport::Gateway(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clones_use_a_new_token_and_port() {
        let gateway = GatewayConnection::new(
            GatewayConnection::CLOSED_PORT_SENTINEL,
            "mail/postroad",
            "old",
        )
        .unwrap();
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
