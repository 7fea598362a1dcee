//! The nodes of a benchmark: any build of `postroad`, on fixed ports, which may be in a network
//! namespace.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use harness::child::{Process, start_with_log_file};
use harness::program::DISK_BYTES_FLAG_VALUE;
use rpc::{Role, pki};

/// The cluster id of all benchmarks.
const CLUSTER_ID: &str = "6f1d2c3b-0a4e-4b8e-9d57-0e6f3c2b1a09";

/// Writes resources that relay `domain` to one mail server and allow many sessions per client.
/// Verification is off, because the benchmark baselines, Postfix and the first release, do not
/// verify.
///
/// # Errors
/// Fails if the file cannot be written or `program` cannot be started.
pub fn write_relay_config(
    program: &Path,
    dir: &Path,
    domain: &str,
    host: &str,
    port: u16,
) -> Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let write = |verification: &str| {
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: test}}\nspec:\n  domain: {domain}\n  \
             inbound:\n{verification}    targets:\n      - {{host: {host}, port: {port}}}\n---\n\
             apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
             spec: {{limits: {{connectionsPerSource: 1000}}}}\n"
        );
        fs::write(dir.join("test.yaml"), text)
    };
    write("    verification: Off\n")?;
    // If `postroad check` fails, this is an older binary that rejects the `verification` field, so
    // write the file without it.
    let check = Command::new(program)
        .args(["check", "-f"])
        .arg(dir)
        .output()?;
    if !check.status.success() {
        write("")?;
    }
    Ok(dir.to_owned())
}

/// Queue nodes, an edge and a delivery node as separate processes on loopback. On drop, the edge
/// stops first and the queue last.
#[derive(Debug)]
pub struct Cluster {
    // Fields are dropped in this order.
    nodes: Vec<Process>,
    queue: Vec<Process>,
    endpoints: Vec<String>,
    dir: PathBuf,
}

impl Cluster {
    /// Starts the queue nodes, with client ports following `port` and then the peer ports.
    /// `command` builds a `postroad` command.
    ///
    /// # Errors
    /// Fails on I/O or PKI errors.
    pub fn queue(
        dir: &Path,
        replicas: u16,
        shards: u32,
        port: u16,
        command: &dyn Fn() -> Command,
    ) -> Result<Cluster> {
        pki::init_ca("test", &dir.join("ca"))?;
        let peer = |node: u16| format!("127.0.0.1:{}", port + replicas + node);
        let client = |node: u16| format!("127.0.0.1:{}", port + node);
        let initial: Vec<String> = (1..=replicas)
            .map(|node| format!("{node}={}", peer(node)))
            .collect();
        let mut cluster = Cluster {
            nodes: Vec::new(),
            queue: Vec::new(),
            endpoints: (1..=replicas).map(client).collect(),
            dir: dir.to_owned(),
        };
        for node in 1..=replicas {
            let pki = cluster.issue_certificate(Role::Queue, &node.to_string())?;
            let mut command = command();
            command
                .args(["queue", "--cluster-id", CLUSTER_ID])
                .args(["--node-id", &node.to_string()])
                .args(["--initial-cluster", &initial.join(",")])
                .args(["--shards", &shards.to_string()])
                .args(["--disk-bytes", DISK_BYTES_FLAG_VALUE])
                .args(["--listen-peer", &peer(node), "--listen", &client(node)])
                .arg("--pki")
                .arg(pki)
                .arg("--data")
                .arg(dir.join(format!("queue-{node}")));
            let process = start_with_log_file(dir, &format!("queue-{node}"), &mut command)?;
            cluster.queue.push(process);
        }
        Ok(cluster)
    }

    /// Adds an edge that listens on `listen`, and a delivery node.
    ///
    /// # Errors
    /// Fails on I/O or PKI errors.
    pub fn with_edge_and_delivery(
        mut self,
        listen: &str,
        files: &Path,
        command: &dyn Fn() -> Command,
    ) -> Result<Cluster> {
        let queue = self.endpoints.join(",");
        for role in [Role::Edge, Role::Delivery] {
            let pki = self.issue_certificate(role, role.as_str())?;
            let mut command = command();
            command
                .args([role.as_str(), "--queue", &queue])
                .arg("--pki")
                .arg(pki)
                .arg("-f")
                .arg(files);
            if role == Role::Edge {
                command.args(["--listen", listen]);
            } else {
                command.arg("--data").arg(self.dir.join("delivery"));
            }
            self.nodes
                .push(start_with_log_file(&self.dir, role.as_str(), &mut command)?);
        }
        Ok(self)
    }

    /// Issues a node certificate and returns the directory to pass as `--pki`.
    ///
    /// # Errors
    /// Fails on PKI errors.
    pub fn issue_certificate(&self, role: Role, name: &str) -> Result<PathBuf> {
        let out = self.dir.join(format!("pki-{role}-{name}"));
        pki::issue_node_certificate(&self.dir.join("ca"), role, name, &out)?;
        Ok(out)
    }

    /// Client addresses of the queue nodes.
    pub fn queue_endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns the process IDs of all nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes
            .iter()
            .chain(&self.queue)
            .map(Process::pid)
            .collect()
    }
}
