//! The CPU that a cluster uses without mail: three queue nodes with 16 shards, an edge and a
//! delivery node.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::child;
use harness::netns::Namespace;
use harness::program::{Cluster, write_relay_config};

use crate::load::{LoadDriver, SINK_PORT, SYSTEM_ADDRESS, Sink};
use crate::systems::QUEUE_PORT;
use crate::{Common, KeepRunning, machine};

/// The default number of shards of a RelayCluster.
const SHARDS: u32 = 16;
/// Wait before measuring. After the first message, leaders are still being spread and spare log
/// segments filled.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// How long idle CPU use is measured. The kernel counts CPU time in steps of 10 ms, which is 0.03 %
/// of this.
const MEASURE_TIME: Duration = Duration::from_secs(30);

/// Runs the benchmark and prints the results.
pub fn run(common: &Common, keep_running: &KeepRunning) -> Result<()> {
    harness::postfix::check_installed()?;
    let program = common.program()?;
    machine::report_machine(&common.dir)?;
    let namespace = Namespace::new()?;
    let sink = Sink::start(&namespace)?;
    let dir = tempfile::tempdir_in(&common.dir)?;
    let files = dir.path().join("files");
    let files = write_relay_config(&program, &files, "example.com", "127.0.0.1", SINK_PORT)?;
    let command = || namespace.command(&program);
    let queue = Cluster::queue(dir.path(), 3, SHARDS, QUEUE_PORT, &command)?;
    let queue_nodes = queue.pids();
    let cluster = queue.with_edge_and_delivery(SYSTEM_ADDRESS, &files, &command)?;
    let bench = LoadDriver {
        namespace: &namespace,
        sink: &sink,
        pids: cluster.pids(),
        keep_running,
    };
    bench.wait_until_relaying(Duration::from_secs(60))?;
    wait(SETTLE_TIME, keep_running)?;
    let used = || -> Vec<Duration> {
        bench
            .pids
            .iter()
            .map(|pid| child::process_tree_cpu_time(&[*pid]))
            .collect()
    };
    let (before, begun) = (used(), Instant::now());
    wait(MEASURE_TIME, keep_running)?;
    let (after, elapsed) = (used(), begun.elapsed());
    for ((pid, after), before) in bench.pids.iter().zip(after).zip(before) {
        let name = if queue_nodes.contains(pid) {
            "queue node"
        } else {
            "edge or delivery node"
        };
        let percent = 100.0 * after.saturating_sub(before).div_duration_f64(elapsed);
        println!("{name}: {percent:.2} % of a core");
    }
    Ok(())
}

fn wait(time: Duration, keep_running: &KeepRunning) -> Result<()> {
    let until = Instant::now() + time;
    while Instant::now() < until {
        ensure!(keep_running.is_set(), "interrupted");
        std::thread::sleep(Duration::from_millis(250));
    }
    Ok(())
}
