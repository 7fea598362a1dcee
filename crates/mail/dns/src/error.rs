//! The crate's errors. Lookup errors become text in the `TempFail` variants of the answer types.

use std::io;
use std::time::Duration;

use hickory_resolver::net::NetError;
use hickory_resolver::proto::ProtoError;
use hickory_resolver::proto::op::ResponseCode;

use crate::address::ServerAddress;
use crate::lookup::CNAME_CHAIN_MAX;

/// Error from creating a resolver. Lookup failures are variants of the answer types instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An empty list of name servers.
    #[error("no name server is given; write the IP address of one")]
    NoServer,
}

/// Error from [`parse_name_server_address`](crate::parse_name_server_address).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseServerError {
    /// The text is not an IP address with an optional port.
    #[error(
        "`{0}` is no name server; write its IP address, and a port that is not 53 behind it: \
         192.0.2.1, 192.0.2.1:5353 or [2001:db8::1]:5353"
    )]
    Invalid(String),
    /// The server is given by host name.
    #[error(
        "`{text}` is a name, and names are found by asking name servers; write the IP address of \
         {host}"
    )]
    HostName {
        /// The whole input.
        text: String,
        /// The host name part of the input.
        host: String,
    },
    /// The scope of an IPv6 address names an unknown network interface.
    #[error("this machine has no network interface `{0}`")]
    UnknownInterface(String),
}

/// Error from [`Resolver::resolve_configured_host`](crate::Resolver::resolve_configured_host).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveHostError {
    /// None of the candidate names has an address.
    #[error(
        "no address of the declared server {host}: nobody knows {}; correct its name, or add it \
         to the DNS",
        join_formatted(.tried, ", ", |(name, servers)| format!("{name} ({servers})"))
    )]
    NotFound {
        /// The configured host.
        host: String,
        /// Each candidate name, with the name servers that were queried for it.
        tried: Vec<(String, String)>,
    },
    /// No address was found and at least one lookup failed, so the host may exist.
    #[error(
        "no address of the declared server {host}: {}",
        join_formatted(.failures, ", ", |(name, reason)| format!("{name}: {reason}"))
    )]
    LookupFailed {
        /// The configured host.
        host: String,
        /// Each candidate name whose lookup failed, with the reason.
        failures: Vec<(String, String)>,
    },
    /// A scripted (test) resolver has no address for this host.
    #[error("no address of the declared server {0}")]
    NotScripted(String),
    /// A scripted (test) resolver is configured to fail with this reason.
    #[error("{0}")]
    ScriptedFailure(String),
}

/// Why a DNS lookup failed. A failure does not show whether the name exists.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LookupError {
    /// No server responded.
    #[error(
        "{}; see that they run, or name other name servers",
        join_formatted(.0, "; ", ServerError::to_string)
    )]
    Unreachable(Vec<ServerError>),
    /// All servers failed, and at least one of them responded.
    #[error("{}", join_formatted(.0, "; ", ServerError::to_string))]
    Rejected(Vec<ServerError>),
    /// `server` returned NXDOMAIN, but a server listed before it failed.
    #[error(
        "{earlier}; {server} says that there is no such name, which counts when the first has \
         failed for longer"
    )]
    UnconfirmedNxDomain {
        earlier: Box<ServerError>,
        server: ServerAddress,
    },
    /// A CNAME chain loops or is too long. The name is omitted where the caller reports it.
    #[error(
        "{} is an alias in a circle, or of more than {CNAME_CHAIN_MAX} others",
        .name.as_deref().unwrap_or("it")
    )]
    AliasLoop { name: Option<String> },
    /// The lookup's task panicked or was cancelled.
    #[error("the lookup broke off")]
    Aborted,
    /// hickory rejected a response before caching it. Holds its message.
    #[error("{0}")]
    Uncacheable(String),
}

/// One server's failure to answer a query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{server} {kind}")]
pub(crate) struct ServerError {
    pub(crate) server: ServerAddress,
    pub(crate) kind: ServerErrorKind,
}

/// How a name server failed. The error messages are written to follow the server's address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ServerErrorKind {
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The server was skipped because it failed an earlier query.
    #[error("did not answer lately")]
    RecentlyFailed,
    #[error(
        "answers SERVFAIL: it cannot find out, often because the servers of the domain are out of \
         order"
    )]
    ServFail,
    #[error("answers REFUSED: it does not serve this machine; name another name server")]
    Refused,
    #[error("answers \"{0}\"")]
    OtherCode(ResponseCode),
    #[error("is no resolver: it only names other servers")]
    Referral,
}

/// Why a name server's response was not received. The error messages are written to follow the
/// server's address.
///
/// Causes are stored as text, because hickory's errors cannot be compared.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TransportError {
    #[error("gives no answer for {} s", .0.as_secs_f32())]
    Timeout(Duration),
    #[error("refuses the connection: no name server listens there")]
    ConnectionRefused,
    #[error("cannot be asked: {0}")]
    Io(String),
    #[error("gives an answer that cannot be read ({0})")]
    Malformed(String),
    #[error("has an answer too long for UDP, and over TCP: {0}")]
    TcpFallback(String),
}

impl TransportError {
    /// Classifies the error of a UDP query whose timeout was `limit`.
    pub(crate) fn from_udp(error: NetError, limit: Duration) -> TransportError {
        match error {
            NetError::Timeout => TransportError::Timeout(limit),
            NetError::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                TransportError::ConnectionRefused
            }
            NetError::Proto(ProtoError::Decode(error)) => {
                TransportError::Malformed(error.to_string())
            }
            other => TransportError::Io(format_net_error(&other)),
        }
    }

    /// Wraps the error of the TCP query that followed a truncated response.
    pub(crate) fn from_tcp(error: &NetError) -> TransportError {
        TransportError::TcpFallback(format_net_error(error))
    }
}

/// Formats an error without hickory's prefix for I/O errors.
fn format_net_error(error: &NetError) -> String {
    match error {
        NetError::Io(error) => error.to_string(),
        NetError::Timeout => io::ErrorKind::TimedOut.to_string(),
        other => other.to_string(),
    }
}

fn join_formatted<T>(items: &[T], separator: &str, format: impl Fn(&T) -> String) -> String {
    let texts: Vec<String> = items.iter().map(format).collect();
    texts.join(separator)
}
