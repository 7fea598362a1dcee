//! The SMTP client state machine: input, driver answers, output and deadlines. `replies` handles
//! replies, and `transaction` holds a transaction's content and results.
//!
//! ```text
//! AwaitingReply ──► Idle ── Quit ─────────────────────► Closed
//!                    │ Send                               ▲
//!                    ▼                                    │
//!               AwaitingReply                             │
//!                    │ 354                                │
//!                    ▼                                    │
//!                 Content ── Abort ───────────────────────┤
//!                    │ last Body                          │
//!                    ▼                                    │
//!          AwaitingDotConfirmation ── Abort ──────────────┘
//!                    │ Proceed
//!                    ▼
//!               AwaitingReply ── Done ──► Idle
//! ```
//!
//! The session can also go from `AwaitingReply` directly to `Closed`.
//!
//! STARTTLS (RFC 3207) may precede the first `Idle`. The session stays in `TlsHandshake` until the
//! handshake completes, and then repeats EHLO. It discards everything received in plaintext
//! (section 4.2), especially any data after the reply to STARTTLS (CVE-2011-0411). AUTH (RFC 4954,
//! in `auth`) comes next.
//!
//! With BDAT (RFC 3030, in `chunks`), `Content` follows the last reply to RCPT, and
//! `AwaitingDotConfirmation` follows the reply to each chunk except the last.
//!
//! One queue holds unsent commands, and another the expected replies. With PIPELINING (RFC 2920),
//! all queued commands are sent at once. Without it, they are sent one at a time. Nothing else
//! differs. The next transaction's envelope may also be sent without waiting for the reply to the
//! final dot (see the `ahead` module). Before `Done`, the session may wait for further replies that
//! show whether the earlier ones were shifted (see the `alignment` module).
//!
//! # Diagnostics
//!
//! A peer's protocol error results in an [`TransactionOutcome`] or a [`SessionFailure`]. A peer's input can end only
//! its own session.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use message::code::report;
use message::{EnhancedCode, Reply, ReplyParseError, ReplyParser};

use crate::extension::Extensions;
use crate::limits;
use crate::line;

mod ahead;
mod alignment;
mod auth;
mod chunks;
mod classify;
mod outcome;
mod replies;
mod transaction;
mod types;

pub use ahead::SendAheadFailure;
use alignment::AlignmentCheck;
use auth::LoginState;
pub use classify::{FailureScope, NextHopKind, classify_rejection, reason_from_reply};
use transaction::ActiveTransaction;
pub use types::{
    Answer, Config, DeliveryVerdict, Output, Question, RecipientOutcome, SessionFailure, Stage,
    StartTlsPolicy, Timeouts, Transaction, TransactionOutcome,
};

/// One SMTP session with a next hop.
pub struct Session {
    config: Arc<Config>,
    state: ClientSessionState,
    /// The latest time passed in by the caller.
    now: Instant,
    deadline: Instant,
    input: BytesMut,
    parser: ReplyParser,
    reply_lines: usize,
    /// The first non-reply line since the last complete reply.
    non_reply_line: Option<String>,
    /// Whether the next hop has sent a line that is not an SMTP reply during this session.
    saw_non_reply_line: bool,
    /// Commands that are still to be sent.
    commands: VecDeque<CommandStep>,
    /// Steps that await a reply, in order.
    expected: VecDeque<CommandStep>,
    output: Vec<u8>,
    pending: VecDeque<Output>,
    extensions: Extensions,
    /// The connection is secured by TLS.
    tls: bool,
    login: Option<LoginState>,
    current: Option<ActiveTransaction>,
    /// The next transaction, if its envelope was sent before the reply to the previous final dot
    /// arrived. It stays here until the caller starts it.
    ahead: Option<Transaction>,
    /// Whether the envelope of the most recently started transaction was sent before the reply to
    /// the previous final dot arrived.
    began_ahead: bool,
    /// Replies to the envelope that was sent ahead, which wait for its transaction to start.
    replies_ahead: VecDeque<Reply>,
    /// Whether replies were missing or shifted after an envelope was sent ahead.
    mishandles_ahead: bool,
    /// The check that the current transaction's outcome waits for.
    check: Option<AlignmentCheck>,
    /// Whether an envelope has been sent on this connection.
    is_used: bool,
    /// Whether the most recently started transaction sends its content with BDAT.
    uses_bdat: bool,
    /// Whether the next hop still has an abandoned transaction, which needs RSET.
    needs_reset: bool,
    /// Whether pipelined commands got a timeout, a malformed line or shifted replies. See
    /// [`Session::pipelining_failed`].
    pipelining_failed: bool,
}

