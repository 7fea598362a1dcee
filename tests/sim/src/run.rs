//! Runs many seeds in parallel and summarizes the results.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::planted::{Bug, BugSearchStrategy, Planted};
use crate::profile::FaultProfile;
use crate::world::{RunStatistics, Simulation};

thread_local! {
    static SUPPRESS_PANIC_OUTPUT: Cell<bool> = const { Cell::new(false) };
}

/// Runs one seed. A panic, including one in raft-rs, counts as a failure.
pub fn run_seed(
    seed: u64,
    profile: FaultProfile,
    planted: Planted,
    trace: bool,
) -> Result<RunStatistics, String> {
    catch_panic(planted, trace, || {
        Simulation::new(seed, profile, planted, trace).run(profile.fault_injection_steps())
    })
}

fn run_scenario(scenario: fn(), planted: Planted, trace: bool) -> Result<(), String> {
    catch_panic(planted, trace, || {
        planted.enable();
        scenario();
        Ok(())
    })
}

/// Runs `work`, converts a panic into an error, and then disables the injected bugs.
fn catch_panic<T>(
    planted: Planted,
    trace: bool,
    work: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    static INSTALL_PANIC_HOOK: Once = Once::new();
    INSTALL_PANIC_HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !SUPPRESS_PANIC_OUTPUT.get() {
                usual(info);
            }
        }));
    });
    SUPPRESS_PANIC_OUTPUT.set(!trace);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    SUPPRESS_PANIC_OUTPUT.set(false);
    planted.clear();
    outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    })
}

/// Reads a number from an environment variable. Panics if the value is not a number.
pub fn number_from_env(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")),
    )
}

/// The results of running many seeds of one profile.
pub struct SeedResults {
    /// The profile that was run.
    pub profile: FaultProfile,
    /// Number of seeds run.
    pub seeds: u64,
    /// Outcomes of the seeds that passed.
    pub outcomes: Vec<RunStatistics>,
    /// Error messages of the failed seeds.
    pub failures: BTreeMap<u64, String>,
}

impl SeedResults {
    /// Sums a counter over all passing seeds.
    pub fn sum_counter(&self, counter: fn(&RunStatistics) -> u64) -> u64 {
        self.outcomes.iter().map(counter).sum()
    }
}

impl fmt::Display for SeedResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.profile.name();
        let [died, lost, ran_out] = [0, 1, 2].map(|at| {
            let of = |outcome: &RunStatistics| outcome.duplicates[at];
            self.outcomes.iter().map(of).sum::<u64>()
        });
        writeln!(
            f,
            "{name}: {} seeds: {} messages tried, {} acknowledged, {} expired; {} entries, {} grants; second deliveries: \
             {died} died past the dot, {lost} lost the journal, {ran_out} lost the lease session; {} segments recycled, {} octets of \
             bodies copied, \
             {} replicas stopped for good, {} placements, {} snapshots",
            self.seeds,
            self.sum_counter(|outcome| outcome.attempted),
            self.sum_counter(|outcome| outcome.acked),
            self.sum_counter(|outcome| outcome.expired),
            self.sum_counter(|outcome| outcome.committed),
            self.sum_counter(|outcome| outcome.grants),
            self.sum_counter(|outcome| outcome.recycled),
            self.sum_counter(|outcome| outcome.copied),
            self.sum_counter(|outcome| outcome.dead),
            self.sum_counter(|outcome| outcome.placement_changes),
            self.sum_counter(|outcome| outcome.snapshots),
        )?;
        for (seed, error) in self.failures.iter().take(10) {
            writeln!(
                f,
                "seed {seed}: {error}\n  to replay: SEED={seed} cargo test -p sim -- --nocapture {name}"
            )?;
        }
        Ok(())
    }
}

/// Runs `seeds` seeds from `first` on, on all cores.
pub fn run_seeds_in_parallel(profile: FaultProfile, first: u64, seeds: u64) -> SeedResults {
    let next = AtomicU64::new(first);
    let outcomes = Mutex::new(Vec::new());
    let failures = Mutex::new(BTreeMap::new());
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        return;
                    }
                    match run_seed(seed, profile, Planted::default(), false) {
                        Ok(outcome) => {
                            let mut outcomes = outcomes.lock();
                            outcomes.push(outcome);
                        }
                        Err(error) => {
                            let mut failures = failures.lock();
                            failures.insert(seed, error);
                        }
                    }
                }
            });
        }
    });
    SeedResults {
        profile,
        seeds,
        outcomes: outcomes.into_inner(),
        failures: failures.into_inner(),
    }
}

/// Returns the first of `seeds` seeds that detects the bug, with its error. A scenario counts as
/// seed 0.
pub fn find_failing_seed(bug: &Bug, seeds: u64) -> Option<(u64, String)> {
    match bug.search {
        BugSearchStrategy::Seeds(profile) => (1..=seeds)
            .find_map(|seed| Some((seed, run_seed(seed, profile, bug.planted, false).err()?))),
        BugSearchStrategy::Scenario(scenario) => {
            // A scenario that fails without the bug proves nothing: its panic is printed, and the
            // bug counts as missed.
            run_scenario(scenario, Planted::default(), true).ok()?;
            Some((0, run_scenario(scenario, bug.planted, false).err()?))
        }
    }
}
