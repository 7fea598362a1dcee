//! Startup configuration of an edge node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use resource::{AuthUse, EdgeSettings, ProcessHostnames, TrustedProxyNetworks};

use crate::certificates::Certificates;
use crate::client::ClientAddressSource;

/// The node's budget for messages, request bodies and responses, in bytes. The node stops reading
/// from a client that has used up its share.
pub const BODY_BYTES_MAX: usize = 128 << 20;

/// TLS handshake timeout. A normal handshake takes two round trips; this bounds how long a stalled
/// client holds a connection.
pub const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for a trusted proxy's PROXY header. Long enough for a retransmission, but short because
/// a client waits for the greeting meanwhile if the proxy sends no headers.
pub const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for asking a domain's own mail servers, at RCPT, whether a recipient exists
/// (call-forward). Long enough for a busy server, and well below client timeouts.
pub const CALL_FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a message waits at the end of DATA for the DNS lookups of SPF, DKIM and DMARC. Checks
/// still pending then become `temperror`. Allows for one retransmitted query; most lookups start
/// earlier, at RCPT.
pub const MAIL_AUTH_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node holds messages with send options while the queue's storage format is too old for
/// them. A new cluster switches to the current format about two seconds after it is created.
const STORAGE_FORMAT_WAIT: Duration = Duration::from_secs(10);

/// STARTTLS (RFC 3207) policy for plaintext listeners.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartTlsPolicy {
    /// STARTTLS is offered whenever a usable certificate is loaded.
    #[default]
    WithCertificates,
    /// Required before any mail is accepted. For private networks only (RFC 3207 section 4).
    Required,
    /// Never offered, even if there are certificates for implicit TLS listeners.
    Never,
}

/// Static settings of an edge node. Relay rules change at runtime: see [`resource::Catalog`].
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, used in `WatchTopology` requests, in each message's origin metadata and in
    /// logs.
    pub name: String,
    /// Hostname for the greeting, the EHLO reply and trace fields (RFC 5321 section 4.1.1.1). The
    /// catalog may override it.
    pub hostname: ProcessHostnames,
    /// The machine's fully qualified name in lower case, at which programs address local users.
    pub machine_full_name: Option<String>,
    /// Addresses of the plaintext listeners. Port 0 picks a free port; see
    /// [`crate::EdgeHandle::listen_addresses`]. STARTTLS is offered if there are certificates.
    pub listen: Vec<SocketAddr>,
    /// Addresses of the implicit TLS listeners (port 465, RFC 8314 section 3.3). Requires
    /// certificates.
    pub listen_tls: Vec<SocketAddr>,
    /// TLS certificates, if any. With a self-signed certificate, STARTTLS is offered only where
    /// clients log in, because other clients might reject it.
    pub certificates: Option<Arc<Certificates>>,
    /// STARTTLS policy for `listen`.
    pub starttls: StartTlsPolicy,
    /// Authentication policy for ports that no EdgePool configures.
    pub auth: AuthUse,
    /// Accepts every user name and password, also without TLS. Such a login grants nothing: the
    /// client's network decides what it may send. Only `postroad dev` sets this.
    pub accept_any_login: bool,
    /// Serves the HTTP routes that read or change stored data unless an EdgePool sets
    /// `http.readAccess`. For an edge in the queue's own process, whose certificate has the right.
    pub default_read_access: bool,
    /// The node runs in a pod, so it listens on the EdgePool's container ports instead of its
    /// declared ports.
    pub is_pod: bool,
    /// Where client addresses come from. `None` uses the EdgePool's setting or, without one, the
    /// TCP connection's peer address.
    pub client_address: Option<ClientAddressSource>,
    /// Networks of trusted proxies that send PROXY protocol headers. `None` uses the EdgePool's
    /// setting.
    pub proxies: Option<TrustedProxyNetworks>,
    /// PROXY header timeout. [`PROXY_HEADER_TIMEOUT`] except in tests.
    pub proxy_header_timeout: Duration,
    /// How much of each email address is logged. `None` uses the RelayCluster's setting.
    pub log_addresses: Option<message::AddressDetail>,
    /// TLS handshake timeout. [`TLS_HANDSHAKE_TIMEOUT`] except in tests.
    pub handshake_timeout: Duration,
    /// Limits that apply until an EdgePool is declared.
    pub settings: EdgeSettings,
    /// Maximum bytes of buffered message content. [`BODY_BYTES_MAX`] except in tests.
    pub body_memory_bytes: usize,
    /// DNS resolver for recipient checks, verification and block lists.
    pub resolver: dns::Resolver,
    /// Recipient check timeout. [`CALL_FORWARD_TIMEOUT`] except in tests.
    pub call_forward_timeout: Duration,
    /// File of CA and server certificates that call-forward recipient checks trust in addition to
    /// the default roots.
    pub tls_ca: Option<PathBuf>,
    /// Timeout for the SPF, DKIM and DMARC lookups at the final dot. [`MAIL_AUTH_LOOKUP_TIMEOUT`]
    /// except in tests.
    pub verify_timeout: Duration,
    /// Buffered content is flushed to the queue after this long without a full chunk.
    pub chunk_flush_delay: Duration,
    /// How long messages with send options wait for a storage format that can keep them. Only tests
    /// change it.
    pub storage_format_wait: Duration,
}

impl Config {
    /// Creates a config with the default limits: 50 MiB per message, 1000 SMTP sessions in total,
    /// 50 per source address, and a 60 s drain timeout.
    pub fn new(
        name: impl Into<String>,
        hostname: ProcessHostnames,
        listen: Vec<SocketAddr>,
    ) -> Config {
        Config {
            name: name.into(),
            hostname,
            machine_full_name: None,
            listen,
            listen_tls: Vec::new(),
            certificates: None,
            starttls: StartTlsPolicy::WithCertificates,
            auth: AuthUse::Off,
            accept_any_login: false,
            default_read_access: false,
            is_pod: false,
            client_address: None,
            proxies: None,
            proxy_header_timeout: PROXY_HEADER_TIMEOUT,
            log_addresses: None,
            handshake_timeout: TLS_HANDSHAKE_TIMEOUT,
            settings: EdgeSettings::default(),
            body_memory_bytes: BODY_BYTES_MAX,
            resolver: dns::Resolver::from_system_config(),
            call_forward_timeout: CALL_FORWARD_TIMEOUT,
            tls_ca: None,
            verify_timeout: MAIL_AUTH_LOOKUP_TIMEOUT,
            chunk_flush_delay: Duration::from_secs(120),
            storage_format_wait: STORAGE_FORMAT_WAIT,
        }
    }
}
