//! The server side of inter-node TLS. Completes the handshake before tonic sees a connection, and
//! attaches the caller's identity to each request.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::{
    BufferedSocket, HTTP2_FRAME_BYTES, HTTP2_PING_INTERVAL, HTTP2_PING_TIMEOUT, HTTP2_WINDOW_BYTES,
    NodeTls, TLS_SEND_BUFFER_BYTES, format_error_chain, prepare_socket, verify,
};
use crate::identity::AuthenticatedPeer;
use util::LogLimiter;

/// TLS handshake timeout. A normal handshake takes milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent handshakes, at about 100 KiB each. Further connections wait in the kernel's
/// backlog.
const CONCURRENT_HANDSHAKES_MAX: usize = 256;
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval between log lines for rejected connections. Anyone who can reach the port can
/// cause them.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);

static REJECTION_LOG_LIMITER: LogLimiter = LogLimiter::new(REJECTION_LOG_INTERVAL);

/// Returns a gRPC server builder with the cluster's HTTP/2 window and keepalive settings. Use with
/// `serve_with_incoming(incoming(..))`.
pub fn grpc_server_builder() -> Server {
    Server::builder()
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES)
        .http2_keepalive_interval(Some(HTTP2_PING_INTERVAL))
        .http2_keepalive_timeout(Some(HTTP2_PING_TIMEOUT))
}

/// Accepts connections and runs TLS handshakes concurrently, so a slow client cannot block others.
/// The stream never ends; dropping it closes the listener.
pub fn accept_tls_connections(listener: TcpListener, tls: Arc<NodeTls>) -> IncomingTlsConnections {
    let (done, ready) = mpsc::channel(CONCURRENT_HANDSHAKES_MAX);
    tokio::spawn(run_accept_loop(listener, tls, done));
    IncomingTlsConnections {
        ready,
        shutdown: None,
    }
}

/// A stream of connections that have completed the TLS handshake.
#[derive(Debug)]
pub struct IncomingTlsConnections {
    ready: mpsc::Receiver<AcceptedTlsStream>,
    shutdown: Option<CancellationToken>,
}

impl IncomingTlsConnections {
    /// Aborts all accepted connections when `shutdown` is cancelled. Graceful shutdown waits for
    /// open streams, and some never end, so their clients must be forced to reconnect elsewhere.
    pub fn with_shutdown(self, shutdown: CancellationToken) -> IncomingTlsConnections {
        let shutdown = Some(shutdown);
        IncomingTlsConnections { shutdown, ..self }
    }
}

impl Stream for IncomingTlsConnections {
    type Item = Result<AcceptedTlsStream, io::Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let ready = self.ready.poll_recv(cx);
        ready.map(|io| {
            io.map(|mut io| {
                io.shutdown = self
                    .shutdown
                    .clone()
                    .map(|shutdown| Box::pin(shutdown.cancelled_owned()));
                Ok(io)
            })
        })
    }
}

async fn run_accept_loop(
    listener: TcpListener,
    tls: Arc<NodeTls>,
    done: mpsc::Sender<AcceptedTlsStream>,
) {
    let pending = Arc::new(Semaphore::new(CONCURRENT_HANDSHAKES_MAX));
    loop {
        let Ok(permit) = pending.clone().acquire_owned().await else {
            return;
        };
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = done.closed() => return,
        };
        match accepted {
            Ok((socket, address)) => {
                let address = crate::listen::unmap_ipv4_address(address);
                let (tls, done) = (tls.clone(), done.clone());
                tokio::spawn(async move {
                    let result =
                        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(socket, address, &tls))
                            .await;
                    drop(permit);
                    match result {
                        Ok(Ok(io)) => {
                            // If the server has stopped, the connection is dropped.
                            let _ = done.send(io).await;
                        }
                        Ok(Err(error)) => {
                            record_rejection("refused", address, &format_error_chain(&error));
                        }
                        Err(_) => {
                            let text = format!(
                                "TLS handshake timed out after {} s",
                                HANDSHAKE_TIMEOUT.as_secs()
                            );
                            record_rejection("slow", address, &text);
                        }
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection from another node; retrying");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Counts a failed connection and logs it, rate-limited.
fn record_rejection(reason: &'static str, address: SocketAddr, error: &str) {
    metrics::counter!("postroad_connections_refused_total", "why" => reason).increment(1);
    if let Some(withheld) = REJECTION_LOG_LIMITER.try_acquire(Instant::now()) {
        tracing::warn!(%address, error, withheld, "rejected a connection from another node");
    }
}

async fn handshake(
    socket: TcpStream,
    address: SocketAddr,
    tls: &NodeTls,
) -> io::Result<AcceptedTlsStream> {
    let mut stream = TlsAcceptor::from(tls.server_config())
        .accept(prepare_socket(socket)?)
        .await?;
    let (_, session) = stream.get_mut();
    session.set_buffer_limit(Some(TLS_SEND_BUFFER_BYTES));
    // The TLS verifier has already validated the certificate. Parse it again only to extract the
    // peer's identity.
    let identity = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first)
        .ok_or_else(|| io::Error::other("the peer sent no certificate"))
        .and_then(|cert| verify::certificate_identity(cert).map_err(io::Error::other))?;
    Ok(AcceptedTlsStream {
        stream,
        peer: AuthenticatedPeer { identity, address },
        shutdown: None,
    })
}

/// An accepted connection: its requests carry a [`AuthenticatedPeer`].
#[derive(Debug)]
pub struct AcceptedTlsStream {
    stream: TlsStream<BufferedSocket>,
    peer: AuthenticatedPeer,
    shutdown: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl Connected for AcceptedTlsStream {
    type ConnectInfo = AuthenticatedPeer;

    fn connect_info(&self) -> AuthenticatedPeer {
        self.peer.clone()
    }
}

impl AsyncRead for AcceptedTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // HTTP/2 always has a read pending, so cancellation always wakes the task.
        if let Some(shutdown) = &mut self.shutdown
            && shutdown.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for AcceptedTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
