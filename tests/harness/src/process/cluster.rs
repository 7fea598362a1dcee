//! A cluster of real processes on loopback.

mod api;
mod commands;
mod monitoring;
mod queues;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use free_port::free_port;
use proto::v1::{AdminAction, ItemFilter};
use rpc::client::{ClientConfig, QueueClient};
use rpc::{NodeTls, Role, pki};
use tempfile::TempDir;

use super::partition::{NetworkPartition, QUEUE_NODE_BASE_GID};
use crate::child::{Process, Signal};
use crate::http::{Request, Response};
use crate::name_server;
use crate::program::program;
use crate::wait::{Deadline, hang_timeout};
pub use api::ApiAccess;

const CLUSTER_ID: &str = "6f1d2c3b-0a4e-4b8e-9d57-0e6f3c2b1a0a";
/// Number of consecutive polls that must find the queue empty.
const EMPTY_QUEUE_POLLS_REQUIRED: usize = 4;
/// Poll interval while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The EdgePool of a cluster that declares no other.
const DEFAULT_EDGE_POOL: &str = "\
---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {name: edge}
spec: {limits: {connectionsPerSource: 1000}}
";

/// The layout and settings of a test cluster.
#[derive(Clone)]
pub struct ClusterSpec {
    /// Number of queue nodes. Their IDs start at 1.
    pub queues: u32,
    /// Number of edge nodes.
    pub edges: u32,
    /// Number of delivery nodes.
    pub deliveries: u32,
    /// Extra command-line arguments by node name, such as `queue-1`.
    pub extra_args: BTreeMap<String, Vec<String>>,
    /// Data directory overrides by node name.
    pub data: BTreeMap<String, PathBuf>,
    /// Routes, as pairs of domain and loopback port.
    pub relays: Vec<(String, u16)>,
    /// Number of queue shards.
    pub shards: u32,
    /// Nodes read their config from the queue instead of files. Write it with
    /// [`Cluster::run_cli`].
    pub config_from_queue: bool,
    /// Allows partitioning queue nodes with [`Cluster::partition_queue_node`]. Requires root.
    pub partitionable: bool,
    /// Gives the tenant a limit above any disk's size, so that its mail can fill the disks.
    pub may_fill_disks: bool,
}

impl ClusterSpec {
    /// Returns a spec with three queue nodes, two edges and two delivery nodes. `relays` maps each
    /// domain to the loopback port of its next hop.
    pub fn with_default_nodes(relays: &[(&str, u16)]) -> ClusterSpec {
        ClusterSpec {
            queues: 3,
            edges: 2,
            deliveries: 2,
            extra_args: BTreeMap::new(),
            data: BTreeMap::new(),
            relays: relays.iter().map(|(d, p)| ((*d).to_owned(), *p)).collect(),
            shards: 4,
            config_from_queue: false,
            partitionable: false,
            may_fill_disks: false,
        }
    }

    /// Adds arguments for one node.
    pub fn with_node_args(mut self, name: &str, args: &[&str]) -> ClusterSpec {
        let more = self.extra_args.entry(name.to_owned()).or_default();
        more.extend(args.iter().map(|a| (*a).to_owned()));
        self
    }
}

/// A node's launch settings, which outlive its process.
struct NodeConfig {
    args: Vec<String>,
    log: PathBuf,
    admin_port: u16,
}

/// A test cluster of `postroad` processes on loopback, with their data directories and
/// certificates.
pub struct Cluster {
    // Declared before `dir`, so that all processes stop before it is deleted.
    running: BTreeMap<String, Process>,
    node_configs: BTreeMap<String, NodeConfig>,
    /// The SMTP port of each edge.
    pub edges: Vec<u16>,
    /// Extra environment variables for the nodes that start from now on.
    pub node_env: Vec<(&'static str, String)>,
    client_addresses: BTreeMap<u32, String>,
    initial_cluster: String,
    peer_ports: BTreeMap<u32, u16>,
    spec: ClusterSpec,
    dir: TempDir,
}

impl Cluster {
    /// Starts all nodes and waits until each is ready.
    pub async fn start(spec: ClusterSpec) -> Result<Cluster> {
        Cluster::start_except_prefix(spec, "nobody").await
    }

    /// Starts all nodes except those whose name starts with `prefix`.
    pub async fn start_except_prefix(spec: ClusterSpec, prefix: &str) -> Result<Cluster> {
        let mut cluster = Cluster::new_unstarted(spec)?;
        let mut names = cluster.node_names_with_prefix("");
        names.retain(|name| !name.starts_with(prefix));
        cluster.start_nodes(&names).await?;
        Ok(cluster)
    }

    /// Starts these stopped nodes and waits until each is ready.
    pub async fn start_nodes(&mut self, names: &[String]) -> Result<()> {
        for name in names {
            self.spawn_node(name)?;
        }
        for name in names {
            self.wait_until_ready(name).await?;
        }
        Ok(())
    }

