//! Compares the throughput of six queue nodes with that of three, each with a rate-limited disk.
//!
//! Every group has three replicas regardless of the node count. With twice the nodes, each carries
//! half the groups and writes half the bytes, so at best throughput doubles. All nodes share one
//! machine's CPU, so the disk limit must be low enough to be the bottleneck. The table shows the
//! CPU load.

use anyhow::Result;
use clap::Args;
use serde_json::{Value, json};

use crate::append::measure_appends;
use crate::bare::ThroughputAndCpu;
use crate::cluster::Cluster;
use crate::report::{MarkdownTable, median};
use crate::{Common, KeepRunningFlag, machine};

/// First client port of the queue nodes, followed by their peer ports. It is below Linux's
/// ephemeral range.
const FIRST_QUEUE_PORT: u16 = 27_300;
/// The cluster sizes that are compared.
const COMPARED_NODE_COUNTS: [u16; 2] = [3, 6];
/// The number of shards. It is the Helm chart's default, and enough for six nodes to share evenly.
const SHARD_COUNT: u32 = 16;

/// With what load.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[command(flatten)]
    common: Common,
    /// Octets of a message
    #[arg(long, default_value_t = 10240)]
    octets: usize,
    /// Messages that wait for their answer at a time
    #[arg(long, default_value_t = 1024)]
    in_flight: usize,
    /// MiB a second that each queue node's disk takes
    #[arg(long, default_value_t = 8)]
    disk_mib_per_second: u64,
}

/// Runs the benchmark and prints the results.
pub fn run(
    options: &Options,
    keep_running: &KeepRunningFlag,
    runtime: &tokio::runtime::Runtime,
) -> Result<()> {
    let common = &options.common;
    let facts = machine::print_machine_info(&common.dir)?;
    let mut rates: [Vec<ThroughputAndCpu>; COMPARED_NODE_COUNTS.len()] = Default::default();
    for _ in 0..common.runs() {
        for (nodes, rates) in COMPARED_NODE_COUNTS.iter().zip(&mut rates) {
            rates.push(runtime.block_on(measure_cluster_throughput(
                options,
                *nodes,
                keep_running,
            ))?);
        }
    }
    println!(
        "{} octets, {} in flight, {SHARD_COUNT} shards, three replicas of each, {} MiB/s a disk",
        options.octets, options.in_flight, options.disk_mib_per_second
    );
    let table = MarkdownTable::new(&["nodes", "entries/s", "CPU us/entry", "cores busy", "ratio"]);
    println!("{}", table.format_header());
    let median_of = |rates: &[ThroughputAndCpu], metric: fn(&ThroughputAndCpu) -> f64| {
        median(rates.iter().map(metric).collect())
    };
    let base = median_of(&rates[0], |rate| rate.per_second);
    let mut cells: Vec<Value> = Vec::new();
    for (nodes, rates) in COMPARED_NODE_COUNTS.iter().zip(&rates) {
        let per_second = median_of(rates, |rate| rate.per_second);
        let cpu_us = median_of(rates, |rate| rate.cpu_us);
        println!(
            "{}",
            table.format_row(&[
                nodes.to_string(),
                format!("{per_second:.0}"),
                format!("{cpu_us:.1}"),
                format!("{:.2}", per_second * cpu_us / 1e6),
                format!("{:.2}", per_second / base),
            ])
        );
        let each: Vec<f64> = rates.iter().map(|rate| rate.per_second).collect();
        cells.push(json!({
            "nodes": nodes, "per_second": per_second, "cpu_us": cpu_us,
            "ratio": per_second / base, "each": each,
        }));
    }
    let all = json!({
        "bench": "spread", "machine": facts, "octets": options.octets,
        "in_flight": options.in_flight, "shards": SHARD_COUNT,
        "disk_mib_per_second": options.disk_mib_per_second,
        "runs": common.runs(), "cells": cells,
    });
    println!("{all}");
    Ok(())
}

/// Measures one run with `nodes` queue nodes.
async fn measure_cluster_throughput(
    options: &Options,
    nodes: u16,
    keep_running: &KeepRunningFlag,
) -> Result<ThroughputAndCpu> {
    let common = &options.common;
    let program = common.postroad_binary()?;
    let dir = tempfile::Builder::new()
        .prefix("postroad-bench-")
        .tempdir_in(&common.dir)?;
    let limit = options.disk_mib_per_second << 20;
    let command = || {
        let mut command = std::process::Command::new(&program);
        command.env("POSTROAD_DISK_BYTES_PER_SECOND", limit.to_string());
        command
    };
    let cluster = Cluster::queue(dir.path(), nodes, SHARD_COUNT, FIRST_QUEUE_PORT, &command)?;
    let (rate, _) = measure_appends(
        &cluster,
        common,
        options.octets,
        options.in_flight,
        keep_running,
    )
    .await?;
    Ok(rate)
}
