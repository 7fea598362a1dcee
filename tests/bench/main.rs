//! Benchmarks Postroad's speed and resource use against Postfix and against its own log alone.
//!
//! ```text
//! workloads.rs six kinds of real mail, through Postfix and Postroad or through two builds
//! smtp.rs      smtp-source -> Postroad or Postfix -> smtp-sink
//! systems.rs   starts the systems under test
//! load.rs      sends and counts messages
//! floor.rs     starts tests/floor, the minimal baseline relay
//! compare.rs   CPU per message of two builds, in alternating runs
//! http.rs      CPU per message by HTTP compared with SMTP, in alternating runs
//! latency.rs   latency from the final dot to the 250, compared with a plain fdatasync
//! idle.rs      CPU use of an idle cluster
//! failover.rs  downtime per shard after kill -9 of the node that leads the most shards
//! history.rs   trace and report with ten million finished messages in the history
//! console.rs   console pages with a large queue and history, and the effect of polling on mail
//! parked.rs    memory, rate and restart with a million queued messages
//! spread.rs    six queue nodes compared with three, each with a rate-limited disk
//! tenants.rs   a quiet tenant's waits beside one that does its worst, and each node's memory
//! append.rs    client -> gRPC -> three queue processes
//! bare.rs      the baseline for append.rs: Raft and the log alone, in one process
//! machine.rs   describes the benchmark machine
//! report.rs    prints the results
//! ```
//!
//! Do not compare results from different runs. The machine, and especially its disk, varies too
//! much.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};

mod append;
mod bare;
mod cluster;
mod compare;
mod console;
mod failover;
mod floor;
mod history;
mod http;
mod idle;
mod latency;
mod load;
mod machine;
mod parked;
mod report;
mod smtp;
mod spread;
mod systems;
mod tenants;
mod workloads;

// Use the same allocator as `postroad`, so that the allocator does not skew the in-process
// baseline.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Debug, Parser)]
#[command(
    name = "bench",
    about = "Measures Postroad beside Postfix and beside its own log"
)]
struct Cli {
    #[command(subcommand)]
    what: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// CPU per message, throughput and floor of six workloads. Needs root, Postfix and OpenDKIM
    Workloads(workloads::Options),
    /// The same workloads with two builds of Postroad, in turns. Needs root
    CompareWorkloads(workloads::CompareOptions),
    /// Messages a second and CPU per message, end to end by SMTP, Postroad and Postfix alike. Needs root and Postfix
    Smtp(smtp::Options),
    /// CPU per message of two programs, ten pairs in turns. Needs root and Postfix
    Compare(compare::Options),
    /// CPU per message by HTTP and by SMTP, on kept connections, in alternating runs
    Http(http::Options),
    /// From the final dot to the 250 with one session, beside a bare fdatasync. Needs root and Postfix
    Latency(latency::Options),
    /// CPU of each node of a cluster without mail. Needs root and Postfix
    Idle(Common),
    /// Entries a second and CPU per entry, through gRPC and mutual TLS, beside raft and log alone
    Append(append::Options),
    /// How long a shard takes no mail after the node that leads it was killed
    Failover(failover::Options),
    /// How long trace and report take with ten million finished messages, and whether the report is exact
    History(history::Options),
    /// How long the console's pages take with much mail, and what ten open consoles cost
    Console(console::Options),
    /// Memory, rate and restart with a million messages that wait
    Parked(parked::Options),
    /// What six queue nodes take beside three, when each one's disk takes only so much a second
    Spread(spread::Options),
    /// How long a quiet tenant waits beside one that does its worst, and how much memory nodes use
    Tenants(tenants::Options),
}

/// What both have in common.
#[derive(Clone, Debug, Args)]
struct Common {
    /// Where the systems keep their data: the same disk for all, and no memory file system
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    dir: PathBuf,
    /// Runs of each measurement; the median is told
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// How long one run should take
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// One short run of what matters most, for a first look
    #[arg(long)]
    quick: bool,
    /// The program to measure [default: it is built, and stands beside this one]
    #[arg(long, value_name = "FILE")]
    postroad: Option<PathBuf>,
}

impl Common {
    /// Returns how many times each measurement is repeated: once with `--quick`, otherwise
    /// `--runs`.
    fn runs(&self) -> usize {
        if self.quick { 1 } else { self.runs.max(1) }
    }

    /// How long one run should take.
    fn run_duration(&self) -> Duration {
        Duration::from_secs_f64(if self.quick { 3.0 } else { self.seconds })
    }

    /// The program to measure.
    fn postroad_binary(&self) -> Result<PathBuf> {
        match &self.postroad {
            Some(path) => path
                .canonicalize()
                .with_context(|| format!("there is no {}", path.display())),
            None => Ok(harness::program::program()?.to_owned()),
        }
    }
}

/// A flag that turns false on interruption. Waiting code polls it, so everything that was started
/// is stopped cleanly.
#[derive(Clone, Debug)]
struct KeepRunningFlag(Arc<AtomicBool>);

impl KeepRunningFlag {
    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let keep_running = KeepRunningFlag(Arc::new(AtomicBool::new(true)));
    let stop = keep_running.clone();
    runtime.spawn(async move {
        if wait_for_interrupt_signal().await.is_ok() {
            eprintln!("bench: interrupted; what was started is taken away");
            stop.0.store(false, Ordering::Relaxed);
        }
    });
    match cli.what {
        Benchmark::Workloads(options) => workloads::run(&options, &keep_running),
        Benchmark::CompareWorkloads(options) => workloads::compare(&options, &keep_running),
        Benchmark::Smtp(options) => smtp::run(&options, &keep_running),
        Benchmark::Compare(options) => compare::run(&options, &keep_running),
        Benchmark::Http(options) => runtime.block_on(http::run(&options, &keep_running)),
        Benchmark::Latency(options) => latency::run(&options, &keep_running),
        Benchmark::Idle(common) => idle::run(&common, &keep_running),
        Benchmark::Append(options) => append::run(&options, &keep_running, &runtime),
        Benchmark::Failover(options) => runtime.block_on(failover::run(&options, &keep_running)),
        Benchmark::History(options) => history::run(&options, &keep_running),
        Benchmark::Console(options) => runtime.block_on(console::run(&options, &keep_running)),
        Benchmark::Parked(options) => runtime.block_on(parked::run(&options, &keep_running)),
        Benchmark::Spread(options) => spread::run(&options, &keep_running, &runtime),
        Benchmark::Tenants(options) => tenants::run(&options, &keep_running, &runtime),
    }
}

async fn wait_for_interrupt_signal() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let (mut terminate, mut interrupt) = (
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
    );
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}
