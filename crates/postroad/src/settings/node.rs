//! Flags shared by several node roles.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::OptionalListenAddress;

/// What edge and delivery nodes have in common.
#[derive(Debug, Args)]
pub struct ClientNode {
    /// Client addresses of some queue nodes; the others are learned from them
    #[arg(
        long,
        env = "POSTROAD_QUEUE",
        value_delimiter = ',',
        required = true,
        value_parser = super::value::parse_remote_address,
        value_name = "HOST:PORT"
    )]
    pub queue: Vec<String>,
    /// Directory with this node's ca.crt, tls.crt and tls.key
    #[arg(long, env = "POSTROAD_PKI", value_name = "DIR")]
    pub pki: PathBuf,
    /// Directory of resources (*.yaml), read again when it changes [default: what is declared in the queue]
    #[arg(
        short = 'f',
        long = "files",
        env = "POSTROAD_FILES",
        value_name = "DIR"
    )]
    pub files: Option<PathBuf>,
    /// Directory with this node's EdgePool or DeliveryPool (*.yaml), where the rest is declared in the queue
    #[arg(
        long,
        env = "POSTROAD_POOL",
        value_name = "DIR",
        conflicts_with = "files"
    )]
    pub pool: Option<PathBuf>,
    /// This node's name in logs and in the queue [default: the host name]
    #[arg(long, env = "POSTROAD_NAME")]
    pub name: Option<String>,
}

/// What a node calls itself in SMTP.
#[derive(Debug, Args)]
pub struct MailName {
    /// Name of the relay in its greeting, EHLO, trace headers and reports, where its pool has none [default: what the RelayCluster
    /// says, else the machine's name]
    #[arg(long, env = "POSTROAD_HOSTNAME", value_name = "DOMAIN")]
    pub hostname: Option<String>,
}

/// Where a separate node serves its health.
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

/// Where a node asks the DNS.
#[derive(Debug, Args)]
pub struct NameServers {
    /// Name servers to ask, in this order [default: the resources', else the system's]
    #[arg(
        long,
        env = "POSTROAD_RESOLVER",
        value_delimiter = ',',
        value_parser = dns::parse_name_server_address,
        value_name = "ADDRESS[:PORT]"
    )]
    pub resolver: Vec<SocketAddr>,
}
