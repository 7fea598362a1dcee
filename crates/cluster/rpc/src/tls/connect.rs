//! The client side of inter-node TLS: a connector for tonic.

use std::error::Error;
use std::fmt::Write;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::http::Uri;
use tonic::transport::Endpoint;
use tower::Service;

use super::{
    BufferedSocket, HTTP2_FRAME_BYTES, HTTP2_PING_INTERVAL, HTTP2_PING_TIMEOUT, HTTP2_WINDOW_BYTES,
    NodeTls, TLS_SEND_BUFFER_BYTES, prepare_socket, verify,
};

/// Timeout for TCP connect and TLS handshake together. A dead address must not delay trying the
/// next one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a node's address cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The text is not a valid `host:port` address (URI authority).
    #[error("invalid address {0:?}: expected host:port")]
    Invalid(String),
    /// The address has a host but no port.
    #[error("missing port in address {0:?}: expected host:port")]
    NoPort(String),
}

/// Builds an endpoint for `host:port` with the cluster's HTTP/2 window and keepalive settings. Use
/// with `connect_with_connector_lazy(QueueTlsConnector::new(..))`. The scheme is `http` so that tonic does
/// not add its own TLS.
pub fn grpc_endpoint(address: &str) -> Result<Endpoint, AddressError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| AddressError::Invalid(address.to_owned()))?;
    if endpoint.uri().port_u16().is_none() {
        return Err(AddressError::NoPort(address.to_owned()));
    }
    Ok(endpoint
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES)
        .http2_keep_alive_interval(HTTP2_PING_INTERVAL)
        .keep_alive_timeout(HTTP2_PING_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// Connects to queue nodes of our cluster.
#[derive(Clone, Debug)]
pub struct QueueTlsConnector {
    tls: Arc<NodeTls>,
    name: Option<Arc<str>>,
}

impl QueueTlsConnector {
    /// Creates a connector that accepts any queue node of the cluster.
    pub fn new(tls: Arc<NodeTls>) -> QueueTlsConnector {
        QueueTlsConnector { tls, name: None }
    }

    /// Creates a connector that accepts only the queue node whose certificate has this name (its
    /// node ID).
    pub fn pinned_to_node(tls: Arc<NodeTls>, name: &str) -> QueueTlsConnector {
        QueueTlsConnector {
            tls,
            name: Some(name.into()),
        }
    }

    async fn connect(self, uri: Uri) -> io::Result<TokioIo<TlsStream<BufferedSocket>>> {
        let host = uri.host().unwrap_or_default();
        // An IPv6 literal has brackets in a URI, but not in a socket address.
        let bare_host = host.trim_start_matches('[').trim_end_matches(']');
        let port = uri.port_u16().unwrap_or_default();
        let attempt = async {
            let socket = prepare_socket(TcpStream::connect((bare_host, port)).await?)?;
            // rustls requires a server name, but it is neither checked nor sent.
            let name = ServerName::try_from("queue").map_err(io::Error::other)?;
            TlsConnector::from(self.tls.client_config())
                .connect(name, socket)
                .await
        };
        let mut stream = tokio::time::timeout(CONNECT_TIMEOUT, attempt)
            .await
            .unwrap_or_else(|_| {
                let text = format!("connection timed out after {} s", CONNECT_TIMEOUT.as_secs());
                Err(io::Error::new(io::ErrorKind::TimedOut, text))
            })
            .map_err(|e| {
                io::Error::new(
                    e.kind(),
                    format!(
                        "cannot connect to {host}:{port}: {}",
                        format_error_chain(&e)
                    ),
                )
            })?;
        if let Some(wanted) = &self.name {
            let found = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(<[_]>::first);
            let found = found.and_then(|cert| verify::certificate_identity(cert).ok());
            if found.as_ref().is_none_or(|id| id.name != **wanted) {
                let found = found.map_or_else(|| "nobody".to_owned(), |id| id.to_string());
                return Err(io::Error::other(format!(
                    "expected queue node {wanted} at {host}:{port}, but its certificate identifies {found}; check the queue node addresses"
                )));
            }
        }
        let (_, session) = stream.get_mut();
        session.set_buffer_limit(Some(TLS_SEND_BUFFER_BYTES));
        Ok(TokioIo::new(stream))
    }
}

impl Service<Uri> for QueueTlsConnector {
    type Response = TokioIo<TlsStream<BufferedSocket>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, io::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), io::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// Formats an error with its chain of causes, without duplicates. tonic's own "transport error" is
/// not informative.
pub fn format_error_chain(error: &(dyn Error + 'static)) -> String {
    let mut text = String::new();
    let mut refused = false;
    let mut next = Some(error);
    while let Some(error) = next {
        let one = error.to_string();
        if !text.contains(&one) {
            let separator = if text.is_empty() { "" } else { ": " };
            // Writing to a String cannot fail.
            let _ = write!(text, "{separator}{one}");
        }
        next = match error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
        {
            Some(inner) => Some(inner as &(dyn Error + 'static)),
            None => error.source(),
        };
        match next.and_then(|e| e.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::AlertReceived(_)) => refused = true,
            // Return our verifier's message without the rustls wrapper text.
            Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other))) => {
                return other.0.to_string();
            }
            _ => {}
        }
    }
    if refused {
        text.push_str(
            "; the peer rejected this client's certificate, see the peer's log for the reason",
        );
    }
    text
}
