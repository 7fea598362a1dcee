//! The SMTP server state machine: input, driver answers, output and deadlines. Commands are handled
//! in `verbs`, AUTH in `auth`, content in `content`, and BDAT in `chunks`.
//!
//! ```text
//! Connecting ──► Command ◄───────────────────────────────────────────────────┐
//!     │            │ MAIL, RCPT, DATA                                        │
//!     │            ├─────────────────► AwaitingDecision ── refused, accepted ┤
//!     │            │                          │ DATA accepted: 354           │
//!     │            │                          ▼                              │
//!     │            │                        Content ── refused ──────────────┤
//!     │            │                          │ CRLF.CRLF                    │
//!     ▼            │                          ▼                              │
//!  Rejected ───────┴────► Closed ◄───────── Committing ── answered ──────────┘
//! ```
//!
//! BDAT (RFC 3030) enters `Content` for the bytes of its chunk. The session then returns to
//! `Command` or, with LAST, proceeds to `Committing`.
//!
//! STARTTLS (RFC 3207) moves from `Command` to `TlsHandshake`, and back when the handshake
//! completes. Plaintext received after STARTTLS is discarded. Otherwise an on-path attacker could
//! inject commands ahead of the client's (CVE-2011-0411). All state from the plaintext phase is
//! reset too, including EHLO (RFC 3207 section 4.2).
//!
//! # Diagnostics
//!
//! All replies come from the table in `message::code` or from the driver's answers. A peer's input
//! can end only its own session.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use message::trace::Protocol;
use message::{Envelope, Mailbox, RecipientDsn, Reply};

use crate::limits;
use crate::line::{self, LineError, LineSkipper};
use crate::line_ends::LineEndingNormalizer;

mod auth;
mod chunks;
mod content;
mod refused;
mod types;
mod verbs;

use auth::Login;
use chunks::Chunk;
use content::Content;
pub use refused::Rejection;
pub use types::{Answer, AuthOffer, Commit, Config, MailCommand, Output, Question, StartTls};

/// One SMTP session with a client.
pub struct Session {
    config: Arc<Config>,
    state: ServerState,
    /// The latest time passed in by the caller.
    now: Instant,
    /// When the wait for the next command began.
    waiting_since: Instant,
    /// Raw input. Line endings are normalized as it is consumed.
    input: Bytes,
    skip: Option<LineSkipper>,
    /// Replies batched for the next write.
    replies: Vec<u8>,
    pending: VecDeque<Output>,
    hello: Option<Hello>,
    /// The current envelope, from an accepted MAIL until the transaction ends.
    envelope: Option<Envelope>,
    /// The message being received, while waiting for its next BDAT chunk.
    between_chunks: Option<Box<Content>>,
    counts: Counts,
    /// Rejections that the caller has not yet collected for its log.
    refused: Vec<Rejection>,
    /// The connection is secured by TLS.
    tls: bool,
    /// The client has logged in.
    authenticated: bool,
    shutting_down: bool,
    /// Whether line endings and HELO are parsed leniently. Set by [`Session::expect_login`] and
    /// [`Session::trust`].
    lenient: bool,
    /// Whether the client may relay without logging in. Set by [`Session::trust`].
    trusted: bool,
    /// Line ending normalizer, present if the client is trusted, has logged in, or is expected to.
    normalizer: Option<LineEndingNormalizer>,
}

/// Omits input and replies, which may contain a password.
impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Session");
        fields.field("state", &self.state).field("tls", &self.tls);
        fields.finish_non_exhaustive()
    }
}

#[derive(Debug)]
enum ServerState {
    /// Waiting for the caller to accept or reject the connection.
    Connecting,
    /// The greeting was a rejection, so only QUIT is allowed (RFC 5321 3.1).
    Rejected,
    /// Waiting for a command.
    Command,
    /// Waiting for the caller's decision on a command.
    AwaitingDecision(PendingCommand),
    /// Waiting for the client's response to a SASL challenge.
    LoggingIn(Box<Login>),
    /// Receiving message content.
    Content(Box<Content>),
    /// The message is being committed.
    Committing,
    /// The TLS handshake is in progress, and input is ignored.
    TlsHandshake,
    /// The session has ended.
    Closed,
}

