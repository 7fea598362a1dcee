//! Gives a cluster HTTP listeners and an account that may use them.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use free_port::free_port;
use serde_json::Value;
use tokio::net::TcpStream;

use super::{Cluster, DEFAULT_EDGE_POOL, POLL_INTERVAL};
use crate::child::run;
use crate::wait::hang_timeout;

/// The addresses and credentials of an application that sends through a test cluster.
#[derive(Clone, Debug)]
pub struct ApiAccess {
    /// Each edge's HTTP listener.
    pub edges: Vec<SocketAddr>,
    /// The first edge's SMTP listener for logins without TLS.
    pub submission: SocketAddr,
    /// The account's API key.
    pub key: String,
    /// The account's name for SMTP.
    pub username: String,
    /// The account's password for SMTP.
    pub password: String,
}

impl ApiAccess {
    /// An address that the account may send as. It is the load generator's default sender.
    pub const SENDER: &str = "sender@origin.test";

    /// Waits until the edges have opened the declared ports.
    pub async fn wait_until_listening(&self) -> Result<()> {
        let until = Instant::now() + hang_timeout();
        for address in self.edges.iter().chain([&self.submission]) {
            while TcpStream::connect(address).await.is_err() {
                ensure!(Instant::now() < until, "nothing listens on {address}");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// Returns the address of the edge with this index. The first is 127.0.0.1.
fn edge_address(index: usize, port: u16) -> SocketAddr {
    let first = Ipv4Addr::LOCALHOST.to_bits();
    (Ipv4Addr::from_bits(first + index as u32), port).into()
}

impl Cluster {
    /// Moves each edge to a loopback address of its own at its next start, because all edges open
    /// the ports that their EdgePool declares. Returns the SMTP addresses.
    pub fn separate_edge_addresses(&mut self) -> Result<Vec<SocketAddr>> {
        let mut addresses = Vec::new();
        for (index, port) in self.edges.clone().into_iter().enumerate() {
            let (name, address) = (format!("edge-{}", index + 1), edge_address(index, port));
            self.set_node_argument(&name, "--listen", &address.to_string())?;
            addresses.push(address);
        }
        Ok(addresses)
    }

    /// Writes the listeners to the resource files, and creates the account with `program`. Several
    /// edges need [`Cluster::separate_edge_addresses`].
    pub fn declare_api(&self, program: &Path) -> Result<ApiAccess> {
        let (http, submission) = (free_port()?, free_port()?);
        let resources = format!(
            "\
---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {{name: edge}}
spec:
  limits: {{connectionsPerSource: 1000}}
  listeners:
    - {{name: http, protocol: HTTP, port: {http}, tls: {{mode: Disabled}}}}
    - {{name: login, protocol: Submission, port: {submission}, clearTextLoginNetworks: [127.0.0.0/8]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: origin}}
spec: {{domain: origin.test, outbound: {{dkim: {{mode: Off}}}}}}
"
        );
        let file = self.resources_dir().join("all.yaml");
        let others = fs::read_to_string(&file)?.replace(DEFAULT_EDGE_POOL, "");
        fs::write(file, others + &resources)?;
        let account = |arguments: &[&str]| {
            let mut command = Command::new(program);
            command.arg("account").args(arguments);
            command.args(["--wait", "0", "-o", "json", "-f"]);
            let output = run(command.arg(self.resources_dir()))?;
            anyhow::Ok(serde_json::from_str::<Value>(&output)?)
        };
        let text = |output: &Value, field: &str| {
            let text = output[field].as_str().map(str::to_owned);
            text.with_context(|| format!("`postroad account` printed no {field}"))
        };
        let login = account(&["add", "shop", "--sender", ApiAccess::SENDER])?;
        let edges = (0..self.edges.len()).map(|index| edge_address(index, http));
        Ok(ApiAccess {
            edges: edges.collect(),
            submission: edge_address(0, submission),
            key: text(&account(&["key", "shop"])?, "api_key")?,
            username: text(&login, "username")?,
            password: text(&login, "password")?,
        })
    }
}
