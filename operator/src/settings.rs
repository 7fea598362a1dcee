//! Command-line and environment settings. Every setting has a flag and a variable, and the flag
//! wins.

use std::net::SocketAddr;

use clap::{Args, Parser, Subcommand, ValueEnum};

/// The operator of Postroad: pools, membership, certificates and configuration on Kubernetes.
#[derive(Debug, Parser)]
#[command(name = "postroad-operator", version, propagate_version = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// See [`Cli`].
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the operator
    Run(Run),
    /// Print the custom resource definitions, for kubectl apply --server-side -f -
    Crds,
}

/// Settings of [`Command::Run`].
#[derive(Debug, Args)]
pub struct Run {
    /// Image of the nodes where a RelayCluster names none
    #[arg(long, env = "POSTROAD_NODE_IMAGE", value_name = "IMAGE")]
    pub node_image: String,
    /// Architectures that the nodes' image has, such as amd64,arm64; pods are scheduled only on these [default: any]
    #[arg(
        long,
        env = "POSTROAD_NODE_ARCHITECTURES",
        value_delimiter = ',',
        value_name = "ARCH"
    )]
    pub node_architectures: Vec<String>,
    /// Namespace of this operator, where its Lease lies
    #[arg(long, env = "POD_NAMESPACE", value_name = "NAME")]
    pub namespace: String,
    /// Name of this pod, in the Lease
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pub pod: String,
    /// Only namespace to work in [default: all]
    #[arg(long, env = "POSTROAD_WATCH_NAMESPACE", value_name = "NAME")]
    pub watch_namespace: Option<String>,
    /// Directory for this program's own certificates, which it makes at each start
    #[arg(
        long,
        env = "POSTROAD_STATE",
        default_value = "/run/postroad",
        value_name = "DIR"
    )]
    pub state: std::path::PathBuf,
    /// Address for /livez, /readyz and /metrics over HTTP
    #[arg(
        long,
        env = "POSTROAD_ADMIN_LISTEN",
        default_value = "[::]:9090",
        value_name = "ADDRESS:PORT"
    )]
    pub admin_listen: SocketAddr,
    /// Port on 127.0.0.1 for the gateway that `kubectl postroad` reaches by port-forward [default: no gateway]
    #[arg(long, env = "POSTROAD_GATEWAY_PORT", value_name = "PORT")]
    pub gateway_port: Option<u16>,
    /// Take the annotation postroad.dev/test-clock-divisor of RelayDomains: for tests, since it makes keys as often as it says
    #[arg(long, env = "POSTROAD_TEST_CLOCK", hide = true)]
    pub test_clock: bool,
    /// Format of log lines on standard error
    #[arg(long, env = "POSTROAD_LOG_FORMAT", default_value = "json", value_enum)]
    pub log_format: LogFormat,
}

/// See [`Run::log_format`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people
    Text,
    /// One JSON object a line
    Json,
}
