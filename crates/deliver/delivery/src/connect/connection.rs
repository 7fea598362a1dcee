//! Drives one `smtp::client::Session` over one socket. Anything that the session needs to know
//! about messages is requested from the caller.

use std::fmt;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use resource::{CaBundle, TlsPolicy};
use smtp::client::{
    Answer, Config, Output, Question, SendAheadFailure, Session, SessionFailure, Stage,
    Transaction, TransactionOutcome,
};
use smtp::extension::Extensions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout_at;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tokio_util::io::{poll_read_buf, poll_write_buf};
use util::os_error;

use crate::attempt::AttemptInfo;
use crate::clock::now;
use crate::connect::hello;
use crate::connect::login::ResolvedLogin;
use crate::connect::source::{self, ConnectError, SourceConnector, SourceDown};
use crate::connect::tls::{ClientCertificate, NextHopTls, TlsStreamWithDescription};
use crate::route::Hop;

/// Read buffer size. Enough for a full pipeline of replies.
const READ_BUFFER_BYTES: usize = 4 * 1024;
/// Output is buffered up to this size, so that a small message and its final dot go out in one
/// write.
const WRITE_BUFFER_BYTES: usize = 32 * 1024;
/// Maximum bytes of each write shown in trace logs.
const TRACE_BYTES_MAX: usize = 200;
/// How long to keep reading after a failed write. Any earlier reply is already in the socket
/// buffer.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum lifetime of a plaintext fallback connection after TLS failed. Twice the handshake
/// timeout.
const PLAINTEXT_FALLBACK_MAX: Duration = Duration::from_secs(60);

/// An event from the SMTP session that the caller must handle.
#[derive(Debug)]
pub(crate) enum SmtpSessionEvent {
    /// The SMTP session needs input from the caller, who supplies it now or later with
    /// `answer_session_question`.
    Ask(Question),
    /// A transaction completed.
    Done(TransactionOutcome),
    /// The session ended without a transaction.
    Broken(SessionFailure),
    /// The host accepted STARTTLS. The caller must call [`Connection::start_tls`].
    StartTls,
    /// The caller's `interrupt` future completed.
    Interrupted,
    /// The connection is closed and should be dropped.
    Closed,
}

/// A connection to a next hop.
pub(crate) struct Connection {
    session: Session,
    socket: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    read_buffer: BytesMut,
    write_buffer: BytesMut,
    write_timeout: Duration,
    opened: Instant,
    /// The configured source address, or else the local IP address.
    source_address: String,
    /// The remote host.
    pub(crate) hop: Hop,
    /// Time taken to establish the TCP connection, in milliseconds.
    pub(crate) connect_ms: u32,
    /// TLS version, cipher and whether the certificate was verified. Empty for plaintext.
    pub(crate) tls: String,
    /// The CA bundles in effect when the connection was opened.
    pub(crate) ca_bundles: Vec<CaBundle>,
    /// The node's pool when the connection was opened. The host knows it by that pool's name.
    pub(crate) pool: String,
    /// Why TLS failed although the host offers it. Otherwise empty.
    pub(crate) tls_failure: String,
    /// Why the connection uses plaintext, if that is worth reporting. Otherwise empty.
    pub(crate) plaintext_reason: &'static str,
    /// The credentials used to authenticate.
    pub(crate) login: Option<ResolvedLogin>,
    /// Whether to keep writes out of trace logs, because they may contain a password.
    redact_writes: bool,
    /// Whether this connection has delivered a message.
    pub(crate) has_delivered: bool,
    /// Whether the host accepted the latest complete message, and did so quickly.
    pub(crate) accepts_promptly: bool,
    /// Whether this connection may carry another item after the current one.
    pub(crate) may_take_item_early: bool,
    /// How many messages count towards this connection's limit. An item is one message, unless it
    /// has unsubscribe links, in which case each recipient's copy is one.
    pub(crate) message_count: usize,
}

/// Formats only the remote host. The buffers are omitted because they may contain a password.
impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Connection");
        fields.field("hop", &self.hop).finish_non_exhaustive()
    }
}

/// Why a connection could not be established, with a human-readable message.
#[derive(Debug)]
pub(crate) enum OpenConnectionError {
    /// The host is unreachable.
    Unreachable(String),
    /// The source address is unusable, so no host can be reached from it.
    SourceDown(SourceDown),
    /// The host was reached, but the TLS handshake failed.
    Tls(String),
}

/// Why STARTTLS did not secure a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartTlsError {
    #[error("internal error: tried STARTTLS on a connection that already uses TLS")]
    Nested,
    #[error(transparent)]
    Tls(#[from] crate::connect::tls::TlsError),
}

