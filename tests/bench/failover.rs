//! Measures how long a shard is unavailable after its leader is killed.
//!
//! One prober per shard appends small messages in a loop, alongside background load that a delivery
//! node drains. The queue node that leads the most shards is killed (`kill -9`). For each shard
//! that it led, the result is the time until the first successful append that started after the
//! kill. Then the node is restarted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use harness::process::{Cluster, ClusterSpec, FakeNextHop};
use harness::queue;
use parking_lot::Mutex;
use proto::v1::append_request::What;
use rpc::client::{AppendResult, QueueClient};
use serde_json::json;

use crate::{KeepRunningFlag, bare};

/// Interval between probes of a shard, which is the measurement's resolution.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// A shard without a leader for this long fails the benchmark.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between a node's return and the next kill, for replicas to catch up and clients to
/// connect.
const PAUSE_BETWEEN_KILLS: Duration = Duration::from_millis(1500);
/// The recipient domain of all mail.
const RECIPIENT_DOMAIN: &str = "d0.test";

/// What of it, and how.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// How often the node that leads most is killed
    #[arg(long, default_value_t = 50)]
    kills: usize,
    /// Shards of the queue
    #[arg(long, default_value_t = 16)]
    shards: u32,
    /// Messages a second beside the probes
    #[arg(long, default_value_t = 200)]
    load: u32,
    /// Octets of a message of the load
    #[arg(long, default_value_t = 10240)]
    octets: usize,
}

/// The start and response times of a shard's successful appends.
type AppendStartAndEndTimes = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// Runs the benchmark and prints the results.
pub async fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    let sink = FakeNextHop::start().await?;
    let spec = ClusterSpec {
        edges: 0,
        deliveries: 1,
        shards: options.shards,
        ..ClusterSpec::with_default_nodes(&[(RECIPIENT_DOMAIN, sink.port)])
    };
    let mut cluster = Cluster::start(spec).await?;
    let client = cluster.edge_role_client()?;
    client.wait_for_topology(LEADER_WAIT_TIMEOUT).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let accepted: Vec<AppendStartAndEndTimes> = (0..options.shards)
        .map(|_| AppendStartAndEndTimes::default())
        .collect();
    let mut tasks = tokio::task::JoinSet::new();
    for (shard, accepted) in (0..options.shards).zip(&accepted) {
        tasks.spawn(probe_shard_with_appends(
            client.clone(),
            shard,
            accepted.clone(),
            stop.clone(),
        ));
    }
    tasks.spawn(load(client.clone(), options.clone(), stop.clone()));
    let mut times = Vec::new();
    for kill in 1..=options.kills {
        ensure!(keep_running.is_set(), "interrupted");
        tokio::time::sleep(PAUSE_BETWEEN_KILLS).await;
        let victim = cluster.node_leading_most_shards(&client).await?;
        let led = cluster.shards_led_by(&client, &victim);
        let at = Instant::now();
        cluster.kill(&victim)?;
        let mut worst = Duration::ZERO;
        for shard in led {
            let append_times = accepted
                .get(shard as usize)
                .context("a shard has a prober")?;
            let took = time_to_first_append(append_times, at)
                .await
                .with_context(|| format!("shard {shard} after kill {kill} of {victim}"))?;
            worst = worst.max(took);
            times.push(took);
        }
        eprintln!("kill {kill}: {victim}, all its shards after {worst:.2?}");
        cluster.spawn_node(&victim)?;
        cluster.wait_until_ready(&victim).await?;
    }
    stop.store(true, Ordering::Relaxed);
    while tasks.join_next().await.is_some() {}
    times.sort();
    let quantile = |q: f64| times[((times.len() - 1) as f64 * q).round() as usize].as_secs_f64();
    let all = json!({
        "bench": "failover", "kills": options.kills, "shards": options.shards, "load": options.load,
        "octets": options.octets, "groups_that_changed_leader": times.len(),
        "seconds": {"min": quantile(0.0), "p50": quantile(0.5), "p90": quantile(0.9), "p99": quantile(0.99), "max": quantile(1.0)},
    });
    println!("{all}");
    Ok(())
}

/// Returns the time from `at` until the shard accepted an append that started after `at`.
async fn time_to_first_append(accepted: &AppendStartAndEndTimes, at: Instant) -> Result<Duration> {
    loop {
        {
            let mut all = accepted.lock();
            if let Some((_, answered)) = all.iter().find(|(begun, _)| *begun >= at) {
                return Ok(*answered - at);
            }
            all.clear();
        }
        ensure!(
            at.elapsed() < LEADER_WAIT_TIMEOUT,
            "it takes nothing for {LEADER_WAIT_TIMEOUT:?}"
        );
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn probe_shard_with_appends(
    client: QueueClient,
    shard: u32,
    accepted: AppendStartAndEndTimes,
    stop: Arc<AtomicBool>,
) {
    let body = Bytes::from_static(b"Subject: probe\r\nX-Id: 0\r\n\r\n");
    let view = client.current_topology();
    while !stop.load(Ordering::Relaxed) {
        // Generate random ids until one maps to this shard. The client's generator only picks
        // shards with a known leader.
        let id = loop {
            let id = proto::Ulid::from_parts(queue::unix_time_ms(), rand::random());
            if view.shard_of_message(id) == shard {
                break id;
            }
        };
        let recipient = format!("probe@{RECIPIENT_DOMAIN}");
        let what = What::Append(queue::sample_append_message(id, &recipient, &body));
        let begun = Instant::now();
        let outcome = client.append(shard, what).await;
        // `AlreadyQueued` counts too: the response to the first attempt was lost.
        if matches!(outcome, AppendResult::Created | AppendResult::AlreadyQueued) {
            let mut all = accepted.lock();
            all.push((begun, Instant::now()));
            // Only appends right after a kill matter, so old ones can be dropped.
            if all.len() > 10_000 {
                all.drain(..5_000);
            }
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn load(client: QueueClient, options: Options, stop: Arc<AtomicBool>) {
    let mut body = b"Subject: load\r\nX-Id: 1\r\n\r\n".to_vec();
    body.extend(bare::random_bytes(options.octets));
    let body = Bytes::from(body);
    let mut tick = tokio::time::interval(Duration::from_secs(1) / options.load.max(1));
    let mut in_flight = tokio::task::JoinSet::new();
    while !stop.load(Ordering::Relaxed) {
        tick.tick().await;
        while in_flight.try_join_next().is_some() {}
        // Limit the appends in flight, like a client with a bounded number of connections.
        if in_flight.len() < 256 {
            let (client, body) = (client.clone(), body.clone());
            in_flight.spawn(async move {
                queue::append_message(&client, &format!("load@{RECIPIENT_DOMAIN}"), &body).await
            });
        }
    }
}
