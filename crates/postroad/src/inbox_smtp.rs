//! The SMTP server in front of an inbox, for `dev` and `inbox`.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use inbox::{Inbox, Summary};
use message::{Domain, Envelope, Host, Mailbox, Reply};
use smtp::server::{Answer, Config, Output, Question, Session};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const READ_BYTES: usize = 64 * 1024;
/// Delay after a failed accept, which usually indicates file descriptor exhaustion.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Decides what happens to the mail that the server receives.
pub trait Receiver: Send + Sync + 'static {
    /// Returns the response to RCPT.
    fn recipient(&self, _recipient: &Mailbox) -> Answer {
        Answer::Accept
    }

    /// Handles a complete message and returns the response.
    fn store(&self, envelope: &Envelope, content: Vec<u8>) -> impl Future<Output = Answer> + Send;
}

/// Accepts connections until the future is dropped.
pub async fn serve(listener: TcpListener, receiver: impl Receiver) {
    let (config, receiver) = (Arc::new(config()), Arc::new(receiver));
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (config, receiver) = (config.clone(), receiver.clone());
        // The delivery node reports and retries a broken connection.
        tokio::spawn(async move { serve_connection(socket, config, &*receiver).await.ok() });
    }
}

/// Stores a message. A failure is logged, and gives the reply that keeps the message queued.
pub async fn add(inbox: &Inbox, envelope: &Envelope, content: Vec<u8>) -> Result<Summary, Reply> {
    let stored = inbox::Envelope {
        sender: envelope.return_path.to_string(),
        recipients: envelope.recipients.iter().map(Mailbox::to_string).collect(),
    };
    inbox.add(stored, content).await.map_err(|error| {
        tracing::error!(%error, "cannot store a message in the inbox; it stays queued");
        Reply::try_again()
    })
}

/// Accepts whatever an edge with the default limits has accepted.
fn config() -> Config {
    let name = Domain::parse("inbox.catch.test").unwrap_or_else(|_| Domain::localhost());
    let mut config = Config::new(Host::Domain(name));
    // The relay adds header fields, and conversion makes content larger.
    config.message_bytes_max *= 4;
    config.header_bytes_max *= 4;
    config.received_max *= 2;
    // Every bounce on demand counts as an error.
    config.errors_max = u32::MAX;
    // The inbox sends no success notifications, so the relay must.
    config.disabled_extensions.push("DSN");
    config
}

async fn serve_connection(
    mut socket: TcpStream,
    config: Arc<Config>,
    receiver: &impl Receiver,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut session = Session::new(config, Instant::now());
    let (mut input, mut content) = (BytesMut::new(), Vec::new());
    loop {
        match session.drain() {
            Output::Write(bytes) => socket.write_all(&bytes).await?,
            Output::Body(bytes) => content.extend_from_slice(&bytes),
            Output::Forget => content = Vec::new(),
            Output::Ask(question) => {
                let answer = match question {
                    Question::Rcpt(recipient, _) => receiver.recipient(&recipient),
                    Question::Commit(commit) => {
                        let content = std::mem::take(&mut content);
                        receiver.store(&commit.envelope, content).await
                    }
                    _ => Answer::Accept,
                };
                session.answer(answer, Instant::now());
            }
            Output::Wait(until) => {
                input.reserve(READ_BYTES);
                let reading = socket.read_buf(&mut input);
                let read = tokio::time::timeout_at(until.into(), reading).await;
                match read.ok().transpose()? {
                    Some(0) => return Ok(()),
                    Some(_) => session.feed(input.split().freeze(), Instant::now()),
                    None => session.tick(Instant::now()),
                }
            }
            Output::StartTls | Output::Close => return Ok(()),
        }
    }
}