impl Connection {
    /// Connects to a host, including the handshake for implicit TLS.
    ///
    /// # Errors
    /// The connection or handshake failed or timed out.
    pub(crate) async fn open(
        hop: Hop,
        source: Option<&SourceConnector<'_>>,
        config: Arc<Config>,
        connect: Duration,
        login: Option<&ResolvedLogin>,
        tls: &NextHopTls,
    ) -> Result<Connection, OpenConnectionError> {
        let start = now();
        let socket = match source::connect(source, hop.address, connect).await {
            Ok(socket) => socket,
            Err(ConnectError::SourceDown(error)) => {
                return Err(OpenConnectionError::SourceDown(error));
            }
            Err(error) => {
                return Err(OpenConnectionError::Unreachable(format!(
                    "cannot connect to {} [{}]: {error}",
                    hop.host, hop.address
                )));
            }
        };
        // Writes are already buffered, so Nagle's algorithm would only add delay. A failure here
        // only costs speed.
        let _ = socket.set_nodelay(true);
        let write_timeout = config.timeouts.block;
        let connect_ms = saturating_millis(now() - start);
        let redact_writes = config.login.is_some();
        let source = match source {
            Some(connector) => Ok(connector.source.address),
            None => socket.local_addr().map(|own| own.ip().to_canonical()),
        };
        let source_address = source.map(|ip| ip.to_string()).unwrap_or_default();
        let config = hello::with_local_address(&socket, config);
        let (session, socket, tls) = match hop.tls {
            TlsPolicy::Implicit => {
                let client_certificate = login.and_then(|login| login.certificate.as_ref());
                let secured = tls.handshake(&hop, client_certificate, socket).await;
                let (socket, tls) =
                    secured.map_err(|error| OpenConnectionError::Tls(error.to_string()))?;
                (
                    Session::with_implicit_tls(config, now()),
                    Either::Right(socket),
                    tls,
                )
            }
            _ => {
                let session = Session::new(config, now());
                (session, Either::Left(socket), String::new())
            }
        };
        let (read, write_buffer) = (BytesMut::new(), BytesMut::new());
        Ok(Connection {
            session,
            socket,
            read_buffer: read,
            write_buffer,
            write_timeout,
            opened: start,
            source_address,
            hop,
            connect_ms,
            tls,
            ca_bundles: Vec::new(),
            pool: String::new(),
            tls_failure: String::new(),
            plaintext_reason: "",
            login: login.cloned(),
            redact_writes,
            has_delivered: false,
            accepts_promptly: false,
            may_take_item_early: false,
            message_count: 0,
        })
    }

    /// The first non-SMTP line that the peer sent. Log it, but never show it to tenants.
    pub(crate) fn first_non_smtp_line(&self) -> Option<&str> {
        self.session.non_reply_line()
    }

    /// Returns the SMTP extensions that the host advertised.
    pub(crate) fn extensions(&self) -> &Extensions {
        self.session.extensions()
    }

    /// The mechanism with which the session logged in.
    pub(crate) fn login_mechanism(&self) -> Option<sasl::Mechanism> {
        self.session.login_mechanism()
    }

    /// See [`Session::uses_bdat`].
    pub(crate) fn uses_bdat(&self) -> bool {
        self.session.uses_bdat()
    }

    /// Returns whether command pipelining failed on this connection. See
    /// [`Session::pipelining_failed`].
    pub(crate) fn pipelining_failed(&self) -> bool {
        self.session.pipelining_failed()
    }

    /// See [`Session::can_send_ahead`].
    pub(crate) fn can_send_ahead(&self) -> bool {
        self.session.can_send_ahead()
    }

    /// See [`Session::send_ahead`].
    pub(crate) fn send_ahead(&mut self, transaction: &Transaction) -> bool {
        self.session.send_ahead(transaction)
    }

    /// See [`Session::has_envelope_ahead`].
    pub(crate) fn has_envelope_ahead(&self) -> bool {
        self.session.has_envelope_ahead()
    }

    /// See [`Session::is_reading_replies_ahead`].
    pub(crate) fn is_reading_replies_ahead(&self) -> bool {
        self.session.is_reading_replies_ahead()
    }

    /// See [`Session::sending_ahead_failure`].
    pub(crate) fn sending_ahead_failure(
        &self,
        outcome: &TransactionOutcome,
    ) -> Option<SendAheadFailure> {
        self.session.sending_ahead_failure(outcome)
    }