    /// Creates a cluster's directories, certificates, ports and resources without starting any
    /// node.
    pub fn new_unstarted(spec: ClusterSpec) -> Result<Cluster> {
        let dir = tempfile::tempdir()?;
        let mut cluster = Cluster {
            running: BTreeMap::new(),
            node_configs: BTreeMap::new(),
            edges: Vec::new(),
            node_env: Vec::new(),
            client_addresses: BTreeMap::new(),
            initial_cluster: String::new(),
            peer_ports: BTreeMap::new(),
            spec,
            dir,
        };
        let ca = cluster.dir.path().join("ca");
        pki::init_ca("chaos", &ca)?;
        pki::issue_node_certificate(&ca, Role::Admin, "admin", &cluster.pki_dir("admin"))?;
        std::fs::create_dir(cluster.resources_dir())?;
        std::fs::write(
            cluster.resources_dir().join("all.yaml"),
            cluster.resources_yaml(),
        )?;
        let peers: Vec<u16> = (0..cluster.spec.queues)
            .map(|_| free_port())
            .collect::<std::io::Result<_>>()?;
        let initial: Vec<String> = (1..)
            .zip(&peers)
            .map(|(id, port)| format!("{id}=127.0.0.1:{port}"))
            .collect();
        cluster.initial_cluster = initial.join(",");
        for (id, peer) in (1..).zip(&peers) {
            cluster.configure_queue_node(id, *peer, "new")?;
        }
        let queue: Vec<String> = cluster.client_addresses.values().cloned().collect();
        let queue = queue.join(",");
        for n in 1..=cluster.spec.edges {
            let port = free_port()?;
            cluster.edges.push(port);
            let (name, listen) = (format!("edge-{n}"), format!("127.0.0.1:{port}"));
            let hostname = format!("{name}.chaos.test");
            let args = [
                "--queue",
                &queue,
                "--name",
                &name,
                "--listen",
                &listen,
                "--hostname",
                &hostname,
            ];
            cluster.configure_node(Role::Edge, &n.to_string(), &args)?;
        }
        for n in 1..=cluster.spec.deliveries {
            let name = format!("delivery-{n}");
            let hostname = format!("{name}.chaos.test");
            let resolver = name_server::servfail_server_address();
            let args = [
                "--queue",
                &queue,
                "--name",
                &name,
                "--hostname",
                &hostname,
                "--resolver",
                &resolver,
            ];
            cluster.configure_node(Role::Delivery, &n.to_string(), &args)?;
        }
        Ok(cluster)
    }

    fn configure_node(&mut self, role: Role, id: &str, args: &[&str]) -> Result<()> {
        let name = format!("{role}-{id}");
        let pki = self.pki_dir(&name);
        // A queue node's certificate names its id.
        let subject = if role == Role::Queue { id } else { &name };
        pki::issue_node_certificate(&self.dir.path().join("ca"), role, subject, &pki)?;
        let admin = free_port()?;
        let mut all = vec![role.to_string()];
        all.extend(args.iter().map(|a| (*a).to_owned()));
        all.extend(["--pki".to_owned(), path_to_string(&pki)?]);
        if !self.spec.config_from_queue {
            all.extend(["--files".to_owned(), path_to_string(&self.resources_dir())?]);
        }
        all.extend(["--admin-listen".to_owned(), format!("127.0.0.1:{admin}")]);
        if role != Role::Edge {
            all.extend(["--data".to_owned(), path_to_string(&self.data_dir(&name))?]);
        }
        all.extend(self.spec.extra_args.get(&name).cloned().unwrap_or_default());
        let log = self.dir.path().join(format!("{name}.log"));
        self.node_configs.insert(
            name,
            NodeConfig {
                args: all,
                log,
                admin_port: admin,
            },
        );
        Ok(())
    }

    fn resources_yaml(&self) -> String {
        // Use the shortest retry intervals that a RelayCluster allows.
        let mut all = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: chaos}
spec: {retry: {firstSeconds: 30, maxSeconds: 30}"
            .to_owned();
        if self.spec.may_fill_disks {
            all += ", queueLimits: [{tenant: default, size: 1Ti}]";
        }
        all += "}\n";
        all += DEFAULT_EDGE_POOL;
        for (n, (domain, port)) in self.spec.relays.iter().enumerate() {
            all += &format!(
                "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d{n}}}\n\
                 spec: {{domain: {domain}, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n"
            );
        }
        all
    }

