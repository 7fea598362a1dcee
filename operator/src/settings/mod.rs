//! Command-line and environment settings. Every setting has a flag and a variable, and the flag
//! wins.

use std::net::SocketAddr;

use clap::{Args, Parser, Subcommand, ValueEnum};

mod grant;

pub use grant::Grant;

/// Kubernetes operator for Postroad. Manages pools, queue membership, certificates and
/// configuration.
#[derive(Debug, Parser)]
#[command(name = "postroad-operator", version, propagate_version = true)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// See [`Cli`].
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the operator
    Run(Box<Run>),
    /// Print the custom resource definitions, for kubectl apply --server-side -f -
    Crds,
}

/// Settings of [`Command::Run`].
#[derive(Debug, Args)]
pub struct Run {
    /// Container image for nodes whose RelayCluster does not specify one
    #[arg(long, env = "POSTROAD_NODE_IMAGE", value_name = "IMAGE")]
    pub node_image: String,
    /// CPU architectures that the node image supports, such as amd64,arm64; pods are scheduled only
    /// on these [default: any]
    #[arg(
        long,
        env = "POSTROAD_NODE_ARCHITECTURES",
        value_delimiter = ',',
        value_name = "ARCH"
    )]
    pub node_architectures: Vec<String>,
    /// Namespace of the operator and its leader election Lease
    #[arg(long, env = "POD_NAMESPACE", value_name = "NAME")]
    pub namespace: String,
    /// Name of this pod, used as its identity in leader election
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pub pod: String,
    /// Watch only this namespace [default: all]
    #[arg(long, env = "POSTROAD_WATCH_NAMESPACE", value_name = "NAME")]
    pub watch_namespace: Option<String>,
    /// DNS zones in which the RelayDomains of a namespace may publish records. Write
    /// ZONE=tenants-of:NAMESPACE for all that the namespace's RelayClusters accept [default: none]
    #[arg(
        long,
        env = "POSTROAD_DNS_ZONES",
        value_delimiter = ',',
        value_name = "ZONE=NAMESPACE"
    )]
    pub dns_zones: Vec<Grant>,
    /// Namespace of the DNSEndpoints, which external-dns must watch [default: the operator's]
    #[arg(long, env = "POSTROAD_DNS_NAMESPACE", value_name = "NAME")]
    pub dns_namespace: Option<String>,
    /// ClusterIssuers and external issuers of cert-manager that the EdgePools of a namespace may
    /// use [default: none]
    #[arg(
        long,
        env = "POSTROAD_CLUSTER_ISSUERS",
        value_delimiter = ',',
        value_name = "ISSUER=NAMESPACE"
    )]
    pub cluster_issuers: Vec<Grant>,
    /// Directory for the operator's own certificates, which are generated at each start
    #[arg(
        long,
        env = "POSTROAD_STATE",
        default_value = "/run/postroad",
        value_name = "DIR"
    )]
    pub state: std::path::PathBuf,
    /// Address on which to serve /livez, /readyz and /metrics over HTTP
    #[arg(
        long,
        env = "POSTROAD_ADMIN_LISTEN",
        default_value = "[::]:9090",
        value_name = "ADDRESS:PORT"
    )]
    pub admin_listen: SocketAddr,
    /// Port on 127.0.0.1 for the gateway that `kubectl postroad` connects to through port
    /// forwarding [default: no gateway]
    #[arg(long, env = "POSTROAD_GATEWAY_PORT", value_name = "PORT")]
    pub gateway_port: Option<u16>,
    /// Honor the postroad.dev/test-clock-divisor annotation on RelayDomains. For tests only,
    /// because the annotation can force arbitrarily frequent DKIM key generation
    #[arg(long, env = "POSTROAD_TEST_CLOCK", hide = true)]
    pub test_clock: bool,
    /// Format of log lines on standard error
    #[arg(long, env = "POSTROAD_LOG_FORMAT", default_value = "json", value_enum)]
    pub log_format: LogFormat,
}

/// See [`Run::log_format`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}
