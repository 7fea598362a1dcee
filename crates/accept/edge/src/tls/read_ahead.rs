//! Reads a socket in large blocks on behalf of rustls, which asks for only 4 KiB at a time.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

/// Maximum bytes per system call: about four TLS records of the largest size.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// A socket with a read buffer. Unlike `BufReader`, it holds no buffer while it waits for the peer,
/// so an idle connection costs no memory.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    socket: TcpStream,
    unread: BytesMut,
}

impl ReadAhead {
    pub fn new(socket: TcpStream) -> ReadAhead {
        let unread = BytesMut::new();
        ReadAhead { socket, unread }
    }

    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_read_ready(cx))?;
        self.unread.reserve(READ_AHEAD_BYTES);
        poll_read_buf(Pin::new(&mut self.socket), cx, &mut self.unread)
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() && self.poll_fill(cx)?.is_pending() {
            self.unread = BytesMut::new();
            return Poll::Pending;
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn passes_all_bytes_and_frees_its_buffer_when_idle() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (mut peer, socket) = (peer.unwrap(), listener.accept().await.unwrap().0);
        let mut socket = ReadAhead::new(socket);
        let sent: Vec<u8> = (0..50_000_u32).flat_map(u32::to_be_bytes).collect();
        let mut received = vec![0; sent.len()];
        let read = async {
            for piece in received.chunks_mut(4093) {
                socket.read_exact(piece).await.unwrap();
            }
        };
        tokio::join!(peer.write_all(&sent), read).0.unwrap();
        assert!(received == sent);

        assert!(socket.read(&mut received).now_or_never().is_none());
        assert!(!socket.unread.try_reclaim(1), "the buffer is kept");
        drop(peer);
        assert_eq!(socket.read(&mut received).await.unwrap(), 0);
    }
}
