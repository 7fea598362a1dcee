//! Queue nodes in this process, with real mutual TLS, real disks and their own directories.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use proto::Ulid;
use proto::v1::{self, append_request::What};
use queue_node::identity::ClusterId;
use queue_node::{BootstrapMode, Config};
use rpc::client::{AppendResult, ClientConfig, InProcessNodeRegistry, QueueClient};
use rpc::{NodeTls, Role, pki};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::net::free_address;
use crate::wait::{eventually, hang_timeout};

/// Settings for starting in-process queue nodes.
#[derive(Clone)]
pub struct QueueClusterOptions {
    /// Number of queue nodes.
    pub replicas: u64,
    /// Number of queue shards.
    pub shards: u32,
    /// Disk capacity that each node may use, in bytes. See [`Config::disk_bytes`].
    pub disk_bytes: Option<u64>,
    /// Size of each write-ahead log segment, in bytes. See [`Config::segment_bytes`].
    pub segment_bytes: u64,
    /// Settings for the on-disk history of message events. See [`Config::history`].
    pub history: queue_node::HistoryChannels,
    /// The retry schedule for deferred mail. See [`Config::retry`].
    pub retry: watch::Receiver<queue::retry::RetryPolicy>,
    /// Settings for generating bounces and other DSNs. See [`Config::report_settings`].
    pub report_settings: watch::Receiver<Option<Arc<queue_node::DsnSettings>>>,
    /// The newest state machine version that the nodes support. See [`Config::state_machine`].
    pub state_machine: u32,
    /// Delay before the cluster switches to a newer state machine version. See
    /// [`Config::upgrade_after`].
    pub upgrade_after: Duration,
    /// Name of the host machine that the nodes report. See [`Config::machine`].
    pub machine: String,
}

impl Default for QueueClusterOptions {
    fn default() -> QueueClusterOptions {
        QueueClusterOptions {
            replicas: 1,
            shards: 4,
            disk_bytes: None,
            segment_bytes: 4 << 20,
            history: queue_node::HistoryChannels::default(),
            retry: watch::channel(queue::retry::RetryPolicy::default()).1,
            report_settings: watch::channel(Some(report_settings())).1,
            state_machine: replica::wire::log::STATE_MACHINE_VERSION,
            upgrade_after: Duration::ZERO,
            machine: String::new(),
        }
    }
}

/// Returns the DSN settings of the test nodes.
pub fn report_settings() -> Arc<queue_node::DsnSettings> {
    Arc::new(queue_node::DsnSettings {
        reports: queue_node::DsnSenderDomains::with_fixed_domain("queue.test"),
        ..Default::default()
    })
}

/// A test cluster of queue nodes that run in this process.
pub struct InProcessQueueCluster {
    dir: PathBuf,
    /// Options for nodes started from now on.
    pub options: QueueClusterOptions,
    peers: BTreeMap<u64, String>,
    clients: BTreeMap<u64, String>,
    running: BTreeMap<u64, RunningNode>,
    /// The running nodes, for in-process clients that bypass gRPC.
    pub local: InProcessNodeRegistry,
}

struct RunningNode {
    stop: CancellationToken,
    ready: watch::Receiver<bool>,
    task: JoinHandle<Result<(), queue_node::Error>>,
}

/// The cluster id of all tests.
const CLUSTER_ID: &str = "6f1d2c3b-0a4e-4b8e-9d57-0e6f3c2b1a09";

impl InProcessQueueCluster {
    /// Starts a cluster under `dir` and waits until every group has a leader.
    pub async fn start(dir: &Path, options: QueueClusterOptions) -> Result<InProcessQueueCluster> {
        pki::init_ca("test", &dir.join("ca"))?;
        let mut queue = InProcessQueueCluster {
            dir: dir.to_owned(),
            peers: BTreeMap::new(),
            clients: BTreeMap::new(),
            running: BTreeMap::new(),
            local: InProcessNodeRegistry::default(),
            options,
        };
        for node in 1..=queue.options.replicas {
            pki::issue_node_certificate(
                &dir.join("ca"),
                Role::Queue,
                &node.to_string(),
                &queue.pki_dir(node),
            )?;
            queue.peers.insert(node, free_address()?);
            queue.clients.insert(node, free_address()?);
        }
        for (role, name) in [
            (Role::Edge, "edge"),
            (Role::Delivery, "delivery"),
            (Role::Admin, "admin"),
        ] {
            pki::issue_node_certificate(&dir.join("ca"), role, name, &dir.join(name))?;
        }
        for node in 1..=queue.options.replicas {
            queue.start_node(node)?;
        }
        for node in 1..=queue.options.replicas {
            queue.wait_until_ready(node).await?;
        }
        Ok(queue)
    }

