//! Input and output types of a milter chain.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use message::{Reply, ReversePath};

use crate::envelope::EnvelopeChange;
use crate::message::Message;

/// Where a milter listens.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Address {
    /// `host:port`; a name is looked up by the system's resolver.
    Tcp(String),
    /// The path of a unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Parses `unix:/path` or `host:port`.
    pub fn new(text: &str) -> Address {
        match text.strip_prefix("unix:") {
            Some(path) => Address::Unix(path.into()),
            None => Address::Tcp(text.into()),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => f.write_str(address),
            Address::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// How to handle a message when a milter fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FailurePolicy {
    /// Reject the message temporarily, so that the client retries later.
    #[default]
    Defer,
    /// Continue without this milter.
    Accept,
    /// Reject the message permanently.
    Reject,
    /// Continue without this milter, and put the message on hold in the queue.
    Hold,
}

/// One milter of a chain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MilterConfig {
    /// A human-readable name.
    pub name: String,
    /// The milter's address.
    pub address: Address,
    /// What to do if the milter gives no verdict.
    pub on_failure: FailurePolicy,
    /// Timeout for connecting, and for each [`crate::Stage`]. A progress packet restarts it.
    pub timeout: Duration,
}

/// Details of an SMTP session, and the MAIL command that starts a transaction in it.
#[derive(Clone, Debug)]
pub struct SessionInfo {
    /// This server's host name.
    pub hostname: String,
    /// The name of the listener that the client connected to.
    pub listener: String,
    /// The client's address; port 0 if that is not known.
    pub client: SocketAddr,
    /// The client's forward-confirmed reverse DNS name, if known.
    pub client_name: Option<String>,
    /// The client's HELO name.
    pub helo: String,
    /// The TLS version and cipher.
    pub tls: Option<(String, String)>,
    /// The authenticated user name and SASL mechanism. The mechanism may be empty.
    pub login: Option<(String, String)>,
    /// The envelope sender.
    pub sender: ReversePath,
    /// Whether the client declared BODY=8BITMIME.
    pub eight_bit: bool,
    /// Whether the client declared SMTPUTF8.
    pub smtputf8: bool,
}

/// The action to take for a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Queue the message.
    Accept,
    /// Queue the message on hold. The reason is one printable line.
    Hold(String),
    /// Reject the message with this 4xx or 5xx reply.
    Refuse(Reply),
    /// Report success to the client, but drop the message.
    Discard,
}

/// The refusal of a command by a milter, or by its failure policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MilterRefusal {
    /// The milter's name.
    pub milter: String,
    /// The 4xx or 5xx reply for the client.
    pub reply: Reply,
}

/// The result of running a milter chain.
#[derive(Debug)]
pub struct ChainResult {
    /// The combined verdict.
    pub verdict: Verdict,
    /// The message, with the changes of every milter that accepted or quarantined it.
    pub message: Message,
    /// Whether any milter changed the content.
    pub changed: bool,
    /// The changes to the sender and the recipients, to be applied in order.
    pub envelope_changes: Vec<EnvelopeChange>,
    /// One entry per milter that ran.
    pub runs: Vec<MilterRun>,
}

/// The result of running one milter.
#[derive(Debug)]
pub struct MilterRun {
    /// The milter's name.
    pub name: String,
    /// How long the milter took, in all stages together.
    pub elapsed: Duration,
    /// The milter's verdict, or why it failed.
    pub result: Result<Verdict, Error>,
}

impl MilterRun {
    /// Returns the result as a metric label.
    pub fn metric_label(&self) -> &'static str {
        match &self.result {
            Ok(Verdict::Accept) => "accept",
            Ok(Verdict::Hold(_)) => "hold",
            Ok(Verdict::Refuse(reply)) if reply.is_permanent() => "reject",
            Ok(Verdict::Refuse(_)) => "defer",
            Ok(Verdict::Discard) => "discard",
            Err(_) => "failed",
        }
    }
}

/// Why a milter gave no verdict.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Connecting failed.
    #[error(
        "failed to connect to {0}: {1}; check that the milter is running and listening on that \
         address"
    )]
    Connect(Address, io::Error),
    /// The connection broke.
    #[error("lost connection to the milter: {0}; see the milter's log")]
    Broken(io::Error),
    /// The milter closed the connection before its verdict.
    #[error("the milter closed the connection before returning a result; see the milter's log")]
    Closed,
    /// The milter closed the connection during negotiation, as libmilter does when a filter needs
    /// an action that is not offered.
    #[error("the milter closed the connection during negotiation; see the milter's log")]
    NotNegotiated,
    /// The milter timed out.
    #[error("the milter timed out after {0:.1?}; check the milter's load, or raise its timeout")]
    TimedOut(Duration),
    /// The milter uses an unsupported protocol version.
    #[error(
        "unsupported milter protocol version {0}; use a milter that supports a version from 2 to 6"
    )]
    Version(u32),
    /// The milter violated the protocol.
    #[error(
        "protocol error: the milter sent {0}; check that the configured address belongs to a \
         milter"
    )]
    Protocol(&'static str),
    /// The milter exceeded a size limit.
    #[error("the milter sent {0} of more than {1} bytes; check the milter's configuration")]
    TooLarge(&'static str, u64),
    /// The milter exceeded the limit on envelope changes.
    #[error("the milter sent more than {0} envelope changes; check the milter's configuration")]
    TooManyChanges(usize),
    /// The milter sent an invalid header field name.
    #[error("the milter sent an invalid header name \"{0}\"; check the milter's configuration")]
    FieldName(String),
}
