//! What an EdgePool says of each of its nodes, as they use it.

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use crate::filters::{BlockListSettings, MilterSettings};
use crate::kind::{AuthUse, ClientAddress, EdgeLimits, SmtpExtension, TlsMode};
use crate::validate::parse_proxy_network;

/// Bounds for one node at the edge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeSettings {
    /// SMTP sessions at once.
    pub connections: usize,
    /// SMTP sessions at once from one source (an IPv6 client counts by its /64).
    pub connections_per_source: usize,
    /// Largest message, octets.
    pub message_size: u64,
    /// Recipients a message.
    pub recipients: usize,
    /// How long a leaving node waits for its SMTP sessions.
    pub drain: Duration,
    /// Who gets the mail to `Postmaster`; `None`: it is refused.
    pub postmaster: Option<Arc<str>>,
    /// How long a client waits for the greeting, and may not talk; zero: neither.
    pub greeting_pause: Duration,
    /// Not offered in the answer to EHLO.
    pub disabled_extensions: Vec<SmtpExtension>,
    /// Where clients' addresses come from; `None`: it is not stated.
    pub client_address: Option<ClientAddress>,
    /// Proxies that speak the PROXY protocol.
    pub proxies: ProxyNetworks,
    /// What is special to single ports; empty: none is declared.
    pub listeners: Vec<ListenerSettings>,
    /// The authserv-id (RFC 8601 section 2.5), lower-case A-labels; `None`: the node's host name.
    pub authentication_id: Option<Arc<str>>,
    /// Mail filters, in order.
    pub milters: Arc<[MilterSettings]>,
    /// DNS block lists, in order.
    pub block_lists: Arc<[BlockListSettings]>,
}

/// What an EdgePool says of one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerSettings {
    /// Name of the port.
    pub name: Arc<str>,
    /// Port that the node listens on: on Kubernetes that of the pod.
    pub port: u16,
    /// Port as it is declared: that of the Service, and of a node that clients reach without one.
    pub declared_port: u16,
    /// It is for mail clients (RFC 6409), and not for other mail servers.
    pub submission: bool,
    /// When it is encrypted.
    pub tls: TlsMode,
    /// Whether clients log in.
    pub auth: AuthUse,
    /// Networks whose clients may log in without TLS.
    pub cleartext_login_networks: Vec<IpNet>,
}

impl SmtpExtension {
    /// As it stands in the answer to EHLO.
    pub fn keyword(self) -> &'static str {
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

/// Networks of proxies that say in a PROXY protocol header for whom they connect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyNetworks(Arc<[IpNet]>);

impl ProxyNetworks {
    /// A connection from this address comes from one of the proxies.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }

    /// Each of them.
    pub fn iter(&self) -> impl Iterator<Item = &IpNet> {
        self.0.iter()
    }

    /// There are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<IpNet> for ProxyNetworks {
    fn from_iter<I: IntoIterator<Item = IpNet>>(networks: I) -> ProxyNetworks {
        ProxyNetworks(networks.into_iter().collect())
    }
}

/// As on a command line: separated by commas or spaces.
impl FromStr for ProxyNetworks {
    type Err = String;

    fn from_str(text: &str) -> Result<ProxyNetworks, String> {
        let words = text.split([',', ' ', '\t', '\n']);
        let words = words.filter(|word| !word.is_empty());
        words.map(parse_proxy_network).collect()
    }
}

impl EdgeSettings {
    pub(crate) fn new(limits: &EdgeLimits, message_size: u64, drain_seconds: u32) -> EdgeSettings {
        EdgeSettings {
            connections: limits.connections as usize,
            connections_per_source: limits.connections_per_source as usize,
            message_size,
            recipients: limits.recipients as usize,
            drain: Duration::from_secs(drain_seconds.into()),
            postmaster: None,
            greeting_pause: Duration::ZERO,
            disabled_extensions: Vec::new(),
            client_address: None,
            proxies: ProxyNetworks::default(),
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
        let proxies: ProxyNetworks = "10.0.0.0/8, 2001:db8::/32".parse().unwrap();
        for (address, trusted) in [
            ("10.1.2.3", true),
            ("::ffff:10.1.2.3", true),
            ("2001:db8::1", true),
            ("192.0.2.1", false),
        ] {
            assert_eq!(proxies.contains(address.parse().unwrap()), trusted);
        }
        assert!("".parse::<ProxyNetworks>().unwrap().is_empty());
        let everybody = "10.0.0.0/8,0.0.0.0/0".parse::<ProxyNetworks>();
        assert!(everybody.unwrap_err().contains("any address in a header"));
        let address = "10.0.0.7".parse::<ProxyNetworks>();
        assert!(
            address
                .unwrap_err()
                .contains("write the network 10.0.0.7/32")
        );
    }
}
