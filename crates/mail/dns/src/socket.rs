//! The UDP socket that hickory sends queries through. It closes three gaps of hickory's own:
//!
//! - hickory does not connect its sockets, so it misses ICMP errors and waits for the full timeout
//!   when no server is listening.
//! - hickory discards responses without a question section and fails on those cut mid-record.
//! - hickory binds another socket for each retransmission. Each would take a file descriptor and
//!   give a forged response one more port to hit.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use hickory_resolver::net::runtime::{
    DnsUdpSocket, RuntimeProvider, TokioHandle, TokioRuntimeProvider, TokioTime,
};
use hickory_resolver::net::udp::MAX_RECEIVE_BUFFER_SIZE;
use hickory_resolver::proto::op::{Header, Message, Query};
use hickory_resolver::proto::serialize::binary::BinDecodable;
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;
use tokio::sync::OnceCell;

type IoFuture<T> = std::pin::Pin<Box<dyn Send + Future<Output = io::Result<T>>>>;

/// hickory's Tokio runtime, with a [`QuerySocket`] for UDP.
#[derive(Clone)]
pub(crate) struct QueryRuntime {
    tokio: TokioRuntimeProvider,
    query: Query,
    /// The one socket that all transmissions of the query use.
    socket: Arc<OnceCell<Arc<UdpSocket>>>,
}

impl QueryRuntime {
    /// Creates a runtime whose sockets expect responses to `query`.
    pub(crate) fn new(query: Query) -> QueryRuntime {
        let tokio = TokioRuntimeProvider::new();
        QueryRuntime {
            tokio,
            query,
            socket: Arc::default(),
        }
    }
}

impl RuntimeProvider for QueryRuntime {
    type Handle = TokioHandle;
    type Timer = TokioTime;
    type Udp = QuerySocket;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> TokioHandle {
        self.tokio.create_handle()
    }

    fn connect_tcp(
        &self,
        server: SocketAddr,
        local: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> IoFuture<Self::Tcp> {
        self.tokio.connect_tcp(server, local, timeout)
    }

    fn bind_udp(&self, local: SocketAddr, server: SocketAddr) -> IoFuture<QuerySocket> {
        let (query, shared) = (self.query.clone(), self.socket.clone());
        Box::pin(async move {
            let connect = || async {
                let socket = UdpSocket::bind(local).await?;
                socket.connect(server).await?;
                io::Result::Ok(Arc::new(socket))
            };
            let socket = shared.get_or_try_init(connect).await?.clone();
            Ok(QuerySocket { socket, query })
        })
    }
}

/// A connected UDP socket for one query.
pub(crate) struct QuerySocket {
    socket: Arc<UdpSocket>,
    query: Query,
}

impl QuerySocket {
    /// Copies `packet` to `buffer`, repaired if necessary, and returns its length.
    fn copy_repaired_packet(&self, packet: &[u8], buffer: &mut [u8]) -> usize {
        let repaired = repair_response_packet(packet, &self.query, buffer.len());
        let packet = repaired.as_deref().unwrap_or(packet);
        let length = packet.len().min(buffer.len());
        buffer[..length].copy_from_slice(&packet[..length]);
        length
    }
}

#[async_trait]
impl DnsUdpSocket for QuerySocket {
    type Time = TokioTime;

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let mut packet = [0; MAX_RECEIVE_BUFFER_SIZE];
        let mut packet = ReadBuf::new(&mut packet);
        let source = ready!(self.socket.poll_recv_from(cx, &mut packet))?;
        Poll::Ready(Ok((
            self.copy_repaired_packet(packet.filled(), buffer),
            source,
        )))
    }

    // Override the default `recv_from`, because Tokio's `poll_recv_from` is not woken by ICMP
    // errors.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let mut packet = vec![0; MAX_RECEIVE_BUFFER_SIZE];
        let (length, source) = self.socket.recv_from(&mut packet).await?;
        Ok((self.copy_repaired_packet(&packet[..length], buffer), source))
    }

    fn poll_send_to(
        &self,
        cx: &mut Context<'_>,
        packet: &[u8],
        _server: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_send(cx, packet)
    }
}

/// Rewrites a response that hickory would not accept, or returns `None` to leave it unchanged. The
/// ID is preserved, and hickory still checks it.
fn repair_response_packet(packet: &[u8], query: &Query, capacity: usize) -> Option<Vec<u8>> {
    let Header { metadata, counts } = Header::from_bytes(packet).ok()?;
    if !metadata.truncation && packet.len() <= capacity {
        if counts.queries > 0 {
            return None;
        }
        // A server that rejects a query may respond with only a header.
        let mut response = Message::from_vec(packet).ok()?;
        response.add_query(query.clone());
        let repaired = response.to_vec().ok()?;
        if repaired.len() <= capacity {
            return Some(repaired);
        }
    }
    // The response is truncated or too large for hickory's buffer. Drop its records, which may be
    // incomplete, so that it parses and the query is retried over TCP.
    let mut response = Message::new(metadata.id, metadata.message_type, metadata.op_code);
    response.metadata.truncation = true;
    response.add_query(query.clone());
    response.to_vec().ok()
}
