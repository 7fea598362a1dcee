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
//! BDAT (RFC 3030) enters `IncomingContent` for the bytes of its chunk. The session then returns to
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
use message::trace::ReceivedProtocol;
use message::{Envelope, Mailbox, RecipientDsnParams, Reply};

use crate::command::CommandError;
use crate::limits;
use crate::line::{self, LineError, LineSkipper};
use crate::line_ends::LineEndingNormalizer;

mod auth;
mod chunks;
mod content;
mod content_checks;
mod rejection;
mod types;
mod verbs;

use auth::LoginState;
use chunks::BdatArguments;
use content::IncomingContent;
pub use content_checks::SubmittedContent;
pub use rejection::Rejection;
pub use types::{
    Answer, AuthConfig, CommitRequest, Config, MailCommand, Output, Question, StartTls,
};

/// One SMTP session with a client.
pub struct Session {
    config: Arc<Config>,
    state: ServerSessionState,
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
    hello: Option<ClientHello>,
    /// The current envelope, from an accepted MAIL until the transaction ends.
    envelope: Option<Envelope>,
    /// The message being received, while waiting for its next BDAT chunk.
    between_chunks: Option<Box<IncomingContent>>,
    counts: SessionCounters,
    /// Rejections that the caller has not yet collected for its log.
    refused: Vec<Rejection>,
    /// The connection is secured by TLS.
    tls: bool,
    /// The client has logged in.
    authenticated: bool,
    shutting_down: bool,
    /// Whether line endings and HELO are parsed leniently. Set by
    /// [`Session::enable_lenient_parsing`] and [`Session::allow_relay_without_login`].
    lenient: bool,
    /// Whether the client may relay without logging in. Set by
    /// [`Session::allow_relay_without_login`].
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
enum ServerSessionState {
    /// Waiting for the caller to accept or reject the connection.
    Connecting,
    /// The greeting was a rejection, so only QUIT is allowed (RFC 5321 3.1).
    Rejected,
    /// Waiting for a command.
    Command,
    /// Waiting for the caller's decision on a command.
    AwaitingDecision(PendingCommand),
    /// Waiting for the client's response to a SASL challenge.
    LoggingIn(Box<LoginState>),
    /// Receiving message content.
    Content(Box<IncomingContent>),
    /// The message is being committed.
    Committing,
    /// The TLS handshake is in progress, and input is ignored.
    TlsHandshake,
    /// The session has ended.
    Closed,
}

#[derive(Debug)]
enum PendingCommand {
    Login(Box<LoginState>),
    /// The line of a MAIL or RCPT command whose address has no domain, and its syntax error.
    WithoutDomain(Vec<u8>, CommandError),
    Mail(MailCommand),
    Rcpt(Mailbox, RecipientDsnParams),
    Data,
    FirstChunk(BdatArguments),
}

#[derive(Debug)]
struct ClientHello {
    name: String,
    extended: bool,
}

#[derive(Debug, Default)]
struct SessionCounters {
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
            state: ServerSessionState::Connecting,
            now,
            waiting_since: now,
            input: Bytes::new(),
            skip: None,
            replies: Vec::new(),
            pending: VecDeque::from([Output::Ask(Question::Connect)]),
            hello: None,
            envelope: None,
            between_chunks: None,
            counts: SessionCounters::default(),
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
    pub fn allow_relay_without_login(&mut self) {
        self.trusted = true;
        self.enable_lenient_parsing();
    }

    /// Parses line endings and HELO leniently, so that old devices can reach AUTH. Display names in
    /// paths, and MAIL without HELO, are still rejected.
    pub fn enable_lenient_parsing(&mut self) {
        self.lenient = true;
        self.enable_line_normalization();
    }

    fn may_relay(&self) -> bool {
        self.trusted || self.authenticated
    }

    fn enable_line_normalization(&mut self) {
        self.normalizer.get_or_insert_default();
    }

    /// Returns whether the client's line endings are parsed leniently: it may relay without a
    /// login, has logged in, or is expected to log in.
    pub fn is_trusted(&self) -> bool {
        self.normalizer.is_some()
    }

    /// Feeds received bytes to the session.
    pub fn feed(&mut self, bytes: Bytes, now: Instant) {
        self.now = now;
        match &mut self.state {
            ServerSessionState::Closed | ServerSessionState::TlsHandshake => return,
            ServerSessionState::Content(content) => content.record_input_time(now),
            _ => {}
        }
        line::append_input(&mut self.input, bytes);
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
            if let ServerSessionState::Committing = self.state {
                // The commit's outcome is unknown, so do not tell the caller to discard the
                // message.
                self.envelope = None;
            }
            return self.close();
        }
        self.waiting_since = now;
        match std::mem::replace(&mut self.state, ServerSessionState::Command) {
            ServerSessionState::Connecting => self.greet_or_reject_connection(answer),
            ServerSessionState::AwaitingDecision(command) => self.handle_decision(command, answer),
            ServerSessionState::Committing => self.handle_commit_result(answer),
            ServerSessionState::TlsHandshake => self.handle_tls_handshake_result(answer),
            other => self.state = other,
        }
    }

