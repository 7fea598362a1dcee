//! Config, input and output types of the client session.

use std::time::{Duration, Instant};

use bytes::Bytes;
use message::{EnhancedCode, Envelope, Host, Reply};
use sasl::client::{Credentials, MechanismSelection};

use crate::client::classify::{FailureScope, NextHopKind};
use crate::limits;

/// Settings for one client connection.
#[derive(Clone, Debug)]
pub struct Config {
    /// The host name sent in EHLO.
    pub host: Host,
    /// How the next hop was chosen. Some rejections are classified differently for configured
    /// servers.
    pub next_hop: NextHopKind,
    /// LMTP (RFC 2033): LHLO, and a reply per recipient after the final dot.
    pub lmtp: bool,
    /// Use PIPELINING (RFC 2920) where it is offered.
    pub pipelining: bool,
    /// Use BDAT (RFC 3030) where CHUNKING is offered and PIPELINING is used, but only for a
    /// connection's first message, if it has one recipient. Never with LMTP.
    pub chunking: bool,
    /// Whether STARTTLS is used.
    pub tls: StartTlsPolicy,
    /// Credentials for logging in before the first message. They are sent only over TLS, and the
    /// caller must verify the server's certificate.
    pub login: Option<Credentials>,
    /// Which mechanisms the login may use.
    pub mechanisms: MechanismSelection,
    /// Random login nonce, unique per connection. Printable ASCII without a comma.
    pub nonce: String,
    /// The marker that this relay's own edge nodes put in their EHLO reply. The session ends if the
    /// server presents it, because looped mail would gain the permissions of the relay's own
    /// address.
    pub own_mark: Option<message::LoopDetectionMarker>,
    /// How long each step may take.
    pub timeouts: Timeouts,
}

/// Whether STARTTLS (RFC 3207) is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum StartTlsPolicy {
    /// Never use STARTTLS.
    #[default]
    Off,
    /// Use TLS if offered. Continue in plaintext if the next hop then rejects STARTTLS.
    Opportunistic,
    /// Send no mail without TLS.
    Required,
}

impl Config {
    /// Creates an SMTP config with the timeouts of RFC 5321.
    pub fn new(host: Host) -> Config {
        Config {
            host,
            next_hop: NextHopKind::default(),
            lmtp: false,
            pipelining: true,
            chunking: false,
            tls: StartTlsPolicy::Off,
            login: None,
            mechanisms: MechanismSelection::Any,
            nonce: String::new(),
            own_mark: None,
            timeouts: Timeouts::default(),
        }
    }
}

/// Timeouts for each step (RFC 5321 4.5.3.2). The defaults are the RFC's minimums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// Timeout for the greeting.
    pub greeting: Duration,
    /// Timeout for the reply to EHLO, HELO, RSET and each AUTH step.
    pub hello: Duration,
    /// Timeout for the reply to MAIL.
    pub mail: Duration,
    /// Timeout for the reply to each RCPT.
    pub rcpt: Duration,
    /// Timeout for the reply to DATA.
    pub data: Duration,
    /// Timeout for sending each block of message content, measured from the caller's `Answer::Body`
    /// until the session asks for the next block.
    pub block: Duration,
    /// Timeout for the reply to the final dot.
    pub final_dot: Duration,
    /// Timeout for the reply to QUIT.
    pub quit: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts {
            greeting: limits::GREETING_TIMEOUT,
            hello: limits::EHLO_REPLY_TIMEOUT,
            mail: limits::MAIL_REPLY_TIMEOUT,
            rcpt: limits::RCPT_REPLY_TIMEOUT,
            data: limits::DATA_REPLY_TIMEOUT,
            block: limits::CONTENT_BLOCK_SEND_TIMEOUT,
            final_dot: limits::FINAL_DOT_TIMEOUT,
            quit: limits::QUIT_REPLY_TIMEOUT,
        }
    }
}

/// A message to be sent.
#[derive(Clone, PartialEq, Debug)]
pub struct Transaction {
    /// The envelope, with at least one recipient. `eight_bit` and `smtputf8` describe the content,
    /// and are declared if the next hop supports them.
    pub envelope: Envelope,
    /// Content size in bytes before dot-stuffing. Declared with SIZE if offered.
    pub size: u64,
}

/// An action for the caller that does the session's I/O. The caller calls `drain` until it gets
/// [`Output::Wait`] or [`Output::Close`].
#[derive(Clone, PartialEq, Debug)]
pub enum Output {
    /// Write these bytes to the connection.
    Write(Bytes),
    /// The session needs input from the caller, who may answer with [`super::Session::handle_answer`] at
    /// any later time.
    Ask(Question),
    /// The transaction's outcome. [`Question::Next`] or [`Output::Close`] follows.
    Done(TransactionOutcome),
    /// The session failed outside a transaction, so pending mail was not attempted.
    Broken(SessionFailure),
    /// Start the TLS handshake, then report success with [`Answer::Secured`] or failure with
    /// [`super::Session::connection_lost`]. The caller must discard any buffered plaintext input,
    /// as the session does.
    StartTls,
    /// Wait for input, an answer, or this deadline.
    Wait(Instant),
    /// Close the connection.
    Close,
}

