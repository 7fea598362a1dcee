//! Just enough SMTP for `smtp-source` and `smtp-sink`. Content stays as it is on the wire, with its
//! final dot.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Read buffer size. Fits a whole `bench` message.
const READ_BUFFER_BYTES: usize = 16 << 10;
/// Maximum concurrent connections to the next hop.
const NEXT_HOP_CONNECTIONS_MAX: usize = 20;
const ENVELOPE_COMMANDS: &[u8] =
    b"MAIL FROM:<sender@origin.test>\r\nRCPT TO:<someone@example.com>\r\nDATA\r\n";

/// A message whose client waits for the 250.
pub struct ReceivedMessage {
    pub content: Vec<u8>,
    pub durable: oneshot::Sender<()>,
}

pub async fn serve(listen: &str, to: mpsc::UnboundedSender<ReceivedMessage>) -> io::Result<()> {
    let listener = TcpListener::bind(listen).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(serve_session(stream, to.clone()));
    }
}

/// Serves one SMTP session, without pipelining.
async fn serve_session(
    mut client: TcpStream,
    to: mpsc::UnboundedSender<ReceivedMessage>,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    client.write_all(b"220 floor\r\n").await?;
    let mut command = Vec::with_capacity(READ_BUFFER_BYTES);
    loop {
        read_until(&mut client, &mut command, |it| it.ends_with(b"\r\n")).await?;
        if command.starts_with(b"QUIT") {
            return client.write_all(b"221 bye\r\n").await;
        }
        if command.starts_with(b"DATA") {
            client.write_all(b"354 go on\r\n").await?;
            let mut content = Vec::with_capacity(READ_BUFFER_BYTES);
            read_until(&mut client, &mut content, |it| it.ends_with(b"\r\n.\r\n")).await?;
            let (durable, synced) = oneshot::channel();
            let _ = to.send(ReceivedMessage { content, durable });
            synced.await.map_err(io::Error::other)?;
        }
        client.write_all(b"250 ok\r\n").await?;
    }
}

/// A pool of persistent connections to one server.
#[derive(Clone)]
pub struct NextHopClient(Arc<ConnectionPool>);

struct ConnectionPool {
    address: String,
    idle: Mutex<Vec<TcpStream>>,
    slots: Semaphore,
}

impl NextHopClient {
    pub fn new(address: &str) -> NextHopClient {
        NextHopClient(Arc::new(ConnectionPool {
            address: address.to_owned(),
            idle: Mutex::default(),
            slots: Semaphore::new(NEXT_HOP_CONNECTIONS_MAX),
        }))
    }

    /// Sends a message in the background. On failure the message is dropped, and `bench` sees it as
    /// missing.
    pub fn send(&self, content: Vec<u8>) {
        let pool = self.0.clone();
        tokio::spawn(async move {
            if let Err(error) = pool.send(&content).await {
                eprintln!("cannot send a message to {}: {error}", pool.address);
            }
        });
    }
}

impl ConnectionPool {
    async fn send(&self, content: &[u8]) -> io::Result<()> {
        let _slot = self.slots.acquire().await;
        let idle = || self.idle.lock();
        let kept = idle().pop();
        let mut server = match kept {
            Some(server) => server,
            None => self.connect().await?,
        };
        send_and_wait(&mut server, ENVELOPE_COMMANDS, 3).await?;
        send_and_wait(&mut server, content, 1).await?;
        idle().push(server);
        Ok(())
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        let mut server = TcpStream::connect(&self.address).await?;
        server.set_nodelay(true)?;
        send_and_wait(&mut server, b"", 1).await?;
        send_and_wait(&mut server, b"HELO floor\r\n", 1).await?;
        Ok(server)
    }
}

/// Sends `text` and waits for `replies` single-line SMTP replies.
async fn send_and_wait(server: &mut TcpStream, text: &[u8], replies: usize) -> io::Result<()> {
    server.write_all(text).await?;
    let complete = |it: &[u8]| it.iter().filter(|byte| **byte == b'\n').count() >= replies;
    read_until(server, &mut Vec::with_capacity(256), complete).await
}

async fn read_until(
    from: &mut TcpStream,
    buffer: &mut Vec<u8>,
    complete: impl Fn(&[u8]) -> bool,
) -> io::Result<()> {
    buffer.clear();
    while !complete(buffer) {
        if from.read_buf(buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}
