//! Settings of `postroad queue`, including those shared with `up`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use queue::ClusterId;

use crate::{
    AdminListen, ByteSize, InitialClusterMember, LogAddresses, MailName, QueueCommand,
    parse_listen_address,
};

/// Disk limits of the queue.
#[derive(Debug, Args)]
pub struct Disk {
    /// Maximum disk space that the queue may use, such as 20GiB [default: the whole file system]
    #[arg(long, env = "POSTROAD_DISK_BYTES", value_name = "SIZE")]
    pub disk_bytes: Option<ByteSize>,
    /// Maximum bytes per second written to the Raft log, such as 50MiB; useful on a shared disk
    /// [default: no limit]
    #[arg(long, env = "POSTROAD_DISK_BYTES_PER_SECOND", value_name = "SIZE")]
    pub disk_bytes_per_second: Option<ByteSize>,
    /// Size of a Raft log segment file [default: 64MiB, `up`: 16MiB]
    #[arg(long, env = "POSTROAD_SEGMENT_BYTES", value_name = "SIZE")]
    pub segment_bytes: Option<ByteSize>,
    /// Amount of Raft log to keep for lagging replicas; replicas that are further behind get a
    /// snapshot [default: 10% of the disk, at most 20GiB]
    #[arg(long, env = "POSTROAD_RETAIN_LOG_BYTES", value_name = "SIZE")]
    pub retain_log_bytes: Option<ByteSize>,
    /// Seconds to keep the Raft log entries that an unresponsive replica still needs, even if the
    /// log exceeds --retain-log-bytes [default:
    /// 60]
    #[arg(long, env = "POSTROAD_RETAIN_LOG_SECONDS", value_name = "SECONDS")]
    pub retain_log_seconds: Option<u64>,
}

/// `postroad queue`: runs a queue node or, with a subcommand, inspects and manages the queue.
#[derive(Debug, Args)]
pub struct Queue {
    #[command(flatten)]
    pub node: QueueNode,
    #[command(subcommand)]
    pub command: Option<QueueCommand>,
}

/// Settings of a queue node. Required flags are required only when no subcommand is given.
#[derive(Debug, Args)]
pub struct QueueNode {
    /// Cluster ID; must be the same on all nodes of the cluster
    #[arg(
        long,
        env = "POSTROAD_CLUSTER_ID",
        required = true,
        value_name = "UUID"
    )]
    pub cluster_id: Option<ClusterId>,
    /// ID of this queue node, from 1 to 4294967295; if you replace the node's disk, give the node a
    /// new ID
    #[arg(long, env = "POSTROAD_NODE_ID", required = true, value_name = "N")]
    pub node_id: Option<u32>,
    /// IDs and peer addresses of the cluster's initial queue nodes; must be the same on each of
    /// these nodes
    #[arg(
        long,
        env = "POSTROAD_INITIAL_CLUSTER",
        value_delimiter = ',',
        required = true,
        value_name = "ID=HOST:PORT"
    )]
    pub initial_cluster: Vec<InitialClusterMember>,
    /// Whether to create a new cluster or join an existing one when the data directory is empty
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
    /// Data directory for the Raft log and metadata
    #[arg(long, env = "POSTROAD_DATA", required = true, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Address to listen on for other queue nodes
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
    /// Address to advertise to other queue nodes [default: this node's address in
    /// --initial-cluster]
    #[arg(long, env = "POSTROAD_ADVERTISE", value_parser = crate::value::parse_remote_address, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Address to advertise to clients [default: the host of --advertise with the port of --listen]
    #[arg(long, env = "POSTROAD_ADVERTISE_CLIENT", value_parser = crate::value::parse_remote_address, value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,
    /// Number of queue shards, a power of two up to 256; cannot be changed after the cluster is
    /// created
    #[arg(long, env = "POSTROAD_SHARDS", default_value_t = 16, value_name = "N")]
    pub shards: u32,
    /// Initial number of replicas of each shard: 1, 3 or 5; change it later with `postroad members
    /// replicas` [default: 3, or 1 if the cluster starts with one node]
    #[arg(long, env = "POSTROAD_REPLICATION_FACTOR", value_name = "N")]
    pub replication_factor: Option<u32>,
    #[command(flatten)]
    pub disk: Disk,
    /// Availability zone of this node
    #[arg(long, env = "POSTROAD_ZONE", default_value = "")]
    pub zone: String,
    /// Name of the machine that this node runs on; replicas of a shard are placed on different
    /// machines [default: the kernel's boot ID]
    #[arg(long, env = "POSTROAD_MACHINE", value_name = "NAME")]
    pub machine: Option<String>,
    #[command(flatten)]
    pub mail: MailName,
    #[command(flatten)]
    pub logs: LogAddresses,
    /// Configuration directory (*.yaml) to read the RelayCluster's retry schedule from [default:
    /// the configuration stored in the queue]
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
    /// Create a new cluster, with this node as one of the initial members
    New,
    /// Join an existing cluster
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
