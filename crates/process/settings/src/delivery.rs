//! Flags of `postroad delivery`, some of which `up` shares.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

use crate::{AdminListen, ClientNode, LogAddresses, MailName, NameServers};

/// Settings of a delivery node.
#[derive(Debug, Args)]
pub struct Delivery {
    #[command(flatten)]
    pub node: ClientNode,
    /// Data directory for this node's journal, which keeps delivery results until the queue has
    /// stored them
    #[arg(long, env = "POSTROAD_DATA", value_name = "DIR")]
    pub data: PathBuf,
    #[command(flatten)]
    pub mail: MailName,
    #[command(flatten)]
    pub resolver: ResolverFlags,
    /// Name of the DeliveryPool that this node belongs to, if the configuration has several
    /// [default: the one without `serves`]
    #[arg(long, env = "POSTROAD_DELIVERY_POOL", value_name = "NAME")]
    pub delivery_pool: Option<String>,
    /// Directory of sealing keys (32 bytes each), which decrypt the DKIM keys stored in the queue
    #[arg(long, env = "POSTROAD_SEAL", value_name = "DIR")]
    pub seal: Option<PathBuf>,
    /// Accept any certificate from the DeliveryPool's smart host when TLS is required, as with
    /// `tls: Encrypted`
    #[arg(long, env = "POSTROAD_SMART_HOST_ANY_CERTIFICATE", hide = true)]
    pub smart_host_any_certificate: bool,
    /// IP addresses at which this cluster accepts mail; delivery to an MX host with one of these
    /// addresses is treated as a mail loop
    #[arg(
        long,
        env = "POSTROAD_OWN_ADDRESSES",
        value_delimiter = ',',
        value_name = "ADDRESS"
    )]
    pub own_addresses: Vec<IpAddr>,
    /// Hostnames of this cluster's edge nodes in MX records, in addition to --hostname and the
    /// EdgePool's hostname; used to detect mail loops
    #[arg(
        long,
        env = "POSTROAD_OWN_NAMES",
        value_delimiter = ',',
        value_name = "NAME"
    )]
    pub own_names: Vec<String>,
    #[command(flatten)]
    pub admin: AdminListen,
    #[command(flatten)]
    pub logs: LogAddresses,
}

/// DNS and TLS options for connecting to next hops.
#[derive(Debug, Args)]
pub struct ResolverFlags {
    #[command(flatten)]
    pub name_servers: NameServers,
    /// PEM file of CA or server certificates to trust, in addition to the public CAs, for next hops
    /// that require TLS
    #[arg(long, env = "POSTROAD_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// File that contains this node's identity token, for smart hosts with `credential:
    /// WorkloadIdentity`
    #[arg(long, env = "AZURE_FEDERATED_TOKEN_FILE", value_name = "FILE")]
    pub federated_token_file: Option<PathBuf>,
    /// Send over IPv4 only; large providers reject mail from IPv6 addresses that have no reverse
    /// DNS (PTR) record
    #[arg(long, env = "POSTROAD_IPV4_ONLY")]
    pub ipv4_only: bool,
    /// Port to connect to on MX hosts
    #[arg(long, env = "POSTROAD_SMTP_PORT", hide = true)]
    pub smtp_port: Option<u16>,
}
