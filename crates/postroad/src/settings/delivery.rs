//! Flags of `postroad delivery`, some of which `up` shares.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

use super::{AdminListen, ClientNode, LogAddresses, MailName, NameServers};

/// Settings of a delivery node.
#[derive(Debug, Args)]
pub struct Delivery {
    #[command(flatten)]
    pub node: ClientNode,
    /// Directory of this node's journal
    #[arg(long, env = "POSTROAD_DATA", value_name = "DIR")]
    pub data: PathBuf,
    #[command(flatten)]
    pub mail: MailName,
    #[command(flatten)]
    pub resolver: ResolverFlags,
    /// Directory of sealing keys, 32 octets each: they open DKIM keys that are declared in the queue
    #[arg(long, env = "POSTROAD_SEAL", value_name = "DIR")]
    pub seal: Option<PathBuf>,
    /// The DeliveryPool's smart host may have any certificate where TLS is required of it: `tls: Encrypted`
    #[arg(long, env = "POSTROAD_SMART_HOST_ANY_CERTIFICATE", hide = true)]
    pub smart_host_any_certificate: bool,
    /// Addresses at which this cluster accepts mail: a mail host with one of them would be a loop
    #[arg(
        long,
        env = "POSTROAD_OWN_ADDRESSES",
        value_delimiter = ',',
        value_name = "ADDRESS"
    )]
    pub own_addresses: Vec<IpAddr>,
    /// Names by which MX records call this cluster's edges, beside --hostname and the EdgePool's: they would be a loop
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

/// How next hops are found, and trusted.
#[derive(Debug, Args)]
pub struct ResolverFlags {
    #[command(flatten)]
    pub name_servers: NameServers,
    /// Certificates (PEM) that are trusted where next hops need TLS, beside the well-known CAs: of other CAs, or of the hosts themselves
    #[arg(long, env = "POSTROAD_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// File with this node's identity token, for smart hosts with `credential: WorkloadIdentity`
    #[arg(long, env = "AZURE_FEDERATED_TOKEN_FILE", value_name = "FILE")]
    pub federated_token_file: Option<PathBuf>,
    /// Send over IPv4 only: large receivers refuse IPv6 senders whose address has no name in the DNS
    #[arg(long, env = "POSTROAD_IPV4_ONLY")]
    pub ipv4_only: bool,
    /// Port of mail hosts found by MX
    #[arg(long, env = "POSTROAD_SMTP_PORT", hide = true)]
    pub smtp_port: Option<u16>,
}
