//! End-to-end SMTP benchmark. Every system relays the same mail from smtp-source to smtp-sink.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use harness::netns::NetworkNamespace;
use serde_json::{Value, json};

use crate::load::{LoadDriver, LoadRunResult, LoadShape, SmtpSinkProcess};
use crate::report::{MarkdownTable, median};
use crate::systems::{Kind, SystemUnderTest};
use crate::{Common, KeepRunningFlag, machine};

/// Timeout for a started system to accept mail.
const SYSTEM_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Base number of warm-up messages, which fill caches and give an estimate of the rate.
const WARM_UP_MESSAGES: u64 = 300;
/// Maximum messages per run. More would only take longer.
const MESSAGES_PER_RUN_MAX: u64 = 200_000;

/// What of it, and how.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[command(flatten)]
    common: Common,
    /// Systems to measure
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "postfix,up1,up3,cluster3"
    )]
    systems: Vec<Kind>,
    /// Octets of content [default: 4096,10240; quick: 10240]
    #[arg(long, value_delimiter = ',')]
    octets: Vec<u32>,
    /// SMTP sessions at a time [default: 1,20,100; quick: 100]
    #[arg(long, value_delimiter = ',')]
    sessions: Vec<u32>,
    /// Whether connections are kept [default: true,false; quick: true]
    #[arg(long, value_delimiter = ',')]
    keep: Vec<bool>,
    /// Send this many messages in a run, instead of as many as take `--seconds`
    #[arg(long)]
    messages: Option<u64>,
}

impl Options {
    fn load_shapes(&self) -> Vec<LoadShape> {
        fn given_or_default<T: Clone>(given: &[T], quick: bool, short: &[T], all: &[T]) -> Vec<T> {
            let chosen = match (given.is_empty(), quick) {
                (false, _) => given,
                (true, true) => short,
                (true, false) => all,
            };
            chosen.to_vec()
        }
        let quick = self.common.quick;
        let mut shapes = Vec::new();
        for octets in given_or_default(&self.octets, quick, &[10240], &[4096, 10240]) {
            for sessions in given_or_default(&self.sessions, quick, &[100], &[1, 20, 100]) {
                for keep in given_or_default(&self.keep, quick, &[true], &[true, false]) {
                    shapes.push(LoadShape {
                        body_bytes: octets,
                        sessions,
                        reuse_connections: keep,
                    });
                }
            }
        }
        shapes
    }
}

/// The median results of one system under one load shape.
struct MedianResults {
    rate: f64,
    accepted_rate: f64,
    cpu_ms: f64,
    tools_ms: f64,
    messages: u64,
    duplicates: u64,
    rates: Vec<f64>,
}

/// Runs the benchmark and prints the results.
pub fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    harness::postfix::check_installed()?;
    let common = &options.common;
    let program = common.postroad_binary()?;
    let facts = machine::print_machine_info(&common.dir)?;
    let table = MarkdownTable::new(&[
        "octets",
        "sessions",
        "kept",
        "system",
        "msg/s",
        "accepted/s",
        "CPU ms/msg",
        "tools ms",
        "x Postfix",
        "msgs",
        "twice",
    ]);
    println!("{}", table.format_header());
    let (mut cells, mut failed) = (Vec::new(), 0);
    for shape in options.load_shapes() {
        let mut base = None;
        let all = run_interleaved(shape, options, &program, keep_running);
        ensure!(keep_running.is_set(), "interrupted");
        for (&kind, cell) in options.systems.iter().zip(all) {
            let cell = match cell {
                Ok(cell) => cell,
                Err(error) => {
                    failed += 1;
                    println!("{} with {shape:?} failed: {error:#}", kind.name());
                    continue;
                }
            };
            if kind == Kind::Postfix {
                base = Some(cell.rate);
            }
            let ratio = base.map(|base| cell.rate / base);
            println!(
                "{}",
                table.format_row(&table_row(kind, shape, &cell, ratio))
            );
            cells.push(to_json(kind, shape, &cell, ratio));
        }
    }
    let all = json!({"bench": "smtp", "machine": facts, "runs": common.runs(), "cells": cells});
    println!("{all}");
    ensure!(failed == 0, "{failed} measurement(s) failed");
    Ok(())
}

fn table_row(
    kind: Kind,
    shape: LoadShape,
    cell: &MedianResults,
    ratio: Option<f64>,
) -> Vec<String> {
    vec![
        shape.body_bytes.to_string(),
        shape.sessions.to_string(),
        if shape.reuse_connections { "yes" } else { "no" }.to_owned(),
        kind.name().to_owned(),
        format!("{:.0}", cell.rate),
        format!("{:.0}", cell.accepted_rate),
        format!("{:.3}", cell.cpu_ms),
        format!("{:.3}", cell.tools_ms),
        ratio.map_or("-".to_owned(), |ratio| format!("{ratio:.2}")),
        cell.messages.to_string(),
        cell.duplicates.to_string(),
    ]
}

