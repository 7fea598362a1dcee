//! End-to-end SMTP benchmark. Every system relays the same mail from smtp-source to smtp-sink.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use harness::netns::Namespace;
use serde_json::{Value, json};

use crate::load::{Bench, LoadShape, Run, Sink};
use crate::report::{Table, median};
use crate::systems::{Kind, System};
use crate::{Common, KeepRunning, machine};

/// Timeout for a started system to accept mail.
const START_LIMIT: Duration = Duration::from_secs(60);
/// Base number of warm-up messages, which fill caches and give an estimate of the rate.
const WARM_UP: u64 = 300;
/// Maximum messages per run. More would only take longer.
const MESSAGES_MAX: u64 = 200_000;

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
    fn shapes(&self) -> Vec<LoadShape> {
        fn or<T: Clone>(given: &[T], quick: bool, short: &[T], all: &[T]) -> Vec<T> {
            let chosen = match (given.is_empty(), quick) {
                (false, _) => given,
                (true, true) => short,
                (true, false) => all,
            };
            chosen.to_vec()
        }
        let quick = self.common.quick;
        let mut shapes = Vec::new();
        for octets in or(&self.octets, quick, &[10240], &[4096, 10240]) {
            for sessions in or(&self.sessions, quick, &[100], &[1, 20, 100]) {
                for keep in or(&self.keep, quick, &[true], &[true, false]) {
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
struct Cell {
    rate: f64,
    accepted_rate: f64,
    cpu_ms: f64,
    tools_ms: f64,
    messages: u64,
    extra: u64,
    rates: Vec<f64>,
}

/// Runs the benchmark and prints the results.
pub fn run(options: &Options, go_on: &KeepRunning) -> Result<()> {
    harness::postfix::installed()?;
    let common = &options.common;
    let program = common.program()?;
    let facts = machine::facts(&common.dir)?;
    let table = Table::new(&[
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
    println!("{}", table.head());
    let (mut cells, mut failed) = (Vec::new(), 0);
    for shape in options.shapes() {
        let mut base = None;
        let all = run_interleaved(shape, options, &program, go_on);
        ensure!(go_on.is_set(), "interrupted");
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
            println!("{}", table.row(&table_row(kind, shape, &cell, ratio)));
            cells.push(to_json(kind, shape, &cell, ratio));
        }
    }
    let all = json!({"bench": "smtp", "machine": facts, "runs": common.runs(), "cells": cells});
    println!("{all}");
    ensure!(failed == 0, "{failed} measurement(s) failed");
    Ok(())
}

fn table_row(kind: Kind, shape: LoadShape, cell: &Cell, ratio: Option<f64>) -> Vec<String> {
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
        cell.extra.to_string(),
    ]
}

fn to_json(kind: Kind, shape: LoadShape, cell: &Cell, ratio: Option<f64>) -> Value {
    json!({
        "system": kind.name(), "octets": shape.body_bytes, "sessions": shape.sessions, "kept": shape.reuse_connections,
        "per_second": cell.rate, "accepted_per_second": cell.accepted_rate, "cpu_ms": cell.cpu_ms,
        "tools_ms": cell.tools_ms, "times_postfix": ratio, "messages": cell.messages, "twice": cell.extra,
        "each": cell.rates,
    })
}

/// Starts all systems and runs each once per round, so that changes in machine speed affect them
/// equally.
fn run_interleaved(
    shape: LoadShape,
    options: &Options,
    program: &Path,
    go_on: &KeepRunning,
) -> Vec<Result<Cell>> {
    let start = |kind: &Kind| Candidate::start(*kind, shape, options, program, go_on);
    let mut all: Vec<_> = options.systems.iter().map(start).collect();
    for _ in 0..options.common.runs() {
        let run = |one: Result<Candidate>| one?.run(shape, options, go_on);
        all = all.into_iter().map(run).collect();
    }
    all.into_iter()
        .map(|one| Ok(summarize_runs(&one?.runs)))
        .collect()
}

/// A system that is being measured.
struct Candidate {
    system: System,
    sink: Sink,
    // Declared after its users, so that it is dropped last.
    namespace: Namespace,
    /// The warm-up run, from which the first run's length is estimated.
    warm_up: Option<Run>,
    runs: Vec<Run>,
}

impl Candidate {
    fn start(
        kind: Kind,
        shape: LoadShape,
        options: &Options,
        program: &Path,
        go_on: &KeepRunning,
    ) -> Result<Candidate> {
        let namespace = Namespace::new()?;
        let mut candidate = Candidate {
            sink: Sink::start(&namespace)?,
            system: System::start(kind, program, None, &options.common.dir, &namespace)?,
            namespace,
            warm_up: None,
            runs: Vec::new(),
        };
        let bench = candidate.bench(go_on);
        bench.wait_until_relaying(START_LIMIT)?;
        let warm_up = bench.send(
            shape,
            WARM_UP + u64::from(shape.sessions) * 5,
            limit(options),
        );
        candidate.warm_up = Some(warm_up.context("while it was warmed up")?);
        Ok(candidate)
    }

    fn bench<'a>(&'a self, go_on: &'a KeepRunning) -> Bench<'a> {
        Bench {
            namespace: &self.namespace,
            sink: &self.sink,
            pids: self.system.pids(),
            go_on,
        }
    }

    fn run(
        mut self,
        shape: LoadShape,
        options: &Options,
        go_on: &KeepRunning,
    ) -> Result<Candidate> {
        let before = self.runs.last().or(self.warm_up.as_ref());
        let rate = before.map_or(0.0, |run| run.messages as f64 / run.seconds);
        let fitting = (rate * options.common.duration().as_secs_f64()) as u64;
        let messages = options
            .messages
            .unwrap_or(fitting.clamp(WARM_UP, MESSAGES_MAX));
        let run = self.bench(go_on).send(shape, messages, limit(options))?;
        self.runs.push(run);
        Ok(self)
    }
}

/// Returns a run's timeout: a multiple of its target duration, plus slack for a slow machine.
fn limit(options: &Options) -> Duration {
    options.common.duration() * 4 + Duration::from_secs(60)
}

fn summarize_runs(runs: &[Run]) -> Cell {
    let of = |what: fn(&Run) -> f64| median(runs.iter().map(what).collect());
    Cell {
        rate: of(|run| run.messages as f64 / run.seconds),
        accepted_rate: of(|run| run.messages as f64 / run.accepted_seconds),
        cpu_ms: of(|run| run.cpu * 1e3 / run.messages as f64),
        tools_ms: of(|run| run.tools_cpu * 1e3 / run.messages as f64),
        messages: runs.iter().map(|run| run.messages).sum(),
        extra: runs.iter().map(|run| run.duplicates).sum(),
        rates: runs
            .iter()
            .map(|run| run.messages as f64 / run.seconds)
            .collect(),
    }
}
