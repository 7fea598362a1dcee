//! Benchmarks appends over gRPC and mutual TLS to three queue processes, without SMTP, against a
//! baseline of Raft and the log alone.
//!
//! Nothing is leased, so the queue keeps every message and must write to new, zero-filled segments.
//! The baseline is therefore measured twice: recycling its segments, and keeping everything.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use harness::child;
use harness::queue;
use rpc::client::{AppendResult, ClientConfig, QueueClient};
use rpc::{NodeTls, Role};
use serde_json::{Value, json};

use crate::bare::{self, ThroughputAndCpu, WorkloadParams};
use crate::cluster::Cluster;
use crate::report::{MarkdownTable, median};
use crate::{Common, KeepRunningFlag, machine};

/// First client port of the queue nodes, followed by their peer ports. It is below Linux's
/// ephemeral range.
const FIRST_QUEUE_PORT: u16 = 27_100;
/// Timeout for every shard to get a leader.
const LEADER_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Unmeasured warm-up time for connections, caches and the first segments.
const WARM_UP_TIME: Duration = Duration::from_secs(2);
/// The number of recipient domains.
const DESTINATIONS: usize = 16;

/// Options of `bench append`.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[command(flatten)]
    common: Common,
    /// Octets of a message
    #[arg(long, default_value_t = 10240)]
    octets: usize,
    /// Messages that wait for their answer at a time
    #[arg(long, default_value_t = 128)]
    in_flight: usize,
    /// Shards of the queue
    #[arg(long, default_value_t = 4)]
    shards: u32,
}

/// The throughput and CPU use of one benchmarked system, with one entry per run.
struct Measurements {
    name: &'static str,
    rates: Vec<ThroughputAndCpu>,
    client_us: Vec<f64>,
}

impl Measurements {
    fn new(name: &'static str) -> Measurements {
        Measurements {
            name,
            rates: Vec::new(),
            client_us: Vec::new(),
        }
    }

    fn median_entries_per_second(&self) -> f64 {
        median(self.rates.iter().map(|rate| rate.per_second).collect())
    }

    fn median_cpu_us_per_entry(&self) -> f64 {
        median(self.rates.iter().map(|rate| rate.cpu_us).collect())
    }

    fn to_json(&self, base: f64, kept: f64) -> Value {
        let each: Vec<f64> = self.rates.iter().map(|rate| rate.per_second).collect();
        json!({
            "system": self.name, "per_second": self.median_entries_per_second(), "cpu_us": self.median_cpu_us_per_entry(),
            "share_of_bare": self.median_entries_per_second() / base, "share_of_bare_kept": self.median_entries_per_second() / kept,
            "each": each,
        })
    }
}

/// Runs the benchmark and prints the results.
pub fn run(
    options: &Options,
    keep_running: &KeepRunningFlag,
    runtime: &tokio::runtime::Runtime,
) -> Result<()> {
    let common = &options.common;
    let facts = machine::print_machine_info(&common.dir)?;
    let program = common.postroad_binary()?;
    let (mut bare, mut kept, mut grpc) = (
        Measurements::new("raft and log"),
        Measurements::new("same, kept"),
        Measurements::new("postroad gRPC"),
    );
    // Interleave the systems, so that a slow period of the disk affects all equally.
    for _ in 0..common.runs() {
        for (figures, recycle) in [(&mut bare, true), (&mut kept, false)] {
            let dir = temp_dir(common)?;
            let load = WorkloadParams {
                entry_bytes: options.octets,
                in_flight: options.in_flight,
                warm_up: WARM_UP_TIME,
                measured: common.run_duration(),
                recycle,
            };
            figures
                .rates
                .push(bare::run(dir.path(), load, keep_running)?);
        }
        let (rate, client_us) = runtime.block_on(measure_grpc(options, &program, keep_running))?;
        grpc.rates.push(rate);
        grpc.client_us.push(client_us);
    }
    let (base, base_kept) = (
        bare.median_entries_per_second(),
        kept.median_entries_per_second(),
    );
    let table = MarkdownTable::new(&[
        "system",
        "entries/s",
        "CPU us/entry",
        "of raft and log",
        "of it, kept",
    ]);
    println!(
        "{} octets, {} in flight, 3 replicas",
        options.octets, options.in_flight
    );
    println!("{}", table.format_header());
    for figures in [&bare, &kept, &grpc] {
        println!(
            "{}",
            table.format_row(&[
                figures.name.to_owned(),
                format!("{:.0}", figures.median_entries_per_second()),
                format!("{:.1}", figures.median_cpu_us_per_entry()),
                format!(
                    "{:.0} %",
                    figures.median_entries_per_second() / base * 100.0
                ),
                format!(
                    "{:.0} %",
                    figures.median_entries_per_second() / base_kept * 100.0
                ),
            ])
        );
    }
    let client = median(grpc.client_us.clone());
    println!("the client of gRPC beside: {client:.1} us CPU an entry");
    let cells: Vec<Value> = [&bare, &kept, &grpc]
        .map(|f| f.to_json(base, base_kept))
        .into();
    let all = json!({
        "bench": "append", "machine": facts, "octets": options.octets, "in_flight": options.in_flight,
        "shards": options.shards, "runs": common.runs(), "client_us": client, "cells": cells,
    });
    println!("{all}");
    Ok(())
}

