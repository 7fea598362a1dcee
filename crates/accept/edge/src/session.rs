//! Drives one `smtp::server::Session` over a socket. Policy decisions are in `decide.rs`, logins in
//! `login.rs` and mail checks in `checks.rs`.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use auth::Verification;
use bytes::BytesMut;
use message::ReversePath;
use policy::{Admission, Quota, VerificationModes};
use resource::{Account, ListenerSettings};
use smtp::server::{Answer, Output, Session};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep_until, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::append::IncomingMessage;
use crate::append_request::RecipientBudget;
use crate::block_lists::BlockListHit;
use crate::client::{AddressOrigin, PeerInfo};
use crate::log::SessionLog;
use crate::node::Node;
use crate::proxy;
use crate::quota::QuotaReservation;
use crate::tls::{self, NegotiatedTls};

mod checks;
mod decide;
mod feedback;
mod login;
mod null_sender;

/// Read buffer size, enough for a typical message in one system call.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// How long to wait for the client to close after our last reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// A plaintext or TLS stream.
type Transport = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// One SMTP session.
pub(crate) struct SessionDriver {
    node: Arc<Node>,
    socket: Transport,
    tls: Option<NegotiatedTls>,
    peer: PeerInfo,
    /// Settings of the listener that the client connected to.
    listener: Arc<ListenerSettings>,
    /// The authenticated account.
    account: Option<Arc<Account>>,
    /// The account being authenticated during a SCRAM exchange.
    pending_account: Option<Arc<Account>>,
    smtp: Session,
    /// The hostname used in our greeting.
    hostname: Arc<str>,
    /// Maximum message size in bytes.
    message_bytes_max: u64,
    /// The block lists that list the client. `None` until they are queried.
    block_list_hits: Option<Vec<BlockListHit>>,
    transaction: Transaction,
    input: BytesMut,
    /// Pending replies. Replies to pipelined commands are sent in one write (RFC 2920 section 3.2).
    output: Vec<u8>,
    /// The client has sent data.
    received_input: bool,
    /// The SMTP session was notified of the shutdown.
    shutdown_notified: bool,
}

/// State and policy decisions of the current mail transaction.
#[derive(Default)]
struct Transaction {
    return_path: Option<ReversePath>,
    /// The MT-PRIORITY value from MAIL, or 0 if absent.
    priority: i8,
    /// The client may relay.
    is_submission: bool,
    /// The client may relay with this return path, so it is not forged.
    owns_return_path: bool,
    /// The combined DMARC verification modes (off, report or enforce) of the recipients' domains.
    verification_modes: VerificationModes,
    /// SPF, DKIM and DMARC verification in progress. Moved to the inspection plan when the content
    /// starts.
    verification: Option<Box<Verification>>,
    /// The sender's hourly limits.
    quota: Option<Quota>,
    quota_reservation: Option<QuotaReservation>,
    /// The tenant, class and principal under which each accepted recipient is queued, in RCPT
    /// order.
    admissions: Vec<Admission>,
    /// The only recipient is a feedback (bounce or complaint) address.
    is_feedback: bool,
    recipient_budget: RecipientBudget,
    incoming: Option<IncomingMessage>,
}

/// Why the command loop returned.
enum LoopExit {
    /// The session has ended.
    Over,
    /// The TLS handshake comes next.
    StartTls,
}

impl SessionDriver {
    pub fn new(node: Arc<Node>, socket: TcpStream, peer: PeerInfo) -> SessionDriver {
        SessionDriver::from_stream(node, Either::Left(socket), None, peer)
    }

    /// Creates a session on an implicit TLS connection.
    pub fn over_tls(
        node: Arc<Node>,
        socket: Box<TlsStream<TcpStream>>,
        tls: NegotiatedTls,
        peer: PeerInfo,
    ) -> SessionDriver {
        SessionDriver::from_stream(node, Either::Right(socket), Some(tls), peer)
    }