fn to_json(kind: Kind, shape: LoadShape, cell: &MedianResults, ratio: Option<f64>) -> Value {
    json!({
        "system": kind.name(), "octets": shape.body_bytes, "sessions": shape.sessions, "kept": shape.reuse_connections,
        "per_second": cell.rate, "accepted_per_second": cell.accepted_rate, "cpu_ms": cell.cpu_ms,
        "tools_ms": cell.tools_ms, "times_postfix": ratio, "messages": cell.messages, "twice": cell.duplicates,
        "each": cell.rates,
    })
}

/// Starts all systems and runs each once per round, so that changes in machine speed affect them
/// equally.
fn run_interleaved(
    shape: LoadShape,
    options: &Options,
    program: &Path,
    keep_running: &KeepRunningFlag,
) -> Vec<Result<MedianResults>> {
    let start = |kind: &Kind| SystemBenchmark::start(*kind, shape, options, program, keep_running);
    let mut all: Vec<_> = options.systems.iter().map(start).collect();
    for _ in 0..options.common.runs() {
        let run = |one: Result<SystemBenchmark>| one?.run(shape, options, keep_running);
        all = all.into_iter().map(run).collect();
    }
    all.into_iter()
        .map(|one| Ok(summarize_runs(&one?.runs)))
        .collect()
}

/// A system that is being measured.
struct SystemBenchmark {
    system: SystemUnderTest,
    sink: SmtpSinkProcess,
    // Declared after the processes that use it, so that it is dropped last.
    namespace: NetworkNamespace,
    /// The warm-up run, from which the first run's length is estimated.
    warm_up: Option<LoadRunResult>,
    runs: Vec<LoadRunResult>,
}

impl SystemBenchmark {
    fn start(
        kind: Kind,
        shape: LoadShape,
        options: &Options,
        program: &Path,
        keep_running: &KeepRunningFlag,
    ) -> Result<SystemBenchmark> {
        let namespace = NetworkNamespace::new()?;
        let mut candidate = SystemBenchmark {
            sink: SmtpSinkProcess::start(&namespace)?,
            system: SystemUnderTest::start(kind, program, None, &options.common.dir, &namespace)?,
            namespace,
            warm_up: None,
            runs: Vec::new(),
        };
        let bench = candidate.bench(keep_running);
        bench.wait_until_relaying(SYSTEM_START_TIMEOUT)?;
        let warm_up = bench.send_and_measure(
            shape,
            WARM_UP_MESSAGES + u64::from(shape.sessions) * 5,
            run_timeout(options),
        );
        candidate.warm_up = Some(warm_up.context("while it was warmed up")?);
        Ok(candidate)
    }

    fn bench<'a>(&'a self, keep_running: &'a KeepRunningFlag) -> LoadDriver<'a> {
        LoadDriver {
            namespace: &self.namespace,
            sink: &self.sink,
            pids: self.system.pids(),
            keep_running,
        }
    }

    fn run(
        mut self,
        shape: LoadShape,
        options: &Options,
        keep_running: &KeepRunningFlag,
    ) -> Result<SystemBenchmark> {
        let before = self.runs.last().or(self.warm_up.as_ref());
        let rate = before.map_or(0.0, |run| run.messages as f64 / run.seconds);
        let fitting = (rate * options.common.run_duration().as_secs_f64()) as u64;
        let messages = options
            .messages
            .unwrap_or(fitting.clamp(WARM_UP_MESSAGES, MESSAGES_PER_RUN_MAX));
        let run =
            self.bench(keep_running)
                .send_and_measure(shape, messages, run_timeout(options))?;
        self.runs.push(run);
        Ok(self)
    }
}

/// Returns a run's timeout: a multiple of its target duration, plus slack for a slow machine.
fn run_timeout(options: &Options) -> Duration {
    options.common.run_duration() * 4 + Duration::from_secs(60)
}

fn summarize_runs(runs: &[LoadRunResult]) -> MedianResults {
    let median_of = |metric: fn(&LoadRunResult) -> f64| median(runs.iter().map(metric).collect());
    MedianResults {
        rate: median_of(|run| run.messages as f64 / run.seconds),
        accepted_rate: median_of(|run| run.messages as f64 / run.accepted_seconds),
        cpu_ms: median_of(|run| run.cpu * 1e3 / run.messages as f64),
        tools_ms: median_of(|run| run.tools_cpu * 1e3 / run.messages as f64),
        messages: runs.iter().map(|run| run.messages).sum(),
        duplicates: runs.iter().map(|run| run.duplicates).sum(),
        rates: runs
            .iter()
            .map(|run| run.messages as f64 / run.seconds)
            .collect(),
    }
}
