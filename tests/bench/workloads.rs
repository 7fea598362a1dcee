//! Measures relays on six workloads that resemble real mail, and compares two builds on them.
//!
//! ```text
//! workload.rs    the workloads and their messages
//! relay.rs       starts a relay with a login, a certificate and a DKIM key, and measures a run
//! client.rs      sends the messages
//! next_hop.rs    receives and checks them
//! connection.rs  a blocking connection with STARTTLS and a simulated distance
//! identity.rs    the RSA key and its certificate
//! floor.rs       CPU time of a workload's cryptography, network and disk alone
//! chart.rs       draws the results
//! ```

mod chart;
mod client;
mod connection;
mod floor;
mod identity;
mod next_hop;
mod relay;
mod workload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::report::{MarkdownTable, median};
use crate::{Common, KeepRunningFlag, machine};
use chart::Panel;
use floor::Floor;
use identity::Identity;
use relay::{Measurement, Relay, System};
use workload::{Mail, WORKLOADS, Workload};

/// Options of both commands.
#[derive(Clone, Debug, Args)]
pub struct LoadOptions {
    #[command(flatten)]
    common: Common,
    /// Workloads to measure [default: all]
    #[arg(long, value_delimiter = ',', value_parser = WORKLOADS.map(|workload| workload.name))]
    only: Vec<String>,
    /// Make a full TLS handshake for each connection, as a short-lived client program does
    #[arg(long)]
    no_resumption: bool,
    /// Run `perf record` on each Postroad system and workload, and write the profiles here
    #[arg(long, value_name = "DIR")]
    profile: Option<PathBuf>,
}

/// Options of `bench workloads`.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[command(flatten)]
    load: LoadOptions,
    /// Systems to measure
    #[arg(long, value_delimiter = ',', default_value = "postfix,up,cluster")]
    systems: Vec<System>,
    /// Write a chart of the results to this SVG file
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

/// Options of `bench compare-workloads`.
#[derive(Clone, Debug, Args)]
pub struct CompareOptions {
    /// The earlier program, with which --postroad is compared
    before: PathBuf,
    #[command(flatten)]
    load: LoadOptions,
    /// Systems to measure
    #[arg(long, value_delimiter = ',', default_value = "up,cluster")]
    systems: Vec<System>,
}

/// Prints the results of each system, then the floors.
pub fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    let load = &options.load;
    let program = load.common.postroad_binary()?;
    let systems = options.systems.iter();
    let systems = systems.map(|&system| (system, program.as_path(), system.name().to_owned()));
    let mut bench = Bench::start(load, systems, keep_running)?;
    let table = MarkdownTable::new(&["workload", "system", "CPU ms/message", "messages/s"]);
    println!("\n{}", table.format_header());
    let mut panels = Vec::new();
    for workload in load.workloads() {
        let mut bars = Vec::new();
        for (system, runs) in options.systems.iter().zip(bench.measure(workload)?) {
            let Some(runs) = runs else { continue };
            let result = median_measurement(&runs);
            let row = [
                workload.name.to_owned(),
                system.name().to_owned(),
                format!("{:.2}", result.cpu_ms),
                format!("{:.0}", result.rate),
            ];
            println!("{}", table.format_row(&row));
            bars.push((*system, result));
        }
        panels.push(Panel { workload, bars });
    }
    if let Some(path) = &options.chart {
        std::fs::write(path, chart::render(&panels))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    print_floors(load, &bench.identity)?;
    bench.finish()
}

fn print_floors(load: &LoadOptions, identity: &Identity) -> Result<()> {
    let table = MarkdownTable::new(&[
        "workload",
        "system",
        "cryptography",
        "network",
        "disk",
        "floor, CPU ms/message",
    ]);
    println!("\n{}", table.format_header());
    for workload in load.workloads() {
        let floors = floor::measure(workload, identity, !load.no_resumption, &load.common.dir)?;
        for (system, floor) in [System::Up, System::Cluster].into_iter().zip(floors) {
            let Floor {
                cryptography,
                network,
                disk,
            } = floor;
            let figures = [cryptography, network, disk, cryptography + network + disk];
            let mut row = vec![workload.name.to_owned(), system.name().to_owned()];
            row.extend(figures.map(|ms| format!("{ms:.3}")));
            println!("{}", table.format_row(&row));
        }
    }
    Ok(())
}