/// Omits the output buffer, which may contain a password.
impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Session");
        fields.field("state", &self.state).field("tls", &self.tls);
        fields
            .field("expected", &self.expected)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClientSessionState {
    /// Waiting for a reply.
    AwaitingReply,
    /// Waiting for the answer to [`Question::Next`].
    Idle,
    /// Waiting for the answer to [`Question::Body`].
    Content,
    /// Waiting for the answer to [`Question::ConfirmFinalDot`]. Buffered output is held back and
    /// sent with the final dot.
    AwaitingDotConfirmation,
    /// The TLS handshake is in progress, and input is ignored.
    TlsHandshake,
    /// The session has ended.
    Closed,
}

/// A protocol step that expects a reply. RCPT and LMTP's end of content carry the recipient's
/// index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CommandStep {
    Greeting,
    Ehlo,
    Helo,
    StartTls,
    Auth,
    Reset,
    Mail,
    Rcpt(usize),
    Data,
    /// BDAT without LAST.
    Chunk,
    /// The end of content: the dot, or BDAT with LAST.
    FinalDot,
    FinalDotFor(usize),
    /// The final dot of an empty message, sent when no recipient was accepted (RFC 2920 3.1).
    LoneDot,
    Quit,
}

impl Session {
    /// Creates a session for a new connection, waiting for the greeting.
    pub fn new(config: Arc<Config>, now: Instant) -> Session {
        Session {
            state: ClientSessionState::AwaitingReply,
            now,
            deadline: now + config.timeouts.greeting,
            config,
            input: BytesMut::new(),
            parser: ReplyParser::default(),
            reply_lines: 0,
            non_reply_line: None,
            saw_non_reply_line: false,
            commands: VecDeque::new(),
            expected: VecDeque::from([CommandStep::Greeting]),
            output: Vec::new(),
            pending: VecDeque::new(),
            extensions: Extensions::default(),
            tls: false,
            login: None,
            current: None,
            ahead: None,
            began_ahead: false,
            replies_ahead: VecDeque::new(),
            mishandles_ahead: false,
            check: None,
            is_used: false,
            uses_bdat: false,
            needs_reset: false,
            pipelining_failed: false,
        }
    }

    /// Creates a session for a connection with implicit TLS (RFC 8314 section 3), after its
    /// handshake.
    pub fn with_implicit_tls(config: Arc<Config>, now: Instant) -> Session {
        Session {
            tls: true,
            ..Session::new(config, now)
        }
    }

    /// Feeds received bytes to the session. The caller may keep feeding while it is blocked on a
    /// write and cannot call `next_output`, because buffering is bounded.
    pub fn feed(&mut self, bytes: Bytes, now: Instant) {
        self.now = now;
        if matches!(
            self.state,
            ClientSessionState::Closed | ClientSessionState::TlsHandshake
        ) {
            return;
        }
        self.input.extend_from_slice(&bytes);
        // Parse now to bound the buffer. Expected replies are consumed, and an unsolicited one ends
        // the session.
        if self.input.len() > limits::REPLY_INPUT_BYTES_MAX {
            while self.process_input_line() {}
            if self.is_input_held() && self.input.len() > limits::REPLY_INPUT_BYTES_MAX {
                self.fail_malformed_reply("the server's replies are too long");
            }
        }
    }

    /// Reports that the connection was closed or failed, with a human-readable `reason`. Input that
    /// was already fed is processed first.
    pub fn connection_lost(&mut self, reason: &str, now: Instant) {
        self.now = now;
        while self.process_input_line() {}
        self.fail_without_reply(
            report::BAD_CONNECTION,
            format!("connection lost {}: {reason}", self.stage().error_phrase()),
        );
    }

