//! One HTTP/1.1 connection to a receiver.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use delivery::http::{self, DialedConnection, Dialer, Forwarding, Url};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::RETRY_AFTER;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::response::Outcome;
use crate::{guard, now_ms};

/// Timeout for DNS lookup, TCP and TLS. Long enough to skip two unresponsive addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for the receiver to store a batch and respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for the response body. The status is used even if the body times out.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum response body bytes drained to keep the connection reusable.
const BODY_BYTES_MAX: usize = 16 * 1024;
/// Maximum age of a connection. Reconnecting picks up DNS changes.
const LIFETIME: Duration = Duration::from_secs(60);

/// An HTTP/1.1 connection to a webhook receiver. Closed on drop.
pub(crate) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Set if the peer is a proxy that forwards each request.
    forwarding: Option<Forwarding>,
    opened: Instant,
    /// The last response was read to its end.
    response_drained: bool,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Connection {
    /// Resolves the host once, and connects only if all its addresses pass the guard.
    pub async fn open(
        url: &Url,
        tls: &TlsConnector,
        dialer: Dialer<'_>,
        networks: &[IpNet],
    ) -> Result<Connection, String> {
        let open = async {
            let addresses = dialer.addresses(url).await;
            let addresses = addresses.map_err(|error| error.to_string())?;
            guard::check(&addresses, url.secure, networks)?;
            let dialed = dialer.connect(url, &addresses).await;
            let DialedConnection { socket, forwarding } =
                dialed.map_err(|error| error.to_string())?;
            // Ignore failure: the socket is only slower.
            let _ = socket.set_nodelay(true);
            if !url.secure {
                return Connection::handshake(socket, forwarding).await;
            }
            let advice = |reason: String| {
                reason.replace(
                    "the file that --tls-ca names or the Secret that `caSecretName` names",
                    "`ca.crt` of the sink's Secret",
                )
            };
            let stream = http::tls_handshake(tls, url, socket)
                .await
                .map_err(advice)?;
            Connection::handshake(stream, None).await
        };
        let opened = timeout(CONNECT_TIMEOUT, open).await;
        opened.map_err(|_| format!("cannot connect within {CONNECT_TIMEOUT:?}"))?
    }

    async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        forwarding: Option<Forwarding>,
    ) -> Result<Connection, String> {
        let (sender, driver) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(describe_error)?;
        Ok(Connection {
            sender,
            forwarding,
            opened: Instant::now(),
            response_drained: true,
            _driver: AbortOnDropHandle::new(tokio::spawn(driver)),
        })
    }

    pub fn is_reusable(&self) -> bool {
        self.response_drained && !self.sender.is_closed() && self.opened.elapsed() < LIFETIME
    }

    /// Sends one request. An error means that the connection broke.
    pub async fn send(&mut self, mut request: Request<Full<Bytes>>) -> Result<Outcome, String> {
        self.response_drained = false;
        if let Some(forwarding) = &self.forwarding {
            forwarding.apply(&mut request);
        }
        let exchange = async {
            self.sender.ready().await?;
            self.sender.send_request(request).await
        };
        let Ok(response) = timeout(RESPONSE_TIMEOUT, exchange).await else {
            let reason = format!("the receiver did not answer within {RESPONSE_TIMEOUT:?}");
            return Ok(Outcome::unavailable(&reason));
        };
        let (head, body) = response.map_err(describe_error)?.into_parts();
        // The body of this response may quote the credentials.
        if self.forwarding.is_some() && head.status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            let reason = "the proxy returned 407; check the user name and password in HTTP_PROXY";
            return Ok(Outcome::unavailable(reason));
        }
        let mut text = Vec::new();
        self.response_drained = timeout(BODY_TIMEOUT, read_body(body, &mut text))
            .await
            .unwrap_or(false);
        let retry_after = head
            .headers
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok());
        Ok(Outcome::from_response(
            head.status,
            retry_after,
            &text,
            now_ms(),
        ))
    }
}

/// Returns whether the body was read to its end.
async fn read_body(mut body: Incoming, into: &mut Vec<u8>) -> bool {
    while into.len() <= BODY_BYTES_MAX {
        match body.frame().await {
            None => return true,
            Some(Ok(frame)) => into.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Some(Err(_)) => break,
        }
    }
    false
}

fn describe_error(error: hyper::Error) -> String {
    match error.source() {
        Some(cause) => format!("the request failed: {error}: {cause}"),
        None => format!("the request failed: {error}"),
    }
}
