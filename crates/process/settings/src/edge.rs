//! Flags of `postroad edge`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::{
    AdminListen, ClientAddresses, ClientNode, LogAddresses, MailName, MailTls, NameServers,
    SpoolFlag, parse_listen_address,
};

/// Settings of an edge node.
#[derive(Debug, Args)]
pub struct Edge {
    #[command(flatten)]
    pub node: ClientNode,
    /// Addresses to listen on for SMTP; the default listens on both IPv4 and IPv6. HTTP listeners
    /// are declared in the EdgePool
    #[arg(
        long,
        env = "POSTROAD_LISTEN",
        value_delimiter = ',',
        default_value = "[::]:25",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen: Vec<SocketAddr>,
    #[command(flatten)]
    pub spool: SpoolFlag,
    /// Same as --client-address Unknown; if both flags are set, --client-address takes precedence
    #[arg(long, env = "POSTROAD_CLIENTS_HIDDEN")]
    pub clients_hidden: bool,
    #[command(flatten)]
    pub clients: ClientAddresses,
    #[command(flatten)]
    pub tls: MailTls,
    /// PEM file of CA or server certificates to trust, in addition to the public CAs, when asking
    /// an inbound domain's mail server whether a recipient exists
    #[arg(long, env = "POSTROAD_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    #[command(flatten)]
    pub mail: MailName,
    #[command(flatten)]
    pub name_servers: NameServers,
    #[command(flatten)]
    pub admin: AdminListen,
    #[command(flatten)]
    pub logs: LogAddresses,
}
