//! Flags that determine the source of client addresses.

use clap::{Args, ValueEnum};
use resource::TrustedProxyNetworks;

/// Options that determine a client's IP address.
#[derive(Debug, Args)]
pub struct ClientAddresses {
    /// How to determine a client's IP address, which is checked against the networks that
    /// RelayDomains allow to relay
    /// [default: the EdgePool's clientAddress, or else Connection]
    #[arg(
        long,
        env = "POSTROAD_CLIENT_ADDRESS",
        value_enum,
        ignore_case = true,
        value_name = "SOURCE"
    )]
    pub client_address: Option<Source>,
    /// Networks of trusted proxies that start each connection with a PROXY protocol header, for
    /// example 10.0.0.0/8,2001:db8::/32 [default: the EdgePool's proxyProtocol.trustedNetworks]
    #[arg(long, env = "POSTROAD_PROXY_TRUSTED_NETWORKS", value_name = "NETWORKS")]
    pub proxy_trusted_networks: Option<TrustedProxyNetworks>,
}

/// The values of EdgePool.spec.clientAddress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Source {
    /// Use the connection's source address, or the PROXY protocol header from a trusted proxy
    #[value(name = "Connection")]
    Connection,
    /// Use only the PROXY protocol header from a trusted proxy
    #[value(name = "ProxyProtocol", alias = "proxy-protocol")]
    ProxyProtocol,
    /// Treat the client address as unknown, so no client may relay based on its IP address
    #[value(name = "Unknown")]
    Unknown,
    /// Set by the operator if the EdgePool has no clientAddress; no client may relay based on its
    /// IP address
    #[value(name = "Missing", hide = true)]
    Missing,
    /// Set by the operator if the EdgePool has no clientAddress but previously allowed relaying by
    /// IP address; such mail is deferred (4xx) instead of rejected
    #[value(name = "MissingDefer", hide = true)]
    MissingDefer,
}
