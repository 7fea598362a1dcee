//! The accept loop: session limits, client identification, the choice of protocol and shutdown.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use message::Reply;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::either::Either;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::client::{self, PeerAddressOrigin, PeerInfo, ProxyHeaderError};
use crate::http::{self, HttpState};
use crate::node::EdgeNodeState;
use crate::permit::{ExceededSessionLimit, OWNERLESS_GRACE_PERIOD, SessionPermit};
use crate::proxy::{self, Header};
use crate::session::SmtpSessionHandler;
use crate::tls;

/// Pause after a failed accept, most likely from a lack of file descriptors, so that other
/// connections can close.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// How long a starting edge leaves connections in the backlog while it waits for the queue's format
/// version. Without it, the edge assumes the oldest format: no DSN, and one tenant per transaction.
/// A live queue node answers within milliseconds.
const QUEUE_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A listening socket.
pub(crate) struct Listener {
    socket: TcpListener,
    /// The listen address as text, for logs and for each message's origin metadata.
    name: Arc<str>,
    port: u16,
    /// The listener uses implicit TLS.
    implicit_tls: bool,
    http: Arc<HttpState>,
}

/// How one connection is served. The EdgePool can change a port's protocol at any time, so this is
/// decided for each connection.
struct ConnectionProtocol {
    implicit_tls: bool,
    /// The HTTP server, or `None` for SMTP.
    http: Option<Arc<HttpState>>,
}

impl Listener {
    pub fn new(socket: TcpListener, implicit: bool, http: Arc<HttpState>) -> Listener {
        let address = socket.local_addr().ok();
        let name = address.map(|address| address.to_string());
        Listener {
            socket,
            name: name.unwrap_or_default().into(),
            port: address.map_or(0, |address| address.port()),
            implicit_tls: implicit,
            http,
        }
    }
}

/// Accepts connections until the node shuts down. The listening socket is closed on return.
pub(crate) async fn accept_loop(
    node: Arc<EdgeNodeState>,
    listener: Listener,
    sessions: TaskTracker,
) {
    let reached = node.appender.queue.wait_for_topology(QUEUE_WAIT_TIMEOUT);
    // Continue even if the queue is unreachable. The node's readiness status reports that.
    let _ = node.draining.run_until_cancelled(reached).await;
    let accept = || node.draining.run_until_cancelled(listener.socket.accept());
    while let Some(accepted) = accept().await {
        match accepted {
            Ok((socket, client)) => admit_connection(&node, socket, client, &listener, &sessions),
            Err(error) => {
                tracing::warn!(%error, listener = %listener.name, "failed to accept a connection; if the error persists, raise the open file limit");
                tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
            }
        }
    }
}

fn admit_connection(
    node: &Arc<EdgeNodeState>,
    socket: TcpStream,
    client: SocketAddr,
    listener: &Listener,
    sessions: &TaskTracker,
) {
    let client = rpc::listen::unmap_ipv4_address(client);
    let settings = node.settings();
    let origin = if node.trusted_proxy_networks().contains(client.ip()) {
        PeerAddressOrigin::Proxy
    } else {
        PeerAddressOrigin::Connection
    };
    let peer = PeerInfo {
        client,
        origin,
        listener: listener.name.clone(),
        port: listener.port,
    };
    let declared = node.listener_settings(&peer);
    // No reply is sent, as with a NetworkPolicy, so that mail servers try again later.
    if !declared.admits(client.ip()) {
        metrics::counter!("postroad_refused_sessions_total", "limit" => "allowed_sources")
            .increment(1);
        return tracing::info!(%client, listener = %declared.name, "closed a connection from an address outside the listener's allowedSources");
    }
    let is_http = declared.is_http();
    let protocol = ConnectionProtocol {
        implicit_tls: listener.implicit_tls,
        http: is_http.then(|| listener.http.clone()),
    };
    let now = Instant::now();
    let safe_until = now + settings.greeting_pause + OWNERLESS_GRACE_PERIOD;
    let permit = (node.session_limiter).try_acquire(settings.connections, now, safe_until);
    let permit =
        permit.and_then(|permit| count_against_source_limit(node, permit, &peer, &protocol));
    let permit = match permit {
        Ok(permit) => permit,
        Err(exceeded) => return refuse_session(socket, client, exceeded, &protocol),
    };
    // Disable Nagle's algorithm: the client waits for each small reply, and the session already
    // batches its writes.
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(%error, %client, "client connection closed before the session started");
        return;
    }
    let evicted = permit.evicted.clone();
    let session = Box::pin(identify_client_and_run_session(
        node.clone(),
        socket,
        peer,
        protocol,
        permit,
    ));
    sessions.spawn(async move {
        if evicted.run_until_cancelled(session).await.is_none() {
            tracing::info!(
                %client,
                "closed a connection that had neither logged in nor named a sender, because the \
                 connection limit is reached"
            );
        }
    });
}

