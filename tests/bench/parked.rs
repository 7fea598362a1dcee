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
use harness::process::{Cluster, Sink, Spec};
use harness::queue;
use rpc::client::{AppendResult, QueueClient};
use serde_json::json;

use crate::{KeepRunning, bare};

/// The number of concurrent appends.
const IN_FLIGHT: usize = 128;
/// How long a rate is measured.
const MEASURE_TIME: Duration = Duration::from_secs(5);
/// Timeout for the restart.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The number of recipient domains.
const DESTINATIONS: u64 = 1_000;

/// What of it, and how.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Messages that wait
    #[arg(long, default_value_t = 1_000_000)]
    messages: u64,
    /// Octets of a message
    #[arg(long, default_value_t = 2048)]
    octets: usize,
    /// Queue nodes
    #[arg(long, default_value_t = 1)]
    replicas: u32,
}

/// Runs the benchmark and prints the results.
pub async fn run(options: &Options, keep_running: &KeepRunning) -> Result<()> {
    let sink = Sink::start().await?;
    let spec = Spec {
        queues: options.replicas,
        edges: 0,
        deliveries: 1,
        ..Spec::full(&[("d0.test", sink.port)])
    };
    let mut cluster = Cluster::start_without(spec, "delivery").await?;
    let client = cluster.appender()?;
    client.ready(TIMEOUT).await?;
    let mut body = b"Subject: parked\r\nX-Id: 1\r\n\r\n".to_vec();
    body.extend(bare::random_bytes(
        options.octets.saturating_sub(body.len()),
    ));
    let body = Bytes::from(body);
    let done = Arc::new(AtomicU64::new(0));
    let mut appending = spawn_appenders(&client, &body, &done);
    let empty = measure_rate(&done, keep_running).await?;
    let rss_empty = rss(&mut cluster)?;
    while done.load(Ordering::Relaxed) < options.messages {
        ensure!(keep_running.is_set(), "interrupted");
        if let Some(ended) = appending.try_join_next() {
            bail!("an append ended with {ended:?}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let full = measure_rate(&done, keep_running).await?;
    appending.shutdown().await;
    // Let pending writes flush and compaction settle.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let rss_full = rss(&mut cluster)?;
    let queued = cluster.admin()?.admin().summary(1).await?.messages;
    for name in cluster.names("queue-") {
        cluster.kill(&name)?;
    }
    // The delivery node waits for the queue, so the first delivery marks the first lease grant.
    cluster.spawn("delivery-1")?;
    let begun = Instant::now();
    for name in cluster.names("queue-") {
        cluster.spawn(&name)?;
    }
    while sink.count() == 0 {
        ensure!(
            begun.elapsed() < TIMEOUT,
            "nothing is granted after {TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let first = begun.elapsed();
    let all = json!({
        "bench": "parked", "messages": queued, "octets": options.octets, "replicas": options.replicas,
        "rss_empty": rss_empty, "rss_full": rss_full, "peak": cluster.memory_peaks()?,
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
    for worker in 0..IN_FLIGHT as u64 {
        let (client, body, done) = (client.clone(), body.clone(), done.clone());
        tasks.spawn(async move {
            for n in worker.. {
                // Only one of the thousand domains has a route. All mail waits, because no delivery
                // node runs.
                let recipient = format!("parked@d{}.test", n % DESTINATIONS);
                match queue::append(&client, &recipient, &body).await.1 {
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

/// Returns messages per second over [`MEASURE_TIME`].
async fn measure_rate(done: &AtomicU64, keep_running: &KeepRunning) -> Result<f64> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    ensure!(keep_running.is_set(), "interrupted");
    let (before, begun) = (done.load(Ordering::Relaxed), Instant::now());
    tokio::time::sleep(MEASURE_TIME).await;
    let count = done.load(Ordering::Relaxed) - before;
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

/// Returns the memory of the largest queue process, in bytes.
fn rss(cluster: &mut Cluster) -> Result<u64> {
    let mut most = 0;
    for name in cluster.names("queue-") {
        most = most.max(cluster.process(&name)?.memory()?);
    }
    Ok(most)
}