#[derive(Debug)]
enum PendingCommand {
    Login(Box<Login>),
    Mail(MailCommand),
    Rcpt(Mailbox, RecipientDsn),
    Data,
    FirstChunk(Chunk),
}

#[derive(Debug)]
struct Hello {
    name: String,
    extended: bool,
}

#[derive(Debug, Default)]
struct Counts {
    errors: u32,
    idle_commands: u32,
    /// Number of RCPT commands in this transaction that repeated an already accepted recipient.
    repeated_recipients: usize,
    transactions: u64,
}

impl Session {
    /// Creates a session for a new connection. `drain` first returns [`Question::Connect`].
    pub fn new(config: Arc<Config>, now: Instant) -> Session {
        Session {
            config,
            state: ServerState::Connecting,
            now,
            waiting_since: now,
            input: Bytes::new(),
            skip: None,
            replies: Vec::new(),
            pending: VecDeque::from([Output::Ask(Question::Connect)]),
            hello: None,
            envelope: None,
            between_chunks: None,
            counts: Counts::default(),
            refused: Vec::new(),
            tls: false,
            authenticated: false,
            shutting_down: false,
            lenient: false,
            trusted: false,
            normalizer: None,
        }
    }

    /// Creates a session for a connection with implicit TLS (RFC 8314 section 3), after its
    /// handshake.
    pub fn over_tls(config: Arc<Config>, now: Instant) -> Session {
        Session {
            tls: true,
            ..Session::new(config, now)
        }
    }

    /// Marks the client as allowed to relay, which enables lenient parsing (RFC 6409): bare LF,
    /// lines of any length, paths without brackets, and any HELO name.
    pub fn trust(&mut self) {
        self.trusted = true;
        self.expect_login();
    }

    /// Parses line endings and HELO leniently, so that old devices can reach AUTH. Display names in
    /// paths, and MAIL without HELO, are still rejected.
    pub fn expect_login(&mut self) {
        self.lenient = true;
        self.enable_line_normalization();
    }

    fn may_relay(&self) -> bool {
        self.trusted || self.authenticated
    }

    fn enable_line_normalization(&mut self) {
        self.normalizer.get_or_insert_default();
    }

    /// Whether the client is trusted, has logged in, or is expected to.
    pub fn is_trusted(&self) -> bool {
        self.normalizer.is_some()
    }

    /// Feeds received bytes to the session.
    pub fn feed(&mut self, bytes: Bytes, now: Instant) {
        self.now = now;
        match &mut self.state {
            ServerState::Closed | ServerState::TlsHandshake => return,
            ServerState::Content(content) => content.record_input(now),
            _ => {}
        }
        line::append(&mut self.input, bytes);
        if self.input.len() > limits::INPUT_BYTES_HARD_MAX && self.awaits_answer() {
            self.refuse_and_close(Reply::too_many_commands());
        }
    }

    /// Passes in the caller's answer to the pending `Question`. The answer is ignored if no
    /// question is pending.
    pub fn answer(&mut self, answer: Answer, now: Instant) {
        self.now = now;
        if answer == Answer::ShuttingDown {
            self.shutting_down = true;
            return;
        }
        if !self.awaits_answer() {
            return;
        }
        if answer == Answer::CloseSilently {
            self.replies.clear();
            if let ServerState::Committing = self.state {
                // The commit's outcome is unknown, so do not tell the caller to discard the
                // message.
                self.envelope = None;
            }
            return self.close();
        }
        self.waiting_since = now;
        match std::mem::replace(&mut self.state, ServerState::Command) {
            ServerState::Connecting => self.greet(answer),
            ServerState::AwaitingDecision(command) => self.handle_decision(command, answer),
            ServerState::Committing => self.commit_answered(answer),
            ServerState::TlsHandshake => self.secured(answer),
            other => self.state = other,
        }
    }

