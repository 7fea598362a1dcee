//! Settings of `postroad up`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::{
    ClientAddresses, Disk, LogAddresses, MailName, MailTls, OptionalListenAddress, ResolverFlags,
    SpoolFlag, WebListen, parse_listen_address,
};

/// Settings of `up`.
#[derive(Debug, Args)]
pub struct Up {
    /// Configuration directory (*.yaml) that defines which mail is relayed [default: the
    /// configuration uploaded with `postroad apply`]
    #[arg(
        short = 'f',
        long = "files",
        env = "POSTROAD_FILES",
        value_name = "DIR"
    )]
    pub files: Option<PathBuf>,
    /// Data directory for the queue, journal and certificates; created on first start
    #[arg(
        long,
        env = "POSTROAD_DATA",
        default_value = DEFAULT_DATA_DIR,
        value_name = "DIR"
    )]
    pub data: PathBuf,
    /// Addresses to listen on for SMTP
    #[arg(
        long,
        env = "POSTROAD_LISTEN",
        value_delimiter = ',',
        default_value = "127.0.0.1:2525",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen: Vec<SocketAddr>,
    #[command(flatten)]
    pub spool: SpoolFlag,
    #[command(flatten)]
    pub clients: ClientAddresses,
    /// Number of queue replicas, each in its own directory: 1, 3 or 5. Cannot be changed after the
    /// first start [default: 1]
    #[arg(long, env = "POSTROAD_REPLICAS", value_name = "N")]
    pub replicas: Option<u32>,
    #[command(flatten)]
    pub tls: MailTls,
    #[command(flatten)]
    pub mail: MailName,
    #[command(flatten)]
    pub resolver: ResolverFlags,
    #[command(flatten)]
    pub logs: LogAddresses,
    #[command(flatten)]
    pub disk: Disk,
    /// Address for /livez, /readyz and /metrics over HTTP, or `off`
    #[arg(
        long,
        env = "POSTROAD_ADMIN_LISTEN",
        default_value = "127.0.0.1:8025",
        value_name = "ADDRESS:PORT"
    )]
    pub admin_listen: OptionalListenAddress,
    #[command(flatten)]
    pub web: WebListen,
    #[command(flatten)]
    pub relay: Box<SmartHostRelay>,
}

/// Settings for a relay that sends all mail through one smart host. They are an alternative to a
/// directory of resources (`-f`).
// The fields are plain strings, validated later, because clap's errors would name only the flag and
// not the environment variable.
#[derive(Debug, Args)]
pub struct SmartHostRelay {
    /// Send all mail through this smart host, without a configuration directory (-f); the port
    /// defaults to 587
    /// [default: the server of
    /// --smart-host-provider]
    #[arg(long, env = "POSTROAD_SMART_HOST", value_name = "HOST[:PORT]")]
    pub smart_host: Option<String>,
    /// Provider preset for the smart host; accepts the names used by `postroad init --provider`
    #[arg(long, env = "POSTROAD_SMART_HOST_PROVIDER", value_name = "PROVIDER")]
    pub smart_host_provider: Option<String>,
    /// Username for logging in to the smart host
    #[arg(long, env = "POSTROAD_SMART_HOST_USERNAME", value_name = "NAME")]
    pub smart_host_username: Option<String>,
    /// File that contains the smart host password; alternatively, set POSTROAD_SMART_HOST_PASSWORD
    #[arg(
        long,
        env = "POSTROAD_SMART_HOST_PASSWORD_FILE",
        hide_env_values = true,
        value_name = "FILE"
    )]
    pub smart_host_password_file: Option<String>,
    /// Client networks allowed to send through the smart host, such as 10.1.0.0/16,10.2.0.0/16; /0
    /// is not allowed
    #[arg(long, env = "POSTROAD_ALLOWED_NETWORKS", value_name = "NETWORKS")]
    pub allowed_networks: Option<String>,
    /// Sender domains that clients in --allowed-networks may use, such as example.com,example.org
    #[arg(long, env = "POSTROAD_SENDER_DOMAINS", value_name = "DOMAINS")]
    pub sender_domains: Option<String>,
}

/// Default data directory of `up`. It is relative to the working directory, so it is easy to find
/// and remove.
pub const DEFAULT_DATA_DIR: &str = "postroad-data";