/// Prints the results of two builds. A ratio is the median over pairs of adjacent runs, followed by
/// the lowest and the highest.
pub fn compare(options: &CompareOptions, keep_running: &KeepRunningFlag) -> Result<()> {
    let load = &options.load;
    ensure!(
        !options.systems.contains(&System::Postfix),
        "only builds of Postroad can be compared; remove postfix from --systems"
    );
    let before = options.before.canonicalize();
    let before = before.with_context(|| format!("cannot find {}", options.before.display()))?;
    let after = load.common.postroad_binary()?;
    let builds = [("before", before.as_path()), ("after", after.as_path())];
    let systems = options.systems.iter().flat_map(|&system| {
        builds.map(|(build, program)| (system, program, format!("{}-{build}", system.name())))
    });
    let mut bench = Bench::start(load, systems, keep_running)?;
    let table = MarkdownTable::new(&[
        "workload",
        "system",
        "CPU ms before",
        "CPU ms after",
        "CPU ratio (range)",
        "messages/s before",
        "messages/s after",
        "rate ratio (range)",
    ]);
    println!("\n{}", table.format_header());
    for workload in load.workloads() {
        let runs = bench.measure(workload)?;
        for (system, pair) in options.systems.iter().zip(runs.chunks(2)) {
            let [Some(before), Some(after)] = pair else {
                continue;
            };
            let ratio = |figure: fn(&Measurement) -> f64| {
                let pairs = before.iter().zip(after);
                format_ratios(pairs.map(|(old, new)| figure(new) / figure(old)).collect())
            };
            let (old, new) = (median_measurement(before), median_measurement(after));
            let row = [
                workload.name.to_owned(),
                system.name().to_owned(),
                format!("{:.2}", old.cpu_ms),
                format!("{:.2}", new.cpu_ms),
                ratio(|run| run.cpu_ms),
                format!("{:.0}", old.rate),
                format!("{:.0}", new.rate),
                ratio(|run| run.rate),
            ];
            println!("{}", table.format_row(&row));
        }
    }
    bench.finish()
}

fn format_ratios(ratios: Vec<f64>) -> String {
    let lowest = ratios.iter().copied().fold(f64::INFINITY, f64::min);
    let highest = ratios.iter().copied().fold(0.0, f64::max);
    format!("{:.2} ({lowest:.2}–{highest:.2})", median(ratios))
}

fn median_measurement(runs: &[Measurement]) -> Measurement {
    Measurement {
        cpu_ms: median(runs.iter().map(|run| run.cpu_ms).collect()),
        rate: median(runs.iter().map(|run| run.rate).collect()),
    }
}

impl LoadOptions {
    fn workloads(&self) -> impl Iterator<Item = Workload> {
        let selected = |workload: &Workload| {
            self.only.is_empty() || self.only.iter().any(|name| name == workload.name)
        };
        WORKLOADS.into_iter().filter(selected)
    }
}

/// The relays under test. All run throughout and are loaded in turns, so that changes in the
/// machine's speed affect them equally.
struct Bench<'a> {
    options: &'a LoadOptions,
    keep_running: &'a KeepRunningFlag,
    identity: Identity,
    relays: Vec<Relay>,
    failures: usize,
}

impl<'a> Bench<'a> {
    /// Starts each system with its program, under the given name.
    fn start<'p>(
        options: &'a LoadOptions,
        systems: impl Iterator<Item = (System, &'p Path, String)>,
        keep_running: &'a KeepRunningFlag,
    ) -> Result<Bench<'a>> {
        machine::print_machine_info(&options.common.dir)?;
        let identity = Identity::generate()?;
        let start = |(system, program, name): (System, &Path, String)| {
            Relay::start(system, &name, program, &identity, options)
                .with_context(|| format!("cannot start {name}"))
        };
        let mut relays = systems.map(start).collect::<Result<Vec<_>>>()?;
        for relay in &mut relays {
            relay.wait_until_relaying(keep_running)?;
        }
        Ok(Bench {
            options,
            keep_running,
            identity,
            relays,
            failures: 0,
        })
    }

    /// Returns the runs of each relay, or `None` for a relay that failed. A failure is printed, and
    /// does not discard the other results.
    fn measure(&mut self, workload: Workload) -> Result<Vec<Option<Vec<Measurement>>>> {
        let (mail, count) = (Mail::new(workload), self.relays.len());
        // The first run of each relay warms it up.
        let mut all = vec![Some(Vec::new()); count];
        let mut profilers = Vec::new();
        for round in 0..=self.options.common.runs() {
            if round == 1
                && let Some(dir) = &self.options.profile
            {
                for relay in &self.relays {
                    profilers.extend(relay.start_profiler(dir, workload)?);
                }
            }
            for turn in 0..count {
                // Alternate the order, because a relay's background work slows the next one.
                let index = [turn, count - 1 - turn][round % 2];
                let Some(runs) = &mut all[index] else {
                    continue;
                };
                let duration = self.options.common.run_duration();
                let messages = messages_per_run(workload, runs.last(), duration);
                let relay = &mut self.relays[index];
                match relay.measure(&mail, messages, self.keep_running) {
                    Ok(run) => runs.push(run),
                    Err(error) => {
                        ensure!(self.keep_running.is_set(), "interrupted");
                        eprintln!("{}: {:#}", workload.name, relay.explain(error));
                        self.failures += 1;
                        all[index] = None;
                    }
                }
            }
        }
        let without_warm_up = |mut runs: Vec<Measurement>| runs.split_off(1);
        Ok(all.into_iter().map(|r| r.map(without_warm_up)).collect())
    }

    fn finish(self) -> Result<()> {
        let failures = self.failures;
        ensure!(failures == 0, "{failures} measurement(s) failed");
        Ok(())
    }
}

/// Returns how many messages take `duration` at the rate of the previous run.
fn messages_per_run(workload: Workload, previous: Option<&Measurement>, duration: Duration) -> u64 {
    let fitting = previous.map_or(0.0, |run| run.rate * duration.as_secs_f64());
    (fitting as u64).max(workload.messages_min)
}