    /// Advances the clock, and ends the session if a deadline has passed.
    pub fn tick(&mut self, now: Instant) {
        self.now = now;
        match &self.state {
            // An idle timeout is not logged as a rejection.
            ServerState::Command | ServerState::Rejected | ServerState::LoggingIn(_)
                if now >= self.waiting_since + self.config.timeout =>
            {
                self.reply_and_close(Reply::timeout());
            }
            ServerState::Command if self.next_chunk_due().is_some_and(|due| now >= due) => {
                self.refuse_and_close(Reply::too_slow());
            }
            ServerState::Content(content) => {
                if let Some(reply) = content.timeout_reply(now, &self.config) {
                    self.refuse_and_close(reply);
                }
            }
            _ => {}
        }
    }

    /// Returns the next action that the caller must perform, such as writing bytes or answering a
    /// question.
    pub fn drain(&mut self) -> Output {
        loop {
            if let Some(output) = self.pending.pop_front() {
                return output;
            }
            if self.replies.len() >= limits::OUTPUT_BYTES_BATCH {
                self.flush();
            } else if !self.step() {
                break;
            }
        }
        self.flush();
        match (self.pending.pop_front(), &self.state) {
            (Some(output), _) => output,
            (None, ServerState::Closed) => Output::Close,
            (None, _) => Output::Wait(self.deadline()),
        }
    }

    /// Returns whether the caller should read from the connection now.
    pub fn wants_read(&self) -> bool {
        match self.state {
            ServerState::Command
            | ServerState::Rejected
            | ServerState::LoggingIn(_)
            | ServerState::Content(_) => true,
            // One byte is enough to detect a client that sends before the greeting.
            ServerState::Connecting => self.config.refuse_early_talkers && self.input.is_empty(),
            ServerState::AwaitingDecision(_)
            | ServerState::Committing
            | ServerState::TlsHandshake
            | ServerState::Closed => false,
        }
    }

    /// Returns the client's EHLO or HELO name, if it has sent one.
    pub fn helo(&self) -> Option<&str> {
        self.hello.as_ref().map(|hello| hello.name.as_str())
    }

    /// Returns the protocol to name in the `Received` field of the current transaction.
    pub fn protocol(&self) -> Protocol {
        Protocol {
            extended: self.hello.as_ref().is_some_and(|hello| hello.extended),
            tls: self.tls,
            authenticated: self.authenticated,
            utf8: self
                .envelope
                .as_ref()
                .is_some_and(|envelope| envelope.smtputf8),
        }
    }

    fn awaits_answer(&self) -> bool {
        matches!(
            self.state,
            ServerState::Connecting
                | ServerState::AwaitingDecision(_)
                | ServerState::Committing
                | ServerState::TlsHandshake
        )
    }

    /// Processes one command or the available content. Returns false if more input or an answer is
    /// needed.
    fn step(&mut self) -> bool {
        match &mut self.state {
            ServerState::Command | ServerState::Rejected | ServerState::LoggingIn(_) => {
                if self.shutting_down && !self.awaits_chunk() {
                    self.reply_and_close(Reply::shutting_down());
                    return true;
                }
                self.step_command()
            }
            ServerState::Content(_) => !self.input.is_empty() && self.step_content(),
            _ => false,
        }
    }

    fn step_command(&mut self) -> bool {
        if let Some(skip) = &mut self.skip {
            if !skip.run(&mut self.input) {
                let over_limit = skip.bytes > limits::SKIPPED_LINE_BYTES_MAX;
                if over_limit {
                    self.refuse_and_close(Reply::too_many_errors());
                }
                return over_limit;
            }
            self.skip = None;
            self.waiting_since = self.now;
            self.refuse(Reply::line_too_long());
            return true;
        }
        let max = self.line_bytes_max();
        let taken = match &mut self.normalizer {
            Some(ends) => ends.take_line(&mut self.input, max),
            None => line::take(&mut self.input, max),
        };
        match taken {
            Ok(None) => return false,
            Ok(Some(line)) => {
                self.waiting_since = self.now;
                match std::mem::replace(&mut self.state, ServerState::Command) {
                    ServerState::LoggingIn(login) => self.response(login, &line),
                    state => {
                        self.state = state;
                        self.command(&line);
                    }
                }
            }
            Err(LineError::TooLong) if chunks::is_bdat(&self.input) => {
                self.refuse_and_close(Reply::bad_chunk())
            }
            Err(LineError::TooLong) => {
                if let ServerState::LoggingIn(_) = self.state {
                    self.state = ServerState::Command;
                }
                self.skip = Some(LineSkipper::new(self.normalizer.is_some()));
            }
            Err(LineError::BareCr | LineError::BareLf) => {
                self.refuse_and_close(Reply::bare_line_ending())
            }
        }
        true
    }