    fn pki_dir(&self, node: u64) -> PathBuf {
        self.dir.join(format!("pki-{node}"))
    }

    /// Returns the data directory of a node.
    pub fn data_dir(&self, node: u64) -> PathBuf {
        self.dir.join(format!("data-{node}"))
    }

    /// Returns the address at which a node listens for other queue nodes.
    pub fn peer_address(&self, node: u64) -> &str {
        &self.peers[&node]
    }

    /// Returns the addresses at which the queue nodes listen for clients.
    pub fn endpoints(&self) -> Vec<String> {
        self.clients.values().cloned().collect()
    }

    /// Adds a node to the running cluster, and waits until it knows the leaders.
    pub async fn add_node(&mut self, node: u64) -> Result<()> {
        pki::issue_node_certificate(
            &self.dir.join("ca"),
            Role::Queue,
            &node.to_string(),
            &self.pki_dir(node),
        )?;
        let add = v1::AddNodeRequest {
            node,
            peer_address: free_address()?,
            client_address: free_address()?,
            ..Default::default()
        };
        self.client_for_role("admin")?
            .admin_client()
            .add_node(add.clone())
            .await?;
        self.peers.insert(node, add.peer_address);
        self.clients.insert(node, add.client_address);
        self.start_node(node)?;
        self.wait_until_ready(node).await
    }

    /// Starts a stopped node.
    pub fn start_node(&mut self, node: u64) -> Result<()> {
        let mut first = self.peers.clone();
        first.retain(|node, _| *node <= self.options.replicas);
        let config = Config {
            dir: self.data_dir(node),
            node,
            cluster_id: CLUSTER_ID.parse::<ClusterId>()?,
            listen_peer: self.peers[&node].parse()?,
            listen_client: self.clients[&node].parse()?,
            advertise_peer: self.peers[&node].clone(),
            advertise_client: self.clients[&node].clone(),
            local: self.local.clone(),
            initial_cluster: first,
            initial_state: if node <= self.options.replicas {
                BootstrapMode::New
            } else {
                BootstrapMode::Existing
            },
            shards: self.options.shards,
            replication_factor: self.options.replicas as u32,
            tls: Arc::new(NodeTls::load(&self.pki_dir(node))?),
            disk_bytes: self.options.disk_bytes,
            disk_bytes_per_second: None,
            segment_bytes: self.options.segment_bytes,
            history: self.options.history.clone(),
            retention: queue_node::LogRetention::default(),
            retry: self.options.retry.clone(),
            report_settings: self.options.report_settings.clone(),
            zone: String::new(),
            machine: self.options.machine.clone(),
            state_machine: self.options.state_machine,
            upgrade_after: self.options.upgrade_after,
        };
        let stop = CancellationToken::new();
        let (to, ready) = watch::channel(false);
        let task = tokio::spawn(queue_node::run(config, stop.clone(), to));
        self.running.insert(node, RunningNode { stop, ready, task });
        Ok(())
    }

    /// Waits until a node knows a leader of every group.
    pub async fn wait_until_ready(&mut self, node: u64) -> Result<()> {
        let running = self.running.get_mut(&node).context("it does not run")?;
        let waited = tokio::time::timeout(hang_timeout(), running.ready.wait_for(|r| *r)).await;
        if matches!(waited, Ok(Ok(_))) {
            return Ok(());
        }
        drop(waited);
        if running.task.is_finished() {
            self.running
                .remove(&node)
                .context("it does not run")?
                .task
                .await??;
        }
        bail!("node {node} learns of no leaders")
    }