    /// Advances the clock, and ends the session if a deadline has passed.
    pub fn tick(&mut self, now: Instant) {
        self.now = now;
        match &self.state {
            // An idle timeout is not logged as a rejection.
            ServerSessionState::Command
            | ServerSessionState::Rejected
            | ServerSessionState::LoggingIn(_)
                if now >= self.waiting_since + self.config.timeout =>
            {
                self.reply_and_close(Reply::timeout());
            }
            ServerSessionState::Command if self.next_chunk_due().is_some_and(|due| now >= due) => {
                self.refuse_and_close(Reply::too_slow());
            }
            ServerSessionState::Content(content) => {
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
            } else if !self.process_input() {
                break;
            }
        }
        self.flush();
        match (self.pending.pop_front(), &self.state) {
            (Some(output), _) => output,
            (None, ServerSessionState::Closed) => Output::Close,
            (None, _) => Output::Wait(self.deadline()),
        }
    }

    /// Returns whether the caller should read from the connection now.
    pub fn wants_read(&self) -> bool {
        match self.state {
            ServerSessionState::Command
            | ServerSessionState::Rejected
            | ServerSessionState::LoggingIn(_)
            | ServerSessionState::Content(_) => true,
            // One byte is enough to detect a client that sends before the greeting.
            ServerSessionState::Connecting => {
                self.config.refuse_early_talkers && self.input.is_empty()
            }
            ServerSessionState::AwaitingDecision(_)
            | ServerSessionState::Committing
            | ServerSessionState::TlsHandshake
            | ServerSessionState::Closed => false,
        }
    }

    /// Returns the client's EHLO or HELO name, if it has sent one.
    pub fn helo_name(&self) -> Option<&str> {
        self.hello.as_ref().map(|hello| hello.name.as_str())
    }

    /// Returns the protocol to name in the `Received` field of the current transaction.
    pub fn protocol(&self) -> ReceivedProtocol {
        ReceivedProtocol {
            extended: self.hello.as_ref().is_some_and(|hello| hello.extended),
            tls: self.tls,
            authenticated: self.authenticated,
            utf8: self
                .envelope
                .as_ref()
                .is_some_and(|envelope| envelope.smtputf8),
            http: false,
        }
    }

    fn awaits_answer(&self) -> bool {
        matches!(
            self.state,
            ServerSessionState::Connecting
                | ServerSessionState::AwaitingDecision(_)
                | ServerSessionState::Committing
                | ServerSessionState::TlsHandshake
        )
    }

    /// Processes one command or the available content. Returns false if more input or an answer is
    /// needed.
    fn process_input(&mut self) -> bool {
        match &mut self.state {
            ServerSessionState::Command
            | ServerSessionState::Rejected
            | ServerSessionState::LoggingIn(_) => {
                if self.shutting_down && !self.awaits_chunk() {
                    self.reply_and_close(Reply::shutting_down());
                    return true;
                }
                self.process_command_line()
            }
            ServerSessionState::Content(_) => {
                !self.input.is_empty() && self.consume_content_input()
            }
            _ => false,
        }
    }

    fn process_command_line(&mut self) -> bool {
        if let Some(skip) = &mut self.skip {
            if !skip.skip_to_line_end(&mut self.input) {
                let over_limit = skip.bytes > limits::SKIPPED_LINE_BYTES_MAX;
                if over_limit {
                    self.refuse_and_close(Reply::too_many_errors());
                }
                return over_limit;
            }
            self.skip = None;
            self.waiting_since = self.now;
            self.record_and_send_rejection(Reply::line_too_long());
            return true;
        }
        let max = self.line_bytes_max();
        let taken = match &mut self.normalizer {
            Some(ends) => ends.take_line(&mut self.input, max),
            None => line::take_crlf_line(&mut self.input, max),
        };
        match taken {
            Ok(None) => return false,
            Ok(Some(line)) => {
                self.waiting_since = self.now;
                match std::mem::replace(&mut self.state, ServerSessionState::Command) {
                    ServerSessionState::LoggingIn(login) => {
                        self.handle_sasl_response_line(login, &line)
                    }
                    state => {
                        self.state = state;
                        self.handle_command_line(&line);
                    }
                }
            }
            Err(LineError::TooLong) if chunks::is_bdat(&self.input) => {
                self.refuse_and_close(Reply::bad_chunk())
            }
            Err(LineError::TooLong) => {
                if let ServerSessionState::LoggingIn(_) = self.state {
                    self.state = ServerSessionState::Command;
                }
                self.skip = Some(LineSkipper::new(self.normalizer.is_some()));
            }
            Err(LineError::BareCr | LineError::BareLf) => {
                self.refuse_and_close(Reply::bare_line_ending())
            }
        }
        true
    }

    fn greet_or_reject_connection(&mut self, answer: Answer) {
        let early = !self.input.is_empty() && self.config.refuse_early_talkers;
        match answer {
            Answer::Refuse(reply) if reply.closes_connection() => self.reply_and_close(reply),
            Answer::Refuse(reply) => {
                self.queue_reply(&reply);
                self.state = ServerSessionState::Rejected;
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
    fn record_and_send_rejection(&mut self, reply: Reply) {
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
        self.state = ServerSessionState::Closed;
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
            ServerSessionState::Content(content) => content.deadline(&self.config),
            ServerSessionState::Command
            | ServerSessionState::Rejected
            | ServerSessionState::LoggingIn(_) => {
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
