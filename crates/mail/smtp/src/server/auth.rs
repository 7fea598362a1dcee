//! The AUTH command and the exchange that follows it (RFC 4954).
//!
//! ```text
//! Command ── AUTH ──► AwaitingDecision ── accepted, refused ──► Command
//!                      ▲   │ challenge: 334
//!             response │   ▼
//!                    LoggingIn ── "*", timeout ──► Command, Closed
//! ```
//!
//! **Invariant:** a client's credentials are never logged. A refusal names only the mechanism.

use std::fmt;

use message::Reply;
use sasl::server::{Exchange, ExchangeStep};
use sasl::{Mechanism, Secret, line};

use crate::limits;
use crate::server::{Answer, PendingCommand, Question, ServerSessionState, Session, StartTls};

/// An AUTH exchange in progress.
pub(super) struct LoginState {
    exchange: Exchange,
    /// The rejection to send after the client acknowledges the OAuth error challenge.
    refusal: Option<Reply>,
}

/// Omits the user name, because users sometimes enter their password there.
impl fmt::Debug for LoginState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({})", self.exchange.mechanism())
    }
}

impl Session {
    /// Returns whether the client has logged in. STARTTLS resets this.
    pub fn is_authenticated(&self) -> bool {
        self.authenticated
    }

    /// Returns the mechanism in use while [`Question::Login`] is pending.
    pub fn pending_login_mechanism(&self) -> Option<Mechanism> {
        match &self.state {
            ServerSessionState::AwaitingDecision(PendingCommand::Login(login)) => {
                Some(login.exchange.mechanism())
            }
            _ => None,
        }
    }

    /// Returns the mechanisms that are usable on this connection, for the EHLO reply. They stay
    /// advertised after login, because some clients check for them and treat a 503 to AUTH as
    /// success.
    pub(super) fn usable_auth_mechanisms(&self) -> &[Mechanism] {
        let in_clear =
            self.config.auth.allow_plaintext && self.config.starttls != StartTls::Required;
        if self.tls || in_clear {
            &self.config.auth.mechanisms
        } else {
            &[]
        }
    }

    /// Returns the length limit of the next line in bytes, including CRLF.
    pub(super) fn line_bytes_max(&self) -> usize {
        let verb = self.input.get(..5).unwrap_or_default();
        let is_login = matches!(self.state, ServerSessionState::LoggingIn(_))
            || verb.eq_ignore_ascii_case(b"AUTH ");
        if is_login {
            limits::AUTH_LINE_BYTES_MAX
        } else {
            limits::COMMAND_LINE_BYTES_MAX
        }
    }

    /// Returns the reply that rejects MAIL if a login is required first.
    pub(super) fn login_required_reply(&self) -> Option<Reply> {
        if !self.config.auth.required || self.authenticated {
            return None;
        }
        let tls_first =
            self.usable_auth_mechanisms().is_empty() && self.config.starttls != StartTls::Off;
        Some(if tls_first && !self.tls {
            Reply::starttls_required()
        } else {
            Reply::auth_required()
        })
    }

    pub(super) fn handle_auth_command(&mut self, mechanism: &str, initial: Option<&Secret>) {
        if self.config.auth.mechanisms.is_empty() {
            return self.record_and_send_rejection(Reply::not_implemented());
        }
        // RFC 4954 section 4: once in a session, and never within a transaction.
        if self.hello.is_none() || self.envelope.is_some() || self.authenticated {
            return self.record_and_send_rejection(Reply::bad_sequence());
        }
        if self.usable_auth_mechanisms().is_empty() {
            return self.record_and_send_rejection(Reply::auth_needs_tls());
        }
        let known = Mechanism::parse(mechanism);
        let Some(mechanism) = known.filter(|known| self.usable_auth_mechanisms().contains(known))
        else {
            return self.record_and_send_rejection(Reply::auth_mechanism());
        };
        let login = Box::new(LoginState {
            exchange: Exchange::new(mechanism),
            refusal: None,
        });
        match initial.map(Secret::expose) {
            None => {
                let opening = login.exchange.initial_challenge();
                self.send_sasl_challenge(login, &opening);
            }
            // `=` encodes an empty initial response.
            Some("=") => self.handle_sasl_response(login, ""),
            Some(response) => self.handle_sasl_response(login, response),
        }
    }

    /// Handles a line that responds to a SASL challenge.
    pub(super) fn handle_sasl_response_line(&mut self, login: Box<LoginState>, response: &[u8]) {
        let (refused, mechanism) = (self.refused.len(), login.exchange.mechanism());
        match std::str::from_utf8(response).map(str::trim_ascii_end) {
            Ok("*") => self.record_and_send_rejection(Reply::auth_cancelled()),
            Ok(response) => self.handle_sasl_response(login, response),
            Err(_) => self.record_and_send_rejection(Reply::auth_malformed()),
        }
        self.attach_rejected_command(refused, || format!("AUTH {mechanism}"));
    }

    fn handle_sasl_response(&mut self, mut login: Box<LoginState>, response: &str) {
        let bytes = line::decode(response);
        match bytes.and_then(|bytes| login.exchange.handle_response(&bytes).ok()) {
            Some(step) => self.handle_sasl_step(login, step),
            None => self.record_and_send_rejection(Reply::auth_malformed()),
        }
    }

    /// Handles the answer to [`Question::Login`]. The state has been reset to `Command`.
    pub(super) fn handle_login_decision(&mut self, mut login: Box<LoginState>, answer: Answer) {
        let step = match answer {
            Answer::Accept => login.exchange.accept_login(),
            Answer::Verifiers { verifiers, nonce } => {
                login.exchange.provide_verifiers(verifiers, &nonce)
            }
            Answer::Refuse(reply) if reply.is_permanent() => {
                login.refusal = Some(reply);
                login.exchange.reject_login()
            }
            // A temporary failure does not mean that the OAuth token is invalid, so reply at once
            // instead of sending the OAuth error challenge.
            Answer::Refuse(reply) => return self.send_rejection(reply),
            _ => return self.record_and_send_rejection(Reply::auth_unavailable()),
        };
        self.handle_sasl_step(login, step);
    }

    fn handle_sasl_step(&mut self, login: Box<LoginState>, step: ExchangeStep) {
        match step {
            ExchangeStep::Challenge(bytes) => self.send_sasl_challenge(login, &bytes),
            ExchangeStep::Ask(question) => {
                self.request_decision(PendingCommand::Login(login), Question::Login(question))
            }
            ExchangeStep::Accepted => {
                self.authenticated = true;
                // An authenticated client may relay, so accept and normalize its nonstandard line
                // endings.
                self.enable_line_normalization();
                self.queue_reply(&Reply::auth_ok());
            }
            ExchangeStep::Refused => {
                let reply = login.refusal.unwrap_or_else(Reply::auth_failed);
                self.send_rejection(reply);
            }
        }
    }

    /// Writes a 334 challenge directly, because [`Reply`] would truncate a long line.
    fn send_sasl_challenge(&mut self, login: Box<LoginState>, bytes: &[u8]) {
        let text = line::encode(bytes);
        for part in ["334 ", text.expose(), "\r\n"] {
            self.replies.extend_from_slice(part.as_bytes());
        }
        self.state = ServerSessionState::LoggingIn(login);
    }
}
