//! Settings of `postroad queue`, including those shared with `up`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use queue::ClusterId;

use super::{
    AdminListen, ByteSize, InitialClusterMember, LogAddresses, MailName, QueueCommand,
    parse_listen_address,
};

/// What of the disk the queue may use.
#[derive(Debug, Args)]
pub struct Disk {
    /// Disk space that the queue may use, as 20GiB [default: the whole file system]
    #[arg(long, env = "POSTROAD_DISK_BYTES", value_name = "SIZE")]
    pub disk_bytes: Option<ByteSize>,
    /// Octets that the log may write in a second, as 50MiB, for a shared disk [default: no limit]
    #[arg(long, env = "POSTROAD_DISK_BYTES_PER_SECOND", value_name = "SIZE")]
    pub disk_bytes_per_second: Option<ByteSize>,
    /// Size of a log segment [default: 64MiB, `up`: 16MiB]
    #[arg(long, env = "POSTROAD_SEGMENT_BYTES", value_name = "SIZE")]
    pub segment_bytes: Option<ByteSize>,
    /// Log that is kept for replicas that lag behind, before they get a snapshot [default: a tenth of the disk, at most 20GiB]
    #[arg(long, env = "POSTROAD_RETAIN_LOG_BYTES", value_name = "SIZE")]
    pub retain_log_bytes: Option<ByteSize>,
    /// How long a silent replica keeps the log beyond that size [default: 60]
    #[arg(long, env = "POSTROAD_RETAIN_LOG_SECONDS", value_name = "SECONDS")]
    pub retain_log_seconds: Option<u64>,
}

/// `postroad queue`: a node, or with a subcommand a question to the whole queue.
#[derive(Debug, Args)]
pub struct Queue {
    #[command(flatten)]
    pub node: QueueNode,
    #[command(subcommand)]
    pub command: Option<QueueCommand>,
}

/// Settings of a queue node. What is required is so only without a subcommand, hence the options.
#[derive(Debug, Args)]
pub struct QueueNode {
    /// The cluster's id, the same on all its nodes
    #[arg(
        long,
        env = "POSTROAD_CLUSTER_ID",
        required = true,
        value_name = "UUID"
    )]
    pub cluster_id: Option<ClusterId>,
    /// Id of this node and its disk, 1 to 4294967295; never use it again for another disk
    #[arg(long, env = "POSTROAD_NODE_ID", required = true, value_name = "N")]
    pub node_id: Option<u32>,
    /// The first nodes with the addresses at which other replicas reach them; the same on each of them
    #[arg(
        long,
        env = "POSTROAD_INITIAL_CLUSTER",
        value_delimiter = ',',
        required = true,
        value_name = "ID=HOST:PORT"
    )]
    pub initial_cluster: Vec<InitialClusterMember>,
    /// What an empty data directory means
    #[arg(
        long,
        env = "POSTROAD_INITIAL_CLUSTER_STATE",
        value_enum,
        default_value = "new"
    )]
    pub initial_cluster_state: InitialClusterState,
    /// Directory with this node's ca.crt, tls.crt and tls.key
    #[arg(long, env = "POSTROAD_PKI", required = true, value_name = "DIR")]
    pub pki: Option<PathBuf>,
    /// Directory of log and metadata
    #[arg(long, env = "POSTROAD_DATA", required = true, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Address to listen on for other replicas
    #[arg(
        long,
        env = "POSTROAD_LISTEN_PEER",
        default_value = "[::]:7101",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen_peer: SocketAddr,
    /// Address to listen on for edge nodes, delivery nodes and administration commands
    #[arg(
        long,
        env = "POSTROAD_LISTEN",
        default_value = "[::]:7100",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen: SocketAddr,
    /// Address that other replicas are told [default: this node's address in --initial-cluster]
    #[arg(long, env = "POSTROAD_ADVERTISE", value_parser = super::value::parse_remote_address, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Address that clients are told [default: the host of --advertise, the port of --listen]
    #[arg(long, env = "POSTROAD_ADVERTISE_CLIENT", value_parser = super::value::parse_remote_address, value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,
    /// Shards of the queue, a power of two up to 256; fixed when the cluster is made
    #[arg(long, env = "POSTROAD_SHARDS", default_value_t = 16, value_name = "N")]
    pub shards: u32,
    /// Copies of each shard when the cluster is made: 1, 3 or 5; `postroad members copies` changes them [default: 3; 1 with one
    /// initial node]
    #[arg(long, env = "POSTROAD_REPLICATION_FACTOR", value_name = "N")]
    pub replication_factor: Option<u32>,
    #[command(flatten)]
    pub disk: Disk,
    /// Zone of this node
    #[arg(long, env = "POSTROAD_ZONE", default_value = "")]
    pub zone: String,
    /// Machine that this node runs on; copies of a shard are placed on different machines [default: the kernel's boot id]
    #[arg(long, env = "POSTROAD_MACHINE", value_name = "NAME")]
    pub machine: Option<String>,
    #[command(flatten)]
    pub mail: MailName,
    #[command(flatten)]
    pub logs: LogAddresses,
    /// Directory of resources (*.yaml) with a RelayCluster's retry times [default: those declared in the queue]
    #[arg(
        short = 'f',
        long = "files",
        env = "POSTROAD_FILES",
        value_name = "DIR"
    )]
    pub files: Option<PathBuf>,
    #[command(flatten)]
    pub admin: AdminListen,
}

/// See [`QueueNode::initial_cluster_state`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InitialClusterState {
    /// A first start: this node is one of those of the initial cluster
    New,
    /// This node joins a cluster that exists
    Existing,
}

impl QueueNode {
    /// Returns the addresses of the initial cluster's nodes, keyed by node id.
    pub fn initial_peer_addresses(&self) -> BTreeMap<u64, String> {
        self.initial_cluster
            .iter()
            .map(|node| (node.id, node.address.clone()))
            .collect()
    }
}