    fn greet(&mut self, answer: Answer) {
        let early = !self.input.is_empty() && self.config.refuse_early_talkers;
        match answer {
            Answer::Refuse(reply) if reply.closes_connection() => self.reply_and_close(reply),
            Answer::Refuse(reply) => {
                self.queue_reply(&reply);
                self.state = ServerState::Rejected;
            }
            _ if early => self.refuse_and_close(Reply::early_talker()),
            // Skip the greeting, because a 421 follows at once.
            _ if self.shutting_down => {}
            Answer::Accept => self.queue_reply(&Reply::new(
                220,
                None,
                format!("{} ESMTP", self.config.host),
            )),
            _ => self.reply_and_close(Reply::shutting_down()),
        }
    }

    fn queue_reply(&mut self, reply: &Reply) {
        reply.write_to(&mut self.replies);
    }

    /// Sends a rejection decided by the session itself, and records it for the caller's log.
    fn refuse(&mut self, reply: Reply) {
        self.record_rejection(&reply);
        self.send_rejection(reply);
    }

    /// Sends a rejection. A 5xx reply counts as a client error, and too many errors end the
    /// session.
    fn send_rejection(&mut self, reply: Reply) {
        if reply.closes_connection() {
            return self.reply_and_close(reply);
        }
        // Input rejected between chunks may be content with a wrong BDAT size, so abort the
        // message.
        if self.between_chunks.is_some() {
            self.abort_transaction();
        }
        self.queue_reply(&reply);
        if reply.is_permanent() {
            self.count_error();
        }
    }

    fn count_error(&mut self) {
        self.counts.errors += 1;
        if self.counts.errors > self.config.errors_max {
            self.refuse_and_close(Reply::too_many_errors());
        }
    }

    fn refuse_and_close(&mut self, reply: Reply) {
        self.record_rejection(&reply);
        self.reply_and_close(reply);
    }

    fn reply_and_close(&mut self, reply: Reply) {
        self.queue_reply(&reply);
        self.close();
    }

    fn close(&mut self) {
        self.abort_transaction();
        self.input.clear();
        self.state = ServerState::Closed;
    }

    /// Ends the transaction without a commit, if there is one.
    fn abort_transaction(&mut self) {
        self.between_chunks = None;
        if self.envelope.take().is_some() {
            self.pending.push_back(Output::Forget);
        }
    }

    fn flush(&mut self) {
        if !self.replies.is_empty() {
            let replies = std::mem::take(&mut self.replies);
            self.pending.push_back(Output::Write(Bytes::from(replies)));
        }
    }

    fn deadline(&self) -> Instant {
        match &self.state {
            ServerState::Content(content) => content.deadline(&self.config),
            ServerState::Command | ServerState::Rejected | ServerState::LoggingIn(_) => {
                let silent = self.waiting_since + self.config.timeout;
                self.next_chunk_due().map_or(silent, |due| due.min(silent))
            }
            // The caller applies its own timeouts to its decisions. This deadline only prevents
            // busy-looping.
            _ => self.now + PENDING_ANSWER_WAIT,
        }
    }
}

/// The wait that `drain` reports while the session awaits an answer from its caller. The session
/// never times out in that state.
const PENDING_ANSWER_WAIT: Duration = Duration::from_secs(60);
