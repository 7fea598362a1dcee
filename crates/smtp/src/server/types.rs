//! What the server session is told, asks, and gives.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mail::header::HeaderSummary;
use mail::{Envelope, Host, Mailbox, MessageDsn, RecipientDsn, Reply, ReversePath};
use sasl::server::Login;
use sasl::{Mechanism, Verifier};

use crate::limits;

/// What is the same for all sessions of a listener.
#[derive(Clone, Debug)]
pub struct Config {
    /// Our name: in the greeting, in the reply to EHLO, and for `RCPT TO:<Postmaster>`.
    pub host: Host,
    /// Octets of a message; offered with SIZE.
    pub message_bytes_max: u64,
    /// Recipients of a transaction.
    pub recipients_max: usize,
    /// Octets of a text line.
    pub text_line_bytes_max: usize,
    /// Octets of a message's header block.
    pub header_bytes_max: usize,
    /// `Received` fields of a message.
    pub received_max: u32,
    /// Errors of a session.
    pub errors_max: u32,
    /// Transactions of a session.
    pub transactions_max: u64,
    /// How long we wait for a command or the next piece of content.
    pub timeout: Duration,
    /// Octets a second that content must have over its whole time, beyond [`limits::CONTENT_GRACE`].
    pub content_rate_min: u64,
    /// Whether input before the greeting ends the session. A driver that wants to catch early talkers delays its
    /// answer to [`Question::Connect`] and feeds what comes meanwhile.
    pub refuse_early_talkers: bool,
    /// Whether STARTTLS is offered; over TLS it never is.
    pub starttls: StartTls,
    /// How clients may log in.
    pub auth: AuthOffer,
    /// Keywords of other extensions that are not offered.
    pub disabled_extensions: Vec<&'static str>,
    /// Shown in the replies to EHLO and HELO, so that our own delivery nodes do not send to us.
    pub mark: Option<mail::RelayMark>,
}

/// What a listener does about STARTTLS (RFC 3207).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum StartTls {
    /// It is not offered: there is no certificate, or TLS began with the connection.
    #[default]
    Off,
    /// It is offered, and mail is taken without it too.
    Offered,
    /// Nothing is taken before it. Never on a public port 25 (RFC 3207 section 4).
    Required,
}

/// What a listener does about AUTH (RFC 4954). By default nothing is offered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthOffer {
    /// How clients may log in, in the order of the reply to EHLO; empty: they cannot.
    pub mechanisms: Vec<Mechanism>,
    /// Also without TLS, so that whoever listens on the way learns the password.
    pub allow_plaintext: bool,
    /// Mail is taken only after a login.
    pub required: bool,
}

impl Config {
    /// All limits at their defaults.
    pub fn new(host: Host) -> Config {
        Config {
            host,
            message_bytes_max: limits::MESSAGE_BYTES_MAX,
            recipients_max: mail::limits::RECIPIENTS_MAX,
            text_line_bytes_max: limits::TEXT_LINE_BYTES_MAX,
            header_bytes_max: mail::limits::HEADER_BYTES_MAX,
            received_max: mail::limits::RECEIVED_MAX,
            errors_max: limits::ERRORS_MAX,
            transactions_max: limits::TRANSACTIONS_MAX,
            timeout: limits::SERVER_TIMEOUT,
            content_rate_min: limits::CONTENT_RATE_MIN,
            refuse_early_talkers: true,
            starttls: StartTls::Off,
            auth: AuthOffer::default(),
            disabled_extensions: Vec::new(),
            mark: None,
        }
    }
}

/// What the session wants next. The driver calls `drain` until it gets [`Output::Wait`] or [`Output::Close`].
#[derive(Clone, PartialEq, Debug)]
pub enum Output {
    /// Put on the wire.
    Write(Bytes),
    /// Answer with [`super::Session::answer`].
    Ask(Question),
    /// Content of the message, in order, without dot-stuffing; the final line keeps its CRLF.
    Body(Bytes),
    /// The transaction ended without a commit: forget its content and what was decided for it.
    Forget,
    /// Start the TLS handshake, then tell with [`Answer::Secured`]. What the driver itself holds of the client's octets
    /// came in clear: it throws that away, as the session does, and with it who had logged in. A handshake that fails ends the
    /// connection.
    StartTls,
    /// Nothing more until input, an answer, or this moment.
    Wait(Instant),
    /// Close the connection. What was to be said has been written.
    Close,
}

/// What only the outside can decide.
#[derive(Clone, PartialEq, Debug)]
pub enum Question {
    /// May this client talk to us? A refusal with 421 closes, any other lets it only quit (RFC 5321 3.1).
    Connect,
    /// May this client log in? [`Login::Verifiers`] wants [`Answer::Verifiers`], each other one [`Answer::Accept`]; a refusal is
    /// [`Reply::auth_failed`] or another one of the table. After the last yes the client counts as one that may relay
    /// ([`super::Session::is_trusted`]).
    Login(Login),
    /// May this sender?
    Mail(MailCommand),
    /// May this recipient, of whom the sender wants to be told this?
    Rcpt(Mailbox, RecipientDsn),
    /// Content is next, after DATA or with the first BDAT: may it come? The envelope is complete.
    Data(Arc<Envelope>),
    /// All content was given: commit it, then answer with [`Answer::Committed`], [`Answer::Refuse`] or
    /// [`Answer::CloseSilently`].
    Commit(Commit),
}

/// MAIL, with its parameters.
#[derive(Clone, PartialEq, Debug)]
pub struct MailCommand {
    /// Where reports go.
    pub return_path: ReversePath,
    /// SIZE as declared, octets (RFC 1870); at most the limit.
    pub size: Option<u64>,
    /// BODY=8BITMIME (RFC 6152).
    pub eight_bit: bool,
    /// SMTPUTF8 (RFC 6531).
    pub smtputf8: bool,
    /// RET and ENVID (RFC 3461).
    pub dsn: MessageDsn,
    /// MT-PRIORITY as asked for (RFC 6710), -9 to 9. Any client may ask; the driver decides what it gets.
    pub priority: Option<i8>,
}

/// A message whose content is complete.
#[derive(Clone, PartialEq, Debug)]
pub struct Commit {
    /// Who sends to whom.
    pub envelope: Arc<Envelope>,
    /// Octets of content given with [`Output::Body`].
    pub size: u64,
    /// Octets above 127 stand in it, whatever was declared.
    pub eight_bit: bool,
    /// What its header block says.
    pub header: HeaderSummary,
}

/// What the outside decided, or wants.
#[derive(Clone, PartialEq, Debug)]
pub enum Answer {
    /// Yes, to any question but [`Question::Commit`] and [`Login::Verifiers`].
    Accept,
    /// To [`Login::Verifiers`]: what is kept of the account's passwords, or a [`Verifier::decoy`] if there is no such account.
    Verifiers {
        /// At least one.
        verifiers: Vec<Verifier>,
        /// By chance, new for each answer: printable ASCII without a comma.
        nonce: String,
    },
    /// No, with this reply; 421 closes the session after it.
    Refuse(Reply),
    /// The message is committed: this reply says so. Only to [`Question::Commit`].
    Committed(Reply),
    /// To say anything would be a lie: close without a reply.
    CloseSilently,
    /// The TLS handshake is done; what was read before it is forgotten (RFC 3207 4.2).
    Secured,
    /// We are leaving: 421 4.3.2 at the next command boundary, never within content or before the reply to it. May be
    /// given at any time, also while a question is open, which still wants its own answer.
    ShuttingDown,
}