    fn from_stream(
        node: Arc<Node>,
        socket: Transport,
        tls: Option<NegotiatedTls>,
        peer: PeerInfo,
    ) -> SessionDriver {
        let client = policy::Client {
            listener: node.listener(&peer),
            address: node.client_address(&peer),
            tls: tls.is_some(),
            account: None,
        };
        let config = node.smtp_config(&client);
        let message_bytes_max = config.message_bytes_max;
        let hostname = config.host.to_string().into();
        let smtp = match tls {
            None => Session::new(config, Instant::now()),
            Some(_) => Session::over_tls(config, Instant::now()),
        };
        SessionDriver {
            node,
            socket,
            tls,
            peer,
            listener: client.listener,
            account: None,
            pending_account: None,
            smtp,
            hostname,
            message_bytes_max,
            block_list_hits: None,
            transaction: Transaction::default(),
            input: BytesMut::new(),
            output: Vec::new(),
            received_input: false,
            shutdown_notified: false,
        }
    }

    /// Runs the session until either side ends it.
    pub async fn run(mut self) {
        let client = self.peer.client.ip();
        let ended = loop {
            match self.command_loop().await {
                // Box the handshake future to keep each session's own future small.
                Ok(LoopExit::StartTls) => match Box::pin(self.upgrade_to_tls()).await {
                    Ok(secured) => self = secured,
                    Err(error) => {
                        return tracing::info!(%client, %error, "the TLS handshake failed");
                    }
                },
                Ok(LoopExit::Over) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        // Health checks from load balancers and Kubernetes may disconnect abruptly.
        let probe = !self.received_input || self.peer.origin == AddressOrigin::Probe;
        if let Err(error) = &ended
            && probe
        {
            tracing::debug!(%error, "a probe ended");
        } else if let Err(error) = ended {
            let in_content = self.transaction.incoming.is_some();
            if in_content {
                tracing::info!(%client, %error, "the connection was lost within a message; nothing of it was accepted")
            } else {
                // Log at debug level, because health checks often disconnect abruptly outside a
                // message.
                tracing::debug!(%error, "SMTP session ended with an error")
            }
        }
    }

    /// Performs the handshake after STARTTLS, discarding unprocessed plaintext (RFC 3207 section
    /// 4.2).
    async fn upgrade_to_tls(mut self) -> io::Result<SessionDriver> {
        self.flush().await?;
        self.input.clear();
        let (Some(config), Either::Left(socket)) = (self.node.tls.clone(), self.socket) else {
            return Err(io::Error::other("STARTTLS twice, or without a certificate"));
        };
        let (stream, facts) =
            tls::accept(config, socket, self.node.config.handshake_timeout).await?;
        self.socket = Either::Right(stream);
        self.tls = Some(facts);
        self.smtp.answer(Answer::Secured, Instant::now());
        Ok(self)
    }

    /// Returns the client's current state for policy checks.
    fn client(&self) -> policy::Client {
        policy::Client {
            listener: self.listener.clone(),
            address: self.node.client_address(&self.peer),
            tls: self.tls.is_some(),
            // A login can still be aborted after the password check, and STARTTLS resets it.
            account: self
                .account
                .clone()
                .filter(|_| self.smtp.is_authenticated()),
        }
    }

    fn log(&self) -> SessionLog<'_> {
        SessionLog {
            peer: &self.peer,
            detail: self.node.log_addresses(),
        }
    }

    async fn command_loop(&mut self) -> io::Result<LoopExit> {
        // Reuse one timer: extending its deadline is lock-free, while creating or dropping one is
        // not.
        let mut timer = pin!(sleep_until(Instant::now().into()));
        loop {
            let output = self.smtp.drain();
            for refused in self.smtp.take_rejections() {
                let from = self.transaction.return_path.as_ref();
                self.log().command_refused(from, &refused);
            }
            match output {
                Output::Write(bytes) => self.output.extend_from_slice(&bytes),
                Output::Ask(question) => {
                    let answer = self.decide(question).await?;
                    self.smtp.answer(answer, Instant::now());
                }
                Output::Body(content) => {
                    self.flush().await?;
                    if let Some(incoming) = &mut self.transaction.incoming {
                        incoming.push(&content).await;
                    }
                }
                Output::Forget => self.transaction = Transaction::default(),
                Output::StartTls => return Ok(LoopExit::StartTls),
                Output::Close => {
                    self.flush().await?;
                    self.close().await?;
                    return Ok(LoopExit::Over);
                }
                Output::Wait(until) => {
                    self.flush().await?;
                    if !self.wait(until, timer.as_mut()).await? {
                        return Ok(LoopExit::Over);
                    }
                }
            }
        }
    }

    /// Waits for input, the session's deadline or shutdown. Returns false if the client
    /// disconnected.
    async fn wait(&mut self, until: Instant, mut timer: Pin<&mut Sleep>) -> io::Result<bool> {
        let due = self
            .transaction
            .incoming
            .as_ref()
            .and_then(IncomingMessage::flush_deadline);
        let until = due.map_or(until, |due| due.min(until));
        timer.as_mut().reset(until.into());
        self.input.reserve(READ_BUFFER_BYTES);
        tokio::select! {
            read = self.socket.read_buf(&mut self.input), if self.smtp.wants_read() => {
                match read {
                    Ok(0) => return Ok(false),
                    Ok(_) => {}
                    // Many clients close without `close_notify`. This is safe, since SMTP never
                    // uses end of stream as a delimiter.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                    Err(error) => return Err(error),
                }
                self.feed_input()?;
            }
            () = timer => {
                if let Some(incoming) = &mut self.transaction.incoming {
                    incoming.flush_if_due(Instant::now()).await;
                }
                self.smtp.tick(Instant::now());
            }
            () = self.node.draining.cancelled(), if !self.shutdown_notified => {
                self.shutdown_notified = true;
                self.smtp.answer(Answer::ShuttingDown, Instant::now());
            }
        }
        Ok(true)
    }

    /// Feeds buffered input to the SMTP session.
    fn feed_input(&mut self) -> io::Result<()> {
        let first = !std::mem::replace(&mut self.received_input, true);
        if first && proxy::begins_header(&self.input) {
            return Err(io::Error::other(proxy::UNTRUSTED_PROXY_MESSAGE));
        }
        self.smtp.feed(self.input.split().freeze(), Instant::now());
        Ok(())
    }

    /// Applies the configured greeting delay. Clients must wait for the greeting (RFC 5321 section
    /// 3.1). Early input is passed to the SMTP session, which rejects the client.
    async fn delay_greeting(&mut self) -> io::Result<()> {
        let pause = self.node.settings().greeting_pause;
        if pause.is_zero() {
            return Ok(());
        }
        self.input.reserve(READ_BUFFER_BYTES);
        tokio::select! {
            read = self.socket.read_buf(&mut self.input) => {
                if read? == 0 {
                    return Err(io::Error::other("the client left before the greeting"));
                }
                self.feed_input()?;
            }
            () = tokio::time::sleep(pause) => {}
            () = self.node.draining.cancelled() => {}
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        // Time out the write, so that a client that never reads cannot keep the session open longer
        // than an idle client.
        let written = timeout(smtp::limits::SERVER_TIMEOUT, async {
            self.socket.write_all(&self.output).await?;
            // TLS may still have buffered data.
            self.socket.flush().await
        })
        .await;
        self.output.clear();
        written.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                "the client does not read our replies",
            )
        })?
    }

    /// Shuts down the write side and waits briefly for the client to close, since a TCP reset could
    /// discard our last reply.
    async fn close(&mut self) -> io::Result<()> {
        self.socket.shutdown().await?;
        self.input.clear();
        let rest = async {
            while self.socket.read_buf(&mut self.input).await? > 0 {
                self.input.clear();
            }
            io::Result::Ok(())
        };
        timeout(LINGER_TIMEOUT, rest).await.unwrap_or(Ok(()))
    }
}
