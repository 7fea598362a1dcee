//! Per-node settings from an EdgePool.

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use crate::filters::{BlockListSettings, MilterSettings};
use crate::kind::{
    AuthUse, ClientAddress, EdgeLimits, EdgePoolSpec, ListenerProtocol, SmtpExtension, TlsMode,
};
use crate::release::Additions;
use crate::validate::{NetworkError, parse_proxy_network};

/// The listener that logs, traces and the queue show for mail from `sendmail`.
pub const LOCAL_LISTENER_NAME: &str = "sendmail";

/// Settings and limits of one edge node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeSettings {
    /// Maximum concurrent SMTP sessions.
    pub connections: usize,
    /// Maximum concurrent SMTP sessions per source. IPv6 clients are grouped by /64.
    pub connections_per_source: usize,
    /// Maximum message size in bytes.
    pub message_size: u64,
    /// Maximum recipients per message.
    pub recipients: usize,
    /// How long a node waits for its SMTP sessions at shutdown.
    pub drain_timeout: Duration,
    /// The address that receives mail to `Postmaster`. If `None`, such mail is rejected.
    pub postmaster: Option<Arc<str>>,
    /// Delay before the greeting. Clients that talk early are rejected. Zero disables both.
    pub greeting_pause: Duration,
    /// Extensions omitted from the EHLO reply.
    pub disabled_extensions: Vec<SmtpExtension>,
    /// Where client addresses come from, or `None` if that is not configured.
    pub client_address: Option<ClientAddress>,
    /// Networks of trusted proxies that send PROXY protocol headers.
    pub proxies: TrustedProxyNetworks,
    /// Settings of the HTTP listeners.
    pub http: HttpSettings,
    /// Per-port settings, if any are declared.
    pub listeners: Vec<ListenerSettings>,
    /// The authserv-id (RFC 8601 section 2.5), lower-case A-labels; `None`: the node's host name.
    pub authentication_id: Option<Arc<str>>,
    /// Mail filters, in order.
    pub milters: Arc<[MilterSettings]>,
    /// DNS block lists, in order.
    pub block_lists: Arc<[BlockListSettings]>,
    /// The fields that releases after 3 added.
    pub additions: Additions<EdgePoolSpec>,
}

/// Settings of a node's HTTP listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpSettings {
    /// Reverse proxies whose X-Forwarded-For and X-Forwarded-Proto header fields are believed.
    pub trusted_proxies: TrustedProxyNetworks,
    /// Clients may look up and cancel messages and manage suppressions. `None` leaves it to the
    /// node.
    pub read_access: Option<bool>,
}

/// Settings of one listening port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerSettings {
    /// Name of the port.
    pub name: Arc<str>,
    /// The port that the node listens on. On Kubernetes this is the pod's container port.
    pub port: u16,
    /// The declared port: the Service's port, or the node's own if there is no Service.
    pub declared_port: u16,
    /// The protocol that clients speak.
    pub protocol: ListenerProtocol,
    /// The port is for mail submission (RFC 6409) rather than for other mail servers.
    pub submission: bool,
    /// The port's TLS mode.
    pub tls: TlsMode,
    /// Whether SMTP AUTH is off, optional or required.
    pub auth: AuthUse,
    /// Networks whose clients may log in without TLS.
    pub cleartext_login_networks: Vec<IpNet>,
    /// Networks from which connections are admitted. If empty, all are.
    pub allowed_networks: Vec<IpNet>,
}

impl ListenerSettings {
    /// Returns true if a connection from `address` is admitted.
    pub fn admits(&self, address: IpAddr) -> bool {
        let (networks, address) = (&self.allowed_networks, address.to_canonical());
        networks.is_empty() || networks.iter().any(|network| network.contains(&address))
    }

    /// Returns true if the port serves the HTTP APIs instead of SMTP.
    pub fn is_http(&self) -> bool {
        self.protocol == ListenerProtocol::HTTP
    }
}

impl SmtpExtension {
    /// Returns the extension's EHLO keyword.
    pub fn ehlo_keyword(self) -> &'static str {
        match self {
            SmtpExtension::Pipelining => "PIPELINING",
            SmtpExtension::Size => "SIZE",
            SmtpExtension::EightBitMime => "8BITMIME",
            SmtpExtension::SmtpUtf8 => "SMTPUTF8",
            SmtpExtension::EnhancedStatusCodes => "ENHANCEDSTATUSCODES",
            SmtpExtension::Dsn => "DSN",
            SmtpExtension::MtPriority => "MT-PRIORITY",
            SmtpExtension::Chunking => "CHUNKING",
        }
    }
}

/// Networks of trusted proxies, which may state their clients' addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedProxyNetworks(Arc<[IpNet]>);

impl TrustedProxyNetworks {
    /// Returns true if `address` belongs to a trusted proxy.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }

    /// Iterates over the networks.
    pub fn iter(&self) -> impl Iterator<Item = &IpNet> {
        self.0.iter()
    }

    /// Returns true if no proxy is trusted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<IpNet> for TrustedProxyNetworks {
    fn from_iter<I: IntoIterator<Item = IpNet>>(networks: I) -> TrustedProxyNetworks {
        TrustedProxyNetworks(networks.into_iter().collect())
    }
}

/// Parses a list of networks separated by commas or whitespace.
impl FromStr for TrustedProxyNetworks {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<TrustedProxyNetworks, NetworkError> {
        let words = text.split([',', ' ', '\t', '\n']);
        let words = words.filter(|word| !word.is_empty());
        words.map(parse_proxy_network).collect()
    }
}

impl EdgeSettings {
    pub(crate) fn new(limits: &EdgeLimits, message_size: u64, drain_seconds: u32) -> EdgeSettings {
        EdgeSettings {
            additions: Additions::default(),
            connections: limits.connections as usize,
            connections_per_source: limits.connections_per_source as usize,
            message_size,
            recipients: limits.recipients as usize,
            drain_timeout: Duration::from_secs(drain_seconds.into()),
            postmaster: None,
            greeting_pause: Duration::ZERO,
            disabled_extensions: Vec::new(),
            client_address: None,
            proxies: TrustedProxyNetworks::default(),
            http: HttpSettings::default(),
            listeners: Vec::new(),
            authentication_id: None,
            milters: Arc::default(),
            block_lists: Arc::default(),
        }
    }
}

impl Default for EdgeSettings {
    fn default() -> EdgeSettings {
        let pool = crate::kind::EdgePoolSpec::default();
        let size = crate::validate::parse_quantity(&pool.limits.message_size)
            .expect("the default is a quantity");
        EdgeSettings::new(&pool.limits, size, pool.drain_seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_networks_parse_from_list() {
        let proxies: TrustedProxyNetworks = "10.0.0.0/8, 2001:db8::/32".parse().unwrap();
        for (address, trusted) in [
            ("10.1.2.3", true),
            ("::ffff:10.1.2.3", true),
            ("2001:db8::1", true),
            ("192.0.2.1", false),
        ] {
            assert_eq!(proxies.contains(address.parse().unwrap()), trusted);
        }
        assert!("".parse::<TrustedProxyNetworks>().unwrap().is_empty());
        let everybody = "10.0.0.0/8,0.0.0.0/0".parse::<TrustedProxyNetworks>();
        assert!(
            everybody
                .unwrap_err()
                .to_string()
                .contains("forge its IP address in a proxy header")
        );
        let address = "10.0.0.7".parse::<TrustedProxyNetworks>();
        assert!(
            address
                .unwrap_err()
                .to_string()
                .contains("use 10.0.0.7/32 for this single address")
        );
    }
}