/// Counts the session against the per-source limit if the client's address is known. A trusted
/// HTTP proxy carries the requests of many clients, so only the total limit applies to it.
fn count_against_source_limit(
    node: &EdgeNodeState,
    mut permit: SessionPermit,
    peer: &PeerInfo,
    protocol: &ConnectionProtocol,
) -> Result<SessionPermit, ExceededSessionLimit> {
    if let Some(client) = peer.address_for_limits(node.address_source()) {
        let settings = node.settings();
        if protocol.http.is_none() || !settings.http.trusted_proxies.contains(client) {
            permit.count_for_source(client, settings.connections_per_source)?;
        }
    }
    Ok(permit)
}

async fn identify_client_and_run_session(
    node: Arc<EdgeNodeState>,
    mut socket: TcpStream,
    mut peer: PeerInfo,
    protocol: ConnectionProtocol,
    mut permit: SessionPermit,
) {
    if peer.origin == PeerAddressOrigin::Proxy {
        let header = client::read_proxy_header(&mut socket, node.config.proxy_header_timeout);
        let Some(header) = node.draining.run_until_cancelled(header).await else {
            return reply_and_close(socket, &Reply::shutting_down(), &protocol);
        };
        match header {
            Ok(Header::Client(client)) => {
                peer.client = client;
                // With chained proxies, the header may name another proxy.
                if !node.trusted_proxy_networks().contains(client.ip()) {
                    peer.origin = PeerAddressOrigin::Header;
                }
                permit = match count_against_source_limit(&node, permit, &peer, &protocol) {
                    Ok(permit) => permit,
                    Err(exceeded) => return refuse_session(socket, client, exceeded, &protocol),
                };
            }
            Ok(Header::Nobody) => {}
            Ok(Header::Local) => peer.origin = PeerAddressOrigin::Probe,
            Err(error) => return reject_missing_header(socket, &peer, &error, &protocol),
        }
    }
    metrics::counter!("postroad_sessions_total").increment(1);
    // A debug-level span is enough, because the user-facing log lines include the client's address
    // as a field of their own.
    let span = tracing::debug_span!("accept", client = %peer.client);
    let session = run_session(node.clone(), socket, peer, protocol, permit.into()).instrument(span);
    let _ = node.abort_sessions.run_until_cancelled(session).await;
}

