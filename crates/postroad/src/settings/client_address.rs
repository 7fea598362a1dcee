//! Flags that determine the source of client addresses.

use clap::{Args, ValueEnum};
use resource::TrustedProxyNetworks;

/// Whose addresses connections have.
#[derive(Debug, Args)]
pub struct ClientAddresses {
    /// Where clients' addresses come from, against which the networks of RelayDomains are held [default: the EdgePool's
    /// clientAddress, else Connection]
    #[arg(
        long,
        env = "POSTROAD_CLIENT_ADDRESS",
        value_enum,
        ignore_case = true,
        value_name = "SOURCE"
    )]
    pub client_address: Option<Source>,
    /// Networks of proxies that begin each connection with a PROXY protocol header, like 10.0.0.0/8,2001:db8::/32 [default:
    /// the EdgePool's proxyProtocol.trustedNetworks]
    #[arg(long, env = "POSTROAD_PROXY_TRUSTED_NETWORKS", value_name = "NETWORKS")]
    pub proxy_trusted_networks: Option<TrustedProxyNetworks>,
}

/// In the words of EdgePool.spec.clientAddress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Source {
    /// From the connection; a trusted proxy's header is taken too
    #[value(name = "Connection")]
    Connection,
    /// From the PROXY protocol headers of trusted proxies only
    #[value(name = "ProxyProtocol", alias = "proxy-protocol")]
    ProxyProtocol,
    /// From nowhere: networks permit nobody
    #[value(name = "Unknown")]
    Unknown,
    /// The operator's word for a pool that does not state it: networks permit nobody
    #[value(name = "Missing", hide = true)]
    Missing,
    /// The same for a pool whose clients were permitted before: they are asked to come again
    #[value(name = "MissingDefer", hide = true)]
    MissingDefer,
}