    /// Stops a node gracefully and returns its result.
    pub async fn stop_node(&mut self, node: u64) -> Result<Result<(), queue_node::Error>> {
        let running = self.running.remove(&node).context("it does not run")?;
        running.stop.cancel();
        let ended = running.task.await?;
        // Other tasks may hold the directory lock and the listeners briefly after `run` returns. A
        // real process would release them on exit.
        let addresses = [&self.peers[&node], &self.clients[&node]];
        eventually("the node releases its directory and ports", async || {
            queue_node::identity::DataDirLock::acquire(&self.data_dir(node)).is_ok()
                && (addresses.iter()).all(|it| std::net::TcpListener::bind(it).is_ok())
        })
        .await;
        Ok(ended)
    }

    /// Waits for a node to exit and returns its result.
    pub async fn wait_for_exit(&mut self, node: u64) -> Result<Result<(), queue_node::Error>> {
        let running = self.running.remove(&node).context("it does not run")?;
        Ok(tokio::time::timeout(hang_timeout(), running.task).await??)
    }

    /// Returns a queue client with the certificate of `role` (`edge`, `delivery` or
    /// `admin_client`).
    pub fn client_for_role(&self, role: &str) -> Result<QueueClient> {
        Ok(QueueClient::new(self.client_config(role)?))
    }

    /// Returns a queue client with the certificate of `role`. Its streams to `nodes` stay in this
    /// process and bypass gRPC.
    pub fn in_process_client(
        &self,
        role: &str,
        nodes: &InProcessNodeRegistry,
    ) -> Result<QueueClient> {
        Ok(QueueClient::with_local_nodes(
            self.client_config(role)?,
            nodes.clone(),
        ))
    }

    fn client_config(&self, role: &str) -> Result<ClientConfig> {
        Ok(ClientConfig {
            endpoints: self.endpoints(),
            tls: Arc::new(NodeTls::load(&self.dir.join(role))?),
            name: role.to_owned(),
        })
    }
}

/// Waits until every reachable node has flushed the state of all entries that are committed now.
pub async fn wait_until_flushed(admin: &QueueClient) {
    let groups = async || -> Vec<v1::GroupStatus> {
        let statuses = admin.admin_client().all_node_statuses().await;
        let statuses = statuses.into_iter().filter_map(|(_, status)| status.ok());
        statuses.flat_map(|status| status.groups).collect()
    };
    let before = groups().await;
    let is_flushed = |now: &v1::GroupStatus| {
        let mut replicas = before.iter().filter(|it| it.group == now.group);
        replicas.all(|it| it.committed <= now.durable_applied)
    };
    eventually("the nodes flush their state", async || {
        let now = groups().await;
        now.len() >= before.len() && now.iter().all(is_flushed)
    })
    .await;
}

/// Builds an append request for a message with one recipient.
pub fn sample_append_message(id: Ulid, recipient: &str, body: &Bytes) -> v1::AppendMessage {
    let destination = recipient.rsplit('@').next().unwrap_or_default().to_owned();
    let recipients = vec![v1::RecipientFacts {
        address: recipient.to_owned(),
        ..Default::default()
    }];
    let header = body
        .windows(4)
        .position(|w| w == b"\r\n\r\n")
        .map_or(body.len(), |at| at + 4);
    v1::AppendMessage {
        facts: Some(v1::MessageFacts {
            message: proto::ulid_bytes(id),
            tenant: "default".to_owned(),
            class: "default".to_owned(),
            return_path: "sender@origin.test".to_owned(),
            items: vec![v1::ItemFacts {
                destination,
                recipients,
                ..Default::default()
            }],
            size: body.len() as u64,
            digest: Bytes::copy_from_slice(&message::Digest::compute(body).0),
            header_size: header as u32,
            origin: Some(v1::Origin::default()),
            arrived_ms: unix_time_ms(),
            ..Default::default()
        }),
        body: body.clone(),
        is_reserved: false,
    }
}

/// Appends one message to `recipient`, and returns its ID and the outcome.
pub async fn append_message(
    client: &QueueClient,
    recipient: &str,
    body: &Bytes,
) -> (Ulid, AppendResult) {
    let id = client.new_message_id(unix_time_ms(), rand::random());
    let shard = client.current_topology().shard_of_message(id);
    (
        id,
        client
            .append(
                shard,
                What::Append(sample_append_message(id, recipient, body)),
            )
            .await,
    )
}

/// Returns the wall clock time in milliseconds since the Unix epoch.
pub fn unix_time_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}
