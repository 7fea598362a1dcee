//! Flags shared by several node roles.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::OptionalListenAddress;

/// Options common to edge and delivery nodes.
#[derive(Debug, Args)]
pub struct ClientNode {
    /// Addresses of one or more queue nodes, with the port of their --listen flag; the remaining
    /// queue nodes are discovered
    /// automatically
    #[arg(
        long,
        env = "POSTROAD_QUEUE",
        value_delimiter = ',',
        required = true,
        value_parser = crate::value::parse_remote_address,
        value_name = "HOST:PORT"
    )]
    pub queue: Vec<String>,
    /// Directory with this node's ca.crt, tls.crt and tls.key
    #[arg(long, env = "POSTROAD_PKI", value_name = "DIR")]
    pub pki: PathBuf,
    /// Configuration directory (*.yaml), reloaded when it changes [default: the configuration
    /// stored in the queue]
    #[arg(
        short = 'f',
        long = "files",
        env = "POSTROAD_FILES",
        value_name = "DIR"
    )]
    pub files: Option<PathBuf>,
    /// Directory with this node's EdgePool or DeliveryPool (*.yaml); all other configuration is
    /// read from the queue
    #[arg(
        long,
        env = "POSTROAD_POOL",
        value_name = "DIR",
        conflicts_with = "files"
    )]
    pub pool: Option<PathBuf>,
    /// This node's name in logs and in the queue [default: the hostname]
    #[arg(long, env = "POSTROAD_NAME")]
    pub name: Option<String>,
}

/// The hostname that a node uses in SMTP.
#[derive(Debug, Args)]
pub struct MailName {
    /// Hostname for the SMTP greeting, EHLO, trace headers and bounces, unless the node's pool sets
    /// one [default: the RelayCluster's hostname, otherwise the system hostname]
    #[arg(long, env = "POSTROAD_HOSTNAME", value_name = "DOMAIN")]
    pub hostname: Option<String>,
}

/// Health and metrics endpoint of a standalone node.
#[derive(Debug, Args)]
pub struct AdminListen {
    /// Address for /livez, /readyz and /metrics over HTTP
    #[arg(
        long,
        env = "POSTROAD_ADMIN_LISTEN",
        default_value = "off",
        value_name = "ADDRESS:PORT"
    )]
    pub admin_listen: OptionalListenAddress,
}

/// DNS servers that a node uses.
#[derive(Debug, Args)]
pub struct NameServers {
    /// DNS servers to query, in order [default: the servers in the configuration, otherwise the
    /// system's DNS servers]
    #[arg(
        long,
        env = "POSTROAD_RESOLVER",
        value_delimiter = ',',
        value_parser = dns::parse_name_server_address,
        value_name = "ADDRESS[:PORT]"
    )]
    pub resolver: Vec<SocketAddr>,
}
