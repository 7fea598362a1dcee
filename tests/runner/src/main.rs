//! Runs the tests of all test executables in parallel. `tests/run` builds and calls it.
//!
//! `cargo test` runs one executable at a time with one test per core, although most process tests
//! only wait. This runner starts tests until their CPU shares fill the machine. cargo-nextest could
//! do that too, but compiling it takes longer than it saves, and it cannot count a test that skips
//! itself at run time.

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::Parser;

mod schedule;
mod test;

use schedule::{FULL_CORE_PERCENT, TestRequirements, TestSchedule, Tier};
use test::{Test, TestOutcome, TestVerdict};

/// Upper limit of the default for `--cores`, so that a large machine does not overload its disk.
const DEFAULT_CORES_MAX: usize = 8;
/// Passing tests that take less are printed only with `--verbose`.
const SLOW_TEST_THRESHOLD: Duration = Duration::from_secs(5);

#[derive(Parser)]
#[command(about = "Runs the tests that Cargo built")]
struct Cli {
    /// File with the output of `cargo test --no-run --message-format=json`
    #[arg(long)]
    artifacts: PathBuf,
    /// File that says what each test needs
    #[arg(long)]
    schedule: PathBuf,
    /// Run only this tier
    #[arg(long)]
    tier: Option<Tier>,
    /// Start no test after this Unix time, and list those that were left out
    #[arg(long)]
    deadline: Option<u64>,
    /// Also run ignored tests, except measurements and the Kubernetes suite
    #[arg(long)]
    all: bool,
    /// Skip the tests that need root
    #[arg(long)]
    no_root: bool,
    /// Cores to keep busy [default: all, up to 8]
    #[arg(long)]
    cores: Option<NonZeroU32>,
    /// Seconds after which a test counts as hung
    #[arg(long, default_value_t = 600)]
    timeout: u32,
    /// Print every test
    #[arg(long)]
    verbose: bool,
    /// A line to print before the counts
    #[arg(long)]
    note: Option<String>,
    /// Run only tests whose names contain one of these
    filters: Vec<String>,
}

#[derive(Default)]
struct TestRunSummary {
    passed: usize,
    failed: Vec<String>,
    /// The tests that had not started at the deadline.
    left_out: Vec<String>,
    /// Number of skipped tests by reason.
    skipped: BTreeMap<String, usize>,
}