    /// Passes in the caller's answer to the pending `Question`. The answer is ignored if it matches
    /// no pending question.
    pub fn handle_answer(&mut self, answer: Answer, now: Instant) {
        self.now = now;
        // Process buffered replies first: a rejection during content ends the transfer.
        while matches!(
            self.state,
            ClientSessionState::Content | ClientSessionState::AwaitingDotConfirmation
        ) && self.process_input_line()
        {}
        match (self.state, answer) {
            (ClientSessionState::Idle, Answer::Send(transaction)) => {
                self.begin_transaction(*transaction)
            }
            (ClientSessionState::Idle, Answer::Quit) if self.ahead.is_some() => self.close(),
            (ClientSessionState::Idle, Answer::Quit) => {
                self.commands.push_back(CommandStep::Quit);
                self.state = ClientSessionState::AwaitingReply;
                self.send_commands();
            }
            (ClientSessionState::Content, Answer::Body { bytes, last }) => {
                self.send_content(bytes, last)
            }
            (ClientSessionState::AwaitingDotConfirmation, Answer::Proceed) => self.send_final_dot(),
            (ClientSessionState::TlsHandshake, Answer::Secured) => self.on_tls_established(),
            (
                ClientSessionState::Content | ClientSessionState::AwaitingDotConfirmation,
                Answer::Abort,
            ) => {
                self.output.clear();
                self.fail_without_reply(
                    report::BAD_CONNECTION,
                    "delivery aborted before the end of the message was sent".into(),
                );
            }
            _ => {}
        }
    }

    /// Advances the clock, and ends the session if its deadline has passed.
    pub fn check_timeout(&mut self, now: Instant) {
        self.now = now;
        if now >= self.deadline
            && !matches!(
                self.state,
                ClientSessionState::Idle | ClientSessionState::Closed
            )
        {
            self.output.clear();
            // A timeout on the first command or during content indicates a slow server, not broken
            // pipelining.
            let is_slow = matches!(self.stage(), Stage::Mail | Stage::Body);
            self.pipelining_failed = self.awaits_multiple_replies() && !is_slow;
            // The reply that never came may be an earlier one, so a rejection may be shifted.
            if self.extensions.pipelining
                && matches!(self.stage(), Stage::Rcpt | Stage::Data)
                && let Some(current) = &mut self.current
                && current.has_verdict(DeliveryVerdict::Failed)
            {
                current.discard_doubtful_outcomes(self.config.lmtp);
                self.pipelining_failed = true;
            }
            self.fail_without_reply(
                report::BAD_CONNECTION,
                format!("timed out {}", self.stage().error_phrase()),
            );
        }
    }

    /// Returns the next action that the caller must perform, such as writing bytes or answering a
    /// question.
    pub fn next_output(&mut self) -> Output {
        loop {
            if let Some(output) = self.pending.pop_front() {
                return output;
            }
            if !self.process_input_line() {
                break;
            }
        }
        if self.state != ClientSessionState::AwaitingDotConfirmation {
            self.flush();
        }
        match (self.pending.pop_front(), self.state) {
            (Some(output), _) => output,
            (None, ClientSessionState::Closed) => Output::Close,
            (None, ClientSessionState::Idle) => Output::Wait(self.now + IDLE_POLL_INTERVAL),
            (None, _) => Output::Wait(self.deadline),
        }
    }

    /// Returns the extensions advertised in the EHLO reply.
    pub fn extensions(&self) -> &Extensions {
        &self.extensions
    }

    /// Whether the connection is secured by TLS.
    pub fn is_tls_active(&self) -> bool {
        self.tls
    }

    /// Returns whether pipelined commands got a timeout, a malformed line or shifted
    /// replies. A next hop with broken PIPELINING can be retried without it.
    pub fn pipelining_failed(&self) -> bool {
        self.pipelining_failed
    }

    /// Whether the session waits for a transaction.
    pub fn is_idle(&self) -> bool {
        self.state == ClientSessionState::Idle
    }

    /// Returns whether the session has ended. Nothing more is read, and pending writes no longer
    /// matter.
    pub fn is_closed(&self) -> bool {
        self.state == ClientSessionState::Closed
    }