fn temp_dir(common: &Common) -> Result<tempfile::TempDir> {
    Ok(tempfile::Builder::new()
        .prefix("postroad-bench-")
        .tempdir_in(&common.dir)?)
}

/// Runs once over gRPC. Returns the rate and the client's CPU time per entry, in microseconds.
async fn measure_grpc(
    options: &Options,
    program: &std::path::Path,
    keep_running: &KeepRunningFlag,
) -> Result<(ThroughputAndCpu, f64)> {
    // Created before the cluster, so that it is dropped after the cluster has stopped.
    let dir = temp_dir(&options.common)?;
    let command = || std::process::Command::new(program);
    let cluster = Cluster::queue(dir.path(), 3, options.shards, FIRST_QUEUE_PORT, &command)?;
    let (message_bytes, in_flight) = (options.octets, options.in_flight);
    measure_appends(
        &cluster,
        &options.common,
        message_bytes,
        in_flight,
        keep_running,
    )
    .await
}

/// Appends as fast as possible with `in_flight` concurrent messages. Returns the rate and the
/// client's CPU time per entry, in microseconds.
pub(crate) async fn measure_appends(
    cluster: &Cluster,
    common: &Common,
    message_bytes: usize,
    in_flight: usize,
    keep_running: &KeepRunningFlag,
) -> Result<(ThroughputAndCpu, f64)> {
    let client = QueueClient::new(ClientConfig {
        endpoints: cluster.queue_endpoints().to_vec(),
        tls: Arc::new(NodeTls::load(
            &cluster.issue_certificate(Role::Edge, "bench")?,
        )?),
        name: "bench".to_owned(),
    });
    let body = random_message_body(message_bytes);
    wait_for_leaders(&client, &body).await?;
    let done = Arc::new(AtomicU64::new(0));
    let mut appending = tokio::task::JoinSet::new();
    for worker in 0..in_flight {
        let (client, body, done) = (client.clone(), body.clone(), done.clone());
        let recipient = format!("someone@destination-{}.test", worker % DESTINATIONS);
        appending.spawn(async move {
            loop {
                match queue::append_message(&client, &recipient, &body).await.1 {
                    // `AlreadyQueued` counts too: the response to the first attempt was lost.
                    AppendResult::Created | AppendResult::AlreadyQueued => {
                        done.fetch_add(1, Ordering::Relaxed)
                    }
                    other => return other,
                };
            }
        });
    }
    tokio::time::sleep(WARM_UP_TIME).await;
    let pids = cluster.pids();
    let sample = || {
        let done = done.load(Ordering::Relaxed);
        (
            done,
            child::process_tree_cpu_time(&pids),
            child::own_cpu_time(),
        )
    };
    let ((before, cpu_before, own_before), begun) = (sample(), Instant::now());
    while begun.elapsed() < common.run_duration() {
        ensure!(keep_running.is_set(), "interrupted");
        tokio::select! {
            ended = appending.join_next() => bail!("an append ended with {ended:?}"),
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
        }
    }
    let ((after, cpu_after, own_after), seconds) = (sample(), begun.elapsed().as_secs_f64());
    appending.shutdown().await;
    let entries = (after - before) as f64;
    ensure!(entries > 0.0, "nothing was appended");
    let us = |time: Duration| time.as_secs_f64() * 1e6 / entries;
    let rate = ThroughputAndCpu {
        per_second: entries / seconds,
        cpu_us: us(cpu_after - cpu_before),
    };
    Ok((rate, us(own_after - own_before)))
}

/// Waits until every shard accepts an append.
async fn wait_for_leaders(client: &QueueClient, body: &Bytes) -> Result<()> {
    let view = client.wait_for_topology(LEADER_ELECTION_TIMEOUT).await?;
    for shard in 0..view.shard_count() {
        let id = loop {
            let id = client.new_message_id(queue::unix_time_ms(), rand::random());
            if view.shard_of_message(id) == shard {
                break id;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        let first = queue::sample_append_message(id, "first@destination.test", body);
        let what = proto::v1::append_request::What::Append(first);
        let outcome =
            tokio::time::timeout(LEADER_ELECTION_TIMEOUT, client.append(shard, what)).await;
        ensure!(
            matches!(outcome, Ok(AppendResult::Created)),
            "shard {shard} takes nothing after {} s: {outcome:?}",
            LEADER_ELECTION_TIMEOUT.as_secs()
        );
    }
    Ok(())
}

fn random_message_body(size: usize) -> Bytes {
    let mut body = b"Subject: measured\r\n\r\n".to_vec();
    let rest = size.saturating_sub(body.len());
    body.extend(bare::random_bytes(rest));
    body.into()
}
