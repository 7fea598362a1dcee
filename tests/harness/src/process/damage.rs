//! Helpers for tests that corrupt one queue node's disk: startup outcome, repaired entries and file
//! listings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use super::{Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery};
use crate::queue::wait_until_flushed;
use crate::wait::hang_timeout;

/// The node whose disk is corrupted.
pub const DAMAGED_NODE: &str = "queue-2";
/// The healthy nodes, which keep serving.
pub const HEALTHY_NODES: [&str; 2] = ["queue-1", "queue-3"];
/// Longer than the 2 s between two flushes of a queue node's state.
pub const STATE_FLUSH_WAIT: Duration = Duration::from_secs(3);
/// Phrases that the log must contain when the corrupted node refuses to start: the node's identity
/// and the remedy.
pub const STARTUP_REFUSAL_LOG_PHRASES: [&str; 3] = [
    "queue node 2 cannot start",
    "an empty data directory",
    "a new node ID",
];

/// Interval between polls of the corrupted node's readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts a cluster with this segment size, queues `load` durably, then stops the node to be
/// corrupted. One edge runs, and no delivery node.
pub async fn queue_mail_and_stop_node(
    sink: &FakeNextHop,
    segment_bytes: &str,
    load: MailWorkload,
) -> Result<(Cluster, LoadGenerator)> {
    let mut spec = ClusterSpec::with_default_nodes(&[("d0.test", sink.port)]);
    (spec.edges, spec.deliveries) = (1, 1);
    for name in HEALTHY_NODES.into_iter().chain([DAMAGED_NODE]) {
        spec = spec.with_node_args(name, &["--segment-bytes", segment_bytes]);
    }
    let mut cluster = Cluster::start_except_prefix(spec, "delivery-").await?;
    cluster
        .admin_client()?
        .wait_for_topology(hang_timeout())
        .await?;
    let mut client = LoadGenerator::start(&cluster.edges, load);
    client.wait_until_done().await?;
    wait_until_flushed(&cluster.admin_client()?).await;
    stop_damaged_node(&mut cluster).await?;
    Ok((cluster, client))
}

/// The outcome of starting a node.
#[derive(Debug, PartialEq, Eq)]
pub enum NodeStartOutcome {
    /// The node became ready.
    Ready,
    /// The node refused to start, with this last log line.
    Refused(String),
}

/// Starts the corrupted node and waits until it is ready or has exited.
pub async fn start_damaged_node(cluster: &mut Cluster) -> Result<NodeStartOutcome> {
    cluster.spawn_node(DAMAGED_NODE)?;
    let until = Instant::now() + hang_timeout();
    loop {
        let process = cluster.node_process(DAMAGED_NODE)?;
        if let Some(status) = process.try_wait()? {
            let log = process.log_tail();
            ensure!(!status.success(), "it ended in order: {log}");
            let last = log.lines().last().unwrap_or_default().to_owned();
            cluster.kill(DAMAGED_NODE)?;
            return Ok(NodeStartOutcome::Refused(last));
        }
        if cluster.is_ready(DAMAGED_NODE).await {
            return Ok(NodeStartOutcome::Ready);
        }
        if Instant::now() > until {
            bail!(
                "neither ready nor refused: {}",
                damaged_node_log_tail(cluster)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Stops the corrupted node gracefully.
pub async fn stop_damaged_node(cluster: &mut Cluster) -> Result<()> {
    cluster.terminate(DAMAGED_NODE).await
}

/// Returns the tail of the corrupted node's log.
pub fn damaged_node_log_tail(cluster: &mut Cluster) -> String {
    let process = cluster.node_process(DAMAGED_NODE);
    process.map_or_else(|error| error.to_string(), |process| process.log_tail())
}

/// Waits until the healthy nodes are ready.
pub async fn wait_for_healthy_nodes(cluster: &mut Cluster) -> Result<()> {
    for other in HEALTHY_NODES {
        cluster.wait_until_ready(other).await?;
    }
    Ok(())
}

/// Parses from a node's log the group and index of each entry whose body was repaired from another
/// replica.
pub fn parse_repaired_entries(log: &str) -> BTreeSet<(u32, u64)> {
    let number = |line: &str, name: &str| {
        let (_, rest) = line.split_once(name)?;
        let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse::<u64>().ok()
    };
    let of = |line: &str| {
        let group = number(line, " group=")?;
        Some((u32::try_from(group).ok()?, number(line, " index=")?))
    };
    let lines = log.lines();
    lines
        .filter(|line| line.contains("from another replica; rewriting it"))
        .filter_map(of)
        .collect()
}

/// Waits until the node's log, from byte offset `from`, shows that all `wanted` entries were
/// repaired.
pub async fn wait_until_repaired(
    cluster: &mut Cluster,
    from: usize,
    wanted: &BTreeSet<(u32, u64)>,
) -> Result<()> {
    let until = Instant::now() + hang_timeout();
    loop {
        let all = cluster.full_log(DAMAGED_NODE)?;
        let done = parse_repaired_entries(all.get(from..).unwrap_or_default());
        if wanted.is_subset(&done) {
            return Ok(());
        }
        if Instant::now() > until {
            let left: Vec<_> = wanted.difference(&done).collect();
            let (all, log) = (wanted.len(), damaged_node_log_tail(cluster));
            bail!("{} of {all} are not mended: {left:?}\n{log}", left.len());
        }
        tokio::time::sleep(2 * POLL_INTERVAL).await;
    }
}

/// Starts the delivery node and checks that all mail is delivered byte for byte.
pub async fn deliver_and_verify(
    cluster: &mut Cluster,
    clients: &[&LoadGenerator],
    sink: &FakeNextHop,
) -> Result<()> {
    let admin = cluster.admin_client()?;
    cluster.spawn_node("delivery-1")?;
    cluster.wait_until_drained(&admin).await?;
    for client in clients {
        let tally = check_delivery(client, &[sink], &[]);
        println!("{tally}");
        tally.assert_ok();
    }
    Ok(())
}

/// Recursively lists the files under `dir` with their sizes.
pub fn file_sizes_recursive(dir: &Path) -> Result<BTreeMap<PathBuf, u64>> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            all.append(&mut file_sizes_recursive(&entry.path())?)
        } else {
            all.insert(entry.path(), entry.metadata()?.len());
        }
    }
    Ok(all)
}

/// Copies a directory with everything in it.
pub fn copy_dir_recursive(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir_recursive(&entry.path(), &to)?
        } else {
            std::fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repaired_entries_are_parsed_from_log() {
        let log = "\
2026-01-01T00:00:00Z  INFO spool: fetched an intact copy of a corrupt message body from another replica; rewriting it group=3 index=41
2026-01-01T00:00:00Z ERROR spool: a corrupt message body could not be repaired yet group=3 index=42 why=\"nobody has it\"
2026-01-01T00:00:00Z  INFO spool: fetched an intact copy of a corrupt message body from another replica; rewriting it group=1 index=7
";
        assert_eq!(
            parse_repaired_entries(log),
            BTreeSet::from([(1, 7), (3, 41)])
        );
    }
}