    /// Processes one line of input. Returns false if there is none.
    fn process_input_line(&mut self) -> bool {
        if self.state == ClientSessionState::Closed || self.is_input_held() {
            return false;
        }
        if let Some(reply) = self.replies_ahead.pop_front() {
            self.handle_reply(reply);
            return true;
        }
        let max = match self.expected.front() {
            Some(CommandStep::Auth) => limits::AUTH_LINE_BYTES_MAX,
            _ => limits::REPLY_LINE_BYTES_MAX,
        };
        let line = match line::take_reply_line(&mut self.input, max) {
            Ok(None) => return false,
            Ok(Some(line)) => line,
            Err(_) => {
                self.fail_malformed_reply("the server's reply line is too long");
                return true;
            }
        };
        self.reply_lines += 1;
        if self.reply_lines > limits::REPLY_LINES_MAX {
            self.fail_malformed_reply("the server's reply has too many lines");
            return true;
        }
        match self.parser.push(&line) {
            Ok(None) => {}
            Ok(Some(reply)) => {
                self.reply_lines = 0;
                self.non_reply_line = None;
                self.handle_reply(reply);
            }
            // With at most one reply outstanding, replies cannot be mismatched, so non-reply lines
            // are skipped. Otherwise the reply to a MAIL could be mistaken for the reply to a final
            // dot.
            Err(ReplyParseError::NotAReply)
                if !self.awaits_multiple_replies() && self.ahead.is_none()
                    || line.trim_ascii().is_empty() =>
            {
                self.record_non_reply_line(line.trim_ascii());
            }
            Err(error) => self.fail_malformed_reply(&error.to_string()),
        }
        true
    }

    /// Returns the escaped start of the first non-SMTP line received since the last reply. Use it
    /// only in the administrator's log.
    pub fn non_reply_line(&self) -> Option<&str> {
        self.non_reply_line.as_deref()
    }

    /// Records a non-reply line, such as a warning, banner or another protocol. Shortens the
    /// greeting timeout, because a real greeting would follow soon.
    fn record_non_reply_line(&mut self, line: &[u8]) {
        self.saw_non_reply_line |= !line.is_empty();
        if self.non_reply_line.is_none() && !line.is_empty() {
            let line = String::from_utf8_lossy(&line[..line.len().min(LOGGED_LINE_BYTES_MAX)]);
            self.non_reply_line = Some(line.escape_debug().to_string());
            if self.stage() == Stage::Greeting {
                self.deadline = self
                    .deadline
                    .min(self.now + limits::NON_SMTP_GREETING_TIMEOUT);
            }
        }
    }

    /// Returns whether more than one pipelined command awaits a reply.
    fn awaits_multiple_replies(&self) -> bool {
        self.extensions.pipelining && self.current.is_some() && self.expected.len() > 1
    }

    fn fail_malformed_reply(&mut self, what: &str) {
        self.pipelining_failed = self.awaits_multiple_replies();
        self.fail_without_reply(
            report::SMTP_PROTOCOL_ERROR,
            format!("{what}, {}", self.stage().error_phrase()),
        );
    }

    /// Sends queued commands once no reply is outstanding: all of them with PIPELINING, otherwise
    /// one.
    fn send_commands(&mut self) {
        let at_once = if self.extensions.pipelining {
            self.commands.len()
        } else {
            1
        };
        if self.expected.is_empty() {
            for step in self
                .commands
                .drain(..at_once.min(self.commands.len()))
                .collect::<Vec<_>>()
            {
                let transaction = self.current.as_ref().map(|current| &current.transaction);
                let command = self.command_for_step(step, transaction);
                command.write_to(&mut self.output);
                self.expected.push_back(step);
            }
            self.start_reply_timeout();
        }
    }

    /// Starts the timeout for the next expected reply.
    fn start_reply_timeout(&mut self) {
        let timeouts = &self.config.timeouts;
        let time = match self.expected.front() {
            None => return,
            Some(CommandStep::Greeting) => timeouts.greeting,
            Some(
                CommandStep::Ehlo
                | CommandStep::Helo
                | CommandStep::StartTls
                | CommandStep::Auth
                | CommandStep::Reset,
            ) => timeouts.hello,
            Some(CommandStep::Mail) => timeouts.mail,
            Some(CommandStep::Rcpt(_)) => timeouts.rcpt,
            Some(CommandStep::Data) => timeouts.data,
            // Include the write timeout, because the chunk may not have been written to the socket
            // yet.
            Some(CommandStep::Chunk) => timeouts.block + timeouts.data,
            Some(CommandStep::FinalDot | CommandStep::FinalDotFor(_) | CommandStep::LoneDot) => {
                timeouts.final_dot
            }
            Some(CommandStep::Quit) => timeouts.quit,
        };
        self.deadline = self.now + time;
    }