    /// Performs the TLS handshake after [`SmtpSessionEvent::StartTls`]. Unread plaintext is
    /// discarded (RFC 3207 section 4.2).
    pub(crate) async fn start_tls(mut self, tls: &NextHopTls) -> Result<Connection, StartTlsError> {
        self.flush().await;
        self.read_buffer.clear();
        let Either::Left(socket) = self.socket else {
            return Err(StartTlsError::Nested);
        };
        let client_certificate = self.login.as_ref();
        let client_certificate = client_certificate.and_then(|login| login.certificate.as_ref());
        let (socket, facts): TlsStreamWithDescription =
            tls.handshake(&self.hop, client_certificate, socket).await?;
        self.socket = Either::Right(socket);
        self.tls = facts;
        self.session.handle_answer(Answer::Secured, now());
        Ok(self)
    }

    /// Returns the details of an attempt on this connection that began at `start`.
    pub(crate) fn attempt_info(&self, start: Instant) -> AttemptInfo {
        AttemptInfo {
            source_address: self.source_address.clone(),
            tls: self.tls.clone(),
            tls_failure: self.tls_failure.clone(),
            plaintext_reason: self.plaintext_reason,
            dsn: self.session.extensions().dsn,
            ..AttemptInfo::for_hop(&self.hop, self.connect_ms, saturating_millis(now() - start))
        }
    }

    /// Returns whether TLS caused a failure: at STARTTLS or right after the handshake, which is
    /// when some hosts reject it.
    pub(crate) fn is_tls_failure(&self, failure: &SessionFailure) -> bool {
        let soon = failure.stage <= Stage::Hello && failure.reply.is_none();
        failure.stage == Stage::StartTls || self.session.is_tls_active() && soon
    }

    /// Returns whether the session failed right after this relay presented its certificate. That is
    /// how a TLS 1.3 server rejects one.
    pub(crate) fn is_client_certificate_rejection(&self, failure: &SessionFailure) -> bool {
        let client_certificate = self.login.as_ref();
        let client_certificate = client_certificate.and_then(|login| login.certificate.as_ref());
        client_certificate.is_some_and(ClientCertificate::was_presented)
            && self.is_tls_failure(failure)
    }

    /// Returns whether this is a plaintext fallback connection that should close because it is
    /// `idle` or too old. Later mail then tries TLS again.
    pub(crate) fn should_close_plaintext_fallback(&self, idle: bool) -> bool {
        !self.tls_failure.is_empty() && (idle || now() - self.opened >= PLAINTEXT_FALLBACK_MAX)
    }

    /// Passes the caller's answer to the SMTP session's pending question.
    pub(crate) fn answer_session_question(&mut self, answer: Answer) {
        self.session.handle_answer(answer, now());
    }

    /// Drives the session until it produces an event, or until `interrupt` completes while it is
    /// waiting.
    pub(crate) async fn next(&mut self, interrupt: impl Future<Output = ()>) -> SmtpSessionEvent {
        tokio::pin!(interrupt);
        loop {
            match self.session.next_output() {
                Output::Write(bytes) => self.write(bytes).await,
                Output::Ask(question) => {
                    self.redact_writes = false;
                    return SmtpSessionEvent::Ask(question);
                }
                Output::Done(outcome) => return SmtpSessionEvent::Done(outcome),
                Output::Broken(failure) => return SmtpSessionEvent::Broken(failure),
                Output::StartTls => return SmtpSessionEvent::StartTls,
                Output::Close => {
                    self.flush().await;
                    return SmtpSessionEvent::Closed;
                }
                Output::Wait(until) => {
                    if !self.write_buffer.is_empty() {
                        self.flush().await;
                        continue;
                    }
                    self.read_buffer.reserve(READ_BUFFER_BYTES);
                    tokio::select! {
                        biased;
                        read_result = self.socket.read_buf(&mut self.read_buffer) => {
                            self.handle_read(read_result)
                        }
                        () = tokio::time::sleep_until(until.into()) => {
                            self.session.check_timeout(now())
                        }
                        () = &mut interrupt => return SmtpSessionEvent::Interrupted,
                    }
                }
            }
        }
    }

    fn handle_read(&mut self, read_result: std::io::Result<usize>) {
        match read_result {
            Ok(0) => self
                .session
                .connection_lost("the next hop closed the connection", now()),
            // Many hosts close without a TLS `close_notify`. That is safe because SMTP never uses
            // EOF as a delimiter.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => self
                .session
                .connection_lost("the next hop closed the connection", now()),
            Ok(_) => self.pass_input_to_session(),
            Err(error) => self.session.connection_lost(
                &format!(
                    "lost connection to the next hop: {}",
                    os_error::strip_codes(&error.to_string())
                ),
                now(),
            ),
        }
    }

