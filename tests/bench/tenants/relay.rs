//! A relay of three processes with two tenants, who share every node and the smart host.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use free_port::free_port;
use harness::child::run;
use harness::http::Request;
use harness::process::{Cluster, ClusterSpec};
use parking_lot::Mutex;
use serde_json::Value;
use test_support::smtp_server::{ServerAction, SmtpServer, Step};

/// The names of the nodes.
pub const NODES: [&str; 3] = ["edge-1", "queue-1", "delivery-1"];
/// The next hop records the arrival of recipients that start with this.
pub const PROBE_PREFIX: &str = "probe";
/// Small enough that a tenant reaches its share within a run.
const DISK_BYTES: &str = "1GiB";

/// The edge's listeners.
#[derive(Clone, Copy)]
pub struct Ports {
    pub inbound: u16,
    pub submission: u16,
    pub http: u16,
}

/// A tenant's account.
pub struct Tenant {
    pub sender: String,
    pub username: String,
    pub password: String,
    /// The JSON output of `postroad account key`.
    pub keys: Value,
}

/// A running relay.
pub struct Relay {
    pub ports: Ports,
    pub quiet: Tenant,
    pub neighbour: Tenant,
    /// When the next hop took each probe, by recipient.
    pub arrivals: Arc<Mutex<HashMap<String, Instant>>>,
    pub cluster: Cluster,
    _next_hop: SmtpServer,
}

impl Tenant {
    fn create(program: &Path, resources: &Path, name: &str) -> Result<Tenant> {
        let account = |arguments: &[&str]| {
            let mut command = Command::new(program);
            command.arg("account").args(arguments);
            command.args(["--namespace", name, "--wait", "0", "-o", "json", "-f"]);
            anyhow::Ok(serde_json::from_str::<Value>(
                &run(command.arg(resources))?,
            )?)
        };
        let sender = format!("app@{name}.test");
        let login = account(&["add", name, "--sender", &sender])?;
        let text = |field: &str| {
            let text = login[field].as_str().map(str::to_owned);
            text.with_context(|| format!("`postroad account add` printed no {field}"))
        };
        Ok(Tenant {
            username: text("username")?,
            password: text("password")?,
            keys: account(&["key", name])?,
            sender,
        })
    }

    /// Adds the account's API key to a request.
    pub fn authorize(&self, request: Request) -> Request {
        request.with_key(self.keys["api_key"].as_str().unwrap_or_default())
    }
}

impl Relay {
    /// Starts a relay whose limits all have their default values.
    pub async fn start(program: &Path) -> Result<Relay> {
        let arrivals = Arc::<Mutex<HashMap<_, _>>>::default();
        let record = arrivals.clone();
        let next_hop = SmtpServer::builder()
            .extensions(&["PIPELINING", "8BITMIME", "SIZE 104857600"])
            .discard_messages()
            .script(move |step: &Step| {
                let first = step.message.to.first().filter(|_| step.name == "DOT");
                if let Some(to) = first.filter(|to| to.starts_with(PROBE_PREFIX)) {
                    record.lock().insert(to.clone(), Instant::now());
                }
                ServerAction::Normal
            })
            .start();
        let spec = ClusterSpec {
            queues: 1,
            edges: 1,
            deliveries: 1,
            ..ClusterSpec::with_default_nodes(&[])
        };
        let spec = spec.with_node_args(NODES[1], &["--disk-bytes", DISK_BYTES]);
        let mut cluster = Cluster::new_unstarted(spec)?;
        let ports = Ports {
            inbound: cluster.edges[0],
            submission: free_port()?,
            http: free_port()?,
        };
        let resources = cluster.resources_dir();
        fs::write(
            resources.join("all.yaml"),
            resources_yaml(ports, next_hop.port()),
        )?;
        let quiet = Tenant::create(program, &resources, "quiet")?;
        let neighbour = Tenant::create(program, &resources, "neighbour")?;

        // An edge needs a certificate with read access to look up messages.
        let pki = resources.with_file_name("pki-reader");
        let mut issue = Command::new(program);
        issue.args(["pki", "issue", "--role", "edge", "--name", NODES[0]]);
        issue.args(["--read-access", "--ca"]);
        run(issue.arg(pki.with_file_name("ca")).arg("--out").arg(&pki))?;
        cluster.set_node_argument(NODES[0], "--pki", &pki.to_string_lossy())?;
        for name in NODES {
            cluster.spawn_node_with_binary(name, program)?;
        }
        for name in NODES {
            cluster.wait_until_ready(name).await?;
        }
        Ok(Relay {
            ports,
            quiet,
            neighbour,
            arrivals,
            cluster,
            _next_hop: next_hop,
        })
    }
}

fn resources_yaml(ports: Ports, next_hop: u16) -> String {
    let Ports {
        submission, http, ..
    } = ports;
    let host = format!("{{host: 127.0.0.1, port: {next_hop}}}");
    let mut yaml = format!(
        "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {{name: bench}}
spec: {{access: {{allowedNamespaces: {{from: All}}, domainOwnership: Trust}}}}
---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {{name: edge}}
spec:
  http: {{readAccess: true}}
  listeners:
    - {{name: http, protocol: HTTP, port: {http}, tls: {{mode: Disabled}}}}
    - name: login
      protocol: Submission
      port: {submission}
      clearTextLoginNetworks: [127.0.0.0/8]
---
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {{name: out}}
spec: {{egress: {{smartHost: {host}}}}}
"
    );
    for tenant in ["quiet", "neighbour"] {
        yaml += &format!(
            "\
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: {tenant}, namespace: {tenant}}}
spec:
  domain: {tenant}.test
  outbound: {{dkim: {{mode: Off}}}}
  inbound: {{verification: Off, targets: [{host}]}}
"
        );
    }
    yaml
}
