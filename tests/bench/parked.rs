//! Measures the cost of a million queued messages: the queue process's memory, the append rate
//! compared with an empty queue, and the time from a restart to the first lease grant.
//!
//! One queue node runs with its own disk. Nothing is delivered, so all mail stays queued.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use harness::process::{Cluster, ClusterSpec, FakeNextHop};
use harness::queue;
use rpc::client::{AppendResult, QueueClient};
use serde_json::json;

use crate::{KeepRunningFlag, bare};

/// The number of concurrent appends.
const CONCURRENT_APPENDS: usize = 128;
/// The length of one measurement of the append rate.
const APPEND_RATE_MEASURE_TIME: Duration = Duration::from_secs(5);
/// The number of measurements that are averaged for the full queue. It is empty for only one.
const FULL_QUEUE_MEASUREMENTS: u32 = 3;
/// Timeout for the queue to become ready, at its first start and after the restart.
const QUEUE_START_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of recipient domains.
const DESTINATIONS: u64 = 1_000;

/// Options of the backlog benchmark.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Messages that wait
    #[arg(long, default_value_t = 1_000_000)]
    messages: u64,
    /// Bytes of a message
    #[arg(long, default_value_t = 2048)]
    octets: usize,
    /// Queue nodes
    #[arg(long, default_value_t = 1)]
    replicas: u32,
    /// Queue shards
    #[arg(long, default_value_t = 4)]
    shards: u32,
}

/// Runs the benchmark and prints the results.
pub async fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    let sink = FakeNextHop::start().await?;
    let spec = ClusterSpec {
        queues: options.replicas,
        shards: options.shards,
        edges: 0,
        deliveries: 1,
        ..ClusterSpec::with_default_nodes(&[("d0.test", sink.port)])
    };
    let mut cluster = Cluster::start_except_prefix(spec, "delivery").await?;
    let client = cluster.edge_role_client()?;
    client.wait_for_topology(QUEUE_START_TIMEOUT).await?;
    let mut body = b"Subject: parked\r\nX-Id: 1\r\n\r\n".to_vec();
    body.extend(bare::random_bytes(
        options.octets.saturating_sub(body.len()),
    ));
    let body = Bytes::from(body);
    let done = Arc::new(AtomicU64::new(0));
    let mut appending = spawn_appenders(&client, &body, &done);
    let empty = measure_append_rate(&done, keep_running).await?;
    let rss_empty = max_queue_node_rss_bytes(&mut cluster)?;
    while done.load(Ordering::Relaxed) < options.messages {
        ensure!(keep_running.is_set(), "interrupted");
        if let Some(ended) = appending.try_join_next() {
            bail!("an append ended with {ended:?}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // One measurement may or may not include a compaction of the metadata store.
    let mut full = 0.0;
    for _ in 0..FULL_QUEUE_MEASUREMENTS {
        full += measure_append_rate(&done, keep_running).await?;
    }
    full /= f64::from(FULL_QUEUE_MEASUREMENTS);
    appending.shutdown().await;
    // Let pending writes flush and compaction settle.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let rss_full = max_queue_node_rss_bytes(&mut cluster)?;
    let queued = cluster
        .admin_client()?
        .admin_client()
        .queue_summary(1)
        .await?
        .messages;
    for name in cluster.node_names_with_prefix("queue-") {
        cluster.kill(&name)?;
    }
    // The delivery node waits for the queue, so the first delivery marks the first lease grant.
    cluster.spawn_node("delivery-1")?;
    let begun = Instant::now();
    for name in cluster.node_names_with_prefix("queue-") {
        cluster.spawn_node(&name)?;
    }
    while sink.distinct_message_count() == 0 {
        ensure!(
            begun.elapsed() < QUEUE_START_TIMEOUT,
            "nothing is granted after {QUEUE_START_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let first = begun.elapsed();
    let all = json!({
        "bench": "parked", "messages": queued, "octets": options.octets,
        "replicas": options.replicas, "shards": options.shards,
        "rss_empty": rss_empty, "rss_full": rss_full, "peak": cluster.peak_memory_bytes_by_node()?,
        "per_second_empty": empty, "per_second_full": full, "share": full / empty,
        "restart_to_first_delivery_seconds": first.as_secs_f64(),
    });
    println!("{all}");
    Ok(())
}

fn spawn_appenders(
    client: &QueueClient,
    body: &Bytes,
    done: &Arc<AtomicU64>,
) -> tokio::task::JoinSet<AppendResult> {
    let mut tasks = tokio::task::JoinSet::new();
    for worker in 0..CONCURRENT_APPENDS as u64 {
        let (client, body, done) = (client.clone(), body.clone(), done.clone());
        tasks.spawn(async move {
            for n in worker.. {
                // Only one of the thousand domains has a route. All mail waits, because no delivery
                // node runs.
                let recipient = format!("parked@d{}.test", n % DESTINATIONS);
                match queue::append_message(&client, &recipient, &body).await.1 {
                    // `AlreadyQueued` counts too: the response to the first attempt was lost.
                    AppendResult::Created | AppendResult::AlreadyQueued => {
                        done.fetch_add(1, Ordering::Relaxed)
                    }
                    other => return other,
                };
            }
            AppendResult::Created
        });
    }
    tasks
}

/// Returns messages per second over [`APPEND_RATE_MEASURE_TIME`].
async fn measure_append_rate(done: &AtomicU64, keep_running: &KeepRunningFlag) -> Result<f64> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    ensure!(keep_running.is_set(), "interrupted");
    let (before, begun) = (done.load(Ordering::Relaxed), Instant::now());
    tokio::time::sleep(APPEND_RATE_MEASURE_TIME).await;
    let count = done.load(Ordering::Relaxed) - before;
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

/// Returns the memory of the largest queue process, in bytes.
fn max_queue_node_rss_bytes(cluster: &mut Cluster) -> Result<u64> {
    let mut most = 0;
    for name in cluster.node_names_with_prefix("queue-") {
        most = most.max(cluster.node_process(&name)?.resident_memory_bytes()?);
    }
    Ok(most)
}