fn main() -> Result<ExitCode> {
    let cli = Cli::parse();
    let read = |path: &PathBuf| {
        fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let in_schedule = || format!("invalid schedule {}", cli.schedule.display());
    let schedule = TestSchedule::parse(&read(&cli.schedule)?).with_context(in_schedule)?;
    let tests = test::discover_tests(&read(&cli.artifacts)?)?;
    let names: Vec<&str> = tests.iter().map(|test| test.name.as_str()).collect();
    schedule
        .check_every_rule_matches(&names)
        .with_context(in_schedule)?;

    let mut queue: Vec<(&Test, TestRequirements)> = tests
        .iter()
        .map(|test| (test, schedule.requirements_for(&test.name)))
        .filter(|(test, needs)| cli.selects(test, *needs))
        .collect();
    ensure!(!queue.is_empty(), "no test matches {:?}", cli.filters);
    let mut summary = TestRunSummary::default();
    queue.retain(|(test, needs)| {
        let reason = cli.reason_to_skip(test, *needs);
        reason
            .inspect(|reason| summary.record_skipped(reason))
            .is_none()
    });
    queue.sort_by_key(|(_, needs)| needs.rank);
    run_tests_in_parallel(&cli, queue, &mut summary)?;
    summary.print(cli.note.as_deref());
    Ok(ExitCode::from(u8::from(!summary.failed.is_empty())))
}

/// Runs the tests in parallel. Each starts, in order, as soon as the CPU capacity that the schedule
/// assigns to it is free.
fn run_tests_in_parallel(
    cli: &Cli,
    mut queue: Vec<(&Test, TestRequirements)>,
    summary: &mut TestRunSummary,
) -> Result<()> {
    let cores = match cli.cores {
        Some(cores) => cores.get(),
        None => u32::try_from(
            std::thread::available_parallelism()?
                .get()
                .min(DEFAULT_CORES_MAX),
        )?,
    };
    let capacity = cores * FULL_CORE_PERCENT;
    let share = |needs: &TestRequirements| needs.cpu.clamp(1, capacity);
    let (finished, outcomes) = mpsc::channel();
    std::thread::scope(|scope| {
        let mut free = capacity;
        while !queue.is_empty() || free < capacity {
            if !queue.is_empty() && cli.is_past_deadline() {
                summary.left_out = queue.drain(..).map(|(test, _)| test.name.clone()).collect();
            } else if let Some(next) = queue.iter().position(|(_, needs)| share(needs) <= free) {
                let (test, needs) = queue.remove(next);
                free -= share(&needs);
                let finished = finished.clone();
                scope.spawn(move || {
                    // The send cannot fail, because the receiver outlives the thread scope.
                    let _ = finished.send((test, needs, test.run(needs.root, cli.timeout)));
                });
            } else {
                let (test, needs, outcome) = outcomes.recv().expect("a sender is kept");
                free += share(&needs);
                let outcome = outcome.with_context(|| format!("cannot run {}", test.name))?;
                summary.record_outcome(test, outcome, cli.verbose);
            }
        }
        Ok(())
    })
}

impl Cli {
    fn selects(&self, test: &Test, needs: TestRequirements) -> bool {
        let is_named = self.filters.iter().any(|filter| test.name.contains(filter));
        (is_named || self.filters.is_empty()) && self.tier.is_none_or(|tier| tier == needs.tier)
    }

    fn is_past_deadline(&self) -> bool {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.deadline.is_some_and(|end| now.as_secs() >= end)
    }

    fn reason_to_skip(&self, test: &Test, needs: TestRequirements) -> Option<&'static str> {
        if test.ignored && needs.kubernetes {
            Some("needs Kubernetes; tests/cluster/run runs it")
        } else if test.ignored && needs.measurement {
            Some("a measurement; tests/README.md has its command")
        } else if test.ignored && !self.all {
            Some("slow, or needs further packages")
        } else if needs.root && self.no_root {
            Some("needs root")
        } else {
            None
        }
    }
}

impl TestRunSummary {
    fn record_skipped(&mut self, reason: &str) {
        *self.skipped.entry(reason.to_owned()).or_default() += 1;
    }

    fn record_outcome(&mut self, test: &Test, outcome: TestOutcome, verbose: bool) {
        let (elapsed, cpu) = (outcome.elapsed.as_secs_f32(), outcome.cpu.as_secs_f32());
        let print =
            |word: &str| println!("{word:7} {elapsed:5.1} s, CPU {cpu:5.1} s  {}", test.name);
        match outcome.verdict {
            TestVerdict::Passed => {
                self.passed += 1;
                if verbose || outcome.elapsed >= SLOW_TEST_THRESHOLD {
                    print("ok");
                }
            }
            TestVerdict::Skipped(reason) => {
                self.record_skipped(&reason);
                print("skipped");
            }
            TestVerdict::Failed(output) => {
                self.failed.push(test.name.clone());
                print("FAILED");
                println!("{output}\n");
            }
        }
    }

    fn print(&self, note: Option<&str>) {
        println!();
        for (reason, count) in &self.skipped {
            println!("{count} skipped: {reason}");
        }
        // One line for each test program, so that CI's summary stays short.
        let mut left_out = BTreeMap::<&str, usize>::new();
        for name in &self.left_out {
            let program = name.rsplit_once('/').map_or("", |(program, _)| program);
            *left_out.entry(program).or_default() += 1;
        }
        for (program, count) in left_out {
            println!("LEFT OUT for lack of time: {count} tests of {program}");
        }
        for name in &self.failed {
            println!("failed: {name}");
        }
        if let Some(note) = note {
            println!("{note}");
        }
        let (passed, failed) = (self.passed, self.failed.len());
        let skipped = self.skipped.values().sum::<usize>() + self.left_out.len();
        println!("{passed} passed, {failed} failed, {skipped} skipped");
    }
}
