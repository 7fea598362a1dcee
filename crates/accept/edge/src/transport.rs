//! A client's connection, and how to notice without reading from it that the client has left.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::tls::TlsSocket;

/// How often a waiter looks for its client. Work that ends sooner is never interrupted, so a client
/// that only closes its sending side still gets its answer.
const DEPARTURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A plaintext or TLS stream.
pub(crate) type Transport = Either<TcpStream, TlsSocket>;

/// Returns true if the client has closed the connection, even if some of its data is unread.
pub(crate) fn is_closed(transport: &Transport) -> bool {
    let socket = match transport {
        Either::Left(socket) => socket,
        Either::Right(tls) => tls.get_ref().0.socket(),
    };
    let ready = socket.ready(Interest::READABLE).now_or_never();
    ready.is_some_and(|ready| ready.map_or(true, |ready| ready.is_read_closed()))
}

/// Runs `work`, but drops it and returns `None` once `has_left` says that its client has.
pub(crate) async fn unless_client_leaves<T>(
    work: Pin<&mut impl Future<Output = T>>,
    has_left: impl Fn() -> bool,
) -> Option<T> {
    let departure = async {
        loop {
            tokio::time::sleep(DEPARTURE_CHECK_INTERVAL).await;
            if has_left() {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        output = work => Some(output),
        () = departure => None,
    }
}

/// A transport that a request's handler can watch while the HTTP library reads and writes it. Both
/// run in one task, so the lock is never contended.
#[derive(Clone)]
pub(crate) struct SharedTransport(Arc<Mutex<Transport>>);

impl SharedTransport {
    pub fn new(transport: Transport) -> SharedTransport {
        SharedTransport(Arc::new(Mutex::new(transport)))
    }

    /// See [`is_closed`].
    pub fn is_closed(&self) -> bool {
        is_closed(&self.0.lock())
    }
}

impl AsyncRead for SharedTransport {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}

impl AsyncWrite for SharedTransport {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use test_support::DEADLINE;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_wait_ends_with_its_client_although_data_is_unread() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let server = Either::Left(listener.accept().await.unwrap().0);
        client.write_all(b"unread").await.unwrap();
        let has_left = || is_closed(&server);
        assert!(!has_left());
        drop(client);
        let never = pin!(std::future::pending::<()>());
        let wait = tokio::time::timeout(DEADLINE, unless_client_leaves(never, has_left));
        assert_eq!(wait.await, Ok(None));
    }
}
