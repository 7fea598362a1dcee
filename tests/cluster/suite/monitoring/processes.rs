//! A relay of local processes, used to inject faults into a node's files. Pods are unsuitable:
//! their volumes share one disk, and the operator renews their certificates.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use harness::process::damage::{self, DAMAGED_NODE, NodeStartOutcome, STATE_FLUSH_WAIT};
use harness::process::records::{flip_bit, read_wal_records};
use harness::process::{Cluster, ClusterSpec, LoadGenerator, MailWorkload};
use rpc::Role;
use serde_json::{Value, json};
use test_support::fake_dns::{self, FakeNameServer};

use crate::relay::MAIL_NAMESPACE;

const RECIPIENT_DOMAIN: &str = "parked.test";
/// Size of each message, bytes.
const MESSAGE_BYTES: usize = 100_000;
/// Number of messages needed to fill more than 80% of the 64 MiB disk of node `queue-3`.
const DISK_FILLING_MESSAGE_COUNT: u64 = 560;
/// Lifetime of a certificate that is overdue for renewal.
const EXPIRING_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(2 * 24 * 3600);

/// Starts three queue nodes and an edge. Without a delivery node, all mail stays queued.
pub async fn start_local_nodes() -> Result<Cluster> {
    let mut spec = ClusterSpec::with_default_nodes(&[(RECIPIENT_DOMAIN, free_port::free_port()?)]);
    (spec.edges, spec.deliveries) = (1, 0);
    for name in ["queue-1", "queue-2", "queue-3"] {
        spec = spec.with_node_args(name, &["--segment-bytes", "2MiB"]);
    }
    let mut nodes =
        Cluster::new_unstarted(spec.with_node_args("queue-3", &["--disk-bytes", "64MiB"]))?;
    // Only an edge reads this variable.
    let spool = nodes.data_dir("spool").display().to_string();
    nodes.node_env.push(("POSTROAD_SPOOL", spool));
    nodes.start_nodes(&nodes.node_names_with_prefix("")).await?;
    Ok(nodes)
}

/// Returns the nodes as scrape targets, labelled like the pods of a second relay in the same
/// namespace.
pub fn scrape_targets(nodes: &Cluster) -> Result<Vec<Value>> {
    let mut targets = Vec::new();
    for name in nodes.node_names_with_prefix("") {
        let address = format!("127.0.0.1:{}", nodes.admin_port(&name)?);
        let labels =
            json!({"namespace": MAIL_NAMESPACE, "pod": name, "postroad_dev_cluster": "processes"});
        targets.push(json!({"targets": [address], "labels": labels}));
    }
    Ok(targets)
}

/// Returns the queue and delivery nodes of a [`harness::process::bouncing`] cluster as the pods of a
/// third relay.
pub fn bouncing_scrape_targets(nodes: &Cluster) -> Result<Vec<Value>> {
    let mut targets = Vec::new();
    for (name, pod) in [("queue-1", "bouncing"), ("delivery-1", "bouncing-delivery")] {
        let address = format!("127.0.0.1:{}", nodes.admin_port(name)?);
        let labels =
            json!({"namespace": MAIL_NAMESPACE, "pod": pod, "postroad_dev_cluster": "bouncing"});
        targets.push(json!({"targets": [address], "labels": labels}));
    }
    Ok(targets)
}

/// Gives `edge-1` a certificate that expires soon and a damaged spool file, flips a bit of a
/// message at `queue-2`, and fills the disk of `queue-3`.
pub async fn inject_faults(nodes: &mut Cluster) -> Result<()> {
    nodes.replace_certificate(Role::Edge, "edge-1", EXPIRING_CERTIFICATE_LIFETIME)?;
    // The name dates the file to 1970. It stays, because there is no postmaster to tell.
    let file = nodes.data_dir("spool").join(format!("incoming/{:026}", 1));
    std::fs::write(file, "damaged")?;

    send_messages(nodes, 10).await?;
    tokio::time::sleep(STATE_FLUSH_WAIT).await;
    damage::stop_damaged_node(nodes).await?;
    let log = read_wal_records(&nodes.data_dir(DAMAGED_NODE))?;
    let body = log
        .iter()
        .find(|record| record.payload_len > MESSAGE_BYTES / 2);
    let body = body.context("the log has no message")?;
    flip_bit(&body.file, body.offset_inside_body())?;
    let started = damage::start_damaged_node(nodes).await?;
    ensure!(started == NodeStartOutcome::Ready, "{started:?}");

    send_messages(nodes, DISK_FILLING_MESSAGE_COUNT).await
}

/// Starts a DNS server whose block list `bl.test` lists 192.0.2.7.
pub async fn start_block_list() -> FakeNameServer {
    FakeNameServer::start(|query, _| {
        let mut listed = ["2.0.0.127.bl.test", "7.2.0.192.bl.test"].into_iter();
        match listed.find(|name| query == format!("{name} A")) {
            Some(name) => fake_dns::records(&[&format!("{name} A 127.0.0.2")]),
            None => fake_dns::records(&[]),
        }
    })
    .await
}

/// Makes the queue nodes look up 192.0.2.7 on `bl.test`, and on a list that does not exist.
pub fn check_block_lists(nodes: &Cluster, server: &FakeNameServer) -> Result<()> {
    let cluster = "metadata: {name: chaos}\nspec: {";
    let changed = format!(
        "{cluster}dns: {{resolvers: ['{}']}}, blockListChecks: {{addresses: [192.0.2.7], \
         addressLists: [{{zone: bl.test}}, {{zone: gone.test}}]}}, ",
        server.address
    );
    for entry in std::fs::read_dir(nodes.resources_dir())? {
        let path = entry?.path();
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        if text.contains(cluster) {
            return Ok(std::fs::write(path, text.replace(cluster, &changed))?);
        }
    }
    anyhow::bail!("the nodes' files have no RelayCluster")
}

async fn send_messages(nodes: &Cluster, count: u64) -> Result<()> {
    let load = MailWorkload {
        size_range: (MESSAGE_BYTES, MESSAGE_BYTES),
        connections: 4,
        ..MailWorkload::new(count, &[RECIPIENT_DOMAIN])
    };
    LoadGenerator::start(&nodes.edges, load)
        .wait_until_done()
        .await
}
