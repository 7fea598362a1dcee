//! The CPU that a cluster uses without mail: three queue nodes with 16 shards, an edge and a
//! delivery node.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::child;
use harness::netns::NetworkNamespace;

use crate::cluster::{Cluster, write_relay_config};
use crate::load::{LoadDriver, SMTP_SINK_PORT, SYSTEM_UNDER_TEST_ADDRESS, SmtpSinkProcess};
use crate::systems::FIRST_QUEUE_PORT;
use crate::{Common, KeepRunningFlag, machine};

/// The default number of shards of a RelayCluster.
const SHARD_COUNT: u32 = 16;
/// Wait before measuring. After the first message, leaders are still being spread and spare log
/// segments filled.
const PAUSE_BEFORE_MEASURING: Duration = Duration::from_secs(15);
/// How long idle CPU use is measured. The kernel counts CPU time in steps of 10 ms, which is 0.03 %
/// of this.
const IDLE_CPU_MEASURE_TIME: Duration = Duration::from_secs(30);

/// Runs the benchmark and prints the results.
pub fn run(common: &Common, keep_running: &KeepRunningFlag) -> Result<()> {
    harness::postfix::check_installed()?;
    let program = common.postroad_binary()?;
    machine::print_machine_info(&common.dir)?;
    let namespace = NetworkNamespace::new()?;
    let sink = SmtpSinkProcess::start(&namespace)?;
    let dir = tempfile::tempdir_in(&common.dir)?;
    let files = dir.path().join("files");
    let files = write_relay_config(&program, &files, "example.com", "127.0.0.1", SMTP_SINK_PORT)?;
    let command = || namespace.command(&program);
    let queue = Cluster::queue(dir.path(), 3, SHARD_COUNT, FIRST_QUEUE_PORT, &command)?;
    let queue_nodes = queue.pids();
    let cluster = queue.with_edge_and_delivery(SYSTEM_UNDER_TEST_ADDRESS, &files, &command)?;
    let bench = LoadDriver {
        namespace: &namespace,
        sink: &sink,
        pids: cluster.pids(),
        keep_running,
    };
    bench.wait_until_relaying(Duration::from_secs(60))?;
    sleep_unless_interrupted(PAUSE_BEFORE_MEASURING, keep_running)?;
    let used = || -> Vec<Duration> {
        bench
            .pids
            .iter()
            .map(|pid| child::process_tree_cpu_time(&[*pid]))
            .collect()
    };
    let (before, begun) = (used(), Instant::now());
    sleep_unless_interrupted(IDLE_CPU_MEASURE_TIME, keep_running)?;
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

fn sleep_unless_interrupted(time: Duration, keep_running: &KeepRunningFlag) -> Result<()> {
    let until = Instant::now() + time;
    while Instant::now() < until {
        ensure!(keep_running.is_set(), "interrupted");
        std::thread::sleep(Duration::from_millis(250));
    }
    Ok(())
}