    fn pki_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("pki-{name}"))
    }

    /// Returns the directory of the resource YAML files that the nodes read.
    pub fn resources_dir(&self) -> PathBuf {
        self.dir.path().join("resources")
    }

    /// Returns the data directory of a node.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        let usual = || self.dir.path().join(format!("data-{name}"));
        self.spec.data.get(name).cloned().unwrap_or_else(usual)
    }

    /// Returns the names of the nodes that start with `prefix`.
    pub fn node_names_with_prefix(&self, prefix: &str) -> Vec<String> {
        let all = self.node_configs.keys();
        all.filter(|n| n.starts_with(prefix)).cloned().collect()
    }

    /// Starts a stopped node.
    pub fn spawn_node(&mut self, name: &str) -> Result<()> {
        self.spawn_node_with_binary(name, program()?)
    }

    /// Like `spawn_node`, with another binary, such as an earlier release.
    pub fn spawn_node_with_binary(&mut self, name: &str, program: &Path) -> Result<()> {
        let node_config = self.node_configs.get(name).context("no such node")?;
        let mut command = Command::new(program);
        if let Some(id) = parse_queue_node_id(name).filter(|_| self.spec.partitionable) {
            command = Command::new("setpriv");
            command.arg(format!("--regid={}", QUEUE_NODE_BASE_GID + id));
            command.arg("--clear-groups").arg(program);
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(&node_config.log)?;
        command
            .args(&node_config.args)
            // Edges of the first release do not know `--resolver`.
            .env("POSTROAD_RESOLVER", name_server::nxdomain_server_address())
            .envs(self.node_env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let process = Process::start_disposable(name, &mut command, Some(&node_config.log))?;
        self.running.insert(name.to_owned(), process);
        Ok(())
    }

    /// Returns the process of a running node.
    pub fn node_process(&mut self, name: &str) -> Result<&mut Process> {
        self.running
            .get_mut(name)
            .with_context(|| format!("{name} does not run"))
    }

    /// Waits until a node's readiness check passes.
    pub async fn wait_until_ready(&mut self, name: &str) -> Result<()> {
        let until = Instant::now() + hang_timeout();
        loop {
            self.node_process(name)?.check_running()?;
            let answer = self.http_get(name, "/readyz").await;
            if answer.as_ref().is_ok_and(Response::is_success) {
                return Ok(());
            }
            ensure!(
                Instant::now() < until,
                "{name} does not become ready: {answer:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether a node's readiness check passes.
    pub async fn is_ready(&self, name: &str) -> bool {
        self.http_get(name, "/readyz")
            .await
            .is_ok_and(|it| it.is_success())
    }

    async fn http_get(&self, name: &str, path: &str) -> Result<Response> {
        let (request, port) = (Request::new("GET", path), self.admin_port(name)?);
        tokio::task::spawn_blocking(move || request.send(("127.0.0.1", port))).await?
    }

    /// Returns a node's entire log, across restarts.
    pub fn full_log(&self, name: &str) -> Result<String> {
        let node_config = self.node_configs.get(name).context("no such node")?;
        Ok(std::fs::read_to_string(&node_config.log)?)
    }

    /// Returns a node's metrics.
    pub async fn scrape_metrics(&self, name: &str) -> Result<String> {
        Ok(self.http_get(name, "/metrics").await?.body)
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, name: &str) -> Result<()> {
        let process = self.running.remove(name).map(Process::kill);
        process.with_context(|| format!("{name} does not run"))
    }

    /// Sends SIGTERM and waits for a clean exit.
    pub async fn terminate(&mut self, name: &str) -> Result<()> {
        let process = self.node_process(name)?;
        process.signal(Signal::TERM)?;
        let status = process.wait_for_exit().await?;
        ensure!(
            status.success(),
            "{name} ended with {status}\n{}",
            process.log_tail()
        );
        self.running.remove(name);
        Ok(())
    }

    /// Partitions a queue node from its peers until the returned guard is dropped. Clients still
    /// reach every node.
    pub fn partition_queue_node(&self, name: &str) -> Result<NetworkPartition> {
        ensure!(self.spec.partitionable, "the cluster was not made for this");
        let id = parse_queue_node_id(name).with_context(|| format!("{name} is no queue node"))?;
        let others: Vec<u16> = self
            .peer_ports
            .iter()
            .filter(|(other, _)| **other != id)
            .map(|(_, port)| *port)
            .collect();
        let port = self.peer_ports.get(&id).context("no such node")?;
        NetworkPartition::isolate(QUEUE_NODE_BASE_GID + id, *port, &others)
    }

    /// Fails if any node has exited unexpectedly.
    pub fn check_all_running(&mut self) -> Result<()> {
        self.running
            .values_mut()
            .try_for_each(Process::check_running)
    }

    /// Returns each node's peak memory, in bytes.
    pub fn peak_memory_bytes_by_node(&self) -> Result<BTreeMap<String, u64>> {
        let running = self.running.iter();
        running
            .map(|(name, p)| Ok((name.clone(), p.peak_resident_memory_bytes()?)))
            .collect()
    }

    /// Returns a queue client with an administrator certificate.
    pub fn admin_client(&self) -> Result<QueueClient> {
        self.queue_client_for_identity("admin")
    }

    /// Returns a queue client with an edge certificate, which may append messages.
    pub fn edge_role_client(&self) -> Result<QueueClient> {
        let ca = self.dir.path().join("ca");
        pki::issue_node_certificate(&ca, Role::Edge, "appender", &self.pki_dir("appender"))?;
        self.queue_client_for_identity("appender")
    }

    fn queue_client_for_identity(&self, pki: &str) -> Result<QueueClient> {
        Ok(QueueClient::new(ClientConfig {
            endpoints: self.client_addresses.values().cloned().collect(),
            tls: Arc::new(NodeTls::load(&self.pki_dir(pki))?),
            name: "chaos".to_owned(),
        }))
    }

    /// Returns the queue node that leads the most shards.
    pub async fn node_leading_most_shards(&self, admin: &QueueClient) -> Result<String> {
        let until = Instant::now() + hang_timeout();
        while Instant::now() < until {
            // Wait until every shard has a leader, so that a running election does not skew the
            // count.
            let led = admin
                .current_topology()
                .shards_by_leader()
                .into_iter()
                .fold(
                    BTreeMap::<String, usize>::new(),
                    |mut led, (address, shards)| {
                        led.insert(address.to_owned(), shards.len());
                        led
                    },
                );
            if led.values().sum::<usize>() == self.spec.shards as usize {
                let most = led.iter().max_by_key(|(_, count)| **count);
                let address = most.map(|(address, _)| address.as_str());
                let of = self
                    .client_addresses
                    .iter()
                    .find(|(_, a)| Some(a.as_str()) == address);
                if let Some((id, _)) = of {
                    return Ok(format!("queue-{id}"));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("not every shard gets a leader")
    }

    /// Returns the number of queued messages.
    pub async fn queued_message_count(&self, admin: &QueueClient) -> Result<u64> {
        Ok(admin.admin_client().queue_summary(10).await?.messages)
    }

    /// Returns the shards that queue node `name` leads, according to the topology cached in
    /// `admin`.
    pub fn shards_led_by(&self, admin: &QueueClient, name: &str) -> Vec<u32> {
        let address = parse_queue_node_id(name).and_then(|id| self.client_addresses.get(&id));
        let view = admin.current_topology();
        let mut leaders = view.shards_by_leader();
        address
            .and_then(|address| leaders.remove(address.as_str()))
            .unwrap_or_default()
    }

    /// Waits until the queue is empty. Items whose connection broke after the final dot would wait
    /// half an hour, so they are retried immediately. Returns how many items were retried.
    pub async fn wait_until_drained(&mut self, admin: &QueueClient) -> Result<usize> {
        let mut deadline = Deadline::start();
        let (mut retried, mut empty) = (0, 0);
        loop {
            self.check_all_running()?;
            // Committed entries are counted only once applied, so a single poll may miss the
            // latest.
            let summary = admin.admin_client().queue_summary(10).await;
            if let Ok(summary) = &summary {
                deadline.note_progress(summary.messages);
            }
            empty = if summary.is_ok_and(|s| s.messages == 0) {
                empty + 1
            } else {
                0
            };
            if empty == EMPTY_QUEUE_POLLS_REQUIRED {
                return Ok(retried);
            }
            let filter = ItemFilter {
                state: "Waiting".to_owned(),
                ..ItemFilter::default()
            };
            // Force retries only when at most 500 items are waiting, so that the relay delivers
            // most of the mail on its own schedule.
            if let Ok((items, more)) = admin.admin_client().list_queue_items(&filter, 500).await
                && !more
            {
                let far = crate::queue::unix_time_ms() + 60_000;
                let to_retry: Vec<_> = items
                    .iter()
                    .filter(|i| i.due_ms > far && i.attempts > 0)
                    .filter_map(|i| i.item.clone())
                    .collect();
                if !to_retry.is_empty() {
                    retried += to_retry.len();
                    let _ = admin
                        .admin_client()
                        .apply_action(AdminAction::Retry, to_retry, "chaos", "the test waits")
                        .await;
                }
            }
            if !deadline.is_ahead() {
                let left = admin
                    .admin_client()
                    .list_queue_items(&ItemFilter::default(), 20)
                    .await;
                bail!("the queue does not become empty: {left:#?}");
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
}

fn parse_queue_node_id(name: &str) -> Option<u32> {
    name.strip_prefix("queue-")?.parse().ok()
}

fn path_to_string(path: &Path) -> Result<String> {
    Ok(path
        .to_str()
        .context("paths of tests are UTF-8")?
        .to_owned())
}