    async fn write(&mut self, bytes: Bytes) {
        if self.write_buffer.len() + bytes.len() >= WRITE_BUFFER_BYTES {
            return self.flush_followed_by(bytes).await;
        }
        // Reuse the session's buffer to avoid copying a small message.
        if self.write_buffer.is_empty() && bytes.is_unique() {
            self.write_buffer = BytesMut::from(bytes)
        } else {
            self.write_buffer.extend_from_slice(&bytes)
        }
    }

    /// Flushes the write buffer if it is more than half full. Call this before a time-sensitive
    /// decision, so that a slow write cannot make the decision stale.
    pub(crate) async fn flush_if_half_full(&mut self) {
        if self.write_buffer.len() > WRITE_BUFFER_BYTES / 2 {
            self.flush().await;
        }
    }

    /// Writes buffered output. Errors are reported to the session.
    pub(crate) async fn flush(&mut self) {
        if !self.write_buffer.is_empty() {
            self.flush_followed_by(Bytes::new()).await;
        }
    }

    /// Writes buffered output and then `more`, with vectored writes so that `more` is not copied.
    async fn flush_followed_by(&mut self, more: Bytes) {
        let bytes = Buf::chain(self.write_buffer.split(), more);
        let shown = if self.redact_writes {
            0
        } else {
            bytes.chunk().len().min(TRACE_BYTES_MAX)
        };
        tracing::trace!(hop = %self.hop.address, octets = bytes.remaining(), start = %bytes.chunk()[..shown].escape_ascii(), "sent");
        let until = tokio::time::Instant::now() + self.write_timeout;
        match timeout_at(until, self.write_while_reading(bytes)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                self.read_final_replies().await;
                self.session.connection_lost(
                    &format!(
                        "lost connection to the next hop: {}",
                        os_error::strip_codes(&error.to_string())
                    ),
                    now(),
                );
            }
            Err(_) => self
                .session
                .connection_lost("timed out while sending data to the next hop", now()),
        }
    }

    /// Writes `bytes` while reading any replies.
    ///
    /// Many hosts reject a message mid-transfer and close, although RFC 5321 section 4.2.5 has no
    /// such reply. Unread, the rejection would be lost. Reading also prevents a deadlock when both
    /// sides write. A host that keeps sending is read until the session gives up, and never starves
    /// the write.
    async fn write_while_reading(&mut self, mut bytes: impl Buf) -> std::io::Result<()> {
        let mut reads = true;
        while bytes.has_remaining() {
            self.read_buffer.reserve(READ_BUFFER_BYTES);
            let (socket, read) = (&mut self.socket, &mut self.read_buffer);
            let step = poll_fn(|cx| {
                let written = poll_write_buf(Pin::new(&mut *socket), cx, &mut bytes);
                let read_result = if reads {
                    poll_read_buf(Pin::new(&mut *socket), cx, read)
                } else {
                    Poll::Pending
                };
                if written.is_pending() && read_result.is_pending() {
                    Poll::Pending
                } else {
                    Poll::Ready((written, read_result))
                }
            });
            let (written, read_result) = step.await;
            match read_result {
                Poll::Pending => {}
                // The host may still accept data after closing its side. If not, the write fails.
                Poll::Ready(Ok(0) | Err(_)) => reads = false,
                Poll::Ready(Ok(_)) => {
                    self.pass_input_to_session();
                    if self.session.is_closed() {
                        return Ok(());
                    }
                }
            }
            match written {
                Poll::Ready(Ok(0)) => return Err(ErrorKind::WriteZero.into()),
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending | Poll::Ready(Ok(_)) => {}
            }
        }
        // The TLS layer may still buffer some data.
        self.socket.flush().await
    }

    /// Reads any replies that the host sent before a write failed.
    async fn read_final_replies(&mut self) {
        let read_replies = async {
            loop {
                self.read_buffer.reserve(READ_BUFFER_BYTES);
                match self.socket.read_buf(&mut self.read_buffer).await {
                    Ok(0) | Err(_) => return,
                    Ok(_) => self.pass_input_to_session(),
                }
                if self.session.is_closed() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(FINAL_READ_TIMEOUT, read_replies).await;
    }

    /// Passes the read buffer to the session.
    fn pass_input_to_session(&mut self) {
        let bytes = self.read_buffer.split().freeze();
        tracing::trace!(hop = %self.hop.address, bytes = %bytes.escape_ascii(), "received");
        self.session.feed(bytes, now());
    }
}

/// Converts a duration to whole milliseconds, saturating.
pub(crate) fn saturating_millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