async fn run_session(
    node: Arc<EdgeNodeState>,
    socket: TcpStream,
    peer: PeerInfo,
    protocol: ConnectionProtocol,
    permit: Arc<SessionPermit>,
) {
    let Some(config) = node.tls.clone().filter(|_| protocol.implicit_tls) else {
        return match &protocol.http {
            // Boxed, so that SMTP sessions do not carry the size of this future.
            Some(http) => {
                Box::pin(http::serve_connection(
                    http,
                    Either::Left(socket),
                    None,
                    peer,
                    permit,
                ))
                .await
            }
            None => {
                SmtpSessionHandler::new(node, socket, peer)
                    .run(permit)
                    .await
            }
        };
    };
    let client = peer.client.ip();
    let handshake = match client::peek_first_bytes(&socket, node.config.handshake_timeout).await {
        // A TCP health check sends nothing.
        Ok(first) if first.is_empty() => return,
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return,
        Ok(first) if proxy::begins_header(&first) => {
            Err(io::Error::other(proxy::UNTRUSTED_PROXY_MESSAGE))
        }
        // An HTTP method starts with a capital letter, which no TLS record type does.
        Ok(first) if protocol.http.is_some() && first[0].is_ascii_uppercase() => {
            metrics::counter!("postroad_tls_handshakes_failed_total").increment(1);
            tracing::info!(%client, "refused plain HTTP on an HTTPS listener; the client must use https://");
            return Box::pin(http::refuse_plain_http(socket)).await;
        }
        Ok(_) => tls::accept_tls(config, socket, node.config.handshake_timeout).await,
        Err(error) => {
            metrics::counter!("postroad_tls_handshakes_failed_total").increment(1);
            Err(error)
        }
    };
    match (handshake, &protocol.http) {
        (Ok((stream, facts)), Some(http)) => {
            Box::pin(http::serve_connection(
                http,
                Either::Right(stream),
                Some(facts),
                peer,
                permit,
            ))
            .await;
        }
        (Ok((stream, facts)), None) => {
            let session = SmtpSessionHandler::new_implicit_tls(node, stream, facts, peer);
            session.run(permit).await;
        }
        (Err(error), _) => tracing::info!(%client, %error, "TLS handshake with the client failed"),
    }
}

/// Closes a trusted proxy's connection that lacks a valid PROXY header.
fn reject_missing_header(
    socket: TcpStream,
    peer: &PeerInfo,
    error: &ProxyHeaderError,
    protocol: &ConnectionProtocol,
) {
    let (proxy, listener) = (peer.client, &peer.listener);
    if matches!(error, ProxyHeaderError::Probe) {
        return tracing::debug!(%proxy, %listener, "health check connection closed");
    }
    metrics::counter!("postroad_proxy_headers_missing_total").increment(1);
    tracing::warn!(
        %proxy, %listener, %error,
        "closed a connection without a valid PROXY protocol header, which is required from \
         addresses in proxyProtocol.trustedNetworks; enable the PROXY protocol on the proxy. \
          Until then, clients behind it can forge their IP address, so set `clientAddress: \
          Unknown` in the EdgePool"
    );
    // Tell a client waiting for the greeting what is wrong, so that it retries later.
    reply_and_close(socket, &Reply::proxy_header_missing(), protocol);
}

fn refuse_session(
    socket: TcpStream,
    client: SocketAddr,
    exceeded: ExceededSessionLimit,
    protocol: &ConnectionProtocol,
) {
    exceeded.count();
    let what = if protocol.http.is_some() {
        "HTTP connection"
    } else {
        "SMTP session"
    };
    tracing::info!(%client, limit = exceeded.as_str(), "{what} rejected: connection limit reached");
    reply_and_close(socket, &Reply::too_many_sessions(), protocol);
}

/// Writes one reply and closes, without a task: the socket buffer is empty, so the write never
/// blocks. With implicit TLS there is no reply, because it would need a handshake.
fn reply_and_close(socket: TcpStream, reply: &Reply, protocol: &ConnectionProtocol) {
    if protocol.implicit_tls {
        return;
    }
    let bytes = match protocol.http {
        Some(_) => [
            http::CONNECTION_REFUSED_RESPONSE,
            reply.text.as_bytes(),
            b"\n",
        ]
        .concat(),
        None => reply.to_bytes(),
    };
    if let Ok(mut socket) = socket.into_std() {
        // Best effort: the client is being rejected anyway.
        let _ = socket.write_all(&bytes);
        let _ = socket.shutdown(std::net::Shutdown::Write);
    }
}
