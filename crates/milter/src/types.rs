//! What a chain of milters is told, and what it gives.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use mail::{Envelope, Reply};

use crate::message::Message;

/// Where a milter listens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Address {
    /// `host:port`; a name is looked up by the system's resolver.
    Tcp(String),
    /// The path of a unix socket.
    Unix(PathBuf),
}

impl Address {
    /// `unix:/path`, or else `host:port`.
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

/// What becomes of a message when its milter fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnFailure {
    /// The client is told to try again later.
    #[default]
    Defer,
    /// It goes on without this milter.
    Accept,
    /// It is refused for good.
    Reject,
    /// It goes on without this milter, and is held in the queue.
    Hold,
}

/// One milter of a chain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Milter {
    /// For people.
    pub name: String,
    /// Where it listens.
    pub address: Address,
    /// What happens when it gives no verdict.
    pub on_failure: OnFailure,
    /// For the whole conversation, connecting included. Each report of progress starts it again.
    pub timeout: Duration,
}

/// The SMTP session that brought a message.
#[derive(Clone, Copy, Debug)]
pub struct SessionInfo<'a> {
    /// Our own name.
    pub hostname: &'a str,
    /// The name of the listener that the client came to.
    pub listener: &'a str,
    /// The id of the message.
    pub queue_id: &'a str,
    /// The client's address; port 0 if that is not known.
    pub client: SocketAddr,
    /// Its reverse name, if that is known and leads back to the address.
    pub client_name: Option<&'a str>,
    /// What it called itself.
    pub helo: &'a str,
    /// Version and cipher of TLS.
    pub tls: Option<(&'a str, &'a str)>,
    /// User name and mechanism of its login; the latter may be empty.
    pub login: Option<(&'a str, &'a str)>,
    /// Who sends to whom.
    pub envelope: &'a Envelope,
}

/// What is to become of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Queue it.
    Accept,
    /// Queue it on hold; the reason is one printable line.
    Hold(String),
    /// Give the client this reply, which is 4yz or 5yz.
    Refuse(Reply),
    /// Tell the client that it is taken, and queue nothing.
    Discard,
}

/// What a chain made of a message.
#[derive(Debug)]
pub struct ChainResult {
    /// Of the whole chain.
    pub verdict: Verdict,
    /// With the changes of each milter that let it pass.
    pub message: Message,
    /// It differs from what was given.
    pub changed: bool,
    /// One for each milter that was asked.
    pub runs: Vec<MilterRun>,
}

/// What one milter said.
#[derive(Debug)]
pub struct MilterRun {
    /// The milter's name.
    pub name: String,
    /// How long it took.
    pub elapsed: Duration,
    /// Its own verdict, or why there is none.
    pub result: Result<Verdict, Error>,
}

impl MilterRun {
    /// The result as the label of a metric.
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
    /// No connection came about.
    #[error("cannot connect to {0}: {1}; check that the milter runs and listens there")]
    Connect(Address, io::Error),
    /// The connection broke.
    #[error("the connection broke: {0}; see the milter's log")]
    Broken(io::Error),
    /// The milter left.
    #[error("the milter closed the connection before its verdict; see its log")]
    Closed,
    /// The milter left instead of negotiating, as libmilter does when a filter needs an action that is not offered.
    #[error(
        "the milter closed the connection during negotiation; see its log, and switch off its options that change sender or recipients"
    )]
    NotNegotiated,
    /// Its time is over.
    #[error("no verdict after {0:.1?}; check the milter's load, or raise its timeout")]
    TimedOut(Duration),
    /// It speaks a version that this client does not.
    #[error("the milter speaks version {0} of the protocol; use one that speaks version 2 to 6")]
    Version(u32),
    /// It sent what the protocol does not allow there.
    #[error("the milter sent {0}; check that the address is that of a milter")]
    Protocol(&'static str),
    /// It sent more than a limit allows.
    #[error("the milter sent {0} of more than {1} octets; check its configuration")]
    TooLarge(&'static str, u64),
    /// It tried to change the envelope.
    #[error("the milter tried to {0}, which is not offered; switch that off in its configuration")]
    NotOffered(&'static str),
    /// It tried to write a field that cannot be one.
    #[error("the milter sent the invalid header field name \"{0}\"; correct its configuration")]
    FieldName(String),
}
