//! Runs the whole-relay test with new seeds for some minutes, or repeats given seeds.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use parking_lot::Mutex;
use whole_relay::{Recipe, reduce, run};

#[derive(Parser)]
struct Flags {
    /// Start runs with new seeds for this many minutes
    #[arg(long, default_value_t = 10, conflicts_with = "seed")]
    minutes: u64,
    /// Run these seeds instead
    #[arg(long, value_delimiter = ',')]
    seed: Vec<u64>,
    /// Leave out all optional parts of the seed but these
    #[arg(long, value_delimiter = ',', requires = "seed")]
    only: Option<Vec<String>>,
    /// Number of relays that run at once
    #[arg(long, default_value_t = 3)]
    jobs: usize,
    /// Time for reducing the first finding of each kind; 0 reduces nothing
    #[arg(long, default_value_t = 60)]
    reduce_seconds: u64,
}

/// The seeds that showed each kind of finding, and its excuse.
type Summary = BTreeMap<String, (Vec<u64>, Option<&'static str>)>;

fn run_seed(flags: &Flags, seed: u64, summary: &Mutex<Summary>) -> Result<()> {
    let start = Instant::now();
    let outcome = run(Recipe::new(
        seed,
        flags
            .only
            .clone()
            .map(Vec::into_iter)
            .map(Iterator::collect),
    ))?;
    println!(
        "seed {seed}: {}, in {} s",
        outcome.statistics(),
        start.elapsed().as_secs()
    );
    for finding in &outcome.findings {
        let is_first = {
            let mut summary = summary.lock();
            let (seeds, _) = summary
                .entry(finding.kind.clone())
                .or_insert((Vec::new(), finding.excuse()));
            seeds.push(seed);
            seeds.len() == 1
        };
        if finding.excuse().is_some() || !is_first && flags.seed.is_empty() {
            continue;
        }
        let deadline = Instant::now() + Duration::from_secs(flags.reduce_seconds);
        let reduced = if is_first && flags.reduce_seconds > 0 {
            reduce(&outcome, finding, deadline)?
        } else {
            None
        };
        println!("{}", reduced.unwrap_or_else(|| outcome.describe(finding)));
    }
    Ok(())
}

/// Ctrl-C lets the current runs finish. Their relays would otherwise outlive this process.
fn watch_for_interrupt() -> Result<&'static AtomicBool> {
    static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    thread::spawn(move || {
        if runtime.block_on(tokio::signal::ctrl_c()).is_ok() {
            eprintln!("finishing the current runs");
            IS_INTERRUPTED.store(true, Ordering::Relaxed);
        }
    });
    Ok(&IS_INTERRUPTED)
}

fn main() -> Result<ExitCode> {
    let flags = Flags::parse();
    let end = Instant::now() + Duration::from_secs(60 * flags.minutes);
    let given = Mutex::new(flags.seed.iter().copied());
    let is_interrupted = watch_for_interrupt()?;
    let next_seed = || match flags.seed[..] {
        _ if is_interrupted.load(Ordering::Relaxed) => None,
        [] => (Instant::now() < end).then(|| u64::from(rand::random::<u32>())),
        _ => given.lock().next(),
    };
    let summary = Mutex::default();
    thread::scope(|scope| {
        let work =
            || std::iter::from_fn(next_seed).try_for_each(|seed| run_seed(&flags, seed, &summary));
        let jobs: Vec<_> = (0..flags.jobs).map(|_| scope.spawn(work)).collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("a run panicked"))
    })?;
    let summary: Summary = summary.into_inner();
    println!("\n{} kinds of finding", summary.len());
    for (kind, (seeds, excuse)) in &summary {
        let excuse = excuse
            .map(|it| format!(" (expected: {it})"))
            .unwrap_or_default();
        println!(
            "{:4} runs  {kind}  seeds {:?}{excuse}",
            seeds.len(),
            &seeds[..seeds.len().min(3)]
        );
    }
    Ok(ExitCode::from(u8::from(
        summary.values().any(|(_, excuse)| excuse.is_none()),
    )))
}