    /// Returns the current stage of the session.
    fn stage(&self) -> Stage {
        match (self.expected.front(), self.state) {
            (Some(CommandStep::Greeting), _) => Stage::Greeting,
            (Some(CommandStep::Ehlo | CommandStep::Helo), _) => Stage::Hello,
            (Some(CommandStep::StartTls), _) | (None, ClientSessionState::TlsHandshake) => {
                Stage::StartTls
            }
            (Some(CommandStep::Auth), _) => Stage::Auth,
            (Some(CommandStep::Reset | CommandStep::Mail), _) => Stage::Mail,
            (Some(CommandStep::Rcpt(_)), _) => Stage::Rcpt,
            (Some(CommandStep::Data), _) => Stage::Data,
            (Some(CommandStep::Chunk), _) => Stage::Body,
            (
                Some(CommandStep::FinalDot | CommandStep::FinalDotFor(_) | CommandStep::LoneDot),
                _,
            ) => Stage::FinalDot,
            (Some(CommandStep::Quit), _) => Stage::Quit,
            (None, ClientSessionState::Content | ClientSessionState::AwaitingDotConfirmation) => {
                Stage::Body
            }
            (None, _) => Stage::Idle,
        }
    }

    /// Ends the session with a failure that has no reply from the next hop.
    fn fail_without_reply(&mut self, enhanced: EnhancedCode, text: String) {
        if let Some(check) = self.check.take() {
            self.end_unanswered_check(check);
        } else if self.state != ClientSessionState::Closed {
            self.fail_at_stage(self.stage(), enhanced, text);
        }
    }

    fn fail_at_stage(&mut self, stage: Stage, enhanced: EnhancedCode, mut text: String) {
        // Do not quote the non-SMTP line: tenants see this failure text, and may have pointed the
        // relay at any service.
        if self.non_reply_line.is_some() {
            text += "; the server sent a line that is not an SMTP reply";
        }
        self.end_with_failure(SessionFailure {
            stage,
            verdict: DeliveryVerdict::Deferred,
            scope: FailureScope::Session,
            reply: None,
            enhanced,
            text,
        });
    }

    /// Builds a failure from the next hop's reply.
    fn failure_from_reply(&self, reply: Reply, stage: Stage) -> SessionFailure {
        SessionFailure::from_reply(reply, stage, self.config.next_hop)
    }

    /// Ends the session, reporting `failure` for the current transaction or, without one, for the
    /// session.
    fn end_with_failure(&mut self, failure: SessionFailure) {
        let failure = self.take_login_refusal().unwrap_or(failure);
        if let Some(current) = self.current.take() {
            self.pending
                .push_back(Output::Done(current.abort(&failure)));
        } else if failure.stage != Stage::Quit {
            self.pending.push_back(Output::Broken(failure));
        }
        self.close();
    }

    fn close(&mut self) {
        self.commands.clear();
        self.expected.clear();
        self.replies_ahead.clear();
        self.input.clear();
        // Drop the questions (`Output::Ask`) not yet passed to the caller. Otherwise the caller
        // would answer one and wait for an outcome that never comes.
        self.pending
            .retain(|output| !matches!(output, Output::Ask(_)));
        self.state = ClientSessionState::Closed;
    }

    fn flush(&mut self) {
        if !self.output.is_empty() {
            let output = std::mem::take(&mut self.output);
            self.pending.push_back(Output::Write(Bytes::from(output)));
        }
    }
}

/// Maximum bytes of a non-reply line that are logged.
const LOGGED_LINE_BYTES_MAX: usize = 80;

/// The wait that `next_output` reports while the session is idle. The session never times out then,
/// because the caller decides how long to keep the connection.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(300);