/// A request from the client session to the caller that does its I/O.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Question {
    /// The session is ready for a transaction; answer [`Answer::Send`] or [`Answer::Quit`]. The
    /// caller may leave this pending to keep the connection idle, and the peer may close it
    /// meanwhile.
    Next,
    /// Requests the next piece of content; answer [`Answer::Body`] or [`Answer::Abort`].
    Body,
    /// Asks for permission to send the final dot. After [`Answer::Proceed`] the next hop may accept
    /// the message, so record that first. [`Answer::Abort`] closes without the dot. With BDAT, the
    /// LAST chunk takes the place of the dot, here and in [`Stage::FinalDot`].
    ConfirmFinalDot,
}

/// The caller's response to a request from the client session.
#[derive(Clone, PartialEq, Debug)]
pub enum Answer {
    /// Answers [`Question::Next`] by starting a transaction. After
    /// [`super::Session::send_ahead`], it must be the one that was sent ahead.
    Send(Box<Transaction>),
    /// Answers [`Question::Next`] by sending QUIT and closing. If an envelope was sent ahead, the
    /// session closes without QUIT.
    Quit,
    /// Answers [`Question::Body`] with content.
    Body {
        /// Content with CRLF line ends, not dot-stuffed; pieces may end anywhere.
        bytes: Bytes,
        /// Whether this is the end of the content.
        last: bool,
    },
    /// Answers [`Question::ConfirmFinalDot`] by sending the final dot.
    Proceed,
    /// Answers [`Question::Body`] or [`Question::ConfirmFinalDot`] by closing without the final
    /// dot. The server then discards the incomplete message (RFC 5321 4.1.1.10).
    Abort,
    /// Answers [`Output::StartTls`]: the handshake succeeded.
    Secured,
}

/// The result of a transaction.
#[derive(Clone, PartialEq, Debug)]
pub struct TransactionOutcome {
    /// One outcome per recipient, in envelope order.
    pub recipients: Vec<RecipientOutcome>,
}

/// The result of a transaction for one recipient.
#[derive(Clone, PartialEq, Debug)]
pub struct RecipientOutcome {
    /// Whether the recipient was delivered, deferred or failed.
    pub verdict: DeliveryVerdict,
    /// What a rejection applies to. If there was no reply, the scope is the session, or the message
    /// if sending it was not attempted.
    pub scope: FailureScope,
    /// The next hop's reply, or `None` if there was none or the command was not sent.
    pub reply: Option<Reply>,
    /// The next hop's enhanced code, or a locally chosen one.
    pub enhanced: EnhancedCode,
    /// The reply text, or a human-readable description of the failure.
    pub text: String,
    /// The stage at which the outcome was decided.
    pub stage: Stage,
    /// The connection was lost after the final dot: the next hop may have taken the message.
    pub ambiguous: bool,
}

/// The delivery result for a recipient.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeliveryVerdict {
    /// The next hop accepted the message.
    Delivered,
    /// Delivery failed temporarily and will be retried.
    Deferred,
    /// Delivery failed permanently.
    Failed,
}

/// The stages of an SMTP client session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// Up to and including the greeting.
    Greeting,
    /// EHLO, HELO, LHLO.
    Hello,
    /// STARTTLS and the handshake, including when required TLS is unavailable.
    StartTls,
    /// AUTH, including when a configured login is not possible.
    Auth,
    /// Between transactions.
    Idle,
    /// MAIL and its preconditions (SIZE, 8BITMIME, SMTPUTF8).
    Mail,
    /// RCPT.
    Rcpt,
    /// DATA, until its 354.
    Data,
    /// While the message content is being sent.
    Body,
    /// After the final dot.
    FinalDot,
    /// QUIT.
    Quit,
}

/// Why a session ended.
#[derive(Clone, PartialEq, Debug)]
pub struct SessionFailure {
    /// The stage at which the session failed.
    pub stage: Stage,
    /// [`DeliveryVerdict::Failed`] after a 5xx reply about the message, otherwise
    /// [`DeliveryVerdict::Deferred`].
    pub verdict: DeliveryVerdict,
    /// What the failure applies to.
    pub scope: FailureScope,
    /// The next hop's reply, if any.
    pub reply: Option<Reply>,
    /// The next hop's enhanced code, or a locally chosen one.
    pub enhanced: EnhancedCode,
    /// The reply text, or a human-readable description of the failure.
    pub text: String,
}
