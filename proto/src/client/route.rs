//! How calls reach queue nodes: directly over mutual TLS, or through the operator's gateway.

use std::sync::Arc;

use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};
use tonic::{Request, Status};

use super::{LocalNode, LocalNodes};
use crate::Role;
use crate::tls::{Connector, NodeTls, endpoint};

/// A connection to one queue node, by either route.
pub(crate) type Channel = InterceptedService<transport::Channel, Headers>;

/// The ways to one queue node.
#[derive(Clone)]
pub(crate) struct Link {
    pub(super) address: String,
    pub(super) channel: Channel,
    pub(super) local: Option<(LocalNodes, Role)>,
}

impl Link {
    /// The node, if it is open in this process, and the role in which it is called.
    pub(super) fn local(&self) -> Option<(Arc<dyn LocalNode>, Role)> {
        let (nodes, role) = self.local.as_ref()?;
        Some((nodes.get(&self.address)?, *role))
    }
}

/// The metadata that is added to every call. Direct calls have none.
#[derive(Clone, Default)]
pub(crate) struct Headers(Vec<(&'static str, AsciiMetadataValue)>);

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in &self.0 {
            request.metadata_mut().insert(*name, value.clone());
        }
        Ok(request)
    }
}

/// The operator's gateway, as one user calls it for one relay.
#[derive(Clone)]
pub struct Gateway {
    channel: transport::Channel,
    headers: Headers,
}

impl Gateway {
    /// The header that names the RelayCluster, as `NAMESPACE/NAME`.
    pub const RELAY_HEADER: &str = "postroad-relay";
    /// The header that holds the client address of a queue node, or [`Gateway::ANY_NODE`].
    pub const NODE_HEADER: &str = "postroad-node";
    /// Stands for the queue's Service, whose address the client does not know.
    pub const ANY_NODE: &str = "any-node";
    /// The audience of tokens that only the gateway accepts.
    pub const AUDIENCE: &str = "postroad-gateway";

    /// The gateway at a loopback port: the connection is not encrypted. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// The relay's name or the token cannot be sent in a header.
    pub fn new(port: u16, relay: &str, token: &str) -> Result<Gateway, String> {
        let mut bearer = header("the token", &format!("Bearer {token}"))?;
        bearer.set_sensitive(true);
        let relay = header("the relay's name", relay)?;
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}"));
        Ok(Gateway {
            channel: endpoint.map_err(|error| error.to_string())?.connect_lazy(),
            headers: Headers(vec![("authorization", bearer), (Self::RELAY_HEADER, relay)]),
        })
    }

    /// Limits all calls to a tenant, so that rights in that tenant's namespace are enough.
    ///
    /// # Errors
    /// The name cannot be sent in a header.
    pub fn set_tenant(&mut self, tenant: &str) -> Result<(), String> {
        let tenant = header("the tenant's name", tenant)?;
        self.headers
            .0
            .push((crate::identity::TENANT_HEADER, tenant));
        Ok(())
    }
}

fn header(what: &str, text: &str) -> Result<AsciiMetadataValue, String> {
    let value = text.parse().ok().filter(|_| text.is_ascii());
    value.ok_or_else(|| format!("{what} is not valid: it must be one line of ASCII text"))
}

pub(super) enum Route {
    Direct(Arc<NodeTls>),
    Gateway(Gateway),
}

impl Route {
    /// The channel connects at its first call.
    pub(super) fn channel(&self, address: &str) -> Result<Channel, String> {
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
                } = gateway.clone();
                let node = header("the node's address", address)?;
                headers.0.push((Gateway::NODE_HEADER, node));
                Ok(Channel::new(channel, headers))
            }
        }
    }

    /// The CA bundle in use. A client of the gateway has none.
    pub(super) fn ca_pem(&self) -> Vec<u8> {
        match self {
            Route::Direct(tls) => tls.ca_pem(),
            Route::Gateway(_) => Vec::new(),
        }
    }
}
