//! What an edge node must know before its first connection.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use resource::{AuthUse, EdgeSettings, ProcessName, ProxyNetworks};

use crate::certificates::Certificates;
use crate::client::AddressSource;

/// Octets of message content that a node holds at once, over all its SMTP sessions. Above it sockets are no longer read.
pub const BODY_BYTES_MAX: usize = 128 << 20;

/// How long a TLS handshake may take. Honest ones take two round trips; a client that stands still within one holds a
/// connection no longer than this.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a trusted proxy may take for its PROXY protocol header, which it sends at once: long enough for a lost packet to come
/// again, and short for a client that waits for our greeting because nothing in front of us sends headers.
pub const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client waits at RCPT until the domain's own mail servers said whether they have the recipient: long enough for a server that
/// is busy, and short beside the patience of clients.
pub const CALL_FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client waits at the final dot for name servers that verification needs; what is open then is `temperror`. It allows for a
/// query that is lost and sent again, and most lookups began at RCPT.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// STARTTLS (RFC 3207) on the listeners that begin in clear.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartTlsPolicy {
    /// Offered while there is a certificate.
    #[default]
    WithCertificates,
    /// Nothing is taken before it: for private networks only (RFC 3207 section 4).
    Required,
    /// Not offered, whatever certificates there are for listeners that begin with TLS.
    Never,
}

/// Settings of an edge node. What may be relayed comes later and changes: see [`resource::Catalog`].
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name: in WatchTopology, in each message's origin, in logs.
    pub name: String,
    /// Our name in the greeting, the EHLO reply and trace headers (RFC 5321 section 4.1.1.1), as far as the process knows it:
    /// the catalog may have another.
    pub hostname: ProcessName,
    /// Where to listen; port 0 takes a free one, see [`crate::Edge::addresses`]. STARTTLS is offered if there are certificates.
    pub listen: Vec<SocketAddr>,
    /// Where to listen for connections that begin with TLS (RFC 8314 section 3.3: port 465). Needs certificates.
    pub listen_tls: Vec<SocketAddr>,
    /// For TLS; `None`: there is none. STARTTLS with a self-signed one is offered only where clients log in: others relay in clear, and some
    /// would refuse the certificate.
    pub certificates: Option<Arc<Certificates>>,
    /// What becomes of STARTTLS on `listen`.
    pub starttls: StartTlsPolicy,
    /// Whether clients log in where no EdgePool says it of the port.
    pub auth: AuthUse,
    /// Accepts every user name and password, also without TLS. Such a login grants nothing: the
    /// client's network decides what it may send. Only `postroad dev` sets this.
    pub any_login: bool,
    /// It listens on the ports that its EdgePool's pods have, and not on those that the pool declares.
    pub is_pod: bool,
    /// Where clients' addresses come from; `None`: as the EdgePool says, else from the connection.
    pub client_address: Option<AddressSource>,
    /// Proxies that speak the PROXY protocol; `None`: those of the EdgePool.
    pub proxies: Option<ProxyNetworks>,
    /// How long a proxy may take for its header, [`PROXY_HEADER_TIMEOUT`] unless a test says otherwise.
    pub proxy_header_timeout: Duration,
    /// How much of people's addresses the log shows; `None`: as the RelayCluster says.
    pub log_addresses: Option<mail::AddressDetail>,
    /// How long a TLS handshake may take, [`HANDSHAKE_TIMEOUT`] unless a test says otherwise.
    pub handshake_timeout: Duration,
    /// Bounds that hold until an EdgePool is declared.
    pub settings: EdgeSettings,
    /// Octets of message content at once, [`BODY_BYTES_MAX`] unless a test says otherwise.
    pub body_bytes: usize,
    /// Finds mail servers that are asked for recipients, and answers for verification and block lists.
    pub resolver: dns::Resolver,
    /// How long such a question may take, [`CALL_FORWARD_TIMEOUT`] unless a test says otherwise.
    pub call_forward_timeout: Duration,
    /// A file of CAs and server certificates that recipient checks trust beside the usual roots.
    pub tls_ca: Option<PathBuf>,
    /// How long verification may take, [`VERIFY_TIMEOUT`] unless a test says otherwise.
    pub verify_timeout: Duration,
    /// After this much time without a full chunk, what was gathered of a message is sent to the queue.
    pub chunk_after: Duration,
}

impl Config {
    /// The defaults: 50 MiB a message, 1000 SMTP sessions, 50 from one source, 60 s to drain.
    pub fn new(name: impl Into<String>, hostname: ProcessName, listen: Vec<SocketAddr>) -> Config {
        Config {
            name: name.into(),
            hostname,
            listen,
            listen_tls: Vec::new(),
            certificates: None,
            starttls: StartTlsPolicy::WithCertificates,
            auth: AuthUse::Off,
            any_login: false,
            is_pod: false,
            client_address: None,
            proxies: None,
            proxy_header_timeout: PROXY_HEADER_TIMEOUT,
            log_addresses: None,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            settings: EdgeSettings::default(),
            body_bytes: BODY_BYTES_MAX,
            resolver: dns::Resolver::system(),
            call_forward_timeout: CALL_FORWARD_TIMEOUT,
            tls_ca: None,
            verify_timeout: VERIFY_TIMEOUT,
            chunk_after: Duration::from_secs(120),
        }
    }
}
