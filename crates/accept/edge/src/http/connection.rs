//! Serves the HTTP/1.1 requests of one connection: keep-alive, the idle timeout and shutdown.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::body::RequestBody;
use super::request::{close_after, respond};
use super::state::HttpState;
use crate::acceptance::MailClient;
use crate::client::PeerInfo;
use crate::permit::SessionPermit;
use crate::tls::NegotiatedTls;
use crate::transport::{SharedTransport, Transport};

/// How long a client has to read a response and send the header of its next request. Above the 60
/// seconds for which proxies commonly keep an idle connection, so that they close it first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum bytes of a request line and its header fields, and the size of the read buffer. Enough
/// for the recipients of a raw message in the query.
const REQUEST_HEAD_BYTES_MAX: usize = 64 << 10;
/// How long the rest of a refused body is read and dropped. Many clients send the whole body before
/// they read, and a TCP reset would discard our response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Lingering ends after this long without data.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The response to a connection that is refused before its request is read.
pub(crate) const CONNECTION_REFUSED_RESPONSE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\n\
    Retry-After: 1\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n";

/// What the request handler tells its connection.
struct ConnectionActivity {
    /// When the last response was ready. `None` while a request is being handled.
    idle_since: Option<Instant>,
    /// The client may still be sending the body of a refused request.
    has_unread_body: bool,
}

/// Serves requests until the client leaves, the connection is idle for too long, or the node
/// drains. A request in progress always gets its response.
pub(crate) async fn serve_connection(
    state: &HttpState,
    transport: Transport,
    tls: Option<NegotiatedTls>,
    peer: PeerInfo,
    permit: Arc<SessionPermit>,
) {
    let (node, mut socket) = (&state.node, SharedTransport::new(transport));
    let activity = Mutex::new(ConnectionActivity {
        idle_since: Some(Instant::now()),
        has_unread_body: false,
    });
    let service = service_fn(|request: Request<Incoming>| {
        let mut client = MailClient::new(node.clone(), peer.clone(), tls.clone());
        (client.permit, client.transport) = (Some(permit.clone()), Some(socket.clone()));
        let activity = &activity;
        async move {
            activity.lock().idle_since = None;
            let is_still_http = client.listener.is_http();
            let (head, body) = request.into_parts();
            let mut body = RequestBody::new(body);
            let mut response = respond(state, client, &head, &mut body).await;
            if !body.is_complete() || !is_still_http {
                close_after(&mut response);
            }
            *activity.lock() = ConnectionActivity {
                idle_since: Some(Instant::now()),
                has_unread_body: !body.is_complete(),
            };
            Ok::<_, Infallible>(response)
        }
    });
    {
        let connection = http1::Builder::new()
            // Without this, a disconnect would cancel the handler in the middle of a batch.
            .half_close(true)
            // `IDLE_TIMEOUT` covers the header, without a timer for each request.
            .header_read_timeout(None)
            .max_buf_size(REQUEST_HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(socket.clone()), service);
        let mut connection = pin!(connection);
        let mut draining = pin!(node.draining.cancelled());
        let mut idle_check = pin!(sleep(IDLE_TIMEOUT));
        let mut is_draining = false;
        loop {
            tokio::select! {
                biased;
                ended = &mut connection => {
                    if let Err(error) = ended {
                        tracing::debug!(%error, "HTTP connection ended with an error");
                        activity.lock().has_unread_body |= error.is_parse();
                    }
                    break;
                }
                () = &mut draining, if !is_draining => {
                    is_draining = true;
                    connection.as_mut().graceful_shutdown();
                }
                () = &mut idle_check => {
                    let now = Instant::now();
                    let deadline = activity.lock().idle_since.unwrap_or(now) + IDLE_TIMEOUT;
                    if deadline <= now {
                        return;
                    }
                    idle_check.as_mut().reset(deadline);
                }
            }
        }
    }
    if activity.into_inner().has_unread_body {
        let _ = timeout(LINGER_TIMEOUT, discard_input(&mut socket)).await;
    }
}

/// Answers a client that sent plain HTTP to an HTTPS listener. Its request is not parsed.
pub(crate) async fn refuse_plain_http(mut socket: TcpStream) {
    let text = "this port serves HTTPS; use an https:// address. If the request had an API key, it \
         was sent unencrypted and may have been exposed; replace it if others can read this \
         network\n";
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n\
         Content-Length: {}\r\n\r\n{text}",
        text.len()
    );
    let answer = async {
        if socket.write_all(response.as_bytes()).await.is_ok() && socket.shutdown().await.is_ok() {
            discard_input(&mut socket).await;
        }
    };
    let _ = timeout(LINGER_TIMEOUT, answer).await;
}

async fn discard_input(socket: &mut (impl AsyncRead + Unpin)) {
    let mut buffer = vec![0; REQUEST_HEAD_BYTES_MAX];
    while let Ok(Ok(1..)) = timeout(LINGER_IDLE_TIMEOUT, socket.read(&mut buffer)).await {}
}
